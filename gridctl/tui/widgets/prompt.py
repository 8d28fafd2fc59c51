"""The line that one types in: commands, which it completes, and filters."""

from collections.abc import Callable
from typing import ClassVar

from textual.binding import Binding, BindingType
from textual.suggester import Suggester
from textual.widgets import Input

_AHEAD_S = 0.006


class Line(Input):
    """Behind `:` it shows what `complete` makes of what is typed, "": nothing. Tab takes it.

    Behind `/` it calls `read_ahead` again and again. Enter gives `submitted` the text.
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
        """It is in sight only with the focus. Textual would work out all its styles anew."""

    def on_focus(self) -> None:
        self._ahead.resume()

    def on_blur(self) -> None:
        self._ahead.pause()

    def _typing(self) -> None:
        if self.value.startswith("/"):
            self._read_ahead()

    async def action_submit(self) -> None:
        """No message: the next key belongs to where this one leads."""
        self._submitted(self.value)

    def action_complete(self) -> None:
        """Takes what is shown; Tab leads nowhere else."""
        if self.value.startswith(":") and (whole := self._complete(self.value[1:])):
            self.value = f":{whole}"
            self.cursor_position = len(self.value)


class _Completes(Suggester):
    def __init__(self, complete: Callable[[str], str]) -> None:
        super().__init__(use_cache=False, case_sensitive=True)
        self._complete = complete

    async def get_suggestion(self, value: str) -> str | None:
        whole = self._complete(value[1:]) if value.startswith(":") else ""
        return f":{whole}" if whole else None
