"""Follow a job from the end of a recovery's run until it makes progress. Only then is it recovered."""

from gridagent.job.evidence import rule
from gridagent.wire.levels import RESTART
from gridagent.wire.rulings import Action
from gridctl.control.ladder import records
from gridctl.control.ladder.rungs import rung_of
from gridctl.detect.job.dead_ranks import KINDS as DEAD_RANKS
from gridctl.detect.job.dead_ranks import RESUMED
from gridctl.detect.job.observation import JobObservation
from gridctl.journal.recoveries import LadderRecovery
from gridctl.journal.state import JournalState
from gridctl.model import topics
from gridctl.model.display import units
from gridctl.model.plans import Plan
from gridctl.model.records import Note
from gridctl.model.recovery.ladder import FAILED_AGAIN, RESUMES, Fault
from gridctl.model.recovery.launches import Runner

#: A person is paged if the job has shown no progress so long after the run, or after so many start-ups.
_PROGRESS_S, _PROGRESS_STARTUPS = 600.0, 3
#: A script's first steps look like its start-up. If it makes them near its deadline, it gets this much more.
_FIRST_STEPS_S = 120.0
#: The nodes report a restart one by one, and all within this time.
_STATUSES_S = 5.0


def note_committed_run(state: JournalState, job: str, observed: JobObservation) -> bool:
    """Journal that a run of the job's recovery has committed, whoever started it. Returns whether one has."""
    recovery = state.recoveries.open.get(job)
    if recovery is None or recovery.resumed:
        return False
    # A rank that dies on another node meanwhile has its own incident, and may be replaced there.
    later = [i for i in state.incidents.since(recovery.began_unix_s) if i.kind in DEAD_RANKS]
    own = state.incident(recovery.incident).runs
    for name in reversed([*(run for incident in later for run in incident.runs), *own]):
        run = state.run(name)
        plan = state.plan(run.plan)
        last = "start" if plan.traits.restarts else "cut"
        done = next((s for s in run.steps if s.name == last and s.state == "done" and not s.code), None)
        if done and run.started_unix_s >= recovery.began_unix_s and plan.job == job:
            startup_s = max((runner.of.startup_s for runner in observed.holders.values()), default=0.0)
            wait_s = max(_PROGRESS_S, _PROGRESS_STARTUPS * startup_s)
            records.note(
                state,
                job,
                RESUMES,
                f"{job} has all its ranks again ({rung_of(plan)}), and has yet to make progress",
                rung=rung_of(plan),
                run=name,
                stalled_s=round(max(0.0, done.ended_unix_s - recovery.fault.since_unix_s), 2),
                due_unix_s=done.ended_unix_s + wait_s,
            )
            return True
    return False


def has_progressed(recovery: LadderRecovery, plan: Plan, observed: JobObservation) -> bool:
    """Return whether the job has trained since the plan's run gave it its ranks. Pure."""
    resumed_unix_s = recovery.resumed_unix_s
    holders = list(observed.holders.values())
    if _has_skipped_training(observed):
        return False
    if holders and all(runner.of.state == "finished" for runner in holders):
        return True
    stepped = [
        rank
        for rank in observed.ranks
        if rank.t_step_unix_s - observed.nodes[rank.node].skew_s > resumed_unix_s
        and not rank.protection.resuming
    ]
    # A runner that is stopped for a restart has the next attempt's number, and the last one's activity.
    started = [r for r in holders if r.of.attempt > recovery.fault.attempt and r.of.state != "stopped"]
    if not (plan.traits.restarts or started):
        return any(rank.epoch >= plan.epoch_to for rank in stepped)
    # The ranks of a node that was taken for lost may train on until they learn of their successors.
    if {rank.node for rank in stepped} & {runner.node.name for runner in started}:
        return True
    # What a script prints and exchanges before its first step may look like training. Steps say more.
    if any(map(_reports_steps, started)) and observed.now_unix_s < recovery.progress_due_unix_s:
        return any(_steps_of_framework(runner) for runner in started)
    is_waiting = any(rank.protection.resuming for rank in observed.ranks)
    return not is_waiting and any(map(has_trained_since_start, started))


def _has_skipped_training(observed: JobObservation) -> bool:
    reports = observed.launch.reports if observed.launch else []
    return any(report.has_skipped_training for report in reports)


def has_trained_since_start(runner: Runner) -> bool:
    """Return whether the runner's present process has got past its start-up."""
    status = runner.of
    has_said_so = status.level is not None and status.level.report.has_trained
    return has_said_so or status.activity.trained_unix_s > status.started_unix_s


def _reports_steps(runner: Runner) -> bool:
    level = runner.of.level
    if level and RESTART in (level.allowed, level.report.level):
        return False
    return bool(runner.of.startup_s or (level and level.report.framework))


def _steps_of_framework(runner: Runner) -> bool:
    level = runner.of.level
    return level is not None and level.report.has_stepped


def note_recovered(state: JournalState, job: str) -> None:
    """End the job's recovery, and close its incident unless its run is still checking the job."""
    recovery = state.recoveries.open[job]
    assert recovery.resumed is not None
    resumed = recovery.resumed
    text = (
        f"{job} makes progress again; it had all its ranks after {resumed.stalled_s:.1f} s ({resumed.rung})"
    )
    is_own = resumed.run in state.incident(recovery.incident).runs
    is_checking = is_own and resumed.run in set(state.unfinished_runs())
    closing = None if is_checking else (f"{job}: {RESUMED}", topics.JOB_RESUMED)
    records.end(
        state,
        job,
        "recovered",
        text,
        closing,
        rung=resumed.rung,
        run=resumed.run,
        stalled_s=resumed.stalled_s,
    )


def note_finished(state: JournalState, job: str, observed: JobObservation) -> None:
    """End the recovery of a job whose ranks have all finished, since its controller may end with them."""
    note_committed_run(state, job, observed)
    recovery = state.recoveries.open.get(job)
    if recovery and _has_skipped_training(observed):
        text = f"{job} has ended without training again: its script may have left its run unfinished"
        records.end(state, job, "ended", text, (text, topics.JOB_ENDED))
    elif recovery and recovery.resumed:
        note_recovered(state, job)
    elif recovery and recovery.is_only_reported:
        text = f"{job} has finished"
        records.end(state, job, "ended", text, (text, topics.JOB_RESUMED))


def is_new(fault: Fault, recovery: LadderRecovery, plan: Plan, observed: JobObservation) -> bool:
    """Return whether a fault has come since the plan's run, and is not from statuses before it. Pure."""
    before = recovery.fault
    if _is_only_quiet(fault) and not plan.traits.restarts:  # a survivor may seek its place in the data
        return False
    is_behind = any(runner.of.attempt < fault.attempt for runner in observed.holders.values())
    # A runner that an earlier run had left stopped still looks so, until its next status.
    was_left_stopped = fault.kind == "interrupted" and fault.since_unix_s < recovery.resumed_unix_s
    # A runner misses a lost node until it has a new roster.
    is_same_loss = fault.kind == before.kind == "lost" and fault.node == before.node
    may_be_stale = is_behind or was_left_stopped or is_same_loss or _is_same_exit(fault, recovery)
    if may_be_stale and observed.now_unix_s < recovery.resumed_unix_s + _STATUSES_S:
        return False
    is_later = fault.attempt > before.attempt or fault.launch != before.launch
    if is_later or plan.traits.restarts:
        return is_later
    return fault.epoch >= plan.epoch_to or fault.since_unix_s > recovery.resumed_unix_s


def _is_only_quiet(fault: Fault) -> bool:
    evidence = fault.evidence
    return fault.kind == "hang" and evidence is not None and not rule(Action.RESTART, evidence).acts


def _is_same_exit(fault: Fault, recovery: LadderRecovery) -> bool:
    """The dead rank's runner still reports its failure when the survivors are in the new generation."""
    before = recovery.fault
    is_alike = (fault.node, fault.rank, fault.attempt) == (before.node, before.rank, before.attempt)
    return is_alike and fault.rank >= 0 and fault.since_unix_s < recovery.resumed_unix_s


def note_failed_again(state: JournalState, job: str, fault: Fault) -> None:
    """End the job's recovery, which has not helped. The next one continues its incident."""
    resumed = state.recoveries.open[job].resumed
    assert resumed is not None
    text = f"{job} had shown no progress before its next trouble: {fault.text}"
    records.note(
        state, job, FAILED_AGAIN, text, rung=resumed.rung, run=resumed.run, stalled_s=resumed.stalled_s
    )


def page_if_overdue(state: JournalState, job: str, stirred_unix_s: float) -> None:
    """Ask for a person, once, if the job's progress is overdue. `stirred_unix_s`: its ranks last got on."""
    recovery = state.recoveries.open[job]
    due_unix_s = recovery.progress_due_unix_s
    if stirred_unix_s > due_unix_s - _FIRST_STEPS_S:
        due_unix_s += _FIRST_STEPS_S
    if recovery.resumed and state.clock.unix_s() > due_unix_s:
        waited = units.duration(recovery.progress_due_unix_s - recovery.resumed_unix_s)
        text = f"operator needed: {job} has shown no progress in the {waited} since its ranks were started"
        key = ["overdue", recovery.resumed.run]
        state.write_once(
            Note(incident=recovery.incident, job=job, text=text, topic=topics.OPERATOR_NEEDED, key=key)
        )
