"""The footer: a message, where one is, the equivalent command, and keys. The help key is always there."""

from dataclasses import dataclass

from textual.content import Content

from gridctl.common.visible import visible
from gridctl.tui.frame.bar import KEY_STYLE, Bar, spread
from gridctl.tui.widgets.text import hanging, short

#: From this height on, the keys have a line of their own.
TALL_LINES = 30
#: The most lines that a long message may take.
_MESSAGE_LINES_MAX = 5

#: A key, and a word for what it does.
Hint = tuple[str, str]


@dataclass(frozen=True)
class Status:
    """What the footer says. `hints` has the most important first."""

    message: str
    crumbs: str
    notes: list[str]
    command: str
    hints: list[Hint]
    help_key: str


def footer_lines(status: Status, width: int, height: int) -> list[Content]:
    """Lay the footer out. On a shared line, the notes come first, then the keys, then the rest."""
    help_hint = _keys([(status.help_key, "help")], width)
    room = max(0, width - help_hint.cell_length - 4)
    wrapped = hanging(" ", visible(status.message), max(1, width - 1)) if status.message else []
    message = [Content.styled(line, "bold") for line in wrapped[: min(_MESSAGE_LINES_MAX, height // 2)]]
    if height >= TALL_LINES:
        where = Content(" ") + _parts(status.crumbs, *status.notes, status.command)
        above = [message[0] + " |" + where] if len(message) == 1 else [*message, where]
        return [*above, spread(_keys(status.hints, room), help_hint, width)]
    if len(message) == 1 and message[0].cell_length <= room:
        return [spread(message[0][1:], help_hint, width)]
    notes = _parts(*status.notes)
    keys = _keys(status.hints, room - min(notes.cell_length + (2 if notes else 0), room * 2 // 3))
    free = room - keys.cell_length - (2 if keys else 0)
    choices = (
        _parts(status.crumbs, *status.notes, status.command),
        _parts(status.crumbs, *status.notes),
        _parts(*status.notes, status.command),
    )
    where = next((text for text in choices if text.cell_length <= free), Content(short(notes.plain, free)))
    return [*message, spread(where, keys + "  " + help_hint if keys else help_hint, width)]


def _parts(*parts: str) -> Content:
    return Content(" | ".join(filter(None, map(visible, parts))))


def _keys(hints: list[Hint], width: int) -> Content:
    """Return as many of the first hints as fit."""
    shown = Content()
    for key, word in hints:
        longer = Content.assemble(shown, "  " if shown else "", (key, KEY_STYLE), f" {word}")
        if longer.cell_length > width:
            break
        shown = longer
    return shown


class Footer(Bar):
    """The bottom of the screen."""

    _laid_out: object = None

    def show(self, status: Status) -> None:
        """Show the status. Most keys leave it unchanged, and then this costs nothing."""
        if (status, self.app.size) != self._laid_out:
            self._laid_out = (status, self.app.size)
            self.show_lines(footer_lines(status, *self.app.size))
