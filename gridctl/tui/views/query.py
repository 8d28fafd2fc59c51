"""Query the controller about a view's subject, and track whether the last answer is current."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Generic, TypeVar

from gridctl.errors import GridctlError
from gridctl.tui.data.times import clock
from gridctl.tui.views.base import View

if TYPE_CHECKING:
    from gridctl.client.api import Client

T = TypeVar("T")

#: Minimum interval between queries caused by a frequently changing value or by a refusal.
REQUERY_S = 10.0


class Answer(Generic[T]):
    """The latest answer to a query. `changed` is called when an answer or an error arrives."""

    def __init__(self, view: View, changed: Callable[[], None]) -> None:
        self.value: T | None = None
        self.about = ""
        self.refused = ""
        self._view, self._changed = view, changed
        self._last_triggers: tuple[object, object] | None = None
        self._queried_unix_s = self._t_unix_s = 0.0
        self._pending: object = None  # token of the pending query; None: no query

    def refresh(
        self, about: str, call: Callable[["Client"], T], urgent_key: object, lazy_key: object = None
    ) -> None:
        """Query the first time and when `urgent_key` changes; on a new `lazy_key`, only after `REQUERY_S`."""
        if about != self.about:
            self.value, self.about, self.refused = None, about, ""
            self._last_triggers = self._pending = None
        now_unix_s = self._view.picture.t_unix_s
        if self._pending is not None or self._view.console.lost or not now_unix_s:
            return
        long_ago = now_unix_s - self._queried_unix_s >= REQUERY_S
        triggers = (urgent_key, lazy_key)
        if (
            self._last_triggers is None
            or self._last_triggers[0] != urgent_key
            or (long_ago and (self._last_triggers != triggers or self.refused))
        ):
            self._last_triggers, self._queried_unix_s, self._pending = triggers, now_unix_s, object()
            self._send(call, self._pending, now_unix_s)

    def _send(self, call: Callable[["Client"], T], token: object, now_unix_s: float) -> None:
        # An answer that arrives during shutdown has no view left to update.
        def then(value: T) -> None:
            if token is self._pending and self._view.is_attached:
                self._pending, self.value, self.refused, self._t_unix_s = None, value, "", now_unix_s
                self._changed()

        def on_error(error: GridctlError) -> None:
            if token is self._pending and self._view.is_attached:
                self._pending, self.refused = None, str(error)
                self._changed()

        self._view.ask(call, then, on_error)

    def invalidate(self) -> None:
        """Force a new query after a reconnect, since it may be another controller."""
        self._last_triggers = None

    @property
    def stale_reason(self) -> str:
        """Return why the answer is stale or missing, or "" if it is current."""
        why = self._view.console.lost or self.refused
        if not why:
            return "" if self.value is not None else "querying the controller"
        when = f"; last updated at {clock(self._t_unix_s)}" if self.value is not None else ""
        return f"STALE: {why}{when}" if self.value is not None else f"no data from the controller: {why}"
