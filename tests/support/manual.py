"""The written pages of docs/, and their fenced blocks.

The line before a block may be `<!-- run -->`, which runs its `$ ` lines against a simulated fleet, or
`<!-- run: FILE::TEST -->`, which names the test that does the same with real jobs.

Under `<!-- run -->`, the lines after a `$ ` line are that command's expected output. `match_output` has the
rules.
"""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = sorted(page for page in DOCS.rglob("*.md") if page.parent.name != "reference")
_BLOCK = re.compile(r"^(?: *<!-- (run[^\n]*) -->\n+)? *```([^\n]*)\n(.*?)^ *```$", re.M | re.S)
_OMITTED = "..."
#: The id of an incident, a plan, a run or a maintenance.
ID = re.compile(r"\b([a-z])-[0-9a-f]{8}\b")
_TIME = re.compile(r"\b(\d{4}-)?\d\d-\d\d \d\d:\d\d(:\d\d)?( [+-]\d{4})?|(?<=\b(at|of) )\d\d:\d\d:\d\d")
#: Digits in a name do not vary, nor does the number of an Xid, a GPU or a rank.
_NUMBER = re.compile(r"(?<![\w.:-])(?<!Xid )(?<!GPU )(?<!rank )\d+([.,]\d+)*(e[+-]\d+)?\b")
_DURATION = re.compile(r"<number> (ms|s|m|min|h|d)\b( <number> (s|m|h)\b)?")


@dataclass(frozen=True)
class Example:
    """A command, and the lines that the page shows as its output."""

    command: str
    output: list[str]


@dataclass(frozen=True)
class Block:
    page: Path
    line: int
    mark: str
    info: str
    text: str

    def __str__(self) -> str:
        return f"{self.page.relative_to(DOCS)}:{self.line}"

    @property
    def language(self) -> str:
        return self.info.partition(" ")[0]

    @property
    def title(self) -> str:
        return self.info.partition('title="')[2].partition('"')[0]

    @property
    def commands(self) -> list[str]:
        lines = self.text.replace("\\\n", " ").splitlines()
        return lines if self.language == "sh" else [line[2:] for line in lines if line.startswith("$ ")]

    @property
    def examples(self) -> list[Example]:
        if self.language == "sh":
            return [Example(command, []) for command in self.commands]
        found: list[Example] = []
        for line in self.text.replace("\\\n", " ").splitlines():
            if line.startswith("$ "):
                found.append(Example(line.removeprefix("$ "), []))
            else:
                found[-1].output.append(line)
        return found


def _form(line: str) -> str:
    """Return a line with a placeholder for each part that varies, and without its columns' padding."""
    line = " ".join(line.split())
    line = ID.sub(r"\1-<id>", line)
    line = _TIME.sub("<time>", line)
    line = _NUMBER.sub("<number>", line)
    return _DURATION.sub("<duration>", line)


def _matches(shown: str, printed: str) -> bool:
    if shown.endswith(_OMITTED):
        return _form(printed).startswith(_form(shown.removesuffix(_OMITTED)))
    return _form(printed) == _form(shown)


def match_output(shown: list[str], printed: str) -> dict[str, str]:
    """Check that a command printed the lines that a page shows, in their order.

    `...` stands for lines that are left out, or for the rest of a line. Ids, times, durations and other
    numbers are compared by their form only.

    Returns:
        The printed id for each id that the page shows.

    Raises:
        AssertionError: A line was not printed, or not in that order.
    """
    remaining = iter(printed.splitlines())
    ids: dict[str, str] = {}
    for line in shown:
        if line.strip() in ("", _OMITTED):
            continue
        found = next((candidate for candidate in remaining if _matches(line, candidate)), None)
        if found is None:
            raise AssertionError(f"the page shows this line:\n{line}\nbut the command printed:\n{printed}")
        for shown_id, printed_id in zip(ID.finditer(line), ID.finditer(found), strict=False):
            ids[shown_id[0]] = printed_id[0]
    return ids


def simple_commands(line: str) -> list[list[str]]:
    """Split a line of shell at its pipes, semicolons, redirections and the like."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    found: list[list[str]] = [[]]
    for word in lexer:
        if word and not word.strip(lexer.punctuation_chars):
            found.append([])
        else:
            found[-1].append(word)
    return found


def _blocks(page: Path) -> list[Block]:
    text = page.read_text(encoding="utf-8")
    return [
        Block(page, text.count("\n", 0, found.start(2)) + 1, found[1] or "", found[2], dedent(found[3]))
        for found in _BLOCK.finditer(text)
    ]


BLOCKS = [block for page in PAGES for block in _blocks(page)]


def blocks(*languages: str) -> list[Block]:
    return [block for block in BLOCKS if block.language in languages]


def examples_of(page: str) -> list[Example]:
    return [example for block in blocks("console") if block.page == DOCS / page for example in block.examples]


def page_shows(page: str, printed: str) -> None:
    """Check that the page's first `text` block is in what a real job or command has printed."""
    shown = next(block for block in blocks("text") if block.page == DOCS / page)
    match_output(shown.text.splitlines(), printed)
