"""The rehearsals view: their reports, newest first."""

import time
from collections.abc import Iterator

from gridctl.common.visible import visible
from gridctl.errors import GridctlError
from gridctl.model.display import units
from gridctl.model.recovery.rehearsals import Rehearsal, TrialResult
from gridctl.tui.views.base import Change, Subject
from gridctl.tui.views.detail import Heading, PageView

_SHOWN_MAX = 50


class RehearsalsView(PageView):
    """Fetched when it is opened, and with each update while it is visible."""

    name = "rehearsals"
    hints = {
        "view.help": "help",
        "console.acts": "actions",
        "page.next_section": "next",
        "console.back": "back",
    }

    def __init__(self) -> None:
        super().__init__()
        self._found: list[Rehearsal] | None = None
        self._error, self._fetching = "", False

    def cli_command(self) -> str:
        return "gridctl rehearsals"

    def subject(self) -> Subject | None:
        """Return the newest rehearsal that is running."""
        running = [rehearsal.id for rehearsal in self._found or () if rehearsal.state == "running"]
        return Subject("rehearsal", running[-1]) if running else None

    def open(self, about: str) -> None:
        super().open(about)
        self._fetch()

    def apply_change(self, change: Change) -> None:
        if self.is_current:
            self._fetch()

    def stale_reason(self) -> str:
        return self.console.lost or self._error

    def lines(self) -> list[str]:
        if self.console.replaying:
            return ["A recording has no rehearsals."]
        lines = [visible(f"Not up to date: {why}")] if (why := self.stale_reason()) else []
        if self._found is None:
            return lines or ["Loading..."]
        lines += [line for rehearsal in reversed(self._found) for line in _report(rehearsal)]
        return lines or ["No rehearsal yet: enter `:rehearse HOSTLIST` with three or more idle nodes."]

    def _fetch(self) -> None:
        if not (self._fetching or self.console.replaying):
            self._fetching = True
            self.ask(lambda client: client.view(self.name, Rehearsal, _SHOWN_MAX), self._take, self._take)

    def _take(self, answer: list[Rehearsal] | GridctlError) -> None:
        self._fetching = False
        self._found, self._error = (answer, "") if isinstance(answer, list) else (self._found, str(answer))
        self.show()


def _report(rehearsal: Rehearsal) -> Iterator[str]:
    started = time.strftime("%Y-%m-%d %H:%M %z", time.localtime(rehearsal.started_unix_s))
    yield Heading(visible(f"{rehearsal.id}  {rehearsal.state}  {started}"))
    yield from (visible(f"  {label}: {text}") for label, text in rehearsal.summary()[2:])
    for trial in rehearsal.trials:
        yield visible(f"  {trial.name:<13}{trial.state:<8}{', '.join(_results(trial))}")
    if rehearsal.state not in ("running", "passed"):
        yield visible(f"  for a bug report: gridctl rehearsals {rehearsal.id} --report FILE")
    yield ""


def _results(trial: TrialResult) -> Iterator[str]:
    if trial.state == "done" and trial.name != "baseline":
        yield f"losses {trial.losses}, digests {trial.digests}"
    if trial.pause_s is not None:
        yield f"pause {units.duration(trial.pause_s)}"
    if trial.bytes_per_s:
        yield units.rate(trial.bytes_per_s)
    yield from trial.text.splitlines()[:1]
