"""Cut an input into the outputs of single commands on single hosts, for readers that need whole tables."""

import re
from collections.abc import Iterator

import msgspec

from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import all_lines, contains_any
from gridctl.model.health.diagnosis import InputText

#: A shell prompt with the command that was typed.
PROMPT = re.compile(
    r"(?:\([\w.-]{1,40}\) )?"
    r"(?:\[?[\w.-]{1,64}@[\w.-]{1,64}[^$#]{0,80}|(?:ba)?sh[0-9.-]{0,6}|(?:[\w.-]{1,64}:)?~[\w./-]{0,80})?"
    r"[$#] {1,8}(?P<command>[a-z./].{0,4000})"
)
#: Lines of one input that are cut into blocks. The rest stays unread, and is reported as such.
BLOCK_LINES_MAX = 1_000_000


class Block(msgspec.Struct):
    """What one host printed after one prompt. Without prompts, it may hold the output of several commands."""

    host: str
    command: str  #: "" if no prompt was pasted
    lines: list[Line]


def blocks(input_text: InputText, *words: str) -> Iterator[Block]:
    """Yield the blocks of an input, if it contains one of the words, which `sought` has declared."""
    if not contains_any(input_text, *words):
        return
    by_host: dict[str, Block] = {}
    command = ""
    for line, _ in zip(all_lines(input_text), range(BLOCK_LINES_MAX), strict=False):
        if ("$ " in line or "# " in line) and (prompt := PROMPT.match(line)):
            yield from by_host.values()
            by_host, command = {}, prompt["command"]
        elif line.host in by_host:
            by_host[line.host].lines.append(line)
        else:
            by_host[line.host] = Block(line.host, command, [line])
    yield from by_host.values()
