"""Write docs/reference/frameworks.md from test results: python docs/support_table.py JUNIT.xml ...

A test claims a cell by a property named "support". The cell says yes if all tests that claim it have passed.
Cells that no test claims stay as they are, so that a part of the tests can be run again.
"""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

PAGE = Path(__file__).parent / "reference/frameworks.md"
COLUMNS = ("swap", "kill", "standby", "checkpoint", "restart")
LINES = "lines changed"


def claims(results: Path) -> Iterator[tuple[dict[str, Any], bool]]:
    """Yield each cell that a test claims, and whether the test has passed."""
    for case in ElementTree.parse(results).iter("testcase"):
        passed = all(case.find(outcome) is None for outcome in ("failure", "error", "skipped"))
        for claim in case.iterfind("properties/property[@name='support']"):
            yield json.loads(claim.attrib["value"]), passed


def table(found: list[tuple[dict[str, Any], bool]], before: str) -> str:
    """Return the Markdown table. New rows follow the old ones, in the order of the tests."""
    head, _, *lines = ([part.strip() for part in line.split("|")[1:-1]] for line in before.splitlines())
    rows = {line[0]: dict(zip(map(str.lower, head), line, strict=True)) for line in lines}
    for cell, _ in found:
        own = [claim for claim in found if all(claim[0][key] == cell[key] for key in ("row", "column"))]
        rows.setdefault(cell["row"], {}).update({cell["column"]: _text(own), LINES: str(cell["lines"])})
    columns = (*COLUMNS, LINES)
    cells = [["Script", *map(str.capitalize, columns)], ["---"] * (1 + len(columns))]
    cells += [[name, *(row.get(column, "not tested") for column in columns)] for name, row in rows.items()]
    return "\n".join(f"| {' | '.join(line)} |" for line in cells)


def _text(claimed: list[tuple[dict[str, Any], bool]]) -> str:
    if not all(passed for _, passed in claimed):
        return "FAILS"
    return ", ".join(["yes", *dict.fromkeys(cell["note"] for cell, _ in claimed if cell["note"])])


if __name__ == "__main__":
    found = [claim for name in sys.argv[1:] for claim in claims(Path(name))]
    between = re.compile(r"(?<=<!-- support -->\n).*(?=<!-- /support -->)", re.DOTALL)
    PAGE.write_text(between.sub(lambda old: f"{table(found, old[0])}\n", PAGE.read_text()))
