"""Lines that go on under where their text begins."""

import textwrap
from collections.abc import Iterable

#: With less room than this behind its head a text goes on at the left.
_ROOM_MIN = 16


def hanging(head: str, text: str, room: int) -> list[str]:
    """`head` and `text` in lines of `room` cells; all but the first are as far in as the text begins."""
    if len(head) + len(text) <= room:
        return [(head + text).rstrip()]
    indent = len(head) if room - len(head) >= _ROOM_MIN else min(4, room // 2)
    return textwrap.wrap(
        text.lstrip(),  # where the head alone fills the line, textwrap would not end on a blank
        width=max(room, indent + 1),
        initial_indent=head,
        subsequent_indent=" " * indent,
        break_on_hyphens=False,
    ) or [head.rstrip()]


def table(facts: Iterable[tuple[str, str]], room: int, head_room: int = 11) -> list[str]:
    """A line for each fact that there is: its name, then it. A name "" goes on with the fact before."""
    return [
        line
        for name, text in facts
        if text
        for line in hanging(f"{name + ':' if name else '':<{head_room}}", text, room)
    ]
