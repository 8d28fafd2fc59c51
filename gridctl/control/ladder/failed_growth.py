"""Find out whether a job fails because it has grown. It then goes back to the size at which it trained."""

from gridctl.journal.recoveries import LadderRecovery
from gridctl.journal.state import JournalState
from gridctl.model.recovery.ladder import NOT_RESTORED, Fault
from gridctl.model.recovery.launches import Launch


def ranks_to_return_to(state: JournalState, recovery: LadderRecovery, fault: Fault, launch: Launch) -> int:
    """Return the job's size before its last change, if growing has broken the job; otherwise 0.

    Growing has broken the job if its checkpoint does not load, or if its script has failed twice and saved
    nothing since it grew. That happens, for example, to a script that keeps a file for each rank.
    """
    resizes = [
        (state.run(run.id), resize)
        for run in state.runs_of(launch.job)
        if run.state == "done" and run.plan.resizes and (resize := state.plans[run.plan.id].resize)
    ]
    if not resizes:
        return 0
    run, resize = max(resizes, key=lambda one: one[0].started_unix_s)
    grown_unix_s = max(step.ended_unix_s for step in run.steps)
    is_growth = resize.ranks_from < resize.ranks_to == launch.world_size
    if not is_growth or grown_unix_s < launch.launched_unix_s:
        return 0
    if fault.kind == NOT_RESTORED:
        return resize.ranks_from
    saved = state.saved.get(launch.job)
    has_saved = max(launch.checkpoint_unix_s, saved.t_unix_s if saved else 0.0) > grown_unix_s
    failures = [one for one in (*recovery.earlier, fault) if one.since_unix_s > run.started_unix_s]
    has_failed_twice = sum(one.is_of_script for one in failures) > 1
    return resize.ranks_from if has_failed_twice and not has_saved else 0
