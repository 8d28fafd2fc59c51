"""The digest view: the faults of the last twelve hours, and what needs a person now."""

import shlex
import time
from functools import partial

from gridctl.client.queries import NIGHT_S, fetch_digest
from gridctl.common.visible import visible
from gridctl.errors import GridctlError
from gridctl.model.display.digest import Digest
from gridctl.notify.digest import period, sections
from gridctl.tui.views.base import Change
from gridctl.tui.views.detail import Heading, PageView

_REFRESH_S = 5.0


class DigestView(PageView):
    """`:digest [JOB]`. Fetched when it is opened, and every few seconds while it is visible."""

    name = "digest"
    hints = {"view.help": "help", "page.next_section": "next", "console.back": "back"}

    def __init__(self) -> None:
        super().__init__()
        self._found: Digest | None = None
        self._error, self._fetching, self._due_s = "", False, 0.0

    def cli_command(self) -> str:
        return "gridctl digest" + (f" --job {shlex.quote(self.about)}" if self.about else "")

    def open(self, about: str) -> None:
        if about != self.about:
            self._found, self._error = None, ""
        super().open(about)
        self._fetch()

    def apply_change(self, change: Change) -> None:
        if self.is_current and time.monotonic() >= self._due_s:
            self._fetch()

    def stale_reason(self) -> str:
        return self.console.lost or self._error

    def lines(self) -> list[str]:
        if self.console.replaying:
            return ["A recording has no digest."]
        lines = [visible(f"Not up to date: {why}")] if (why := self.stale_reason()) else []
        if self._found is None:
            return lines or ["Loading..."]
        lines += [Heading(visible(self._found.summary)), period(self._found)]
        for heading, rows in sections(self._found):
            lines += ["", Heading(heading), *map(visible, rows)]
        return lines

    def _fetch(self) -> None:
        if not (self._fetching or self.console.replaying):
            self._fetching, job = True, self.about
            take = partial(self._take, job)
            self.ask(lambda client: fetch_digest(client, NIGHT_S, job), take, take)

    def _take(self, job: str, answer: Digest | GridctlError) -> None:
        self._fetching, self._due_s = False, time.monotonic() + _REFRESH_S
        if job != self.about:
            self._fetch()
            return
        self._found, self._error = (answer, "") if isinstance(answer, Digest) else (self._found, str(answer))
        self.show()
