"""Log what a training process does, each line with its job, rank, generation and step.

Pass only values that are on the host: formatting a tensor would wait for its device.
"""

import logging
import os
import weakref
from typing import Protocol

from gridagent.common.log_level import set_up_agent_log, trace_log


class JobPosition(Protocol):
    """Where a process is in its job."""

    job: str
    rank: int
    generation: int
    step: int


#: Weak, because a session's runtime leads to the script's model.
_position: weakref.ref[JobPosition] | None = None


def follow(position: JobPosition) -> None:
    """Label all later lines with `position`, as it is at their time."""
    global _position
    _position = weakref.ref(position)
    set_up_agent_log()  # again: the script has configured its own logging by now


def info(message: str, *args: object) -> None:
    """Log an event that is rare, such as a handover's phase. `message` is a %-format of `args`."""
    if trace_log.isEnabledFor(logging.INFO):
        trace_log.info(_with_label(message), _label(), *args)


def debug(message: str, *args: object, exc_info: bool = False) -> None:
    """Log an event of every step, or with `exc_info` the traceback of the error that is being handled."""
    if trace_log.isEnabledFor(logging.DEBUG):
        trace_log.debug(_with_label(message), _label(), *args, exc_info=exc_info)


def _with_label(message: str) -> str:
    """Leave the formatting to the handler, which lets no error reach the script."""
    return f"[%s] {message}"


def _label() -> str:
    if now := _position and _position():
        return f"job={now.job} rank={now.rank} generation={now.generation} step={now.step}"
    # Before the script has made its session.
    job = os.environ.get("GRIDAGENT_JOB") or "-"
    rank = os.environ.get("RANK") or "-"
    return f"job={job} rank={rank} generation=- step=-"
