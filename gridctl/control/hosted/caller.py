"""Call hosted functions so that they can be cancelled: always in a worker process, here or at the controller.

In a thread, a query would compete with the console's keys for the interpreter, and could not be killed.
"""

import asyncio
import subprocess
import threading
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from importlib import import_module
from typing import Any, get_type_hints

from gridctl.client import frames
from gridctl.client.api import Client
from gridctl.client.hosted import answer_parts, encode
from gridctl.control.hosted.calls import CALLS
from gridctl.control.hosted.workers import Workers
from gridctl.errors import GridctlError
from gridctl.home import Home
from gridctl.ports.lines import Lines


class Caller:
    """Makes calls until `cancelled` is set. The worker then ends at its next heartbeat."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self.cancelled = threading.Event()
        self.warnings: list[str] = []  #: such as damage to the journal

    def __call__(self, function: str, /, **arguments: Any) -> Any:
        """Return the result of one of `CALLS`. Raises its errors, and `GridctlError` if cancelled."""
        self.check()
        module, _, member = function.partition(".")
        kind = get_type_hints(getattr(import_module(f"{__package__}.{module}"), member))["return"]
        source = self._remote if self._home.context else self._local
        with closing(source(function, encode(arguments))) as parts:
            (value,) = frames.values(self._lines(parts), kind, arguments.get("out"), self.warnings.append)
        return value

    def check(self) -> None:
        """Raise `GridctlError` if cancelled."""
        if self.cancelled.is_set():
            raise GridctlError("cancelled")

    def _lines(self, parts: Iterable[bytes]) -> Iterator[bytes]:
        lines = Lines()
        for part in parts:
            self.check()
            yield from lines.feed(part)

    def _remote(self, function: str, content: bytes) -> Generator[bytes, None, None]:
        with Client(self._home) as client:
            yield from answer_parts(client.send, CALLS[function].method, function, content)

    def _local(self, function: str, content: bytes) -> Generator[bytes, None, None]:
        parts: asyncio.Queue[bytes] = asyncio.Queue(1)

        async def answer() -> None:
            await Workers(self._home, subprocess.DEVNULL).answer(function, content, "", parts.put)
            await parts.put(b"")

        with asyncio.Runner() as runner:
            task = runner.get_loop().create_task(answer())
            try:
                while part := runner.run(parts.get()):
                    yield part
            finally:
                task.cancel()
                runner.run(asyncio.wait([task]))
