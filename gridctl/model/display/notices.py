"""Incident notifications: the types that the controller and its clients share."""

import msgspec


class Silence(msgspec.Struct, frozen=True, kw_only=True):
    """Mutes matching notifications until `until_unix_s`. Those that still apply then are sent."""

    id: str
    match: dict[str, str]  #: label -> patterns
    until_unix_s: float
    who: str
    reason: str


class SilenceRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/silence"""

    match: dict[str, str]
    until_unix_s: float
    who: str
    reason: str


class ReceiverStatus(msgspec.Struct, frozen=True):
    """A receiver, and the unfinished threads that it has been notified of."""

    name: str
    kind: str
    threads: list[str]


class PendingNotice(msgspec.Struct, frozen=True):
    """A notification that has not been delivered yet."""

    receiver: str
    event: str
    thread: str
    attempts: int
    next_unix_s: float
    why: str


class NotifyStatus(msgspec.Struct, frozen=True, kw_only=True):
    """GET /v1/notify"""

    file: str
    error: str  #: why the file cannot be read; the previous settings stay in force
    read_only: str  #: why this controller sends no notifications
    receivers: list[ReceiverStatus]
    late: list[PendingNotice]
    silences: list[Silence]


def format_matchers(match: dict[str, str]) -> str:
    """Format a silence's matchers as text."""
    return " ".join(f"{name}={patterns}" for name, patterns in sorted(match.items()))
