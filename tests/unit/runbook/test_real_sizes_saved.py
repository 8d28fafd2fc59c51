"""Snapshots, checkpoints and restores of the models that people train fit, or are refused beforehand."""

from dataclasses import replace as reshaped
from functools import cache
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from gridagent.wire import Cadence, Checkpointing, Copy, Costs, Replication, Schedule, Shard, Terms
from gridctl.assess.checkpoints import Marks, assemble
from gridctl.errors import Refused
from gridctl.model.fleet import jobs
from gridctl.model.recovery.budget import DEFAULT_BUDGET
from gridctl.model.recovery.protection import ADVISED, CHECKPOINTS, SNAPSHOTS, Wanted
from gridctl.runbook import checkpointing, protection, replication, restoring
from support.samples.large_jobs import RANKS_PER_NODE
from support.samples.runbook_world import report
from support.samples.shapes import GB, SHAPES, bytes_per_s, fleet_of

ORDER = Checkpointing("ab" * 8, "default", "0" * 64, Schedule(1))
HOSTS_GB, LARGEST = (512, 2000), SHAPES[-1]
#: Of one GPU, as Meta reported for Llama 3: 419 interruptions of 16,384 GPUs in 54 days.
GPU_MTTI_S = 54 * 86_400 * 16_384 / 419
every_shape = pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: f"{shape.name} on {shape.gpus}")


@cache
def fleet(shape):
    return fleet_of(shape, sharded=shape.ways > 1, costs=Costs())


@cache
def job_of(shape):
    return jobs(fleet(shape).values())[0]


def size_of(shape):
    return sum(shape.state_bytes.values())


def pause_s(shape):
    """Two replicas are known to share a state that is not sharded."""
    return protection.host_copy_pause_s(job_of(shape), size_of(shape) / (2 if shape.ways == 1 else 1))


def advice(shape, what, host_gb):
    """Snapshots are turned on first, as by the controller."""
    limit_bytes = host_gb * GB / RANKS_PER_NODE
    sizes = {"state_bytes": size_of(shape), "limit_bytes": limit_bytes, "free_bytes": 0.9 * limit_bytes}
    measures = protection.Measures(mtti_s=GPU_MTTI_S / shape.gpus, wants_checkpoints=True, **sizes)
    job = job_of(shape)
    if what == CHECKPOINTS and (snapshots := advice(shape, SNAPSHOTS, host_gb)):
        order = Replication("ab" * 8, snapshots.cadence)
        job = replace(
            job, ranks=[replace(r, protection=replace(r.protection, replication=order)) for r in job.ranks]
        )
    try:
        return protection.change(job, what, Wanted(ADVISED, "", DEFAULT_BUDGET), measures)
    except Refused:
        return None


@cache
def checkpoint_of(shape):
    """As if each rank needed 15 others. It has a copy on its disk and in its buddy's memory."""
    copies, nodes = [], shape.gpus // RANKS_PER_NODE
    for rank in range(shape.gpus):
        home, buddy = (f"n{(rank // RANKS_PER_NODE + further) % nodes + 1}" for further in (0, 1))
        needs = [(rank + far * shape.gpus // 16) % shape.gpus for far in range(1, 16)]
        stored = {"parameters": size_of(shape) * shape.ways // shape.gpus}
        shard = Shard("llm", ORDER, 0, 100, rank, shape.gpus, 0.0, needs=needs, node=home, bytes=stored)
        copies += [Copy(shard, f"{rank:064x}", *place) for place in (("disk", home), ("memory", buddy))]
    return assemble(copies, Marks())[0]


def release(shape, world_size, **status):
    nodes, name = dict(fleet(shape)), f"n{shape.gpus // RANKS_PER_NODE}"
    node = nodes[name] = replace(nodes[name], status=replace(nodes[name].status, **status))
    share = restoring.Shares(checkpoint_of(shape), world_size).of(node, [r.rank for r in node.status.ranks])
    terms = Terms("0" * 64, name, "default", share.id, 0.0, "not_attested")
    return restoring.release_of(share, terms, "00" * 32 * len(share.shards), nodes)


@every_shape
@pytest.mark.parametrize("host_gb", HOSTS_GB)
def test_advice_fits_memory_and_leaves_the_slowest_link_mostly_free(shape, host_gb):
    node_bytes, copies = RANKS_PER_NODE * size_of(shape), 0
    copy_s = node_bytes / bytes_per_s(25)
    if request := advice(shape, SNAPSHOTS, host_gb):
        copies += protection.snapshot_copies(job_of(shape), request.cadence)
        every_s = request.cadence.memory_steps * shape.step_s
        assert copies <= 3
        assert copy_s < 0.25 * every_s
        assert pause_s(shape) < min(60, DEFAULT_BUDGET / 2 * every_s)
    assert request or 4 * node_bytes > host_gb * GB / 4
    if request := advice(shape, CHECKPOINTS, host_gb):
        copies += (1 + 3 * request.schedule.memory_each) / (shape.gpus if shape.ways == 1 else 1)
        assert max(copy_s, node_bytes / GB) <= 0.25 * request.schedule.every_s
    assert request or host_gb < 2000
    assert copies * node_bytes <= host_gb * GB / 4


def test_a_command_that_cannot_fit_is_refused_and_a_long_pause_is_named():
    def about(size_gb, host_gb):
        nodes = fleet(SHAPES[0])
        nodes = {k: replace(n, status=replace(n.status, memory_bytes=host_gb * GB)) for k, n in nodes.items()}
        return nodes, report(0, state_bytes={"parameters": size_gb * GB})

    job = job_of(SHAPES[0])
    with pytest.raises(Refused, match=r"2\.6 TB of memory on n1, which has 2\.0 TB"):
        replication.build(job, Cadence(10), *about(80, 2000), "ab" * 8, "cd" * 32)
    with pytest.raises(Refused, match=r"a restore would take 640\.0 GB"):
        checkpointing.build(job, ORDER, *about(80, 512), "escrow")
    assert checkpointing.build(job, ORDER, *about(80, 2000), "escrow").steps
    notes = replication.build(job, Cadence(10), *about(12, 2000), "ab" * 8, "cd" * 32).notes
    assert "may pause the job for 2 m 36 s" in " ".join(notes)


@every_shape
def test_a_release_does_not_grow_with_the_job_and_its_deadline_covers_a_slow_read(shape):
    found = release(shape, shape.gpus)
    assert len(msgspec.json.encode(found)) < 64 << 10
    ranks = found.ranks or range(shape.gpus)
    own = checkpoint_of(shape).shards[-RANKS_PER_NODE:]
    assert {0, *(rank for shard in own for rank in (shard.rank, *shard.needs))} == set(ranks)
    assert [int(sought.sha256, 16) for sought in found.shards] == list(ranks)
    assert restoring.read_s(checkpoint_of(shape)) > RANKS_PER_NODE * size_of(shape) / 200e6


def test_another_world_size_gets_all_shards_if_they_fit():
    found = release(SHAPES[4], 512)
    assert (found.ranks, len(found.shards)) == ([], 1024)
    with pytest.raises(Refused, match="restore on as many ranks"):
        release(LARGEST, LARGEST.gpus // 2, request_bytes_max=1 << 20)


def test_a_verification_that_cannot_end_in_time_is_refused():
    restoring.check_verifiable(checkpoint_of(SHAPES[3]))
    with pytest.raises(Refused, match=r"4\.9 TB"):
        restoring.check_verifiable(checkpoint_of(SHAPES[5]))


@pytest.mark.parametrize("shape", [reshaped(SHAPES[0], gpus=24), LARGEST], ids=["small", "large"])
def test_a_few_nodes_list_each_rank_in_the_remote_store(shape):
    names = [f"n{at}" for at in range(2, shape.gpus // RANKS_PER_NODE + 1)]  # n1 is lost
    asked = replication.remote_readers(job_of(shape), names)
    assert sorted(rank for ranks in asked for rank in ranks) == sorted(
        [*range(shape.gpus)] * min(8, len(names))
    )
    assert (set(range(8, 16)) <= set(asked[0]), max(map(len, asked)) <= 72) == (True, True)


def row(shape):
    def checkpoints(host_gb):
        if not (request := advice(shape, CHECKPOINTS, host_gb)):
            return "off"
        return f"{request.schedule.every_s / 60:.0f} min" + ", no buddy" * (not request.schedule.memory_each)

    def snapshots(host_gb):
        request = advice(shape, SNAPSHOTS, host_gb)
        return f"{request.cadence.memory_steps * shape.step_s / 60:.0f} min" if request else "off"

    about = (shape.name, f"{shape.gpus:,}", f"{RANKS_PER_NODE * size_of(shape) / GB:.0f}")
    cells = (*about, *map(checkpoints, HOSTS_GB), f"{pause_s(shape):.1f} s", *map(snapshots, HOSTS_GB))
    return f"| {' | '.join(cells)} |"


def test_the_docs_have_these_predictions():
    table = "\n".join(map(row, SHAPES))
    assert table in (Path(__file__).parents[3] / "docs/train/checkpoints.md").read_text(), table
