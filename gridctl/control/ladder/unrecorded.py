"""Journal a restart whose own records are lost.

A recovery does not wait until its records have reached a bucket or another node. So the node that keeps a
job's folder may take a whole restart with it. The runners still count it in their attempt.
"""

from gridctl.control.ladder import records
from gridctl.control.ladder.resuming import has_trained_since_start
from gridctl.detect.job.dead_ranks import KINDS as STALLS
from gridctl.detect.job.dead_ranks import RESUMED
from gridctl.journal.state import JournalState
from gridctl.model import topics
from gridctl.model.recovery import ladder
from gridctl.model.recovery.launches import Launch
from gridctl.model.runbooks import RESTART

CAUSE = "it was restarted, and the records of that were lost with the node that kept them"


def note_restart(state: JournalState, launch: Launch) -> bool:
    """Journal the job's last restart, unless the journal has it. Raises `Refused` on a journal error.

    Returns False if it is too early to tell.
    """
    job = launch.job
    if launch.attempt <= _newest_recorded_attempt(state, launch):
        return True
    has_stall = any(one.job == job and one.kind in (*STALLS, *ladder.KINDS) for one in state.incidents.open())
    started = [runner for runner in launch.holders.values() if runner.of.attempt == launch.attempt]
    if has_stall or job in state.recoveries.open or not any(map(has_trained_since_start, started)):
        return False
    if any(runner.of.suspended for runner in started):
        return False
    fault = ladder.Fault(
        kind="interrupted",
        text=CAUSE,
        since_unix_s=min(runner.local(runner.of.started_unix_s) for runner in started),
        launch=launch.id,
        attempt=launch.attempt - 1,
    )
    records.begin(state, job, fault)
    text = f"{job}: {RESUMED}"
    records.end(state, job, "recovered", text, (text, topics.JOB_RESUMED), rung=RESTART)
    return True


def _newest_recorded_attempt(state: JournalState, launch: Launch) -> int:
    """Return the newest attempt that a fault or a restart in the journal explains."""
    faults = (recovery.fault for recovery in state.incidents.handling.by_job.get(launch.job, ()))
    attempts = [fault.attempt + 1 for fault in faults if fault and fault.launch == launch.id]
    for run in state.runs_of(launch.job):
        if run.plan.traits.restarts and run.started_unix_s > launch.launched_unix_s:
            calls = (call for step in state.plan(run.plan.id).steps for call in step.calls)
            attempts += [call.args["attempt"] for call in calls if call.kind == "runner.stop"]
    return max(attempts, default=0)
