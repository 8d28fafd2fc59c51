"""Decide from the notes on a process how it ended. Pure."""

import signal
from collections.abc import Iterable

from msgspec.structs import replace

from gridagent.job.status import EXIT_REQUEUE
from gridagent.node.exits.notes import DETAIL_CHARS_MAX, STOP_SIGNALS, Note
from gridagent.wire.exits import RankExit

#: A script may save its state after a stop signal. One that runs for longer has not ended because of it.
STOP_GRACE_S = 900.0
#: An error this soon after a session was closed is taken for the reason: `finally` closes it too.
AFTER_CLOSE_S = 30.0


def judge(seen: RankExit, notes: Iterable[Note]) -> RankExit | None:
    """Return the exit of a process last `seen` so; None if it had handed its rank over.

    Of several statuses the first in `notes` counts.
    """
    notes = list(notes)
    first = {note.what: note for note in sorted(notes, key=lambda note: -note.t_unix_s)}
    if first.keys() & {"released", "retired"}:
        return None
    status = next((note.status for note in notes if note.what == "status"), None)
    raised, requeued, closed = (first.get(what) for what in ("raised", "failed", "finished"))
    if status is None and (said := raised or requeued):
        status = said.status
    cause = raised or requeued
    ended = replace(
        seen,
        t_unix_s=cause.t_unix_s if cause else seen.t_unix_s,
        signal=_signal_name(-status) if status and status < 0 else "",
        code=status if status is None or status >= 0 else None,
        detail=cause.detail[:DETAIL_CHARS_MAX] if cause else "",
    )
    if closed and not _failed_after_close(closed, raised, status):
        return replace(ended, how="finished", signal="", code=None, detail="", t_unix_s=closed.t_unix_s)
    if stop := _stop(ended, notes, status, cause):
        name = _signal_name(-stop.status) if stop.status else ""
        return replace(ended, how="stopped", signal=name, detail=stop.detail, t_unix_s=stop.t_unix_s)
    if requeued or status == EXIT_REQUEUE:
        return replace(ended, how="requeued")
    return replace(ended, how="finished" if status == 0 else "failed")


def _failed_after_close(closed: Note, raised: Note | None, status: int | None) -> bool:
    """A signal does not count: libraries abort while Python shuts down, and launchers kill what lingers."""
    return raised.t_unix_s - closed.t_unix_s <= AFTER_CLOSE_S if raised else (status or 0) > 0


def _stop(ended: RankExit, notes: list[Note], status: int | None, cause: Note | None) -> Note | None:
    """Return the request that the process ended on. One that came after its exception is a launcher's."""
    stops = [
        note
        for note in notes
        if note.what == "stop"
        and ended.t_unix_s - note.t_unix_s <= STOP_GRACE_S
        and (cause is None or note.t_unix_s <= cause.t_unix_s)
    ]
    if stops:
        return min(stops, key=lambda note: note.t_unix_s)
    status = cause.status if cause else status
    for number in STOP_SIGNALS:
        if status in (-number, 128 + number):  # the latter from a shell, or from a script's handler
            return Note("stop", ended.t_unix_s, status=-number)
    return None


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
