"""Who did what, and whether the journal that says so is intact."""

import shlex
import time
from typing import TYPE_CHECKING, ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import Static

from gridagent.common.plural import plural
from gridctl.control.hosted.caller import Caller
from gridctl.history.query.ask import parse_options
from gridctl.tui.data.times import clock, utc
from gridctl.tui.views.history.base import PERIOD
from gridctl.tui.views.history.chart import counted
from gridctl.tui.views.history.result import Result
from gridctl.tui.views.history.rows import RowsView
from gridctl.tui.views.history.task import Task
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.text import short

if TYPE_CHECKING:
    from gridctl.history.audit.verify import AuditResult

_FIRST_COLUMNS = ("t_unix_s", "what", "who", "node", "incident", "state", "text")
_UNVERIFIED = "NOT VERIFIED: press v to check the journal's hashes and signatures."


class AuditView(RowsView):
    """Verification reads the whole journal, so it waits for its key."""

    name = "audit"
    DEFAULT_CSS = "AuditView .verification { height: auto; max-height: 7; padding: 0 1; }"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("v", "verify", "Verify the journal", id="history.verify")
    ]
    hints = {
        **RowsView.hints,
        "history.verify": "verify",
        "history.filters": "filters",
        "history.inspect": "row",
        "history.export": "export",
        "history.zoom": "zoom",
    }
    options = {**PERIOD, "actor": ("", "any"), "node": ("", "any"), "what": ("", "any")}

    def __init__(self) -> None:
        super().__init__()
        self.verdict = Static(_UNVERIFIED, markup=False)
        self._verification = Panel("Journal", self.verdict, classes="verification aside")
        self._verifying = Task(self, lambda why: self._state(f"NOT VERIFIED: {why}", "warn"))
        self.tasks.append(self._verifying)

    def body(self) -> ComposeResult:
        yield self._verification
        yield self.filters
        yield from self.answer_panels()

    def cli_command(self) -> str:
        return shlex.join(["gridctl", "audit", "show", *self.filters.arguments])

    def reload(self) -> None:
        given = self.filters.apply()

        def actions(call: Caller) -> Result:
            period = parse_options(given["since"], given["until"])
            wanted: dict[str, object] = {name: given[name] for name in ("actor", "node", "what")}
            wanted |= {f"{end}_unix_s": getattr(period, f"{end}_unix_s") for end in PERIOD if given[end]}
            found = call("queries.actions", wanted=wanted)
            names = list(dict.fromkeys([*_FIRST_COLUMNS, *(found[0] if found else ())]))
            return Result(names, [[action[name] for name in names] for action in reversed(found)])

        self.fetch("Who did what", actions, self.show)

    def charted(self, visible_rows: Result) -> Result:
        return counted(visible_rows, "who", "actions")

    def action_verify(self) -> None:
        """Do what `gridctl audit verify` does."""
        self.remove_class("zoomed")
        self._state("Verifying every record. Esc cancels.")
        self._verifying.start(
            lambda call: verdict(call("signatures.verify", given=[], key="")),
            lambda found: self._state(*found),
        )

    def back(self) -> bool:
        if super().back():
            return True
        if cancelled := self._verifying.cancel():
            self._state(_UNVERIFIED)
        return cancelled

    def _state(self, text: str, tone: str = "") -> None:
        self.verdict.update(short(text, 1000))
        self._verification.tone(tone)
        self._verification.label("Journal", f"at {clock(time.time())}" if tone else "")


def verdict(found: "AuditResult") -> tuple[str, str]:
    """Return what a verification proves, and its tone."""
    notes = "".join(f"; {note}" for note in found.notes)
    if not found.ok:
        where = "" if found.first_bad is None else f" at record {found.first_bad}"
        return f"FAILED{where}: {found.what}{notes}", "bad"
    records = f"{plural(found.records, 'record')}, head {found.head[:16]}"
    if found.signed_unix_s is None:
        return f"CHAIN INTACT, UNSIGNED: {records}{notes}", "warn"
    signed = (
        f"signed up to record {found.covered_seq} at {utc(found.signed_unix_s)} by key {' '.join(found.keys)}"
    )
    return f"INTACT: {records}, {signed}{notes}", "good"
