"""Replay a recording as the telemetry of a node that lacks the hardware.

Only hardware and kernel records are replayed (`KINDS`); heartbeats and training progress come from this
agent. A line recorded at second t is reported t/speed seconds after the start.
"""

import asyncio
import gzip
import json
import zlib
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from gridagent.common.home import Home
from gridagent.common.nesting import shallow
from gridagent.errors import ConfigError
from gridagent.node.telemetry import WORKING, Condition, Reading

KINDS = frozenset({"sample", "log", "probe", "note"})
TRIGGER_POLL_S = 0.2
_SKIPPED_AT_ONCE = 16
# The limits of `gridctl replay`, which the agent cannot import; tests/unit/test_limits.py compares them.
HEADER_BYTES_MAX = 64 << 20
LINE_BYTES_MAX = 1 << 20
UNPACKED_FREE_BYTES = 256 << 20
GZIP_RATIO_MAX = 200
TIME_MAX_S = 1e10

Record = tuple[float, str, dict[str, Any]]


class Replay:
    """Replays one node's lines of a `.jsonl` or `.jsonl.gz` file once, after `trigger` (if any) exists."""

    def __init__(self, file: Path, node: str, speed: float, trigger: Path | None) -> None:
        self._file = file
        self._node = node
        self._speed = speed
        self._trigger = trigger
        self._condition = Condition("starting", f"the replay waits for {trigger}" if trigger else "")

    def condition(self) -> Condition:
        """Return whether the recording is playing."""
        return self._condition

    async def __aiter__(self) -> AsyncIterator[Reading]:
        while self._trigger is not None and not self._trigger.exists():
            await asyncio.sleep(TRIGGER_POLL_S)
        clock = asyncio.get_running_loop().time
        start_s, self._condition = clock(), WORKING
        for number, record in enumerate(records_of(self._file, self._node)):
            if record and record[1] in KINDS:
                t_s, kind, fields = record
                await asyncio.sleep(max(start_s + t_s / self._speed - clock(), 0.0))
                yield Reading(kind, fields)
            elif number % _SKIPPED_AT_ONCE == 0:
                await asyncio.sleep(0)  # other nodes' lines must not hold up the heartbeat
        self._condition = Condition("failed", "the replay has ended: restart the agent to play it again")


def open_replay(text: str, home: Home, node: str) -> Replay:
    """Open `FILE?node=NAME&speed=1&start=trigger`. Raises `ConfigError`.

    `node` is the name in the recording (default: this node's). With `start=trigger` the replay waits until
    the file `replay.go` exists in the agent's home. A relative FILE is resolved against the home.
    """
    name, _, query = text.partition("?")
    options = dict(parse_qsl(query, keep_blank_values=True))
    node, speed, start = options.pop("node", node), options.pop("speed", "1"), options.pop("start", "now")
    where = f"{home.config_file}: source replay:{text}"
    if options:
        raise ConfigError(f"{where}: unknown option {', '.join(sorted(options))}; known: node, speed, start")
    if start not in ("now", "trigger"):
        raise ConfigError(f"{where}: start is {start!r}, must be now or trigger")
    try:
        factor = float(speed)
    except ValueError:
        factor = 0.0
    if not 0 < factor < 1e6:
        raise ConfigError(f"{where}: speed is {speed!r}, must be a number above 0")
    file = home.root / name
    if file.suffix not in (".jsonl", ".gz") or not file.is_file():
        raise ConfigError(f"{where}: {file} is not a readable recording (.jsonl or .jsonl.gz)")
    return Replay(file, node, factor, home.replay_go if start == "trigger" else None)


def records_of(path: Path, node: str) -> Iterator[Record | None]:
    """Yield time, kind and fields of a node's records, and None for other lines, where the caller may pause.

    Raises `ValueError`, with file and line, at damage or a limit; `OSError` if the file is unreadable.
    """
    number = 1
    with path.open("rb") as raw:
        readline: Callable[[int], bytes] = raw.readline
        if path.suffix == ".gz":
            readline = gzip.GzipFile(fileobj=raw).readline
        try:
            unpacked_bytes = len(_line(readline, HEADER_BYTES_MAX))
            number += 1
            while line := _line(readline, LINE_BYTES_MAX):
                unpacked_bytes += len(line)
                if unpacked_bytes > UNPACKED_FREE_BYTES + GZIP_RATIO_MAX * raw.tell():
                    raise ValueError(f"it unpacks to over {GZIP_RATIO_MAX} times its size")
                yield _record(line, node)
                number += 1
        except (ValueError, KeyError, TypeError, OverflowError, EOFError, zlib.error) as error:
            raise ValueError(f"{path}, line {number}, is no valid record: {error}") from None


def _line(readline: Callable[[int], bytes], bytes_max: int) -> bytes:
    line = readline(bytes_max + 1)
    if len(line) > bytes_max:
        raise ValueError(f"it is longer than the limit of {bytes_max >> 20} MiB")
    return line


def _record(line: bytes, node: str) -> Record | None:
    fields = json.loads(shallow(line).decode())
    if not isinstance(fields, dict):
        raise ValueError("it is not a JSON object")
    if fields.pop("node", "") != node:
        return None
    t_s = float(fields.pop("t"))
    if not abs(t_s) <= TIME_MAX_S:
        raise ValueError(f"its time is beyond the limit of {TIME_MAX_S:g} s")
    return t_s, str(fields.pop("kind")), fields
