"""Complete the record of each fault, and journal it for SQL."""

import time

import msgspec

from gridagent.wire import StreamRecord
from gridctl.common.skipping import skip_if_refused
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.runs.unasked import journal_ruling
from gridctl.model import topics
from gridctl.model.display import units
from gridctl.model.display.digest import FaultRecord
from gridctl.model.records import Note
from gridctl.model.recovery.launches import Launch, launches

#: A new controller journals the records that its predecessor had no time for, up to this age.
_OWED_S = 3600.0
#: Processes that began this long after a restart belong to a later launch of the job.
_SAME_START_S = 60.0


def note_first_step(fleet: KnownFleet, record: StreamRecord) -> None:
    """Journal the end of a restarted job's stall, if this `progress` record is its first step since."""
    job = str(record.v.get("job"))
    starting = fleet.state.incidents.handling.starting
    if job not in starting or "step" not in record.v or record.node not in fleet.nodes:
        return
    recovery = starting[job][-1]
    stepped_unix_s = record.t_unix_s - fleet.nodes[record.node].skew_s
    if stepped_unix_s <= recovery.resumed_unix_s:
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
    )
    with skip_if_refused(f"journaling the first step of {job}", repeats=True):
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
            if time.time() - recovery.headway_unix_s - recovery.startup_s < _OWED_S:
                fleet.state.write_once(_note_of(fleet.state.fault_record(recovery), recovery.tenant))
            del unjournaled[key]


def _note_of(entry: FaultRecord, tenant: str) -> Note:
    """Build the journal note for a fault's record.

    The note names its incident only within the record, since the note is no event of the timeline.
    """
    result = [entry.outcome, entry.stalled_s, entry.steps_lost, entry.repeats]
    return Note(
        job=entry.job,
        tenant=tenant or None,
        text=f"{entry.incident} has cost {entry.job} {units.duration(entry.stalled_s)} ({entry.rung})",
        recovery=msgspec.to_builtins(entry),
        key=["recovery", entry.incident, entry.t_unix_s, *result],
    )
