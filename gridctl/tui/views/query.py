"""What the controller has answered about the thing that a view shows: the last answer, and does it hold?"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Generic, TypeVar

from gridctl.errors import GridctlError
from gridctl.tui.data.times import clock
from gridctl.tui.views.base import View

if TYPE_CHECKING:
    from gridctl.client.api import Client

T = TypeVar("T")

#: Something that changes all the time, or a refusal, is a reason to ask again after so long.
AGAIN_S = 10.0


class Answer(Generic[T]):
    """`changed` is called when there is another answer, or none."""

    def __init__(self, view: View, changed: Callable[[], None]) -> None:
        self.value: T | None = None
        self.about = ""
        self.refused = ""
        self._view, self._changed = view, changed
        self._asked: tuple[object, object] | None = None
        self._asked_unix_s = self._t_unix_s = 0.0
        self._waits: object = None  # for the answer to this question; None: for none

    def want(
        self, about: str, call: Callable[["Client"], T], at_once: object, now_and_then: object = None
    ) -> None:
        """Asks if nobody did, if `at_once` has changed since, or `now_and_then` has and that is long ago."""
        if about != self.about:
            self.value, self.about, self.refused, self._asked, self._waits = None, about, "", None, None
        now_unix_s = self._view.picture.t_unix_s
        if self._waits is not None or self._view.console.lost or not now_unix_s:
            return
        long_ago = now_unix_s - self._asked_unix_s >= AGAIN_S
        asked = (at_once, now_and_then)
        if (
            self._asked is None
            or self._asked[0] != at_once
            or (long_ago and (self._asked != asked or self.refused))
        ):
            self._asked, self._asked_unix_s, self._waits = asked, now_unix_s, object()
            self._send(call, self._waits, now_unix_s)

    def _send(self, call: Callable[["Client"], T], question: object, now_unix_s: float) -> None:
        # An answer that comes while the console ends has nothing left to be shown in.
        def then(value: T) -> None:
            if question is self._waits and self._view.is_attached:
                self._waits, self.value, self.refused, self._t_unix_s = None, value, "", now_unix_s
                self._changed()

        def no(error: GridctlError) -> None:
            if question is self._waits and self._view.is_attached:
                self._waits, self.refused = None, str(error)
                self._changed()

        self._view.ask(call, then, no)

    def void(self) -> None:
        """The controller was lost: it may be another one, and is asked anew."""
        self._asked = None

    @property
    def old(self) -> str:
        """Why what is shown may not hold any more, or is not there; "": it holds."""
        why = self._view.console.lost or self.refused
        if not why:
            return "" if self.value is not None else "asking the controller"
        when = f"; this was said at {clock(self._t_unix_s)}" if self.value is not None else ""
        return f"OLD: {why}{when}" if self.value is not None else f"the controller does not say: {why}"
