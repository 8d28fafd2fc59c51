"""The written pages of docs/, and their fenced blocks.

The line before a block may be `<!-- run -->`, which runs its `$ ` lines against a simulated fleet, or
`<!-- run: FILE::TEST -->`, which names the test that does the same with real jobs.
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
