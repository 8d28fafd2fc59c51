"""Copies of state stop before memory runs out. The kernel's files are made up."""

import asyncio
import io
import os
import shutil
import tempfile
import weakref
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from gridagent import wire
from gridagent.common.home import AgentConfig, Home
from gridagent.common.host import memory as host_memory
from gridagent.common.host.memory import STEP_BYTES, MemoryClaim
from gridagent.common.lanes.uploads import Assembly
from gridagent.node.checkpoint.stores import OwnFolder
from gridagent.node.ops.snapshot_store import SnapshotStore
from gridagent.node.ops.snapshots import Snapshots
from gridagent.train.checkpoint.staging import StagingBuffer
from gridagent.train.rank.inventory import StateEntry, StateError
from gridagent.train.replication import snapshots
from gridctl.launch import scratch
from support.fleets.agents import wait_for

MIB = 1 << 20
GIB = 1 << 30


@pytest.fixture
def put(tmp_path, monkeypatch):
    def write(name, text):
        (path := tmp_path / "root" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(text))

    monkeypatch.setattr(host_memory, "_ROOT", tmp_path / "root")
    return write


def leave(put, available_gib):
    put("proc/meminfo", f"MemTotal: {500 << 20} kB\nMemAvailable: {available_gib << 20} kB\n")


def test_the_real_host_has_less_than_a_petabyte():
    with pytest.raises(OSError, match="the host can spare"):
        MemoryClaim(10**15, "it")


def test_ranks_that_each_fit_alone_stop_above_the_reserve(put):
    leave(put, available_gib := 450)
    claims, failed = [MemoryClaim(80 * GIB, "it") for _ in range(8)], 0
    for _ in range(80):
        for claim in list(claims):
            leave(put, available_gib := available_gib - 1)
            try:
                claim.filled(GIB)
            except OSError:
                claims.remove(claim)
                failed += 1
    assert (failed, available_gib > 25) == (8, True)


@pytest.mark.parametrize(
    ("line", "top", "limit", "usage", "prefix"),
    [
        ("0:", "", "memory.max", "memory.current", ""),
        ("4:memory", "memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
    ],
)
def test_the_limit_of_a_parent_cgroup_counts_and_its_cache_does_not(put, line, top, limit, usage, prefix):
    leave(put, 450)
    put("proc/self/cgroup", f"{line}:/job/task\n")
    for group, limit_bytes in (("job", 100 * GIB), ("job/task", "max")):
        put(f"sys/fs/cgroup/{top}/{group}/{limit}", limit_bytes)
        put(f"sys/fs/cgroup/{top}/{group}/{usage}", 90 * GIB)
        put(
            f"sys/fs/cgroup/{top}/{group}/memory.stat",
            f"{prefix}active_file 0\n{prefix}inactive_file {20 * GIB}",
        )
    MemoryClaim(24 * GIB, "it")
    with pytest.raises(OSError, match="/job can spare"):
        MemoryClaim(26 * GIB, "it")


def test_a_full_host_gets_no_staging_upload_or_buddy_copy_and_keeps_what_is_whole(put, tmp_path):
    store, folder = OwnFolder(tmp_path / "memory", in_memory=True), "job/abababab/n1/cdcdcdcd"
    whole = [f"{folder}/0-{'0' * 64}", f"{folder}/0.manifest"]
    for path in (*whole, f"{folder}/1-{'1' * 64}"):
        store.put(path, b"x")
    leave(put, 20)
    for fill in (
        lambda: StagingBuffer(STEP_BYTES),
        lambda: Assembly(1, wire.Snapshot("ab" * 8, 0, 0, 1, "memory", GIB), tmp_path / "a"),
        lambda: store.put(f"{folder}/1-{'2' * 64}", bytes(8 << 20)),
    ):
        with pytest.raises(OSError, match="the host can spare 0 MB"):
            fill()
    assert sorted(store.listed(folder)) == whole


def test_a_snapshot_stops_midway_and_is_not_called_damaged(put):
    taken, file = wire.Snapshot("ab" * 8, 0, 0, 1), io.BytesIO()
    entries = [StateEntry("model/w", "parameters", torch.zeros(STEP_BYTES + (1 << 20), dtype=torch.uint8))]
    snapshots.write(file, taken, entries)
    writing, reading = MemoryClaim(GIB, "it"), MemoryClaim(GIB, "it")
    leave(put, 20)
    with pytest.raises(OSError, match="can spare"):
        snapshots.write(io.BytesIO(), taken, entries, writing)
    file.seek(0)
    with pytest.raises(StateError, match=r"^\[Errno 12\] it needs"):
        snapshots.read(file, taken, reading)


def limit(put, limit_bytes, used_bytes, *, pid="self"):
    put(f"proc/{pid}/cgroup", "0::/job\n")
    put("sys/fs/cgroup/job/memory.max", limit_bytes)
    put("sys/fs/cgroup/job/memory.stat", "active_file 0\ninactive_file 0")
    put("sys/fs/cgroup/job/memory.current", used_bytes)


@pytest.mark.parametrize(
    ("line", "top", "names", "prefix", "unlimited"),
    [
        ("0:", "", ("max", "current", "peak"), "", "max"),
        ("0:", "", ("high", "current", "peak"), "", "max"),
        (
            "4:cpu,memory",
            "memory",
            ("limit_in_bytes", "usage_in_bytes", "max_usage_in_bytes"),
            "total_",
            2**63 - 4096,
        ),
    ],
)
@pytest.mark.parametrize(("peak_gib", "free_gib"), [(50, 216), (150, 116), (256, 216)])
def test_a_plan_gets_the_lowest_limit_and_what_is_free_at_the_peak(
    put, line, top, names, prefix, unlimited, peak_gib, free_gib
):
    leave(put, 450)
    put("proc/self/cgroup", f"{line}:/user/job/task\n")
    for group, limit_bytes in (("user", 400 * GIB), ("user/job", 256 * GIB), ("user/job/task", unlimited)):
        peak_bytes = peak_gib * GIB if group == "user/job" else 50 * GIB
        for name, value in zip(names, (limit_bytes, 50 * GIB, peak_bytes), strict=True):
            put(f"sys/fs/cgroup/{top}/{group}/memory.{name}", value)
        put(
            f"sys/fs/cgroup/{top}/{group}/memory.stat",
            f"{prefix}active_file 0\n{prefix}inactive_file {10 * GIB}",
        )
    assert host_memory.limit_and_free_bytes() == (256 * GIB, free_gib * GIB)


def test_an_optional_copy_leaves_a_margin_that_a_recovery_may_use(put):
    limit(put, 100 * GIB, 60 * GIB)
    MemoryClaim(34 * GIB, "it")
    MemoryClaim(24 * GIB, "it", is_optional=True)
    with pytest.raises(OSError, match="/job can spare"):
        MemoryClaim(26 * GIB, "it", is_optional=True)


def test_snapshots_leave_half_of_shared_memory_and_one_that_cannot_fit_is_refused_at_once(put):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        size_bytes = shutil.disk_usage(name).total
        too_large_bytes = size_bytes - min(size_bytes // 2, 16 * GIB) + MIB
        host_memory.check_snapshot_fits(MIB, Path(name))
        with pytest.raises(OSError, match="snapshot_memory can spare"):
            host_memory.check_snapshot_fits(too_large_bytes, Path(name))
        with pytest.raises(OSError, match="snapshot_memory can spare"):
            MemoryClaim(too_large_bytes, "it", Path(name), is_optional=True)


@pytest.mark.parametrize(("is_small", "is_pod"), [(False, False), (True, False), (True, True)])
def test_a_launch_keeps_snapshots_out_of_a_small_shared_memory(monkeypatch, is_small, is_pod):
    monkeypatch.setattr(scratch, "_SHM_BYTES_MIN", 1 << 60 if is_small else 1)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    if is_pod:
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    made = scratch.Scratch()
    made.remove()
    assert (made.memory == made.disk) == (is_small and not is_pod)


def test_staging_memory_is_given_back_but_not_while_it_is_written(put):
    limit(put, GIB, 0)
    buffer = StagingBuffer(STEP_BYTES)
    borrowed = buffer.borrow()
    borrowed.view[:4] = b"kept"
    assert not buffer.give_back_if_short()
    limit(put, GIB, GIB - STEP_BYTES)
    wait_for("it is given back", lambda: not len(buffer.view))
    assert borrowed.view[:4] == b"kept"
    is_alive = weakref.ref(borrowed)
    del borrowed
    wait_for("it is freed", lambda: is_alive() is None)
    with pytest.raises(OSError, match="can spare"):
        StagingBuffer(STEP_BYTES)


def test_snapshots_are_given_back_unless_a_recovery_runs_and_return_with_the_room(put, tmp_path):
    store = SnapshotStore(
        Home(tmp_path), AgentConfig(node="n1", listen="127.0.0.1:0", snapshot_memory=str(tmp_path))
    )
    notes, series = [], "ab" * 8
    spool = SimpleNamespace(append=lambda _, note: notes.append(note["text"]))
    agent = Snapshots(store, SimpleNamespace(vetted=lambda rank: rank), "n1", spool, [], tmp_path)
    store.expect(series, ["n2"])

    async def receive(step):
        async def pieces():
            yield bytes(8 * MIB)

        await agent.receive(
            "n2", wire.Snapshot(series, 1, 0, step, "memory", 8 * MIB), pieces(), wanted=False
        )

    def sweep(state):
        """Return how many snapshots are left. The job has a cgroup of its own, as in a fleet."""

        async def run():
            rank = wire.RankStatus("llm", 0, 2, "s", os.getpid(), 0, 5, True, state)
            agent.sweep(SimpleNamespace(ranks=lambda: [rank]))

        asyncio.run(run())
        return len(store.listed("memory", series))

    limit(put, GIB, 0, pid=os.getpid())
    asyncio.run(receive(1))
    assert sweep("training") == 1
    limit(put, GIB, GIB - 50 * MIB, pid=os.getpid())
    assert [sweep("standing"), sweep("training")] == [1, 0]
    assert "/job is short of memory" in notes[0]
    with pytest.raises(OSError, match="keeping snapshots again"):
        asyncio.run(receive(2))
    limit(put, GIB, 0, pid=os.getpid())
    asyncio.run(receive(3))
    assert sweep("training") == 1
