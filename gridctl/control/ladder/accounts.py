"""Complete the record of each fault, and journal it for SQL."""

import msgspec

from gridagent.wire import StreamRecord
from gridagent.wire.protection import BEGAN_AGAIN
from gridctl.common import job_losses
from gridctl.common.skipping import skip_if_refused
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.runs.unasked import journal_ruling
from gridctl.journal.handling import Recovery
from gridctl.model import topics
from gridctl.model.display import units
from gridctl.model.display.digest import FaultRecord
from gridctl.model.records import Note
from gridctl.model.recovery.launches import Launch, launches
from gridctl.model.recovery.remarks import doubt_text

#: A new controller journals the records that its predecessor had no time for, up to this age.
_OWED_S = 3600.0
#: Processes that began this long after a restart belong to a later launch of the job.
_SAME_START_S = 60.0


def note_step(fleet: KnownFleet, record: StreamRecord) -> None:
    """Follow a job's way back after a fault, by a `progress` record of one of its sessions."""
    job = str(record.v.get("job"))
    handling = fleet.state.incidents.handling
    if (job in handling.starting or job in handling.regaining) and record.node in fleet.nodes:
        index = record.v.get("step")
        if isinstance(index, int) and not _is_left_behind(fleet, job, record.node):
            stepped_unix_s = record.t_unix_s - fleet.nodes[record.node].skew_s
            _note_first_step(fleet, job, index, stepped_unix_s)
            _note_regained(fleet, job, index + 1, stepped_unix_s, record.v.get("step_s") or 0.0)


def _is_left_behind(fleet: KnownFleet, job: str, node: str) -> bool:
    """Return whether the node was taken for lost, and replaced. Its ranks may not know that yet."""
    recoveries = fleet.state.incidents.handling.by_job.get(job, [])
    if not (recoveries and node in recoveries[-1].lost_nodes):
        return False
    launch = launches(fleet.nodes.values()).get(job)
    return launch is not None and all(runner.node.name != node for runner in launch.holders.values())


def note_report(fleet: KnownFleet, launch: Launch) -> None:
    """Follow a job's way back after a restart, by what its ranks have told their runners."""
    reports = launch.reports
    if stepped := next((report for report in reports if report.has_stepped), None):
        _note_first_step(fleet, launch.job, stepped.first_step, fleet.clock.unix_s(), attempt=launch.attempt)
        _note_regained(fleet, launch.job, stepped.step, fleet.clock.unix_s(), 0.0, attempt=launch.attempt)
    elif any(report.has_trained and not report.framework for report in reports):
        _note_first_step(fleet, launch.job, None, fleet.clock.unix_s(), attempt=launch.attempt)
    has_begun_again = any(report.has_begun_again and not report.needs_person for report in reports)
    if has_begun_again or (stepped and not stepped.first_step and _has_left_checkpoints(fleet, launch)):
        _note_begun_again(fleet, launch)


def _has_left_checkpoints(fleet: KnownFleet, launch: Launch) -> bool:
    """Return whether a job has just stepped down from a level at which it had saved."""
    has_stepped_down = bool(launch.attempt and launch.lowering and not launch.lowering.is_confirmed)
    return has_stepped_down and launch.job in fleet.state.saved


def _has_resumed(recovery: Recovery, stepped_unix_s: float, attempt: int | None) -> bool:
    """Return whether a step is of the processes that have gone on after the fault."""
    is_later = attempt is None or (recovery.fault is not None and attempt > recovery.fault.attempt)
    return is_later and 0 < recovery.resumed_unix_s < stepped_unix_s


def _note_first_step(
    fleet: KnownFleet, job: str, kept_step: int | None, stepped_unix_s: float, attempt: int | None = None
) -> None:
    """Journal the end of a restarted job's stall, if this is its first step since."""
    starting = fleet.state.incidents.handling.starting
    if job not in starting or not _has_resumed(recovery := starting[job][-1], stepped_unix_s, attempt):
        return
    launch = launches(fleet.nodes.values()).get(job)
    if launch is None or launch.started_unix_s > recovery.resumed_unix_s + _SAME_START_S:
        del starting[job]  # the restarted processes have ended without a step
        return
    startup = units.duration(stepped_unix_s - recovery.resumed_unix_s)
    note = Note(
        incident=recovery.incident,
        job=job,
        t_unix_s=stepped_unix_s,
        topic=topics.FIRST_STEP,
        text=f"{job} has finished its first step, {startup} after its restart",
        resumed_step=kept_step,
    )
    with skip_if_refused(f"journaling the first step of {job}", repeats=True):
        _write_as_first_seen(fleet, recovery, note)


def _note_regained(
    fleet: KnownFleet, job: str, steps: int, stepped_unix_s: float, step_s: float, attempt: int | None = None
) -> None:
    """Journal that a job which has done so many steps is back where it was before its fault."""
    regaining = fleet.state.incidents.handling.regaining
    recovery = regaining.get(job)
    if not (recovery and steps >= recovery.reached_step and _has_resumed(recovery, stepped_unix_s, attempt)):
        return
    launch = launches(fleet.nodes.values()).get(job)
    if recovery.fault and recovery.fault.launch != (launch.id if launch else ""):
        del regaining[job]  # it is another job of that name
        return
    note = Note(
        incident=recovery.incident,
        job=job,
        t_unix_s=stepped_unix_s - (steps - recovery.reached_step) * step_s,
        topic=topics.REGAINED,
        text=f"{job} is back at step {recovery.reached_step}, which it had reached before the fault",
    )
    with skip_if_refused(f"journaling that {job} is back at its step", repeats=True):
        _write_as_first_seen(fleet, recovery, note)


def _write_as_first_seen(fleet: KnownFleet, recovery: Recovery, note: Note) -> None:
    """The job trains on while a full journal refuses the note, so the note keeps its first time."""
    earlier = recovery.unwritten.get(note.topic)
    if earlier and (earlier.t_unix_s or 0.0) > recovery.resumed_unix_s:
        note = earlier
    recovery.unwritten[note.topic] = note
    fleet.state.write(note)
    del recovery.unwritten[note.topic]


def _note_begun_again(fleet: KnownFleet, launch: Launch) -> None:
    if fleet.home.job and not launch.attempt:
        job_losses.record_fresh_start(fleet.home.job, fleet.clock.unix_s())
    key = ("began-again", launch.id, str(launch.attempt))
    last = next(reversed(fleet.state.incidents.handling.by_job.get(launch.job, ())), None)
    if key in fleet.state.journaled_keys or not (last and last.fault and last.fault.launch == launch.id):
        return
    if last.fault.attempt < launch.attempt:
        text = f"{launch.job} has begun again from nothing: its script has not read its checkpoint"
        note = Note(
            incident=last.incident, job=launch.job, topic=topics.BEGAN_AGAIN, text=text, key=list(key)
        )
        if BEGAN_AGAIN not in fleet.state.remarks.of(launch.job).doubts:  # no rank reports a step down's
            text = f"{launch.job} is {doubt_text([BEGAN_AGAIN])}"
            tenant = last.tenant or None
            note = msgspec.structs.replace(note, text=text, doubt=BEGAN_AGAIN, code=note.topic, tenant=tenant)
        with skip_if_refused(f"journaling that {launch.job} has begun again", repeats=True):
            fleet.state.write(note)


def note_own_fault(fleet: KnownFleet, launch: Launch) -> None:
    """Journal, once, that a job works at a lower level, so that its failure was gridctl's."""
    lowering = launch.lowering
    if lowering is None or not lowering.is_confirmed:
        return
    key = ("own-fault", launch.job, lowering.level)
    if key not in fleet.state.journaled_keys:
        text = f"{launch.job} works at the level {lowering.level}, and stays there: {lowering.text}"
        with skip_if_refused(f"journaling the level of {launch.job}", repeats=True):
            fleet.state.write(Note(job=launch.job, text=text, key=list(key)))


def note_rulings(fleet: KnownFleet, launch: Launch) -> None:
    """Journal why runners have suspended or killed their ranks. They have no journal of their own."""
    with skip_if_refused(f"journaling the rulings on {launch.job}", repeats=True):
        for runner in launch.runners:
            if ruling := runner.of.ruling:
                journal_ruling(fleet.state, launch.job, ruling, f"{runner.of.id} {runner.of.ruled_unix_s}")


def journal_recoveries(fleet: KnownFleet) -> None:
    """Journal the records that have changed. The view `recoveries` shows the last one of each fault."""
    unjournaled = fleet.state.incidents.handling.unjournaled
    with skip_if_refused("journaling the record of a fault", repeats=True):
        for key, recovery in list(unjournaled.items()):
            changed_unix_s = max(recovery.headway_unix_s + recovery.startup_s, recovery.regained_unix_s)
            if fleet.clock.unix_s() - changed_unix_s < _OWED_S:
                fleet.state.write_once(_note_of(fleet.state.fault_record(recovery), recovery.tenant))
            del unjournaled[key]


def _note_of(entry: FaultRecord, tenant: str) -> Note:
    """Build the journal note for a fault's record.

    The note names its incident only within the record, since the note is no event of the timeline.
    """
    result = [entry.outcome, entry.stalled_s, entry.steps_lost, entry.repeats]
    if entry.lost_s not in (None, entry.stalled_s):  # the keys of earlier releases lack it
        result.append(entry.lost_s)
    return Note(
        job=entry.job,
        tenant=tenant or None,
        text=f"{entry.incident} has cost {entry.job} {units.duration(entry.least_lost_s)} ({entry.rung})",
        recovery=msgspec.to_builtins(entry),
        key=["recovery", entry.incident, entry.t_unix_s, *result],
    )
