"""The log view: a live tail of the journal's findings, decisions and actions."""

import threading
from collections import deque
from datetime import UTC, datetime
from typing import Any

import msgspec
from textual.message import Message

from gridagent.common.journal import Record
from gridagent.common.plural import plural
from gridctl.errors import GridctlError
from gridctl.journal.incidents import describe_record
from gridctl.model.display.live import FleetPicture
from gridctl.tui.views.base import Change, Subject
from gridctl.tui.views.lists import ListView
from gridctl.tui.widgets.table import Column

#: Older records are available through `gridctl journal` and `gridctl sql`.
LINES_MAX = 5_000
RECONNECT_S = 2.0
_TEXT_CHARS_MAX = 1_000


class Line(msgspec.Struct, frozen=True, kw_only=True):
    """A journal record as a row. A `seq` of 0 marks a gap, where records may be missing."""

    seq: int
    at: int  #: its position in this view
    t_unix_s: float = 0.0
    kind: str = ""
    incident: str = ""
    node: str = ""
    text: str = ""


def line_of(record: Record, at: int) -> Line:
    """Convert a record to a row."""
    data = record.data
    return Line(
        seq=record.seq,
        at=at,
        t_unix_s=record.t_unix_s,
        kind=record.kind,
        incident=str(data.get("incident") or ""),
        node=str(data.get("node") or ""),
        text=_text(record)[:_TEXT_CHARS_MAX],
    )


def _text(record: Record) -> str:
    """Describe a record as an incident's timeline does, or else by who did what and why."""
    data = record.data
    try:
        if (text := describe_record(record)) != record.kind:
            return text
    except (KeyError, TypeError, AttributeError):  # a record of another version
        pass
    summary = " ".join(
        str(data[name]) for name in ("who", "what", "state", "scope", "node") if data.get(name)
    )
    return f"{summary}: {data['reason']}" if data.get("reason") else summary or record.kind


def _clock(t_unix_s: float) -> str:
    return f"{datetime.fromtimestamp(t_unix_s, UTC):%m-%d %H:%M:%SZ}" if t_unix_s else "-"


COLUMNS: tuple[Column[Line], ...] = (
    Column("seq", "SEQ", lambda r: r.seq or None, column_width=6, right=True, pinned=True),
    Column("t_unix_s", "TIME", lambda r: r.t_unix_s, _clock, column_width=15),
    Column("kind", "KIND", lambda r: r.kind, lambda t: t or "-", column_width=9),
    Column("node", "NODE", lambda r: r.node, lambda t: t or "-", column_width=10),
    Column(
        "text", "TEXT", lambda r: r.text, column_width=28, share=1, tone=lambda r: "" if r.seq else "blind"
    ),
    Column("incident", "INCIDENT", lambda r: r.incident, lambda t: t or "-", column_width=10),
)


class Written(Message):
    """New journal `records`, or the loss of the controller for the reason `why`."""

    def __init__(self, records: list[Record], why: str = "") -> None:
        super().__init__()
        self.records, self.why = records, why


class TailView(ListView):
    """Lines that keep coming, newest last; a cursor on the last row follows them."""

    key = staticmethod(lambda line: str(line.at))

    def __init__(self) -> None:
        super().__init__()
        self._lines: deque[Line] = deque(maxlen=LINES_MAX)
        self._at = 0
        self._painted: list[Line] = []  #: what stays on screen during a pause

    def apply_change(self, change: Change) -> None:
        """Repaint after a reconnect or a pause; the fleet state has nothing else for this view."""
        if change.whole and self.is_current:
            self._paint()

    def notes(self) -> list[str]:
        waiting = self._at - (self._painted[-1].at + 1 if self._painted else 0)
        return ([f"paused, {waiting} new"] if self.console.paused else []) + super().notes()

    def _append(self, line: Line) -> None:
        self._lines.append(line)
        self._at += 1

    def _paint(self) -> None:
        if self.console.paused:
            return
        self._painted = list(self._lines)
        order = self.table.order
        at_end = not order or self.table.cursor == order[-1]
        self.table.show(self._rows(self.picture))
        if at_end and self.table.order and not self.table.frozen:
            self.table.move_to(self.table.order[-1])

    def _rows(self, picture: FleetPicture) -> list[Any]:
        return [] if self.console.replaying else self._painted


class LogView(TailView):
    """The journal. Subscribes when first opened."""

    name, command, shown = "log", "gridctl audit show", COLUMNS
    none = "No journal records received yet."
    hints = {"replay.pause": "pause", **ListView.hints}

    def __init__(self) -> None:
        super().__init__()
        self._seq = 0
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def subject(self) -> Subject | None:
        row = self.row()
        return Subject("incident", row.incident) if row is not None and row.incident else None

    def open(self, about: str) -> None:
        if self._thread is None and not self.console.replaying:
            self._thread = threading.Thread(target=self._follow, name="log", daemon=True)
            self._thread.start()
        self._paint()

    def opened(self, row: Line) -> None:
        if row.incident:
            self.console.go("incident", row.incident)

    def on_unmount(self) -> None:
        self._stopped.set()

    def on_written(self, written: Written) -> None:
        if written.why:
            self._gap(f"records may be missing from here: {written.why}")
        for record in written.records:
            if record.seq > self._seq + 1 and self._seq:
                self._gap(f"{plural(record.seq - self._seq - 1, 'record')} not shown")
            self._seq = record.seq
            self._append(line_of(record, self._at))
        if self.is_current:
            self._paint()
            self.console.show_footer()

    def _gap(self, text: str) -> None:
        if self._lines and not self._lines[-1].seq:
            return  # the gap is already marked
        self._append(Line(seq=0, at=self._at, text=text))

    def _follow(self) -> None:
        """Post the latest records in one batch, then each new one. Runs in its own thread."""
        while not self._stopped.is_set():
            try:
                with self.console.client() as client:
                    newest = int(client.health()["journal_seq"])
                    after = max(self._seq, newest - LINES_MAX)
                    waiting: list[Record] = []
                    for record in client.events(after):
                        waiting.append(record)
                        if record.seq >= newest or len(waiting) >= LINES_MAX:
                            self.post_message(Written(waiting))
                            waiting = []
                        if self._stopped.is_set():
                            return
                why = "the controller has stopped"
            except GridctlError as error:
                why = str(error)
            if not self._stopped.is_set():
                self.post_message(Written([], why))
            self._stopped.wait(RECONNECT_S)
