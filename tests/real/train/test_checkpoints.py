"""Real jobs take checkpoints, lose all ranks, and resume, all through the command line."""

import dataclasses
import json
import os
import shutil
import signal
from collections.abc import Iterator

import pytest

from gridagent.common.journal import read
from gridagent.wire import Cadence
from gridctl.cli.exits import Exit
from gridctl.client import routes
from gridctl.model.recovery.checkpoints import CheckpointRequest
from gridctl.model.runbooks import ROLLBACK
from support.fleets.agents import wait_for
from support.fleets.checkpoint_commands import do, is_identical, listed, refused, requeue, taken, wait_resumed
from support.fleets.checkpoint_fleet import CheckpointFleet, checkpoint_fleet, server_pid
from support.fleets.command_line import data, gridctl
from support.fleets.drill import ENDLESS, drill
from support.fleets.exposures import await_windows
from support.fleets.fleet import Job
from support.fleets.standbys import YES
from support.marks import in_rotation


@pytest.fixture(scope="module")
def fleet() -> Iterator[CheckpointFleet]:
    with checkpoint_fleet() as made:
        yield made


@pytest.mark.quick
def test_a_checkpoint_is_verified_and_resumes_bit_identically_after_a_disk_is_lost(
    fleet: CheckpointFleet,
) -> None:
    with drill(fleet, Job("buckets"), spares=0) as it:
        do(it, "start", "--every", "10", "--erasure-each", "1", "--object-each", "1", *YES)
        first, checkpoint = taken(it), taken(it, "memory", "erasure", "object", more=10)
        assert checkpoint.parent.startswith(f"{it.run.name}@{checkpoint.step - 10}.")
        assert checkpoint.bytes["parameters"] < 2 * 4 * 4000, "replicas split the writing"
        assert "is training" in refused(it, "restore", *YES)
        (trial,) = do(it, "verify")
        assert (trial["checkpoint"], trial["outcome"], trial["notes"]) == (checkpoint.id, "verified", [])
        assert (
            f"{checkpoint.step} {float(trial['probe_loss']).hex()}"
            == it.run.trace().losses[0][checkpoint.step]
        )
        changes = {row["name"]: row["change"] for row in do(it, "diff", checkpoint.id, name=first.id)}
        assert (changes["model/0.weight"], changes["optimizer#further"]) == ("changed", "same")
        for verb in ("list", "show", "advise"):
            for form in ("table", "csv", "yaml"):
                assert gridctl(it.home.state, "checkpoint", verb, it.run.name, "-o", form).stdout
        requeue(it, first=3)
        shutil.rmtree(fleet.node(1).home / "checkpoints")
        assert [(t["checkpoint"], t["outcome"]) for t in do(it, "restore", *YES)] == [
            (checkpoint.id, "restored")
        ]
        wait_resumed(it, checkpoint.step)
        taken(it, "erasure")
        assert next(one for one in listed(it) if one.epoch).parent == checkpoint.id
        is_identical(it, checkpoint.step)
        releases = data(it.home.state, "audit", "show", "--what", "key-release")
        assert sorted(act["node"] for act in releases) == ["n3", "n4", "n4", "n5"]
        assert all("not_attested" in act["text"] for act in releases)
        held = {(node, role, "closed") for node in ("n3", "n4", "n5") for role in ("reader", "restored")}
        await_windows(it.home, held)


@pytest.mark.rotating
def test_a_job_without_blake3_has_another_hash_whose_digests_are_not_compared(fleet: CheckpointFleet) -> None:
    with drill(fleet, Job(env=(("RECORD_WITHOUT", "blake3"),)), spares=0) as it:
        do(it, "start", "--every", "10", *YES)
        plain = taken(it)
        assert [trial["outcome"] for trial in do(it, "verify")] == ["verified"]
        for process in it.run.processes():
            process.kill()
        it.run = fleet.start(Job(steps=ENDLESS))
        it.run.wait_sessions()
        it.release()
        do(it, "start", "--every", "10", *YES)
        quick = taken(it)
        assert "different hash functions" in refused(it, "diff", quick.id, name=plain.id)


KINDS = [
    Job("hsdp", world=4),
    *map(Job, ("ddp", "mixed", "ema", "attributes", "held", "static", "unused", "two_ddp")),
    Job("seldom", script="reducers.py"),
]


@pytest.mark.matrix
@pytest.mark.parametrize("job", [Job("fsdp"), *in_rotation(*KINDS)], ids=lambda job: job.kind)
def test_with_auto_a_requeued_job_resumes_by_itself(fleet: CheckpointFleet, job: Job) -> None:
    with drill(fleet, job, spares=0, policy="auto = true\n") as it:
        # Not 10: there the loss of "mixed" is infinite, which a restore's probe step refuses.
        do(it, "start", "--every", "9", *YES)
        checkpoint = taken(it, every=9)
        requeue(it)
        is_identical(it, checkpoint.step)


@pytest.mark.rotating
def test_an_automatic_restore_that_could_not_begin_does_so_once_it_can(fleet: CheckpointFleet) -> None:
    def count(words):
        return sum(words in record.data.get("text", "") for record in read(it.home.journal))

    with drill(fleet, Job(), spares=0, policy="auto = true\n") as it:
        do(it, "start", "--every", "10", *YES)
        checkpoint, policy = taken(it), it.home.policy_file.read_text()
        it.home.policy_file.write_text(f"{policy}\n[half an edit")
        requeue(it)
        wait_for("the journal says why", lambda: count("is not restored yet"))
        it.home.policy_file.write_text(policy)
        is_identical(it, checkpoint.step)
        assert count("is not restored yet") == 1


@pytest.mark.rotating
@pytest.mark.parametrize("world", [2, 1, 4])
def test_fsdp_resumes_on_another_world_size(fleet: CheckpointFleet, world: int) -> None:
    with drill(fleet, Job("gathered", script="spoilt.py"), spares=0) as it:
        do(it, "start", "--every", "10", *YES)
        checkpoint, folder = taken(it), it.run.folder
        requeue(it, world=world)
        assert f"world size 3 -> {world}" in " ".join(do(it, "restore", *YES)[0]["notes"])
        wait_resumed(it, checkpoint.step)
        name = f"whole-{checkpoint.step}-0"
        assert json.loads((it.run.folder / name).read_text()) == json.loads((folder / name).read_text())
        assert (taken(it).world_size, it.job_view().state) == (world, "training")


@pytest.mark.rotating
@pytest.mark.parametrize(("before", "after"), [("hsdp", "hsdp"), ("fsdp", "hsdp")])
def test_a_node_gets_all_keys_only_if_the_mesh_has_changed(fleet: CheckpointFleet, before, after) -> None:
    with drill(fleet, Job(before, world=4), spares=0) as it:
        do(it, "start", "--every", "10", *YES)
        checkpoint = taken(it)
        it.run.job = dataclasses.replace(it.run.job, kind=after)
        requeue(it)
        assert do(it, "restore", *YES)[0]["outcome"] == "restored"
        wait_resumed(it, checkpoint.step)
        records = [record.data for record in read(it.home.journal)]
        counts = [len(record["key_ids"]) for record in records if record.get("what") == "key-release"]
        assert max(counts[:4]) < 4
        assert counts[4:] == [4] * 4 * (before != after)


@pytest.mark.rotating
@pytest.mark.parametrize("how", ["collapsed", "unlike"])
def test_restore_falls_back_to_the_last_good_checkpoint(fleet: CheckpointFleet, how: str) -> None:
    with drill(fleet, Job("spoilt", (how,), script="spoilt.py"), spares=0) as it:
        do(it, "start", "--every", "10", "--memory-each", "0", "--keep", "20", *YES)
        damaged = taken(it, more=22)
        it.run.write("spoils", str(damaged.step + 9))
        taken(it, more=10)
        shard = it.client.request(routes.CHECKPOINT, CheckpointRequest(name=damaged.id)).shards[1]
        chunk = next((fleet.node(2).home / "checkpoints" / shard.folder).glob(f"{shard.number}-*"))
        chunk.write_bytes(chunk.read_bytes()[::-1])
        requeue(it)
        *_, senseless, broken, good = do(it, "restore", *YES)
        assert {"collapsed": "has collapsed", "unlike": "differ between ranks"}[how] in senseless["why"]
        assert "disk of n2: decryption failed" in broken["why"]
        assert (good["checkpoint"], good["outcome"]) == (damaged.parent, "restored")
        assert [checkpoint.abandoned for checkpoint in listed(it)] == [
            item.step >= damaged.step for item in listed(it)
        ]
        is_identical(it, damaged.step - 10)


@pytest.mark.rotating
def test_timed_checkpoints_continue_after_a_swap_and_a_killed_server(fleet: CheckpointFleet) -> None:
    with drill(fleet, Job()) as it:
        do(it, "start", "--every", "0.5s", "--keep", "2", *YES)
        first = wait_for(
            "there is one", lambda: [checkpoint for checkpoint in listed(it) if checkpoint.tiers]
        )[-1]
        it.hold()
        pinned = do(it, "pin", *YES)[0]["id"]
        it.release()
        it.do(node="n2")
        os.kill(server_pid(fleet.node(1)), signal.SIGKILL)
        step = it.step(0)
        wait_for("they go on", lambda: sum(c.step > step and "disk" in c.tiers for c in listed(it)) >= 2)
        it.hold()
        wait_for(
            "old ones go", lambda: [c.id for c in listed(it) if not c.epoch and "disk" in c.tiers] == [pinned]
        )
        assert {checkpoint.series for checkpoint in listed(it)} == {first.series}
        it.release()
        do(it, "advise", "--mtti", "1h", "--stall", "6s", "--restart", "0s", "--apply", *YES)
        wait_for("it is applied", lambda: 170 < it.job_view().checkpointing.schedule.every_s < 240)
        do(it, "stop", *YES)
        do(it, "pin", "--remove", *YES, name=pinned)
        do(it, "gc", "--keep", "1", *YES)
        assert sum("disk" in checkpoint.tiers for checkpoint in listed(it)) == 1
        do(it, "start", "--every", "10", *YES)
        assert taken(it).series == first.series
        assert it.finish() == 0


@pytest.mark.rotating
def test_a_hung_checkpoint_server_stalls_training_once_and_is_reported(fleet: CheckpointFleet) -> None:
    with drill(fleet, Job(), spares=0) as it:
        do(it, "start", "--every", "10", *YES)
        os.kill(pid := server_pid(fleet.node(1)), signal.SIGSTOP)
        try:
            wait_for(
                "some are missed",
                lambda: (checkpoint := it.job_view().ranks[0].protection.saving) and checkpoint.missed > 2,
            )
            shown = gridctl(it.home.state, "jobs", it.run.name).stdout
            assert "training waited" in shown
            assert "the previous checkpoint is still being written" in shown
        finally:
            os.kill(pid, signal.SIGCONT)
        taken(it, more=40)
        assert it.finish() == 0


@pytest.mark.matrix
def test_no_key_goes_to_another_tenant_or_an_unattested_node_or_from_a_retired_escrow(
    fleet: CheckpointFleet,
) -> None:
    with drill(fleet, Job(world=2, options=("--tenant", "acme")), spares=0) as it:
        do(it, "start", "--every", "10", *YES)
        checkpoint = taken(it)
        assert it.run.name in refused(it, "rotate", *YES, name="acme", code=Exit.OK)
        assert "an older key is still in use" in refused(it, "retire", *YES, name="acme")
        requeue(it)
        assert "foreign key" in refused(it, "restore", *YES)
        it.home.policy_file.write_text("require_attestation = true\n")
        assert "not_attested" in refused(it, "verify")
        it.home.policy_file.write_text("")
        assert "no lasting checkpoint under the newest key" in refused(it, "retire", *YES, name="acme")
        assert checkpoint.id in refused(it, "retire", "--force", *YES, name="acme", code=Exit.OK)
        assert "stale key" in refused(it, "verify", code=Exit.NOT_VERIFIED)
        assert {r.data["state"] for r in read(it.home.journal) if r.data.get("what") == "key-release"} == {
            "refused"
        }
        assert it.job_view().state == "resuming"


@pytest.mark.rotating
def test_the_last_restore_decides_what_is_abandoned_and_keeps_the_schedule(fleet: CheckpointFleet) -> None:
    with drill(fleet, Job("forgetful", world=2, script="spoilt.py"), spares=0) as it:
        do(it, "start", "--every", "10", "--keep", "50", *YES)
        assert "turns` does not move" in do(it, "start", "--dry-run")["notes"][0]
        early = taken(it)
        it.release()
        do(it, "start", "--keep", "100", *YES)
        late = taken(it, more=30)
        requeue(it)
        assert "turns` does not move" in do(it, "restore", *YES, name=early.id)[0]["notes"][0]
        wait_resumed(it, early.step)
        assert (taken(it).step < late.step, it.job_view().checkpointing.schedule.keep) == (True, 100)
        requeue(it)
        do(it, "restore", *YES, name=late.id)
        assert [checkpoint.abandoned for checkpoint in listed(it)] == [item.epoch == 1 for item in listed(it)]
        assert do(it, "show")["id"] == late.id


@pytest.mark.rotating
def test_restore_does_not_skip_a_checkpoint_on_an_unreachable_node(fleet: CheckpointFleet) -> None:
    with drill(fleet, Job(world=2), spares=0) as it:
        do(it, "start", "--every", "10", "--keep", "50", *YES)
        taken(it, "memory")
        it.release()
        do(it, "start", "--memory-each", "0", *YES)
        newest = taken(it, more=22)
        requeue(it, first=3)
        fleet.node(2).end(signal.SIGKILL)
        assert "n2 does not answer" in refused(it, "verify", code=Exit.NOT_VERIFIED)
        assert "n2 does not answer" in refused(it, "restore", *YES, code=Exit.UNKNOWN)
        fleet.node(2).start()
        assert do(it, "restore", *YES)[-1]["checkpoint"] == newest.id


@pytest.mark.rotating
def test_a_rollback_to_a_snapshot_abandons_later_checkpoints(fleet: CheckpointFleet) -> None:
    with drill(fleet, Job("fsdp"), spares=0) as it:
        it.do(runbook="replicate", cadence=Cadence(5, 5, keep=1000))
        do(it, "start", "--every", "10", "--keep", "50", *YES)
        step = taken(it, more=22).step - 5
        it.release()
        it.do(runbook=ROLLBACK, step=step)
        checkpoint = taken(it)
        assert [c.abandoned for c in listed(it)] == [not c.epoch and c.step > step for c in listed(it)]
        requeue(it)
        do(it, "restore", *YES)
        is_identical(it, checkpoint.step)
