"""Read one node's records from a recording, for the `replay:` source, with bounded memory and time."""

import gzip
import json
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from gridagent.common.nesting import shallow

# The limits of `gridctl replay`, which the agent cannot import; tests/unit/test_limits.py compares them.
HEADER_BYTES_MAX = 64 << 20
LINE_BYTES_MAX = 1 << 20
UNPACKED_FREE_BYTES = 256 << 20
GZIP_RATIO_MAX = 200
TIME_MAX_S = 1e10

Record = tuple[float, str, dict[str, Any]]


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
