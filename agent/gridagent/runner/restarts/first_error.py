"""Print a traceback once for each node, if all its ranks end with it before their first step."""

import hashlib
import re
import threading
from pathlib import Path

from gridagent.runner.output import Writer

#: torch puts the rank before each line, and a `SyntaxError` of the script itself has no heading.
_PREFIX = rb"(?m)^(?:\[rank[0-9]+\]: ?)?"
_BEGINNING = re.compile(_PREFIX + rb'(?:Traceback \(most recent call last\)|  File ".*", line [0-9]+\r?$)')
_ERROR_LINE = re.compile(rb"(?m)^[A-Za-z_][\w.]*(?:Error|Exception)\b.*")
#: A Python that has printed its last traceback exits within this time. A script that goes on is shown late.
_EXIT_S = 3.0
_HELD_BYTES_MAX = 32 << 10


class FirstError:
    """Stands between one process's `Output` and the log, until `close`. Any thread may call its methods.

    Args:
        folder: Is the same for all runners of the node.
        write: Writes to the log.
    """

    def __init__(self, folder: Path, write: Writer) -> None:
        self._folder = folder
        self._write = write
        self._lock = threading.Lock()
        self._held = b""
        self._stream = 0  #: of what is held
        self._is_closed = False

    def write(self, stream: int, data: bytes) -> None:
        with self._lock:
            if not (self._held or self._is_closed) and (found := _BEGINNING.search(data)):
                self._write(stream, data[: found.start()])
                self._held = data[found.start() :]
                self._stream = stream
                timer = threading.Timer(_EXIT_S, self.close)
                timer.daemon = True
                timer.start()
            elif self._held and stream == self._stream:
                self._held += data
            else:
                self._write(stream, data)
        if len(self._held) > _HELD_BYTES_MAX:
            self.close()

    def close(self, *, has_failed: bool = False) -> str:
        """Pass on what is held. If another rank has printed the same, return the error's line instead."""
        with self._lock:
            held = self._held
            self._held = b""
            self._is_closed = True
            text = re.sub(_PREFIX, b"", held)
            errors = list(_ERROR_LINE.finditer(text))
            if has_failed and errors and not self._is_first(text[: errors[-1].end()]):
                return errors[-1][0].decode(errors="replace").strip()
            self._write(self._stream, held)
            return ""

    def _is_first(self, traceback: bytes) -> bool:
        try:
            (self._folder / f"{hashlib.sha256(traceback).hexdigest()[:16]}.error").touch(exist_ok=False)
        except OSError as error:
            return not isinstance(error, FileExistsError)
        return True
