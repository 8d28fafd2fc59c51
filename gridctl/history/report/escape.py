"""Escape untrusted text for a terminal, Markdown and HTML."""

import html
import re
from urllib.parse import quote

from gridctl.common.visible import visible

_MARKDOWN = re.compile(r"([\\`*\[\]<|~&$]|(?<![0-9A-Za-z])_|_(?![0-9A-Za-z]))")
#: Leading characters that start a heading, a quotation or a list.
_BEGIN = re.compile(r"^( *)([>#]|[-+=](?=[-+= ]|$))")
_NUMBER = re.compile(r"^( *[0-9]{1,9})([.)])(?= |$)")
#: Text that GitHub and other renderers turn into a link automatically, without the punctuation after it.
#: It ends before a backtick or a bar, which would end its code span or its table cell.
_AUTOLINK = re.compile(r"(?i)((?:[a-z]{0,20}://|www\.)(?:[^\s`|]*[^\s`|\\.,:;!?)])?)")


def markdown(text: str) -> str:
    """Escape text for a paragraph, list item or table cell.

    A web address becomes a code span, which is no link, and can be read and copied in a terminal too.
    """
    parts = _AUTOLINK.split(visible(text))  # every second one is an address
    shown = "".join(code(part) if at % 2 else _MARKDOWN.sub(r"\\\1", part) for at, part in enumerate(parts))
    return _NUMBER.sub(r"\1\\\2", _BEGIN.sub(r"\1\\\2", shown))


def code(text: str) -> str:
    """Return the text as a code span."""
    shown = visible(text)
    ticks = "`" * (1 + max((len(run) for run in re.findall("`+", shown)), default=0))
    blank = " " if "`" in shown else ""
    return f"{ticks}{blank}{shown}{blank}{ticks}"


def address(text: str) -> str:
    """Return the text as a link target, or "" if it is not a safe HTTP(S) URL."""
    web = text.startswith(("https://", "http://")) and text.isprintable() and " " not in text
    return quote(text, safe="%:/?#[]@!$&'()*+,;=~-._") if web else ""


def fenced(lines: list[str]) -> str:
    """Return the lines as a code block whose fence they cannot close."""
    shown = [visible(line) for line in lines]
    ticks = max((len(run) for line in shown for run in re.findall("`+", line)), default=0)
    fence = "`" * max(3, ticks + 1)
    return "\n".join([f"{fence}text", *shown, fence])


def markup(text: str) -> str:
    """Escape text for HTML or SVG, including attributes."""
    return html.escape(visible(text), quote=True)
