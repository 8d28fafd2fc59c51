"""The archive of `gridctl doctor --bundle`. It never reads keys, tokens, finops.toml or a fleet's journal."""

import io
import json
import os
import platform
import re
import tarfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

import gridctl
from gridagent.common.redact import REDACTED, redacted, without_secrets
from gridctl.control import connect, job_bundle
from gridctl.control.hosted.checks import Check
from gridctl.control.hosted.settings import KINDS, settings
from gridctl.errors import ConfigError, GridctlError
from gridctl.home import Home

LOG_BYTES_MAX = 1 << 20
#: An error about this file may quote a mistyped secret.
_NOTIFY_ERROR = re.compile(r"(notify\.toml(?:, line [0-9]+)?:).*")


def write(home: Home, checks: list[Check], path: Path) -> None:
    """Write a new .tar.gz that only its owner can read. A part that cannot be had says why."""
    parts: dict[str, Callable[[], Any]] = {
        "versions": lambda: {
            "gridctl": gridctl.__version__,
            "python": platform.python_version(),
            "system": platform.platform(),
            **job_bundle.package_versions(),
        },
        "doctor": lambda: _clean(msgspec.to_builtins(checks)),
        **{f"config-{name}": partial(settings, home, name) for name in KINDS if name != "finops"},
        "controller": partial(_ask, home, "health"),
        **{view: partial(_ask, home, f"view/{view}") for view in ("nodes", "jobs", "open-incidents")},
        "log": partial(_log, home),
    }
    if home.job:
        parts |= {name: partial(_cleaned, part) for name, part in job_bundle.parts(home.job).items()}
    contents = {name: _encoded(part) for name, part in parts.items()}
    with (
        open(path, "xb", opener=partial(os.open, mode=0o600)) as file,
        tarfile.open(fileobj=file, mode="w:gz") as archive,
    ):
        for name, data in contents.items():
            member = tarfile.TarInfo(f"gridctl-bundle/{name}.json")
            member.size, member.mtime, member.mode = len(data), int(time.time()), 0o600
            archive.addfile(member, io.BytesIO(data))


def _encoded(part: Callable[[], Any]) -> bytes:
    try:
        value = msgspec.to_builtins(part())
    except (GridctlError, OSError) as error:
        value = {"missing": _clean(str(error))}
    return json.dumps(value, indent=2).encode()


def _cleaned(part: Callable[[], Any]) -> Any:
    return _clean(redacted(part()))


def _ask(home: Home, route: str) -> Any:
    with connect(home) as client:
        return _clean(redacted(client.call("GET", f"/v1/{route}", object)))


def _log(home: Home) -> list[str]:
    if home.context:
        raise ConfigError("the log stays on the controller's machine")
    with home.log.open("rb") as file:
        if file.seek(max(0, home.log.stat().st_size - LOG_BYTES_MAX)):
            file.readline()  # half a line may have lost the name of its secret
        return str(_clean(file.read(LOG_BYTES_MAX).decode(errors="replace"))).splitlines()


def _clean(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _clean(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_clean(item) for item in value]
    return without_secrets(_NOTIFY_ERROR.sub(rf"\1 {REDACTED}", value)) if isinstance(value, str) else value
