"""The prompt for commands, with completion, and for filters."""

from collections.abc import Callable
from typing import ClassVar

from textual.binding import Binding, BindingType
from textual.suggester import Suggester
from textual.widgets import Input

_AHEAD_S = 0.006


class Line(Input):
    """After `:` it suggests what `complete` returns ("": nothing), and Tab accepts that.

    After `/` it calls `read_ahead` repeatedly. Enter passes the text to `submitted`.
    """

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("tab", "complete", "Complete", show=False, id="line.complete")
    ]

    def __init__(
        self, complete: Callable[[str], str], read_ahead: Callable[[], None], submitted: Callable[[str], None]
    ) -> None:
        super().__init__(id="line", compact=True, select_on_focus=False, suggester=_Completes(complete))
        self.cursor_blink = False
        self._complete, self._read_ahead, self._submitted = complete, read_ahead, submitted

    def on_mount(self) -> None:
        self._ahead = self.set_interval(_AHEAD_S, self._typing, pause=True)

    def watch_has_focus(self, _has_focus: bool) -> None:
        """Skip Textual's style recomputation: the prompt is visible only while it has the focus."""

    def on_focus(self) -> None:
        self._ahead.resume()

    def on_blur(self) -> None:
        self._ahead.pause()

    def _typing(self) -> None:
        if self.value.startswith("/"):
            self._read_ahead()

    async def action_submit(self) -> None:
        """Call `submitted` directly, without a message, so that the next key goes to the new target."""
        self._submitted(self.value)

    def action_complete(self) -> None:
        """Accept the suggestion. Tab never moves the focus."""
        if self.value.startswith(":") and (completion := self._complete(self.value[1:])):
            self.value = f":{completion}"
            self.cursor_position = len(self.value)


class _Completes(Suggester):
    def __init__(self, complete: Callable[[str], str]) -> None:
        super().__init__(use_cache=False, case_sensitive=True)
        self._complete = complete

    async def get_suggestion(self, value: str) -> str | None:
        completion = self._complete(value[1:]) if value.startswith(":") else ""
        return f":{completion}" if completion else None
