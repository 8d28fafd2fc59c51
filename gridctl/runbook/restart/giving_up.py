"""Tell whether a restart would give up more training than gridctl may without a person. Pure."""

from gridagent.wire.levels import GIVEN_UP_S_MAX, minutes_text
from gridctl.model.fleet import Job
from gridctl.model.recovery.checkpoints import Catalog
from gridctl.model.recovery.launches import Launch

#: The code of such a restart's blocker.
GIVES_UP_TRAINING = "gives-up-training"


def why_not_step_down(launch: Launch, job: Job | None, catalog: Catalog) -> str:
    """Return why the job must not be tried at the level `restart`, which loads no save of ours; or ""."""
    saved_s = [one.step * one.shards[0].step_s for one in catalog.checkpoints if one.shards]
    saved_s += [one.saved_unix_s - launch.launched_unix_s for one in launch.reports if one.saved_unix_s]
    lost_s = max([*saved_s, _trained_s(job)])
    if lost_s <= GIVEN_UP_S_MAX:
        return ""
    return (
        "gridctl's own code may be the cause. To find out, the job must run at the level restart, which loads"
        f" nothing that gridctl has saved, and could give up {minutes_text(lost_s)} of training."
        " `--protect restart` does so, and the same line tries again as it is"
    )


def why_not_begin_again(launch: Launch, job: Job | None) -> str:
    """Return why a job of which no checkpoint is known must not be restarted; or "".

    Only a session counts its steps. A script without one is restarted, and watched for what it loads.
    """
    is_unasked = all(one.is_of_gridctl_launch and not one.of.uses_all_restarts for one in launch.runners)
    if not is_unasked or (lost_s := _trained_s(job)) <= GIVEN_UP_S_MAX:
        return ""
    return (
        f"it has no checkpoint, so a restart would give up {minutes_text(lost_s)} of training. The same line"
        " begins again; with `--max-restarts`, gridctl does so by itself"
    )


def _trained_s(job: Job | None) -> float:
    return max(((rank.step + 1) * rank.step_s_median for rank in job.ranks), default=0.0) if job else 0.0
