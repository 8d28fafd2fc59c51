"""What a support bundle holds of a job of `gridctl launch`, also of one that has ended. Not yet redacted."""

import contextlib
import json
import os
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

from gridctl.common.job_folder import JobFolder

_PACKAGES = (
    "torch",
    "transformers",
    "accelerate",
    "lightning",
    "pytorch-lightning",
    "deepspeed",
    "torchtitan",
)
_DRIVER_FILE = Path("/proc/driver/nvidia/version")
_RECORDS_MAX, _STARTS_MAX, _TRACEBACKS_MAX = 5000, 20, 20
_OUTPUT_FILES_MAX, _TRACEBACK_LINES_MAX, _LOG_LINES_MAX = 200, 150, 200
_TAIL_BYTES = 256 << 10
_BEGINNINGS = ("Traceback (most recent call last)", "Fatal Python error", "terminate called")


def package_versions() -> dict[str, str]:
    """Return the versions of the driver, and of the training's packages that this Python has."""
    found = {}
    for name in _PACKAGES:
        with contextlib.suppress(metadata.PackageNotFoundError):
            found[name] = metadata.version(name)
    with contextlib.suppress(OSError):
        found["nvidia-driver"] = _DRIVER_FILE.read_text("utf-8", "replace").partition("\n")[0]
    return found


def parts(job: JobFolder) -> dict[str, Callable[[], Any]]:
    """Return a reader for each file of the bundle. Each may raise `OSError`."""
    return {
        "job": partial(_job, job),
        "self-tests": _self_tests,
        "tracebacks": partial(_tracebacks, job),
        "agent-logs": partial(_agent_logs, job),
        "journal": partial(_journal, job),
    }


def _read(file: Path) -> Any:
    with contextlib.suppress(FileNotFoundError, ValueError):
        return json.loads(file.read_bytes())
    return None


def _job(job: JobFolder) -> dict[str, Any]:
    """Its command, its level and why that is no higher, and how each start has ended."""
    starts = sorted(
        (path for path in job.starts.iterdir() if path.name.isdecimal()), key=lambda p: int(p.name)
    )
    progress = _read(job.progress_file) or {}
    return {
        "command": (_read(job.record_file) or {}).get("command"),
        "level": progress.get("level"),
        "lowering": _read(job.lowering_file),
        "progress": {key: value for key, value in progress.items() if key != "curve"},
        "starts": {
            start.name: {file.stem: _read(file) for file in sorted(start.glob("*.json"))}
            for start in starts[-_STARTS_MAX:]
        },
    }


def _self_tests() -> Any:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    found = [_read(file) for file in sorted((cache / "gridctl" / "self-tests").glob("*.json"))]
    return found or "none has run for this user; a tested release of torch on CPUs needs none"


def _tail(file: Path) -> list[str]:
    with file.open("rb") as content:
        if content.seek(max(0, file.stat().st_size - _TAIL_BYTES)):
            content.readline()  # half a line may have lost the name of its secret
        return content.read(_TAIL_BYTES).decode(errors="replace").splitlines()


def _tracebacks(job: JobFolder) -> dict[str, list[str]]:
    """Return the newest processes' tracebacks. The rest of their output may hold a user's data."""
    files = sorted(job.output.glob("*/*@*"), key=lambda file: -file.stat().st_mtime)
    found: dict[str, list[str]] = {}
    for file in files[:_OUTPUT_FILES_MAX]:
        if len(found) < _TRACEBACKS_MAX and (lines := list(_in_tracebacks(_tail(file)))):
            found[str(file.relative_to(job.output))] = lines[-_TRACEBACK_LINES_MAX:]
    return found


def _in_tracebacks(lines: list[str]) -> Iterator[str]:
    """Yield each first line, the frames below it, and the line of the error."""
    is_inside = False
    for line in lines:
        text = line.partition(" ")[2]  # without its time
        body = text.partition("]: ")[2] if text.startswith("[rank") else text
        if any(beginning in text for beginning in _BEGINNINGS):
            is_inside = True
            yield text
        elif is_inside:
            is_inside = not body or body.startswith((" ", "Thread ", "Current thread "))
            yield text


def _agent_logs(job: JobFolder) -> dict[str, list[str]]:
    files = sorted(job.output.glob("*/agent-*.log"), key=lambda file: -file.stat().st_mtime)
    return {str(file.relative_to(job.output)): _tail(file)[-_LOG_LINES_MAX:] for file in files[:_STARTS_MAX]}


def _journal(job: JobFolder) -> list[Any]:
    newest: deque[bytes] = deque(maxlen=_RECORDS_MAX)
    for file in sorted((job.home / "journal").glob("*.jsonl")):
        with file.open("rb") as lines:
            newest.extend(lines)
    records = []
    for line in newest:
        with contextlib.suppress(ValueError):  # a killed controller may have left half a line
            records.append(json.loads(line))
    return records
