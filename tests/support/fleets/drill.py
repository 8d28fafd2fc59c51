"""A job that trains for as long as a test needs it, under a real controller, and is compared afterwards.

with drill(crashing, Job("fsdp"), "late:1") as it:     # rank 1 will kill itself in its backward pass
    it.do(runbook="standby-add", rank=1)
    it.strike(1)
    it.wait_recovered()
    assert it.finish() == 0                            # steps done twice; every loss and digest is compared
"""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from gridagent.common.journal import read, verify
from gridagent.wire import Cadence, Protection
from gridctl.errors import Refused
from gridctl.model import fleet as model
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.runs import ENDS
from gridctl.model.runs import Run as OperatorRun
from support.fleets.agents import DEADLINE_S
from support.fleets.crash_fleet import CrashFleet, no_spare
from support.fleets.fleet import REPEATED_STEPS_MAX, Holder, Job, Run, Trace
from support.fleets.swap_fleet import controller_of, ended, wait_for

ENDLESS = 100_000
PACE_S = 0.05
#: Jobs end at a multiple of this, so that many share one undisturbed run.
ROUND_STEPS = 25
#: A job trains at most so many more steps to share one. They cost about as much as a run of its own.
SHARED_STEPS_MAX = 100

_controls: dict[tuple[Job, int], Trace] = {}


class Drill:
    """Rank r is on node r+1, spares are on the last one."""

    def __init__(self, fleet: CrashFleet, job: Job, words: list[str], policy: str) -> None:
        self.fleet, self.job = fleet, replace(job, steps=ENDLESS)
        self.home = fleet.home()
        self.home.policy_file.write_text(policy)
        self.client = controller_of(self.home)
        self.run: Run = fleet.start(replace(self.job, args=(*job.args, *words)), hold=4)
        self.run.pace(PACE_S)
        self.dead: list[Holder] = []
        self._from_slots: set[str] = set()  #: the runs that have recovered the job from its slots

    def park(self, node: int = 0) -> Holder:
        self.run.left.append(self.fleet.park(self.run, node))
        return self.run.left[-1]

    def replace_spares(self, count: int) -> None:
        """Kill the spares that the agent parked after an aborted run, and park `count` of our own."""
        client = self.fleet.node(len(self.fleet.agents)).client()
        wait_for("no spare is left", lambda: no_spare(client))
        for _ in range(count):
            self.park()

    def job_view(self) -> model.Job | None:
        """Return the controller's view of the job."""
        return next(
            (item for item in self.client.view("jobs", model.Job) if item.name == self.run.name), None
        )

    def plan(self, **request_fields: Any) -> Plan:
        return self.client.plan(Request(job=self.run.name, who="ann", **request_fields))

    def apply(self, plan: Plan) -> OperatorRun:
        """The run, once it has ended."""
        begun = self.client.apply(
            plan.id, Gate(digest=plan.digest, who="ann", reason="drill", typed=plan.name)
        )
        return self.ended(begun.id)

    def do(self, **request_fields: Any) -> Plan:
        """Plans and applies; the run must be done."""
        plan = self.plan(**request_fields)
        found = self.apply(plan)
        assert found.state == "done", found.text
        return plan

    def give_budget(self, every_steps: int) -> None:
        """Give the order that a budget gives to a job with short steps, and wait for its first snapshots."""
        self.do(runbook="replicate", cadence=Cadence(every_steps, overlaps=True, slot_share=0.006))
        wait_for("all ranks have taken snapshots", lambda: self._all(lambda one: one.costs.snapshot_s))

    def wait_for_sent_slots(self) -> None:
        """Wait until the job would outlive a node."""
        wait_for("all slots reach the buddies", lambda: self._all(lambda one: one.sent_slot_steps))

    def _all(self, holds: Callable[[Protection], object]) -> bool:
        job = self.job_view()
        return job is not None and all(holds(rank.protection) for rank in job.ranks)

    def run_of(self, plan: Plan) -> OperatorRun:
        return next(run for run in self.client.view("runs", OperatorRun) if run.plan == plan.id)

    def recover_stalls(self, count: int) -> None:
        """Recover the job each time that its connections break. No process dies, so it needs no spare."""
        for epoch in range(count):
            wait_for("it is recovered", lambda at=epoch: (job := self.job_view()) and job.epoch == at)
            self.wait_stalled()
            self.do(runbook="recover-rank")

    def wait_recovered(self, epoch: int = 1) -> Plan:
        """Wait until an automatic run has brought the job to that generation; return its plan."""

        def poll() -> OperatorRun | None:
            runs = [item for item in self.client.view("runs", OperatorRun) if item.who == "policy"]
            return next((r for r in runs if self.client.get("plan", r.plan, Plan).epoch_to == epoch), None)

        found = self.ended(wait_for("gridctl acts by itself", poll).id)
        assert found.state == "done", found.text
        return self.client.get("plan", found.plan, Plan)

    def cut(self, plan: Plan) -> dict[str, Any]:
        """The `CutReport` of a plan's run."""
        return next(
            step.values[0] for step in ended(self.client, self.run_of(plan).id).steps if step.name == "cut"
        )

    def ended(self, run: str) -> OperatorRun:
        found = ended(self.client, run)
        if found.code == "out-of-band":  # a job that overflows on purpose
            self.client.resume(run, Gate(who="ann", reason="drill", yes=True))
            found = ended(self.client, run)
        plan = self.client.get("plan", found.plan, Plan)
        if plan.uses_slots and found.state == "done":
            self._from_slots.add(run)
        for move in plan.moves if plan.has_cutover and found.state == "done" else []:
            (new,) = [item for item in self.run.left if item.session == move.target.session]
            self.run.left.remove(new)
            self.run.left += filter(None, [self.run.ranks.get(move.rank)])
            self.run.ranks[move.rank] = new
        return found

    # ------------------------------------------------------------------------------------- the job

    def step(self, rank: int) -> int:
        """Return the step that the rank is in or about to begin."""
        lines = (self.run.folder / f"rank-{rank}.txt").read_text().split("\n")
        return int(lines[-2].split()[0]) + 1

    def hold(self, more: int = 3) -> int:
        """Let all ranks do `more` steps and pause; return the step before which they wait."""
        self.run.limit(0)
        step = max(map(self.step, self.run.ranks)) + more
        waits = [self.run.folder / f"waits-{rank}-{step}" for rank in self.run.ranks]
        for path in waits:  # left from before a rollback
            path.unlink(missing_ok=True)
        self.run.limit(step)
        wait_for(
            f"all come to step {step}", lambda: self.run.alive() and all(item.exists() for item in waits)
        )
        return step

    def release(self) -> None:
        self.run.limit(ENDLESS)

    def strike(self, *ranks: int, more: int = 3) -> int:
        """Trigger the faults that the job was started with; return the step in which they happen."""
        step = self.hold(more)
        self.run.write("strikes", str(step))
        self.release()
        self.bury(*ranks)
        return step

    def strike_only(self, fault: str, more: int = 3) -> int:
        """Trigger one of the job's faults, as MOMENT:RANK. The others can follow later."""
        self.run.write("striking", fault)
        return self.strike(int(fault.rpartition(":")[2]), more=more)

    def kill(self, *ranks: int) -> None:
        """kill -9, wherever they are."""
        for rank in ranks:
            self.run.ranks[rank].process.kill()
        self.bury(*ranks)

    def bury(self, *ranks: int) -> None:
        for rank in ranks:
            self.dead.append(self.run.ranks.pop(rank))
            assert self.dead[-1].process.wait(DEADLINE_S) == -signal.SIGKILL

    def wait_stalled(self) -> None:
        """Wait until the controller reports all surviving ranks as stalled."""

        def poll() -> bool:
            job = self.job_view()
            standing = [rank.rank for rank in job.ranks if rank.state == "standing"] if job else []
            return bool(job and job.state == "standing" and standing == sorted(self.run.ranks))

        wait_for("the job stalls", lambda: self.run.alive() and poll())

    def traces(self) -> tuple[Trace, Trace]:
        """Let the job end; return its trace and that of the undisturbed run."""
        job = replace(self.job, options=())  # which the undisturbed run does not use
        first = -(-(self.hold() + 1) // ROUND_STEPS) * ROUND_STEPS
        ends = range(first, first + SHARED_STEPS_MAX + 1, ROUND_STEPS)
        last = next((end for end in ends if (job, end) in _controls), first)
        self.run.write("stop", str(last))
        self.run.let_run()
        for holder in self.run.ranks.values():
            assert holder.process.wait(DEADLINE_S) == 0
        if (job, last) not in _controls:
            _controls[job, last] = self.fleet.start_alone(job, stop=last).finish()
        return self.run.trace(), _controls[job, last]

    def finish(self) -> int:
        """Every loss and final digest must be the undisturbed run's. Returns `repeated_steps`."""
        trace, control = self.traces()
        for rank, lines in trace.losses.items():
            assert not (wrong := set(lines) - set(control.losses[rank])), (rank, sorted(wrong)[:3])
            assert set(lines) == set(control.losses[rank])
        assert all(control.digests.values())
        assert trace.digests == control.digests
        return self.repeated_steps()

    def repeated_steps(self) -> int:
        """Return how many steps were done twice so far, beyond what each recovery from slots may repeat."""
        repeated = max(len(lines) - len(set(lines)) for lines in self.run.trace().losses.values())
        return max(0, repeated - REPEATED_STEPS_MAX * len(self._from_slots))


@contextmanager
def drill(
    fleet: CrashFleet, job: Job, *faults: str, spares: int = 1, policy: str = "", attempts: bool = True
) -> Iterator[Drill]:
    """`faults`: MOMENT:RANK, where a rank kills itself once `strike` is called (jobs/faults.py)."""
    words = [*["attempt"] * attempts, *(f"fault=kill:{item.replace(':', ':told:')}" for item in faults)]
    with supervised(Drill(fleet, job, words, policy)) as it:
        for _ in range(spares):
            it.park()
        it.run.wait_step(4)
        it.run.wait_sessions()
        it.release()
        yield it


@contextmanager
def supervised(it: Drill) -> Iterator[Drill]:
    """Show the logs if the test fails, and leave the fleet as it was."""
    fleet = it.fleet
    try:
        yield it
        assert verify(it.home.journal).ok
    except BaseException:
        told = [
            (r.kind, why) for r in read(it.home.journal) if (why := r.data.get("text") or r.data.get("why"))
        ]
        print(*told, it.home.log.read_text(errors="replace")[-2000:], it.run.logs(), sep="\n")
        raise
    finally:
        left = next((r.id for r in it.client.view("runs", OperatorRun) if r.state not in ENDS), "")
        it.client.stop()
        it.client.close()
        for process in it.run.processes():
            process.kill()
        for agent in fleet.agents.values():
            if agent.process is None or agent.process.poll() is not None:
                agent.start("--allow-damage")
        fleet.let_go(left)
        for process in it.run.processes():
            process.wait(DEADLINE_S)
        fleet.check_and_clear()


def fence_plan(it: Drill, node: str) -> Plan:
    """The plan to fence a node, once the job has hung for long enough."""

    def poll() -> Plan | None:
        try:
            return it.plan(runbook="fence", node=node)
        except Refused as refused:
            if refused.code != "not-now":
                raise
            return None

    return wait_for("the job hangs", poll)
