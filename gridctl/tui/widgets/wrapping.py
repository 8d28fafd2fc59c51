"""Wrap text with a hanging indent."""

import textwrap
from collections.abc import Iterable

#: With less room than this after the head, continuation lines get only a small indent.
_WIDTH_MIN = 16


def hanging(head: str, text: str, line_width: int) -> list[str]:
    """Wrap `head` and `text` to `line_width` cells, indenting later lines to where the text begins."""
    if len(head) + len(text) <= line_width:
        return [(head + text).rstrip()]
    indent = len(head) if line_width - len(head) >= _WIDTH_MIN else min(4, line_width // 2)
    return textwrap.wrap(
        text.lstrip(),  # textwrap loops forever on a leading blank if the head fills the line
        width=max(line_width, indent + 1),
        initial_indent=head,
        subsequent_indent=" " * indent,
        break_on_hyphens=False,
    ) or [head.rstrip()]


def table(facts: Iterable[tuple[str, str]], line_width: int, head_width: int = 11) -> list[str]:
    """Format (name, text) facts, skipping empty ones. A name of "" continues the previous fact."""
    return [
        line
        for name, text in facts
        if text
        for line in hanging(f"{name + ':' if name else '':<{head_width}}", text, line_width)
    ]
