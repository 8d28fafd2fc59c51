"""Check what a guest says about itself, before it reaches the node's status and stream. Pure."""

from typing import Any

import msgspec

from gridagent.common.local.names import job_name_error
from gridagent.node.users.names import job_of, session_of
from gridagent.wire import Ask, Hello, Message, Phase, Progress, RankExit, Reply, SupervisorStatus

#: Of a message that the agent keeps or streams.
MESSAGE_BYTES_MAX = 64 << 10
RANKS_MAX = 1 << 17
#: Later times, and longer durations, overflow a date.
SECONDS_MAX = 1e10
_DEPTH_MAX = 16


def flaw_in(message: Message, uid: int) -> str:
    """Return why this guest may not say that, or ""."""
    if isinstance(message, Reply):  # it reaches only whoever asked
        return ""
    jobs, sessions = _names(message)
    for job in jobs:
        if job_name_error(job) or job_of(uid, job) != job:
            return f"the job name {job[:64]!a} must be valid and end in .uid{uid}: use `gridagent exec`"
    for session in sessions:
        if session_of(uid, session) != session:
            return f"the session id {session[:64]!a} must end in -uid{uid}: upgrade gridagent in the job"
    free_form = (
        message.detail if isinstance(message, Phase) else message.args if isinstance(message, Ask) else {}
    )
    if _is_deeper(free_form, _DEPTH_MAX):  # a controller could not read the node's stream past it
        return f"a {type(message).__name__} has more than {_DEPTH_MAX} levels"
    if not isinstance(message, Progress) and len(msgspec.msgpack.encode(message)) > MESSAGE_BYTES_MAX:
        return f"a {type(message).__name__} exceeds {MESSAGE_BYTES_MAX} bytes"
    return "" if isinstance(message, Ask) or _in_range("", message) else "a number is out of range"


def _names(message: Message) -> tuple[list[str], list[str]]:
    """Return the jobs and the sessions that a message names."""
    if isinstance(message, Hello):
        jobs = [message.job, message.seat.slot_of, message.seat.lent_to]
        sessions = [message.session, *message.protection.given_up]
        if message.runner:
            jobs.append(message.runner.seat.slot_of)
            sessions.append(message.runner.process or message.session)
        if message.following:
            jobs.append(message.following.job)
            sessions.append(message.following.leader)
        return list(filter(None, jobs)), sessions
    if isinstance(message, SupervisorStatus):
        return [message.job, message.seat.slot_of or message.job], []
    return [message.job] if isinstance(message, Progress | RankExit) else [], []


def _is_deeper(value: Any, levels: int) -> bool:
    if not isinstance(value, list | tuple | dict):
        return False
    items = [*value, *value.values()] if isinstance(value, dict) else value
    return not levels or any(_is_deeper(item, levels - 1) for item in items)


def _in_range(name: str, value: Any) -> bool:
    """A NaN would be null in the status, which no controller could then read."""
    if name in ("loss", "grad_norm", "detail"):  # their readers expect anything
        return True
    if isinstance(value, msgspec.Struct):
        return all(_in_range(field, getattr(value, field)) for field in value.__struct_fields__)
    if isinstance(value, list | tuple | dict):
        return all(_in_range(name, item) for item in (value.values() if isinstance(value, dict) else value))
    if not isinstance(value, int | float):
        return True
    if name in (
        "rank",
        "world_size",
        "ward",
        "absent",
        "replicas",
        "ranks_per_replica",
        "adopted",
        "gpus",
        "nodes",
    ):
        return -1 <= value <= RANKS_MAX
    return abs(value) < (SECONDS_MAX if name.endswith("_s") else 2**31 if name == "epoch" else 2**62)
