"""Take one job down the ladder until it trains again, or no rung is left."""

import asyncio

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.job.decide import decide
from gridagent.job.ending import status_for
from gridagent.job.view import Cause, JobView
from gridagent.wire.checkpoint import NEEDS_SECOND_START
from gridagent.wire.preemption import Preempt
from gridagent.wire.rulings import Evidence, Ground
from gridctl.common.skipping import skip_if_refused
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.ladder import accounts, records, resuming
from gridctl.control.ladder.blame import Blame
from gridctl.control.ladder.comeback import Comeback, has_trained, running
from gridctl.control.ladder.dating import date_by_checkpoint
from gridctl.control.ladder.endings import end_job
from gridctl.control.ladder.failed_growth import ranks_to_return_to
from gridctl.control.ladder.hung import locate
from gridctl.control.ladder.observer import JobObserver
from gridctl.control.ladder.rungs import Rungs, is_used_up, rung_of
from gridctl.control.runs.handover_plans import have_slots_failed
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.unasked import apply_by_policy, journal_ruling
from gridctl.control.scheduler.allocations import Allocations
from gridctl.detect.job import faults, repeats, typos
from gridctl.detect.job.dead_ranks import RESUMED
from gridctl.detect.job.observation import JobObservation
from gridctl.detect.job.silence import countdown
from gridctl.errors import Refused
from gridctl.journal.recoveries import LadderRecovery
from gridctl.journal.state import POLICY
from gridctl.model import topics
from gridctl.model.fleet import ACTIVE_STATES
from gridctl.model.plans import PROPOSER, Plan, Request
from gridctl.model.records import Note
from gridctl.model.recovery.ladder import (
    NEEDS_PERSON,
    NO_RUNG,
    NOT_RESTORED,
    UNDOES_GROWTH,
    Fault,
    RecoveryMethod,
)
from gridctl.model.refusals import PASSING
from gridctl.model.runbooks import FENCE, RESTART
from gridctl.model.runs import ENDS
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.restart.giving_up import GIVES_UP_TRAINING

_PAUSE_S = 0.2
_RETRY_S = 2.0
#: For so long after a run, the job's progress is looked for more often than the controller ticks.
_EAGER_S = 10.0
#: Once every rung is refused, they are tried for this long: a spare may be starting, or a node coming back.
_LAST_CHANCE_S = 60.0
#: A launched job has no operator, so it waits no longer for its network than torch's collectives would.
_HELD_S_MAX = 1800.0
#: A script is blamed only once a checkpoint from just before its failure has had time to be reported.
_LAST_CHECKPOINT_S = 4.0
#: After a temporary refusal, the same rung is retried for this long before the next one is tried.
_PASSING_S = 8.0
#: Each such try journals a plan, so the next waits for this share of the time that has passed.
_BACK_OFF_SHARE = 0.25
#: Refusals that no other rung would avoid: a person, another controller or a full disk is in the way.
_HELD_BACK = (
    "job-over",
    "frozen",
    "read-only",
    "fenced",
    "not-leader",
    "journal",
    "disk-full",
    "no-database",
)
_UNLOADABLE = (
    "another start would fail alike: undo what has changed and run the line with `--continue {job}`, or"
    " begin a new job with `--fresh`"
)


def is_armed(fleet: KnownFleet, job: str, observed: JobObservation, nodes: set[str]) -> bool:
    """Return whether the ladder may recover this job on these nodes without a person.

    `auto = true` allows only the restart of a job whose ranks cannot wait for a live recovery.
    """
    waits = bool(observed.job and observed.job.attempts) and any(
        r.state in ACTIVE_STATES for r in observed.ranks
    )
    may_act = fleet.policy.unattended or (observed.launch is not None and not waits)
    return may_act and not fleet.state.rollout.why_not_armed(fleet.policy, job, nodes - {""})


class JobRecovery:
    """Recovers one job: tries the ladder's rungs in turn, until the job trains again or is given up.

    It is a task on the controller's event loop, and lives while its job is in fault. Whatever must outlive
    it is in the journal's `LadderRecovery`. Each `_step` observes the job afresh, and acts on what it finds:

    * A run holds the job: wait for that run, or discard it if it blocks the recovery.
    * A run has given the job its ranks: wait for its progress, or for its next fault.
    * The fault is gone: close the recovery.
    * The fault is only suspected: report it.
    * The ladder is not armed: plan a restart for a person to confirm.
    * The ladder is armed: test the nodes, pause, or try the best rung that is possible.
    * The job was given up: end its processes, unless a rung has become possible after all.

    Args:
        fleet: The policy, the journal and the last poll.
        ops: Sends operations to agents.
        monitor: Judges whether a node is faulty, and whether it may be given up.
        runs: Plans and applies the rungs.
        observer: Gathers what is known about the job.
        allocations: Says whether the job's scheduler or launcher has ended it.
        blame: Tells a node's faults from the script's.
        job: The job's name.
    """

    def __init__(
        self,
        fleet: KnownFleet,
        ops: Operations,
        monitor: IncidentMonitor,
        runs: RunManager,
        observer: JobObserver,
        allocations: Allocations,
        blame: Blame,
        job: str,
    ) -> None:
        self._fleet = fleet
        self._ops = ops
        self._state = fleet.state
        self._monitor = monitor
        self._runs = runs
        self._observer = observer
        self._allocations = allocations
        self._job = job
        self._blame = blame
        self._comeback = Comeback()
        self._refused_s: dict[RecoveryMethod, float] = {}  #: method -> since when it is refused
        self._has_told_some = False  #: Some processes were told to end, so it is too late to recover the job.
        self._faulty_since_s = 0.0  #: since when the job has had a fault that its run does not address
        self._evicted: set[str] = set()
        self._is_located = False  #: the open recovery needs no more stacks
        self._looked_for_unix_s = 0.0  #: the start of the last recovery that has asked for checkpoints
        self._loss = ""  #: why the last restart was refused, if that was for the training that it gives up
        self._noted: set[tuple[str, str, str]] = set()  #: incident, rung and code of the refusals so far

    async def run(self) -> None:
        """Work on the job's recovery until nothing more is due.

        Raises `GridctlError`; the next tick then starts another `JobRecovery`.
        """
        while await self._step():
            await asyncio.sleep(_PAUSE_S)

    async def _step(self) -> bool:
        """Do what is due, and return whether there may be more."""
        if run := self._state.run_holding(self._job):
            self._follow_resumed(self._observer.of(self._job))
            await self._follow(run)
            return True
        await self._observer.refresh(self._job)
        observed = self._observer.of(self._job)
        if self._follow_resumed(observed):
            return observed.is_stalled or self._fleet.clock.unix_s() - self._resumed_unix_s < _EAGER_S
        recovery = self._state.recoveries.open.get(self._job)
        fault = faults.find(observed, self._fleet.policy.hangs, early=True)
        if fault is None:
            is_open = observed.is_stalled and not faults.is_ending(observed)
            if recovery and not is_open:
                self._close(recovery, observed)
                return self._job in self._state.recoveries.open and self._comeback.is_awaited(observed)
            return is_open and is_armed(self._fleet, self._job, observed, set())
        self._comeback = Comeback()
        if await self._is_over(observed):
            return False
        return await self._take_up(recovery, fault, observed)

    async def _take_up(self, recovery: LadderRecovery | None, fault: Fault, observed: JobObservation) -> bool:
        """Do what is due about a fault. Returns whether there may be more."""
        armed = is_armed(self._fleet, self._job, observed, {fault.node})
        if recovery and recovery.fault.launch != fault.launch:
            self._close(recovery, observed)
        elif recovery and recovery.is_only_reported and not _is_same_silence(recovery.fault, fault):
            self._close_silence(fault)
        recovery = self._state.recoveries.open.get(self._job)
        if recovery and recovery.gave_up:
            return await self._after_giving_up(recovery, fault, observed, armed=armed)
        if not (self._job in self._state.recoveries.open or armed or _is_unreported(observed, fault)):
            return False
        recovery = await self._begin(fault, observed)
        if fault.kind == "hang" and self._only_reports(recovery, armed=armed):
            return False
        if armed and (recovery.lowering or self._undoes_growth(recovery, fault, observed)):
            return await self._next_rung(recovery, fault, observed)
        if armed and self._is_typo(recovery, fault, observed):
            return True
        if fault.kind == NOT_RESTORED and armed and NEEDS_SECOND_START in fault.text:
            return await self._next_rung(recovery, fault, observed)
        if fault.kind == NOT_RESTORED and armed:
            self._fleet.checks.may_start(self._job)
            self._leave_to_person(fault, _UNLOADABLE.format(job=self._job))
            return True
        return await self._decide(recovery, fault, observed, armed=armed)

    def _is_typo(self, recovery: LadderRecovery, fault: Fault, observed: JobObservation) -> bool:
        """End a launched job whose ranks all have a typo. Returns whether they have, or may yet show it."""
        launch = observed.launch
        if launch is None or launch.must_restart or not self._fleet.home.job or recovery.tried:
            return False
        count = typos.ranks_with_typo(observed)
        if count < launch.world_size:
            return count > 0 and self._fleet.clock.unix_s() - recovery.began_unix_s < typos.WAIT_S
        self._fleet.checks.may_start(self._job)
        lines = [fault.text, "all ranks have met this mistake before their first step"]
        lines.append("its ranks are ended; no node is blamed. Correct the script, and start it again")
        records.give_up(
            self._state, self._job, lines, by_script=True, status=status_for(Cause.SCRIPT, fault.status)
        )
        return True

    async def _begin(self, fault: Fault, observed: JobObservation) -> LadderRecovery:
        """Return the job's open recovery, and begin one if necessary. For a hang, take the stacks first."""
        known = self._state.recoveries.open.get(self._job)
        if known and (known.tried or known.has_waited or self._is_located):
            return known
        lines: list[str] = []
        self._is_located = True
        if fault.kind in ("hang", "stopped") and not (known and self._state.incident(known.incident).stacks):
            fault, lines = await locate(self._ops, self._job, observed, fault)
        if known is None:
            fault = await date_by_checkpoint(self._fleet, self._job, fault, observed)
        if self._job not in self._state.recoveries.open:
            records.begin(self._state, self._job, fault)
        if lines:
            records.add_stacks(self._state, self._job, lines)
        return self._state.recoveries.open[self._job]

    def _only_reports(self, recovery: LadderRecovery, *, armed: bool) -> bool:
        """Page once for a silence whose restart is not due, and return whether it is such a one."""
        hang = faults.find(self._observer.of(self._job), self._fleet.policy.hangs, early=True)
        if hang is None or hang.evidence is None:
            return True
        ruling = decide(JobView(fault=hang.evidence), self._fleet.clock.monotonic_s()).ruling
        if ruling is None or ruling.acts:
            return False
        if not recovery.has_waited:
            text = countdown(hang, self._fleet.clock.unix_s(), is_armed=armed)
            journal_ruling(self._state, self._job, ruling, str(recovery.began_unix_s), recovery.incident)
            self._note_wait(recovery, text)
            text += f"; `gridctl fix {self._job}` restarts it now"
            self._state.write(
                Note(incident=recovery.incident, job=self._job, text=text, topic=topics.OPERATOR_NEEDED)
            )
        return True

    def _close_silence(self, fault: Fault) -> None:
        """End a recovery that has only reported a silence. The job's new fault continues its incident."""
        records.note(self._state, self._job, "ended", f"{self._job} is no longer just silent: {fault.text}")
        self._is_located = False

    def _follow_resumed(self, observed: JobObservation) -> bool:
        """Follow a job that a run has given its ranks, and return whether its progress is still awaited."""
        if resuming.note_committed_run(self._state, self._job, observed):
            self._refused_s = {}
            self._evicted = set()
            self._has_told_some = False
            self._is_located = False
            observed = self._observer.of(self._job)  # its silence now counts from that run
        recovery = self._state.recoveries.open.get(self._job)
        if recovery is None or recovery.resumed is None:
            return False
        plan = self._state.plan(self._state.run(recovery.resumed.run).plan)
        fault = faults.find(observed, self._fleet.policy.hangs, early=True)
        launch_id = observed.launch.id if observed.launch else ""
        if launch_id and recovery.fault.launch not in ("", launch_id):
            self._close(recovery, observed)
        elif resuming.has_progressed(recovery, plan, observed):
            if observed.launch:  # first, or the log would call a script recovered that has begun again
                accounts.note_report(self._fleet, observed.launch)
            resuming.note_recovered(self._state, self._job)
        elif fault and resuming.is_new(fault, recovery, plan, observed):
            resuming.note_failed_again(self._state, self._job, fault)
        elif observed.is_alive or observed.has_idle_runner or not observed.is_in_sight:
            stirred_unix_s = max((runner.together_unix_s for runner in running(observed)), default=0.0)
            resuming.page_if_overdue(self._state, self._job, stirred_unix_s)
            return True
        else:
            self._close(recovery, observed)
        return False

    @property
    def _resumed_unix_s(self) -> float:
        return self._state.recoveries.open[self._job].resumed_unix_s

    async def _decide(
        self, recovery: LadderRecovery, fault: Fault, observed: JobObservation, *, armed: bool
    ) -> bool:
        """End the job, wait, or take the next rung. Returns whether there may be more to do."""
        first = self._as_known_now(recovery, fault, observed)
        waited_s = self._fleet.clock.unix_s() - recovery.began_unix_s
        is_faulty = bool(first.node) and self._monitor.verdict(first.node) == "faulty"
        if armed and not is_faulty and await self._blame.test_if_due(recovery, first, observed):
            return True
        is_faulty = is_faulty or bool(self._blame.failed_nodes(observed))
        verdict = None if is_faulty or recovery.doubted else repeats.script_failure(first, recovery.earlier)
        must_restart = bool(observed.launch and observed.launch.must_restart and first.is_own_end)
        if verdict and not must_restart and 0 <= waited_s < _LAST_CHECKPOINT_S:
            await self._look_for_checkpoints(recovery, observed)
            return True
        if armed and not is_faulty and self._blame.doubts_node(recovery, first, observed, verdict):
            return True
        if self._gives_up_on_script(recovery, first, observed, verdict, armed=armed):
            return True
        if not armed:
            await self._propose(recovery, observed)
            return False
        if repeats.has_outlasted(first, recovery.earlier):
            self._requeue(recovery, f"it has failed for {repeats.OUTAGE_S / 60:.0f} minutes")
            return True
        pause_s = (
            0.0 if is_faulty or recovery.tried or must_restart else repeats.pause_s(first, recovery.earlier)
        )
        if 0 <= waited_s < pause_s:
            self._note_wait(recovery, f"it has failed again without progress, so it waits {pause_s:.0f} s")
            await asyncio.sleep(min(_RETRY_S, pause_s - waited_s))
            return True
        return await self._next_rung(recovery, replace(fault, is_shared=first.is_shared), observed)

    async def _look_for_checkpoints(self, recovery: LadderRecovery, observed: JobObservation) -> None:
        """Have rank 0's runner look once. While its rank lives, it looks at a large folder only rarely."""
        first = observed.holders.get(0)
        if first and first in running(observed) and self._looked_for_unix_s != recovery.began_unix_s:
            self._looked_for_unix_s = recovery.began_unix_s
            call = to_node(first.node, "runner.look", self._job, {"session": first.of.id}, _LAST_CHECKPOINT_S)
            with skip_if_refused(f"looking for the checkpoints of {self._job}"):
                await self._ops.run(call, POLICY)

    def _undoes_growth(self, recovery: LadderRecovery, fault: Fault, observed: JobObservation) -> bool:
        """Return whether the job is to restart at the size that it had before it grew, and journal that."""
        if recovery.ranks_before_growth or observed.launch is None or observed.launch.sizes is None:
            return bool(recovery.ranks_before_growth)
        if ranks := ranks_to_return_to(self._state, recovery, fault, observed.launch):
            text = f"{self._job} has not trained since it grew, so it goes back to {plural(ranks, 'rank')}"
            records.note(self._state, self._job, UNDOES_GROWTH, text, ranks=ranks)
        return bool(ranks)

    def _note_wait(self, recovery: LadderRecovery, text: str) -> None:
        if not recovery.has_waited:
            records.note(self._state, self._job, "waits", text)

    async def _is_over(self, observed: JobObservation) -> bool:
        """Return whether the launcher or scheduler has ended the job, or may have.

        If it is in doubt, a later tick checks again.
        """
        if faults.is_cancelled(observed):
            return True
        job = observed.job
        return job is not None and bool(
            await self._allocations.ask(job) or self._allocations.is_in_doubt(job)
        )

    # ------------------------------------------------------------------------------------------- runs

    async def _follow(self, name: str) -> None:
        """Wait for a run, and end it if it keeps a stalled job from its recovery."""
        await self._runs.wait(name, _PAUSE_S)
        run = self._state.run(name)
        observed = self._observer.of(self._job)
        plan = self._state.plan(run.plan)
        fault = faults.find(observed, self._fleet.policy.hangs)
        if run.state in ENDS or not fault or not is_armed(self._fleet, self._job, observed, {fault.node}):
            self._faulty_since_s = 0.0
            return
        step = next((step.name for step in run.steps if step.state == "started"), "")
        only_waits = step in ("watch", "checkpoint", "saved") and not self._is_about(plan, fault)
        if run.state == "running" and not only_waits:
            self._faulty_since_s = 0.0
            return
        self._faulty_since_s = self._faulty_since_s or self._fleet.clock.monotonic_s()
        # An interrupted run is resumed once its nodes answer, and a person may be looking at a held one.
        patience_s = {"running": _RETRY_S, "interrupted": _PASSING_S}.get(run.state, 0.0)
        if run.state != "running" and run.who != POLICY:
            patience_s += _LAST_CHANCE_S
        if self._fleet.clock.monotonic_s() - self._faulty_since_s >= patience_s:
            self._fleet.checks.may_start(self._job)
            await self._runs.discard(name, f"{self._job} must be recovered first: {fault.text}")
            self._faulty_since_s = 0.0

    def _is_about(self, plan: Plan, fault: Fault) -> bool:
        """Return whether the fault comes from statuses that were reported before the plan's cutover."""
        return plan.has_cutover and fault.epoch < plan.epoch_to and fault.kind != "stopped"

    def _close(self, recovery: LadderRecovery, observed: JobObservation) -> None:
        """End a recovery that is no longer needed. After a failure, the incident waits for the next run."""
        runs_now = bool(running(observed))
        stepped = [r.t_step_unix_s > recovery.began_unix_s for r in observed.ranks if r.state == "training"]
        runs_now |= any(stepped)
        is_new = _is_launched_anew(recovery, observed)
        if recovery.fault.kind == "stopped" and stepped and not (any(stepped) or is_new):
            return  # the frozen rank was killed or continued, and the others have yet to notice
        if not is_new and self._comeback.is_undecided(recovery, observed, runs_now=runs_now):
            return
        is_open = self._state.incident(recovery.incident).state == "open"
        if recovery.gave_up and is_open and not (runs_now or is_new):
            return
        has_resumed = runs_now or is_new
        why = "the job has ended"
        if has_resumed:
            is_training = is_new or has_trained(recovery, observed)
            why = RESUMED if is_training else "its ranks run again, and have yet to make progress"
        if recovery.is_only_reported and not has_resumed and faults.was_told_to_end(observed, self._job):
            records.note_silence_cut_short(self._state, self._job)
        text = f"{self._job}: {why}"
        closes = has_resumed or not records.is_left_to_detection(self._state.incident(recovery.incident))
        topic = topics.JOB_RESUMED if has_resumed else topics.JOB_ENDED
        records.end(self._state, self._job, "ended", text, (text, topic) if closes else None)

    # ------------------------------------------------------------------------------------------ rungs

    def _as_known_now(self, recovery: LadderRecovery, fault: Fault, observed: JobObservation) -> Fault:
        """Return the recovery's fault, with the checkpoints and the failures that were reported since."""
        first = recovery.fault
        saved_unix_s = observed.launch.checkpoint_unix_s if observed.launch else 0.0
        return replace(
            first,
            checkpoint_unix_s=max(first.checkpoint_unix_s, saved_unix_s),
            new_checkpoint_unix_s=observed.launch.new_checkpoint_unix_s if observed.launch else None,
            is_shared=first.is_shared or (fault.kind == first.kind and fault.is_shared),
        )

    def _gives_up_on_script(
        self,
        recovery: LadderRecovery,
        fault: Fault,
        observed: JobObservation,
        verdict: tuple[str, Fault] | None,
        *,
        armed: bool,
    ) -> bool:
        """Give up the job if it would only fail again, unless gridctl may be the cause.

        Returns whether it was given up, or is to be tried one level lower.
        """
        launch = observed.launch
        first = verdict[1] if verdict else fault
        is_spent = launch and launch.restarts >= launch.restarts_max and not fault.is_outage
        is_spent = is_spent and not faults.may_go_on_live(observed)
        if armed and (verdict or is_spent):
            self._fleet.checks.may_start(self._job)
            if self._blame.suspects_gridctl(recovery, fault, verdict[1] if verdict else None, observed):
                return True
        if launch and launch.must_restart:
            return False
        if verdict:
            why = verdict[0]
        elif is_spent:
            why = f"it has used all {launch and launch.restarts_max} of its restarts"
        elif repeats.is_unknown(fault, recovery.earlier) and not self._blame.failed_nodes(observed):
            why = f"it is unknown whether the script or {fault.node} is at fault: no other node could try it"
        else:
            return False
        is_first = first.since_unix_s == fault.since_unix_s
        lines = [first.text, why, *([f"the last failure: {fault.text}"] if not is_first else [])]
        ends = armed or is_spent
        then = "its ranks are ended" if ends else "its ranks wait for a while, then exit"
        lines.append(f"{then}; {self._blame.soundness(observed)}. See the job's log, and start it again")
        if ends:
            self._fleet.checks.may_start(self._job)
        status = status_for(Cause.SCRIPT, first.status) if ends else 0
        records.give_up(self._state, self._job, lines, by_script=bool(verdict), status=status)
        return True

    async def _propose(self, recovery: LadderRecovery, observed: JobObservation) -> None:
        """Keep a restart planned, for a person to confirm."""
        if (
            observed.launch is None
            or faults.may_go_on_live(observed)
            or self._state.open_plan(recovery.incident, self._fleet.clock.unix_s())
        ):
            return
        request = Request(runbook=RESTART, job=self._job, incident=recovery.incident, who=PROPOSER)
        request = replace(request, shrink=observed.launch.sizes is not None)
        try:
            await self._runs.plan(request, poll_only=self._observer.nodes_of(self._job, with_spares=True))
        except Refused as error:
            self._note_refusal(recovery, RecoveryMethod.RESTART, error)
            return
        why = self._state.rollout.why_not_armed(self._fleet.policy, self._job, {recovery.fault.node} - {""})
        text = f"operator needed: {why or 'a restart is not armed'}. Run `gridctl fix {self._job}`"
        note = Note(incident=recovery.incident, job=self._job, text=text, topic=topics.OPERATOR_NEEDED)
        self._state.write(note)

    def _holds_node(self, fault: Fault) -> str:
        """Return why the breaker forbids giving up the fault's lost node, or "".

        It guards a fleet against a blind controller. But the launchers of a job see for themselves, and the
        nodes that their job has replaced stay silent for good.
        """
        if fault.kind != "lost" or fault.node in self._evicted:
            return ""
        if fault.node in self._fleet.role.lost_nodes():
            return ""
        if not (why := self._monitor.why_not_evict(fault.node)):
            self._evicted.add(fault.node)
        return why

    async def _next_rung(self, recovery: LadderRecovery, fault: Fault, observed: JobObservation) -> bool:
        self._fleet.checks.may_start(self._job)
        if why := self._holds_node(fault):  # the ranks may well go on once the network is back
            held_s = self._fleet.clock.unix_s() - recovery.began_unix_s
            if self._fleet.home.job and held_s > _HELD_S_MAX:
                self._requeue(recovery, f"{fault.node} is not replaced ({why})", NO_RUNG)
            elif not recovery.gave_up and held_s > _LAST_CHANCE_S:
                lines = [fault.text, f"it is not replaced: {why}"]
                records.give_up(self._state, self._job, lines, code=NO_RUNG)
            await asyncio.sleep(_RETRY_S)
            return True
        if await self._tries_rung(recovery, fault, observed):
            return True
        if observed.has_ending_runner:  # once it has left, a spare may take its rank
            await asyncio.sleep(_RETRY_S)
            return True
        may_go_on_live = not recovery.lowering and any(rank.state == "standing" for rank in observed.ranks)
        if self._loss and not (
            may_go_on_live and self._fleet.clock.unix_s() < recovery.began_unix_s + _LAST_CHANCE_S
        ):
            self._leave_to_person(recovery.fault, self._loss)
            return True
        if not recovery.deadline_unix_s:
            text = (
                f"no rung is possible now; unless one is within {_LAST_CHANCE_S:.0f} s, the job is given up"
            )
            records.note(
                self._state, self._job, "stuck", text, due_unix_s=self._fleet.clock.unix_s() + _LAST_CHANCE_S
            )
            # Print the deadline in the job's log, which so far names only the ranks' own, longer wait.
            waiting = [rank for rank in observed.ranks if rank.state == "standing"]
            await self._ops.preempt(waiting[:1], Preempt("warn", text))
        if (left_s := recovery.deadline_unix_s - self._fleet.clock.unix_s()) > 0:
            await asyncio.sleep(min(_RETRY_S, left_s))
        else:
            self._requeue(recovery, "no rung is left", NO_RUNG)
        return True

    async def _tries_rung(self, recovery: LadderRecovery, fault: Fault, observed: JobObservation) -> bool:
        """Begin the best rung that is possible. Returns whether there is one, or may be in a moment."""
        rungs = Rungs(
            self._fleet.poll,
            self._ops,
            self._runs,
            self._observer,
            self._job,
            recovery.incident,
            self._blame.bad_node(recovery, fault, observed),
            is_free=fault.is_outage or recovery.lowering is not None,
            saved=self._state.saved.get(self._job),
            have_slots_failed=observed.job is not None and have_slots_failed(self._state, observed.job),
        )
        self._loss = ""
        for method in self._methods(recovery, fault, observed):
            tried = [self._state.run(run) for rung, run in recovery.tried if rung in method.rungs]
            if is_used_up(method, tried, can_restart=observed.launch is not None):
                continue
            try:
                await self._apply(await rungs.plan(method, fault), fault)
            except Refused as error:
                if error.code in _HELD_BACK:
                    raise
                self._note_refusal(recovery, method, error)
                self._loss = error.text if error.code == GIVES_UP_TRAINING else self._loss
                since_s = self._refused_s.setdefault(method, self._fleet.clock.monotonic_s())
                refused_s = self._fleet.clock.monotonic_s() - since_s
                if not _may_pass(error, observed) or refused_s > _PASSING_S:
                    continue
                await asyncio.sleep(_BACK_OFF_SHARE * refused_s)
            else:
                self._refused_s = {}
            return True
        return False

    def _methods(
        self, recovery: LadderRecovery, fault: Fault, observed: JobObservation
    ) -> list[RecoveryMethod]:
        must_restart = observed.launch is not None and observed.launch.must_restart
        may_be_live = self._fleet.policy.unattended and not (
            recovery.doubted
            or recovery.lowering
            or recovery.ranks_before_growth
            or self._blame.failed_nodes(observed)
            # Only a restart counts towards the user's limit.
            or (must_restart and repeats.script_failure(recovery.fault, recovery.earlier))
        )
        return faults.methods(fault, observed, is_fenced=self._is_fenced(), may_be_live=may_be_live)

    def _is_fenced(self) -> bool:
        return any(rung == FENCE for rung, _ in self._state.recoveries.open[self._job].tried)

    async def _apply(self, plan: Plan, fault: Fault) -> None:
        run = await apply_by_policy(self._fleet, self._runs, plan, self._evidence_now(fault), just_made=True)
        text = f"run {run.id} tries the rung {rung_of(plan)}: {plan.purpose}"
        records.note(self._state, self._job, "tried", text, rung=rung_of(plan), run=run.id)
        if plan.traits.fences:  # until the fence takes effect, the job looks unchanged
            await self._runs.wait(run.id, _PASSING_S)
            await asyncio.sleep(_PAUSE_S)

    def _evidence_now(self, fault: Fault) -> Evidence:
        """Return the evidence as the latest poll has it: planning may have taken minutes."""
        observed = self._observer.of(self._job)
        now = faults.find(observed, self._fleet.policy.hangs, early=True)
        evidence = (now or fault).evidence or Evidence(Ground.EXIT, fault.text)
        return replace(evidence, has_progressed=now is None and not observed.is_stalled)

    def _note_refusal(self, recovery: LadderRecovery, method: RecoveryMethod | None, error: Refused) -> None:
        """Journal why a method is refused, unless that is known. None stands for the job's end."""
        rung = "smaller" if method is RecoveryMethod.SMALLER else method.rungs[0] if method else "requeue"
        is_repeat = (recovery.incident, rung, error.code) in self._noted
        self._noted.add((recovery.incident, rung, error.code))
        if not (is_repeat or recovery.refusal_codes.get(rung) == error.code):
            text = f"no {method.label if method else 'end of the job yet'}: {error.text} ({error.code})"
            records.note(self._state, self._job, "refused", text, rung=rung, code=error.code)

    # -------------------------------------------------------------------------------------- giving up

    def _requeue(self, recovery: LadderRecovery, why: str, code: str = "") -> None:
        failed = [self._state.run(run) for _, run in recovery.tried]
        lines = [recovery.fault.text, f"{why}, so its ranks exit with status 75: the job can be continued"]
        lines += [
            *recovery.refused.values(),
            *(f"run {r.id} is {r.state}: {r.text}" for r in failed if r.text),
        ]
        records.give_up(self._state, self._job, lines, status=status_for(Cause.NO_RECOVERY), code=code)

    def _leave_to_person(self, fault: Fault, advice: str) -> None:
        """End the job with status 75, and with the whole reason as its last line."""
        first = self._state.recoveries.open[self._job].fault
        lines = [first.text, advice if fault.text == first.text else f"{fault.text}; {advice}"]
        records.give_up(
            self._state, self._job, lines, status=status_for(Cause.NEEDS_PERSON), code=NEEDS_PERSON
        )

    async def _after_giving_up(
        self, recovery: LadderRecovery, fault: Fault, observed: JobObservation, *, armed: bool
    ) -> bool:
        """Recover a given-up job after all if a rung has become possible. Otherwise end its processes.

        Returns whether there may be more to do.
        """
        if not (observed.is_alive or (observed.has_idle_runner and recovery.lacks_rung)):
            return False
        runners = observed.launch.runners if observed.launch else []
        is_ending = self._has_told_some or any(runner.of.state == "ended" for runner in runners)
        if fault.kind == "hang" and not is_ending and self._only_reports(recovery, armed=armed):
            return False  # what it was given up for has passed, and it may yet go on
        if recovery.lacks_rung and armed and not is_ending:
            if not recovery.exit_status:
                return await self._next_rung(recovery, fault, observed)
            self._fleet.checks.may_start(self._job)
            if not self._holds_node(fault) and await self._tries_rung(recovery, fault, observed):
                return True
        if not recovery.exit_status:
            return False
        why = f"{recovery.exit_why}: {recovery.fault.text}"
        if recovery.needs_person:
            why = f"{recovery.fault.text.rstrip('.')}; {recovery.exit_why}"
        view = JobView(fault=self._evidence_now(fault), given_up_status=recovery.exit_status)
        ruling = decide(view, self._fleet.clock.monotonic_s()).ruling
        if ruling is None or not (ruling.acts or self._has_told_some):
            return False
        journal_ruling(self._state, self._job, ruling, f"end {recovery.began_unix_s}", recovery.incident)
        try:
            refusals = await end_job(
                self._ops, self._job, observed, recovery.exit_status, why, needs_person=recovery.needs_person
            )
            self._has_told_some = True
        except Refused as error:
            refusals = [error]
        await self._observer.refresh(self._job)
        if refusals and self._observer.of(self._job).is_alive:
            self._note_refusal(recovery, None, refusals[0])
        await asyncio.sleep(_RETRY_S)
        return True


def _is_launched_anew(recovery: LadderRecovery, observed: JobObservation) -> bool:
    """A fault names no launch if no runner was left just then. That launch may yet live on."""
    launch = observed.launch
    if launch is None or launch.id in ("", recovery.fault.launch):
        return False
    return bool(recovery.fault.launch) or launch.launched_unix_s > recovery.fault.since_unix_s


def _is_same_silence(reported: Fault, now: Fault) -> bool:
    """Return whether the job has neither got on nor failed since its silence was reported."""
    return now.kind == "hang" and now.since_unix_s < reported.since_unix_s + _RETRY_S


def _may_pass(refusal: Refused, observed: JobObservation) -> bool:
    """Return whether a refused rung may be possible in a moment.

    With several lost nodes, an unreachable node is no reason to wait: all were waited for like the first.
    """
    if refusal.code == "node-unreachable" and len(faults.lost_nodes(observed)) > 1:
        return False
    return refusal.code in PASSING


def _is_unreported(observed: JobObservation, fault: Fault) -> bool:
    """Return whether detection opens no incident of its own for this fault."""
    if fault.kind in ("stopped", "hang"):
        return True
    is_standing = observed.job is not None and observed.job.state == "standing"
    return (
        observed.launch is not None
        and not is_standing
        and (fault.kind == "lost" or not faults.may_go_on_live(observed))
    )
