"""The levels of protection: how much of gridagent runs inside a training process."""

from collections.abc import Mapping

#: The script runs as Python starts it, and is only observed.
RESTART = "restart"
#: The job also takes checkpoints for gridctl, on torch's own process groups.
CHECKPOINT = "checkpoint"
#: The job also has gridagent's process groups, snapshots and spares.
LIVE = "live"
#: Lowest first.
LEVELS = (RESTART, CHECKPOINT, LIVE)
#: The variable with a process's level. The start-up hook lowers it before it loads anything, if it must.
LEVEL = "GRIDAGENT_LEVEL"


def level_of(environ: Mapping[str, str]) -> str:
    """Return the level of a process. One that was started without a level has the highest."""
    level = environ.get(LEVEL, "")
    return level if level in LEVELS else LIVE
