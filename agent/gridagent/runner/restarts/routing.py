"""Where a rank's output goes, as torchrun's --log-dir, --redirects, --tee and --local-ranks-filter say."""

import contextlib
import os
import string
import threading
from collections.abc import Mapping, MutableMapping

import msgspec

from gridagent.common.local.environment import ATTEMPT
from gridagent.runner.output import write_whole
from gridagent.wire.runner import ERROR_FILE, ROUTES, Routes

_NAMES = {1: "stdout", 2: "stderr"}


class Router:
    """Passes the output of a runner's children on. Any thread may call `write`. Nothing raises."""

    def __init__(self, routes: Routes) -> None:
        self._routes = routes
        self._lock = threading.Lock()
        self._attempt_folder = ""
        self._prefix = b""
        self._files: dict[str, int] = {}
        self._unfinished = dict.fromkeys(_NAMES, False)  #: the stream's last line has not ended

    @property
    def is_needed(self) -> bool:
        """Whether anything is not simply printed."""
        return bool(self._routes.to_file) or not self._routes.is_shown

    def begin(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Prepare the folder of the present attempt, and return the variables for a rank in it."""
        routes = self._routes
        with self._lock:
            while self._files:
                os.close(self._files.popitem()[1])
            self._attempt_folder = os.path.join(routes.folder, f"attempt_{environ[ATTEMPT]}")
            names = {"role_name": environ.get("ROLE_NAME"), "rank": environ.get("RANK")}
            self._prefix = os.fsencode(string.Template(routes.prefix).safe_substitute(names))
        folder = os.path.join(self._attempt_folder, str(routes.local_rank))
        with contextlib.suppress(OSError):
            if routes.folder:
                os.makedirs(folder, exist_ok=True)
                return {ERROR_FILE: os.path.join(folder, "error.json")}
        return {ERROR_FILE: ""}

    def write(self, stream: int, data: bytes) -> None:
        """Pass on what a child has written to stdout (1) or stderr (2)."""
        routes = self._routes
        if stream & routes.to_file:
            self._append(f"{routes.local_rank}/{_NAMES[stream]}.log", data)
        if not routes.is_shown:
            return
        if stream & routes.tee:
            lines = self._with_prefixes(stream, data)
            write_whole(stream, b"".join(lines))
            filters = [os.fsencode(text) for text in routes.filters.get(stream, ())]
            if chosen := [line for line in lines if any(text in line for text in filters)]:
                self._append(f"filtered_{_NAMES[stream]}.log", b"".join(chosen))
        elif not stream & routes.to_file:
            write_whole(stream, data)

    def _with_prefixes(self, stream: int, data: bytes) -> list[bytes]:
        lines = []
        for line in data.splitlines(keepends=True):
            lines.append(line if self._unfinished[stream] else self._prefix + line)
            self._unfinished[stream] = not line.endswith((b"\n", b"\r"))
        return lines

    def _append(self, name: str, data: bytes) -> None:
        with self._lock, contextlib.suppress(OSError):
            if name not in self._files:
                path = os.path.join(self._attempt_folder, name)
                self._files[name] = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
            write_whole(self._files[name], data)


def router_from(environ: MutableMapping[str, str]) -> Router | None:
    """Return the router that `gridctl launch` has asked for, and keep its variable from the ranks."""
    text = environ.pop(ROUTES, "")
    return Router(msgspec.json.decode(text, type=Routes)) if text else None
