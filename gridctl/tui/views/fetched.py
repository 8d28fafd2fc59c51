"""A table whose rows are not in the live updates, but are fetched from the controller."""

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from gridctl.common.visible import visible
from gridctl.errors import GridctlError
from gridctl.model.display.live import FleetPicture
from gridctl.tui.views.base import Change
from gridctl.tui.views.lists import ListView

if TYPE_CHECKING:
    from gridctl.client.api import Client


class FetchedView(ListView):
    """Fetches when it is opened, after an action, and every `refresh_s` while it is visible."""

    refresh_s = 5.0
    needs_controller = True  #: False: `fetch` uses only the client's home

    def __init__(self) -> None:
        super().__init__()
        self.about = ""
        self.answer: Any = None  #: what `fetch` last returned
        self.error = ""  #: why the last fetch failed
        self._due_s = 0.0
        self._fetching = self._outdated = False

    def fetch(self, client: "Client") -> Any:
        """Ask the controller. Runs in a thread."""
        raise NotImplementedError

    def rows_of(self, answer: Any) -> Sequence[Any]:
        """Return the rows in an answer."""
        return list(answer)

    def open(self, about: str) -> None:
        if about != self.about:
            self.about, self.answer, self.error = about, None, ""
        self._show()
        self.reload()

    def apply_change(self, change: Change) -> None:
        if self.is_current and not self._fetching and (change.whole or time.monotonic() >= self._due_s):
            self.reload()

    def reload(self) -> None:
        """Fetch again. An answer that is already on its way is dropped."""
        if self._fetching:
            self._outdated = True
        elif not self.console.replaying:
            self._fetching = True
            self.console.ask(self.fetch, self._take, self._take, needs_controller=self.needs_controller)

    def empty_text(self) -> str:
        if self.console.replaying or self.table.counts[1]:
            return super().empty_text()
        if self.error:
            return visible(f"Unknown: {self.error}")
        return "Loading..." if self.answer is None else super().empty_text()

    def notes(self) -> list[str]:
        return ([f"STALE: {self.error}"] if self.error and self.table.counts[1] else []) + super().notes()

    def _take(self, answer: Any) -> None:
        self._fetching, self._due_s = False, time.monotonic() + self.refresh_s
        if self._outdated:
            self._outdated = False
            self.reload()
            return
        if isinstance(answer, GridctlError):
            self.error = str(answer)
        else:
            self.answer, self.error = answer, ""
        self._show()

    def _show(self) -> None:
        self.table.show(self._rows(self.picture))
        self.console.show_footer()

    def _rows(self, picture: FleetPicture) -> list[Any]:
        return [] if self.answer is None or self.console.replaying else list(self.rows_of(self.answer))

    def _is_stale(self, _: Any) -> bool:
        return bool(self.console.lost or self.error)
