"""State sources for a dead rank without a standby. A job loses only the steps that the plan predicts."""

import shutil
import signal

import pytest

from gridagent.common.journal import Tail
from gridagent.node.checkpoint.snapshot_file import MAGIC
from gridagent.wire import Cadence
from gridctl.errors import Refused
from gridctl.model.plans import Gate, Plan
from gridctl.model.runbooks import ROLLBACK
from gridctl.trust.escrow import Escrow
from support.fleets import agents
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.exposures import await_windows, windows
from support.fleets.fleet import REPEATED_STEPS_MAX, Job
from support.fleets.journal_records import records, until
from support.fleets.standbys import EVERY, MOMENTS, YES, chosen, named
from support.fleets.swap_fleet import controller_of, kill_controller, wait_for
from support.marks import in_rotation

EVERYWHERE = Cadence(EVERY, EVERY, EVERY, keep=1000)


def planned(it: Drill, *words: str) -> Plan:
    return it.client.get("plan", data(it.home.state, "recover", *words)["id"], Plan)


def stored(it: Drill) -> None:
    """Wait until all ranks have a snapshot of the same step on disk and in the remote store."""

    def poll() -> bool:
        names = [
            path.name
            for path in it.fleet.root.glob(f"**/{series}/*.snapshot")
            if "gridagent-" not in str(path)
        ]
        moments = [name.partition("-")[2] for name in names]
        return any(moments.count(item) == 2 * it.job.world for item in moments)

    series = wait_for("it takes snapshots", lambda: (job := it.job_view()) and job.replication).series
    wait_for("snapshots are stored", poll)


@pytest.mark.rotating
@pytest.mark.parametrize("moment", MOMENTS)
def test_hsdp_needs_no_set_up(crashing: CrashFleet, moment: str) -> None:
    with drill(crashing, Job("hsdp", world=4), f"{moment}:1") as it:
        it.strike(1)
        it.wait_stalled()
        plan = it.do(runbook="recover-rank")
        assert (chosen(plan), plan.cost.steps_lost <= REPEATED_STEPS_MAX, it.finish()) == (["slot"], True, 0)


@pytest.mark.rotating
@pytest.mark.parametrize("moment", MOMENTS)
def test_fsdp_rolls_back_to_the_buddys_memory_and_then_again(crashing: CrashFleet, moment: str) -> None:
    """First a whole node is lost. The second recovery is automatic."""
    with drill(crashing, Job("fsdp"), f"{moment}:0", spares=2) as it:
        gridctl(it.home.state, "snapshot", it.run.name, "--every", str(EVERY), *YES)
        it.strike(0, more=EVERY + 2)
        it.wait_stalled()
        crashing.agents["n1"].end(signal.SIGKILL)
        first = planned(it, "node", "n1", "--assume-dead", "--from", "memory")
        assert it.apply(first).state == "done"
        it.home.policy_file.write_text(f"auto = true\nauto_steps_lost_max = {EVERY}\n")
        it.job_view()  # a view makes the controller read its files
        it.hold(EVERY + 2)
        it.kill(2)
        it.release()
        second = it.wait_recovered(epoch=2)
        assert chosen(first) == ["memory"]
        assert max(first.cost.steps_lost, second.cost.steps_lost) <= EVERY
        assert it.finish() <= first.cost.steps_lost + second.cost.steps_lost
        await_windows(it.home, {("n1", "source", "open")}, "state = 'open'")  # only assumed dead
        assert {role for _, role, _ in windows(it.home)} == {"source", "target", "restored", "reader"}


@pytest.mark.matrix
def test_without_a_spare_the_job_exits_to_be_requeued(crashing: CrashFleet) -> None:
    job = Job("fsdp", env=(("GRIDAGENT_HOLD_S", "3"),))
    with drill(crashing, job, "late:1", spares=0, policy="auto = true\n") as it:
        it.strike(1)
        assert [holder.process.wait(60) for holder in it.run.ranks.values()] == [75, 75]
        assert data(it.home.state, "run", "list") == []


@pytest.mark.matrix
def test_a_rank_and_its_buddy_die_and_a_copy_is_damaged(crashing: CrashFleet) -> None:
    """Both nodes have lost their memory. The damaged copy on disk is detected, and the remote one is used."""
    with drill(crashing, Job("ddp", ("wrapped",), world=4), spares=2) as it:
        it.do(runbook="replicate", cadence=EVERYWHERE)
        stored(it)
        it.hold()
        it.kill(1, 2)
        it.release()
        it.wait_stalled()
        for tier in ("n?/gridagent-*", "n?/snapshots", "remote"):
            pattern = f"{tier}/{it.job_view().replication.series}/*.snapshot"
            files = agents.wait_for(
                "they are read", lambda at=pattern: [p.read_bytes() for p in crashing.root.glob(at)]
            )
            assert {(content.startswith(MAGIC), b"0.weight" in content) for content in files} == {
                (True, False)
            }
        escrow = it.home.trust / "escrow" / "default.json"
        aside = escrow.rename(it.home.state / "aside")
        with pytest.raises(Refused, match="recover from the home that turned them on"):
            it.plan(runbook="recover-rank", source="memory")
        aside.rename(escrow)
        Escrow(it.home.trust, "default").rotate()
        for folder in crashing.root.glob("n[23]/gridagent-*/*"):
            shutil.rmtree(folder)
        for path in crashing.root.glob("n2/snapshots/*/1-*.snapshot"):
            content = bytearray(path.read_bytes())
            content[len(content) // 2] ^= 1
            path.write_bytes(content)
        found = it.apply(planned(it, "rank", it.run.name, "--from", "disk"))
        assert (found.state, "it is damaged: decryption failed" in found.text) == ("aborted", True), (
            found.text
        )
        it.replace_spares(2)
        plan = it.do(runbook="recover-rank", source="remote")
        assert (chosen(plan), it.finish()) == (["remote"], plan.cost.steps_lost)
        releases = data(it.home.state, "audit", "show", "--what", "key-release")
        assert [act["node"] for act in releases] == ["n5"] * 4, "survivors and buddies get no key"


@pytest.mark.rotating
@pytest.mark.parametrize(
    "job", [Job("mixed"), Job("fsdp"), Job("ddp", ("torchdata",)), Job("held")], ids=named
)
def test_a_job_that_trains_is_rolled_back_and_keeps_its_processes(crashing: CrashFleet, job: Job) -> None:
    with drill(crashing, job, spares=0) as it:
        with pytest.raises(Refused, match="was not set up"):
            it.plan(runbook=ROLLBACK)
        it.do(runbook="replicate", cadence=EVERYWHERE)
        stored(it)
        with pytest.raises(Refused, match="no snapshot of step 1; available steps"):
            it.plan(runbook=ROLLBACK, step=1)
        assert f"disk every {EVERY} steps" in gridctl(it.home.state, "jobs", it.run.name).stdout
        plan = planned(it, "rollback", it.run.name)
        gridctl(it.home.state, "recover", "apply", plan.id, *YES)
        back = next(step for step in plan.steps if step.name == "join").calls[0].args["back_to"]["step"]
        it.do(runbook="replicate", cadence=EVERYWHERE)
        assert wait_for("it is reported", lambda: (job := it.job_view()) and job.replication).rewinds == [
            [0, back]
        ]
        disk = next(crashing.root.glob(f"n2/snapshots/{it.job_view().replication.series}"))
        wait_for(
            "a file is in the folder's place",
            lambda: shutil.rmtree(disk, True) or disk.touch() or disk.is_file(),
        )
        wait_for(
            "the failure is shown", lambda: "FAILED" in gridctl(it.home.state, "jobs", it.run.name).stdout
        )
        it.do(runbook="replicate", cadence=Cadence())
        it.hold(it.cut(plan)["boundary_step"] - back)
        assert (chosen(plan), it.finish()) == (["disk"], it.cut(plan)["boundary_step"] - back)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("job", "rank"), [(Job("accumulate", world=4), 0), *in_rotation((Job("unused"), 1))], ids=named
)
def test_without_a_spare_a_job_shrinks_and_keeps_its_global_batch(
    crashing: CrashFleet, job: Job, rank: int
) -> None:
    with drill(crashing, job, f"late:{rank}", spares=0) as it:
        step = it.strike(rank)
        it.wait_stalled()
        with pytest.raises(Refused) as refused:
            it.plan(runbook="recover-rank")
        assert any("--shrink" in blocker.text for blocker in refused.value.blockers)
        assert not it.do(runbook="recover-rank", shrink=True).bit_identical
        with pytest.raises(Refused, match="has shrunk"):
            it.plan(runbook="standby-add", rank=rank)
        assert (told := it.job_view())
        assert (told.state, told.absent) == ("training", [rank])
        trace, control = it.traces()
        for left in it.run.ranks:
            ours, theirs = (
                list({line.split()[0]: float.fromhex(line.split()[1]) for line in item.losses[left]}.values())
                for item in (trace, control)
            )
            assert len(ours) == len(theirs)
            assert ours[: step + 12] == pytest.approx(theirs[: step + 12], rel=1e-4)


def test_an_agent_stores_only_complete_snapshots_from_expected_senders() -> None:
    def put(who: str, series: str = "0badcafe", body: bytes = b"four") -> None:
        buddy.client(who).request(
            "PUT", f"/v1/snapshot/kept?series={series}&rank=0&epoch=0&step=5&bytes=4", body
        )

    with agents.fleet() as fleet:
        buddy = fleet.agent("n1", f'snapshot_memory = "{fleet.root}"\n').start()
        for name in ("n2", "n3"):
            fleet.agent(name)
        buddy.client().lease()
        buddy.client().op("snapshot.expect", {"series": "0badcafe", "senders": ["n2"]})
        for wrong in (["n3"], ["viewer"], ["n2", "0badf00d"], ["n2", "../../x"], ["n2", "0badcafe", b"fo"]):
            with pytest.raises(agents.Refused, match=r"^40[03]"):
                put(*wrong)
        assert not list(fleet.root.glob("**/*.snapshot"))
        put("n2")
        assert [path.read_bytes() for path in fleet.root.glob("**/*.snapshot")] == [b"four"]


@pytest.mark.rotating
@pytest.mark.parametrize("runbook", ["recover-rank", "recover-node", ROLLBACK])
def test_a_recovery_outlives_its_controller_twice(crashing: CrashFleet, runbook: str) -> None:
    with drill(crashing, Job("fsdp"), "backward:1") as it:
        it.do(runbook="replicate", cadence=EVERYWHERE)
        stored(it)
        if runbook != ROLLBACK:
            it.strike(1)
            it.wait_stalled()
        plan = it.plan(runbook=runbook, node="n2" * (runbook == "recover-node"))
        health, gate = it.client.health(), Gate(digest=plan.digest, who="ann", reason="drill", yes=True)
        journal, run = records(Tail(it.home.journal, health["journal_seq"])), it.client.apply(plan.id, gate)
        for step in ("join", "cut"):
            until(journal, step)
            kill_controller(it.home)
            it.client = controller_of(it.home)
            it.client.resume(run.id, gate)
        assert it.ended(run.id).state == "done"
        assert it.finish() <= plan.cost.steps_lost or runbook == ROLLBACK
