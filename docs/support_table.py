"""Write the table of docs/frameworks.md from test results: python docs/support_table.py JUNIT.xml ...

A test claims a cell by a property named "support". The cell says yes if all tests that claim it have passed.
"""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

PAGE = Path(__file__).with_name("frameworks.md")
COLUMNS = ("swap", "kill", "standby", "checkpoint", "restart")


def claims(results: Path) -> Iterator[tuple[dict[str, Any], bool]]:
    """Yield each cell that a test claims, and whether the test has passed."""
    for case in ElementTree.parse(results).iter("testcase"):
        passed = all(case.find(outcome) is None for outcome in ("failure", "error", "skipped"))
        for claim in case.iterfind("properties/property[@name='support']"):
            yield json.loads(claim.attrib["value"]), passed


def table(found: list[tuple[dict[str, Any], bool]]) -> str:
    """Return the Markdown table, with its rows in the order of the tests."""
    lines = ["| Script | Swap | Kill | Standby | Checkpoint | Restart | Lines changed |", "|---" * 7 + "|"]
    for row in dict.fromkeys(cell["row"] for cell, _ in found):
        own = [(cell, passed) for cell, passed in found if cell["row"] == row]
        texts = [_text([claim for claim in own if claim[0]["column"] == column]) for column in COLUMNS]
        lines.append(f"| {' | '.join([row, *texts])} | {max(cell['lines'] for cell, _ in own)} |")
    return "\n".join(lines)


def _text(claimed: list[tuple[dict[str, Any], bool]]) -> str:
    if not claimed:
        return "not tested"
    if not all(passed for _, passed in claimed):
        return "FAILS"
    return ", ".join(["yes", *dict.fromkeys(cell["note"] for cell, _ in claimed if cell["note"])])


if __name__ == "__main__":
    text = table([claim for name in sys.argv[1:] for claim in claims(Path(name))])
    between = re.compile(r"(?<=<!-- support -->\n).*(?=<!-- /support -->)", re.DOTALL)
    PAGE.write_text(between.sub(lambda _: f"{text}\n", PAGE.read_text()))
