"""The report of a rehearsal that a user can attach to a bug: no names, addresses, paths or secrets."""

import getpass
import json
import os
import platform
import re
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

import gridctl
from gridagent.common.redact import redacted
from gridctl.model.recovery.rehearsals import Rehearsal

_PERSONAL = ("who", "reason", "local", "script")
#: The folders of a path, and an IPv4 address that is no part of a version.
_FOLDERS = re.compile(r"(?<![\w.])(?:/[^\s/:'\"]+)+/")
_ADDRESS = re.compile(r"(?<![\w.+-])(?:[0-9]{1,3}\.){3}[0-9]{1,3}(?![\w.])")


def report_of(rehearsal: Rehearsal) -> dict[str, Any]:
    """Return the rehearsal with its nodes numbered, and what else could tell the site apart left out."""
    names = {name: f"node{number}" for number, name in enumerate(rehearsal.nodes, 1)}
    names |= {rehearsal.local: "HOST", rehearsal.who: "USER", getpass.getuser(): "USER"}
    words = "|".join(map(re.escape, sorted(filter(None, names), key=len, reverse=True)))
    named = re.compile(rf"(?<![\w-])(?:{words})(?![\w-])")

    def clean(value: Any) -> Any:
        if isinstance(value, str):
            text = _ADDRESS.sub("ADDRESS", _FOLDERS.sub(".../", value))
            return named.sub(lambda found: names[found[0]], text)
        if isinstance(value, dict):
            return {key: clean(item) for key, item in value.items()}
        return [clean(item) for item in value] if isinstance(value, list) else value

    fields = {key: value for key, value in msgspec.to_builtins(rehearsal).items() if key not in _PERSONAL}
    versions = {"gridctl": gridctl.__version__, "python": platform.python_version()}
    return {**versions, "system": platform.platform(), **clean(redacted(fields))}


def write_report(rehearsal: Rehearsal, path: Path) -> None:
    """Write it to a new file. Raises `OSError`."""
    with open(path, "x", encoding="utf-8", opener=partial(os.open, mode=0o600)) as file:
        print(json.dumps(report_of(rehearsal), indent=2), file=file)
