"""The kinds of incident, read from the product, so that a test notices a new one."""

import ast
import csv
import importlib
from pathlib import Path

import gridctl
from gridctl.detect.job import dead_ranks
from gridctl.model.maintenance import TICKETS
from gridctl.model.recovery import ladder

SOURCE = Path(gridctl.__file__).parent


def incident_kinds():
    """Return all pairs of a kind and the action of a finding of that kind; "" if it has no finding."""
    listed = (*TICKETS, *ladder.KINDS, *dead_ranks.KINDS)
    return {pair for pair in _in_source() if pair[0]} | {(kind, "") for kind in listed}


def _in_source():
    """Yield (kind, action) of the rules, and of each finding and incident in the source."""
    for table in (SOURCE / "rules").glob("*.tsv"):
        for row in csv.DictReader(table.read_text().splitlines(), delimiter="\t", quoting=csv.QUOTE_NONE):
            if row.get("kind") and row.get("action"):
                yield row["kind"], row["action"]
    for path in [*(SOURCE / "control").rglob("*.py"), *(SOURCE / "detect").rglob("*.py")]:
        names = (
            vars(importlib.import_module(".".join(path.relative_to(SOURCE.parent).with_suffix("").parts)))
            if path.stem[:2] != "__"
            else {}
        )

        def value(found, names=names):
            text = found.value if isinstance(found, ast.Constant) else names.get(getattr(found, "id", ""))
            return text if isinstance(text, str) else ""

        for part in ast.walk(ast.parse(path.read_text())):
            if not isinstance(part, ast.Call):
                continue
            called = getattr(part.func, "id", "") or getattr(part.func, "attr", "")
            fields = {keyword.arg: keyword.value for keyword in part.keywords}
            if called in ("IncidentRecord", "FindingRecord"):
                yield value(fields.get("kind")), ""
            elif called == "open_incident":
                yield value(part.args[2]), ""
            elif called in ("Finding", "Decision"):
                yield value(fields.get("kind")), value(fields.get("action")) or "manual_review"
            elif called == "ticket":
                yield value(part.args[0]), ""
