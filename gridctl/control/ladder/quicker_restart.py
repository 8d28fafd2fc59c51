"""Tell whether a restart would bring a job back sooner than its snapshots. Pure.

A snapshot is usually the newer. But a tight budget, or busy cores, may space snapshots far apart.
"""

from gridagent.common.plural import plural
from gridctl.detect.job.observation import JobObservation
from gridctl.model.display import units
from gridctl.model.display.live import Saved
from gridctl.model.recovery.checkpoints import GOOD

#: A restart must gain this much, since it gives up the survivors and the proof by repeated steps.
_GAIN_S_MIN = 20.0


def why_restart_is_quicker(observed: JobObservation, steps_lost: int, saved: Saved | None) -> str:
    """Return why, or "" if it is not. Going back loses `steps_lost`, and `saved` is the newest checkpoint."""
    job, launch = observed.job, observed.launch
    if not (job and launch and saved and saved.state in GOOD and saved.t_unix_s > launch.launched_unix_s):
        return ""
    if saved.step > job.steps_done or launch.restarts + 1 >= launch.restarts_max:  # the last is for a need
        return ""
    steps = steps_lost - (job.steps_done - saved.step)
    repeated_s = steps * max(rank.step_s_median for rank in job.ranks)
    startup_s = max(runner.of.startup_s for runner in launch.runners)
    if repeated_s - startup_s < _GAIN_S_MIN:
        return ""
    return (
        f"the checkpoint of step {saved.step} is {plural(steps, 'step')} newer than the snapshots,"
        f" and repeating those would take {units.duration(repeated_s)}"
    )
