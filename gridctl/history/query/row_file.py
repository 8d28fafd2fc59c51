"""Write a query's rows to a CSV or JSON file."""

import csv
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from gridctl.common.cells import csv_cell
from gridctl.errors import GridctlError

#: An endless query must not fill the controller's disk.
CHARS_MAX = 1 << 30


def write_rows(out: Path, names: Sequence[str], rows: Iterable[Sequence[Any]]) -> int:
    """Write JSON if `out` ends in .json, or else CSV; return the number of rows. Raises `OSError`."""
    as_json, count, chars = out.suffix.lower() == ".json", 0, 0
    with out.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        chars += file.write("[") if as_json else writer.writerow(map(csv_cell, names))
        for row in rows:
            if as_json:
                chars += file.write(
                    f"{',' if count else ''}\n{json.dumps(dict(zip(names, row, strict=True)))}"
                )
            else:
                chars += writer.writerow(map(csv_cell, row))
            count += 1
            if chars > CHARS_MAX:
                raise GridctlError(
                    f"it would exceed {CHARS_MAX >> 20} MiB: ask for less, or use `gridctl history export`"
                )
        file.write("\n]\n" if as_json else "")
    return count
