"""The answer to /v1/hosted/NAME, for both ends: one JSON line `[KIND, CONTENT]` per frame.

The kinds are `value`, `warning`, `file` (a part of it, in base64), and last `end` or `error`. Empty lines
keep the connection alive. The standard library's JSON is used because it keeps NaN and 128-bit integers.
"""

import base64
import contextlib
import json
import logging
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.host.fsync import atomic_write
from gridctl.errors import ConfigError, GridctlError, NoResponse, Refused, UsageError

END = b'["end", null]\n'
#: The errors that have an exit code of their own, besides `Refused`.
_ERRORS = {"config": ConfigError, "usage": UsageError, "no-response": NoResponse}

log = logging.getLogger("gridctl.client")


def frame(kind: str, content: Any) -> bytes:
    """Return one line of an answer."""
    return json.dumps([kind, msgspec.to_builtins(content, str_keys=True)]).encode() + b"\n"


def error_frame(error: GridctlError) -> bytes:
    """Return the line from which the client raises an error with the same text and exit code."""
    content = {
        "kind": next((name for name, kind in _ERRORS.items() if isinstance(error, kind)), ""),
        "code": error.code if isinstance(error, Refused) else "",
        "text": str(error),
        "notes": getattr(error, "__notes__", []),
    }
    return frame("error", content)


def is_last(line: bytes) -> bool:
    """Return whether a line ends an answer."""
    return line == END or line.startswith(b'["error"')


def values(
    lines: Iterable[bytes], kind: Any, out: Path | None = None, warn: Callable[[str], None] = log.warning
) -> Iterator[Any]:
    """Yield an answer's values as `kind`, and write its file to `out`, whole or not at all.

    Raises the answer's error, `NoResponse` if it stops before its end, or `OSError` for `out`.
    """
    with atomic_write(out, durable=False) if out else contextlib.nullcontext() as file:
        for line in filter(None, lines):
            try:
                what, content = json.loads(line)
                value = msgspec.convert(content, kind, str_keys=True) if what == "value" else None
            except (ValueError, msgspec.ValidationError) as error:
                raise GridctlError(
                    f"cannot read the controller's answer ({error}): install the version that it runs"
                ) from None
            if what == "value":
                yield value
            elif what == "warning":
                warn(content)
            elif what == "file" and file:
                file.write(base64.b64decode(content))
            elif what == "error":
                raise _error(content)
            elif what == "end":
                return
        raise NoResponse("the controller's answer was cut off: repeat the command")


def _error(content: dict[str, Any]) -> GridctlError:
    code, text = content["code"], content["text"]
    error = Refused(code, text) if code else _ERRORS.get(content["kind"], GridctlError)(text)
    for note in content["notes"]:
        error.add_note(note)
    return error
