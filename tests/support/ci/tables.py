"""The committed records under .ci/: one line for each name, sorted, with its value first."""

import os
from collections.abc import Mapping
from pathlib import Path


def read_table(file: Path) -> dict[str, str]:
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    rows = (line.split(maxsplit=1) for line in lines if line and not line.startswith("#"))
    return {name: value for value, name in rows}


def write_table(file: Path, heading: str, rows: Mapping[str, object]) -> None:
    """Replace the file at once, so that an interrupted run leaves it whole."""
    lines = [f"# {heading}", *(f"{rows[name]:>4} {name}" for name in sorted(rows))]
    draft = file.with_name(f"{file.name}.{os.getpid()}.new")
    draft.write_text("\n".join(lines) + "\n", encoding="utf-8")
    draft.replace(file)
