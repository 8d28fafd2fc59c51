"""Drills for either transport and any device. Each job must end bit-identical to its undisturbed run."""

import signal
import time
from dataclasses import replace
from pathlib import Path

from gridctl.model.plans import Gate
from gridctl.model.runs import Run, StepRun
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill
from support.fleets.fleet import Job
from support.fleets.standbys import YES
from support.fleets.swap_fleet import wait_for

POLICY = "allow_unencrypted_transport = true\n"


def swap_then_standby_then_takeover(fleet: CrashFleet, job: Job, transport: str) -> None:
    with drill(fleet, job, "tail:0", spares=2, policy=POLICY) as it:
        home, plan = it.home.state, it.plan(node="n2", transport=transport)
        run = it.apply(plan)
        assert run.state == "done", run.text
        assert (run.transfer.transport, run.transfer.fallbacks) == (transport, [])
        assert run.transfer.predicted.pause_s == plan.cost.pause_s
        assert run.transfer.measured.pause_s == it.cut(plan)["cut_ms"] / 1e3
        assert ("key_ids" in it.cut(plan)) == (transport == "tcp")
        shown = gridctl(home, "run", "show", run.id).stdout
        assert "predicted" in shown
        assert ("NOT encrypted" in shown) == (transport == "backend")
        added = data(home, "standby", "add", it.run.name, "0", "--transport", transport, *YES)["transfer"]
        assert added["transport"] == transport
        assert added["predicted"]["bytes_per_s"] == run.transfer.measured.bytes_per_s
        it.strike(0)
        assert ("key_ids" in it.cut(it.wait_recovered(epoch=2))) == (transport == "tcp")
        assert it.finish() == 0


def recovery_then_swap_through_a_standby(fleet: CrashFleet, job: Job, transport: str) -> None:
    with drill(fleet, job, "late:1", policy=POLICY) as it:
        it.park(4)  # on GPUs, two ranks that come to share a node sum in another order
        it.strike(1)
        it.wait_stalled()
        assert "stalled for longer" in it.plan(runbook="recover-rank").cost.transfer.why
        for request in ({"runbook": "recover-rank", "to": "n5"}, {"node": "n3", "to": "n4", "shadow": True}):
            run = it.apply(it.plan(**request, transport=transport))
            assert run.state == "done", run.text
            assert run.transfer.transport == transport
        assert run.transfer.measured.standby_step_s > 0
        assert it.finish() == 0


def target_stops_in_mid_transfer(fleet: CrashFleet, job: Job, transport: str, then: str) -> None:
    """`then`: it "dies", or "hangs" until the deadline aborts the handover."""
    job = replace(job, env=(*job.env, ("GRIDAGENT_DAMAGE", "hold:target@RECEIVING")))
    with drill(fleet, job, policy=POLICY) as it:
        plan, target = it.plan(node="n2", transport=transport), it.run.left[0].process
        run = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="drill", yes=True))
        stat = Path(f"/proc/{target.pid}/stat")
        wait_for("it is held there", lambda: stat.read_text().rpartition(")")[2].split()[0] == "T")
        if then == "dies":
            target.kill()
        it.hold()
        target.kill()
        assert it.ended(run.id).state in ("aborted", "rolled-back")
        assert it.finish() == 0


def transfer_is_slow(fleet: CrashFleet, job: Job, transport: str, slow_s: int, *, stops: bool) -> None:
    """A swap whose transfer outlasts its deadline. If the target `stops` after that, it is rolled back."""
    job = replace(job, env=(*job.env, ("GRIDAGENT_DAMAGE", f"slow={slow_s}")))
    with drill(fleet, job, policy=POLICY) as it:
        plan, target = it.plan(node="n2", transport=transport), it.run.left[0].process
        first_s = next(step for step in plan.steps if step.name == "cut").calls[0].args["cut_deadline_s"]
        assert first_s < slow_s
        run = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="drill", yes=True))

        def cutover() -> StepRun:
            return next(step for step in it.client.get("run", run.id, Run).steps if step.name == "cut")

        assert "MB moved" in wait_for("the run shows progress", lambda: cutover().progress)
        if stops:
            late_unix_s = time.time() + first_s
            wait_for("the first deadline passes", lambda: time.time() > late_unix_s)
            assert cutover().state == "started"
            target.send_signal(signal.SIGSTOP)
        wait_for("the cutover ends", lambda: cutover().state != "started")
        report = cutover().values[0]
        if stops:
            assert (report["outcome"], report["reason"]) == ("abort", "deadline passed in phase PREPARED")
            target.kill()
        else:
            assert report["cut_ms"] > 1e3 * first_s
        assert it.ended(run.id).state == ("aborted" if stops else "done")
        assert it.finish() == 0


def standby_stops(fleet: CrashFleet, job: Job, transport: str, then: str) -> None:
    """It freezes before a step's gradients are sent. `then`: it "dies" or "hangs"."""
    with drill(fleet, job, policy=POLICY) as it:
        it.do(runbook="standby-add", rank=1, transport=transport)
        it.hold()
        standby = it.run.left[0].process
        standby.send_signal(signal.SIGSTOP)
        it.release()
        if then == "dies":
            wait_for("gradients are on their way", lambda: _has_unread_data(standby.pid))
            standby.kill()
        assert it.finish() == 0
        assert "rank 1 lost its hot standby" in it.run.logs()


def _has_unread_data(pid: int) -> bool:
    own = {str(link.readlink()) for link in Path(f"/proc/{pid}/fd").iterdir()}
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    return any(f"socket:[{row[9]}]" in own and int(row[4].partition(":")[2], 16) for row in rows)
