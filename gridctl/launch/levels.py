"""Decide the highest level of protection that a job may have, and keep a step down for its later starts.

The ranks may lower it further, once they know their stack (`inject/levels/choosing.py`).
"""

import contextlib
from dataclasses import dataclass
from pathlib import Path

from gridagent.inject import constants as names
from gridagent.inject.frameworks import BY_NAME
from gridagent.wire.levels import CHECKPOINT, LIVE, Lowering
from gridctl.common.job_folder import JobFolder
from gridctl.launch.job_id import job_id
from gridctl.launch.records import Start
from gridctl.model.recovery.protection import AUTO, Interval, Protect

_FROM_SAVE = "it continues from a save in its framework's own format"


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What the level depends on."""

    asked: str  #: by --protect, or by the policy
    asked_by: str
    framework: str  #: as in `Script`
    why_never_moves: str  #: why its ranks could not move live anyway; "" if they could
    lowering: Lowering | None  #: an earlier start has shown that a higher level makes it fail
    has_saves: bool  #: its newest state is in its framework's format, which no adapter loads


def allowed_level(facts: Facts) -> tuple[str, str]:
    """Return the highest level that the job may have, and why it is not `LIVE`. Pure."""
    if facts.lowering and facts.lowering.is_refusal:
        return facts.lowering.level, facts.lowering.text
    if facts.has_saves and facts.asked == LIVE:
        return CHECKPOINT, _FROM_SAVE
    if facts.asked != AUTO:
        return facts.asked, "" if facts.asked == LIVE else f"{facts.asked_by} says so"
    if facts.lowering:
        return facts.lowering.level, f"{facts.lowering.text}; `--protect live` tries again"
    if facts.has_saves:
        return CHECKPOINT, _FROM_SAVE
    lacks_callback = facts.framework in BY_NAME and not BY_NAME[facts.framework].callback
    if facts.why_never_moves and not lacks_callback:
        return CHECKPOINT, facts.why_never_moves
    return LIVE, ""


def why_never_moves(*, nodes: int, ranks: int, has_gpus: bool) -> str:
    """Return why a job with a fleet of its own cannot gain from the level `live`, or "". Pure.

    Args:
        nodes: With its spares.
        ranks: On each node.
        has_gpus: Its ranks could use GPUs.
    """
    if nodes > 1:
        return ""
    if ranks == 1:
        return "a single rank has no peer to recover it from"
    return "the ranks of a job on one node's GPUs have nowhere to move" if has_gpus else ""


def save_interval(table: Protect) -> str:
    """Return the policy's interval between checkpoints as `SAVE_EVERY` has it."""
    interval = table.interval("checkpoints")
    if not isinstance(interval, Interval):
        return ""
    if interval.time_s:
        return f"{interval.time_s}s"
    return str(interval.steps or "off")


def rank_variables(job: JobFolder, number: int, start: Start, framework: str) -> dict[str, str]:
    """Return the variables with which the ranks of a start find their level."""
    return {
        names.LEVEL: start.level,
        names.LEVEL_WHY: start.level_why,
        names.LOWERED: start.lowering,
        names.FRAMEWORK: framework,
        names.JOB_ID: job_id(job, start),
        names.START_FOLDER: str(job.start(number)),
        names.SAVES_FOLDER: str(job.saves),
        names.SAVES_ARE_LOCAL: "" if start.shares_folder else "1",
        names.SAVE_EVERY: start.save_every,
        names.SAVE_SPACE: str(start.space_bytes),
        names.FRAMEWORK_SAVES: "1" if start.framework_saves else "",
        names.ACCEPTS_CHANGES: "1" if start.accepts_changes else "",
        names.WATCHES_LOOP: "1" if start.watches_loop else "",
    }


def carried_saves_variables(folder: Path, *, has_save: bool) -> dict[str, str]:
    """Return what replaces some of `rank_variables` if a bucket carries the framework's saves."""
    variables = {names.SAVES_FOLDER: str(folder), names.SAVES_ARE_CARRIED: "1"}
    if has_save:
        why = "it continues from a save of its framework"
        variables |= {names.FRAMEWORK_SAVES: "1", names.LEVEL: CHECKPOINT, names.LEVEL_WHY: why}
    return variables


def kept_lowering(job: JobFolder) -> Lowering | None:
    """Return the step down that an earlier start has confirmed. Raises `OSError`."""
    return job.files.read(job.lowering_file, Lowering)


def keep_lowering(job: JobFolder, lowering: Lowering) -> None:
    """Have later starts stay at that level. If the folder fails, they find the fault again."""
    with contextlib.suppress(OSError):
        job.files.overwrite(job.lowering_file, lowering)
