"""Start, query and abandon the child processes that read GPUs, without ever waiting for their exit."""

import asyncio
import socket
import subprocess
import sys
from collections.abc import Sequence

import msgspec

from gridagent.errors import GridagentError
from gridagent.node.telemetry.gpu.worker import Message

_DECODER = msgspec.json.Decoder(Message)


class ChildGone(GridagentError):
    """The child has exited or sent an invalid message."""


class Child:
    """One child and the socket to it."""

    def __init__(
        self, process: subprocess.Popen[bytes], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.process = process
        self._reader, self._writer = reader, writer

    def send(self, request: str) -> None:
        """Send one request. It fits in the socket buffer even if the child does not read."""
        self._writer.write(request.encode() + b"\n")

    async def receive(self, until_s: float) -> Message | None:
        """Return the next message, or None at `until_s` (the loop's clock). Raises `ChildGone`."""
        try:
            async with asyncio.timeout_at(until_s):
                line = await self._reader.readline()
            if not line.endswith(b"\n"):
                raise ChildGone(f"status {self.process.poll()}")
            return _DECODER.decode(line)
        except TimeoutError:
            return None
        except (OSError, ValueError) as error:  # ValueError: an oversized line or an invalid message
            raise ChildGone(repr(error)) from error

    def kill(self) -> None:
        """Kill the process and close the socket, without waiting for either."""
        self.process.kill()
        self._writer.close()


class Children:
    """Starts children and tracks abandoned ones until they can be reaped.

    `command` is the module that a child runs, with its arguments.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self._command = (sys.executable, "-m", *command)
        self._abandoned: list[Child] = []

    async def start(self) -> Child:
        """Start a child. Raises `OSError` on failure."""
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                # stderr is inherited, so that a crash of the vendor's library shows in the agent's log
                process = subprocess.Popen(
                    self._command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
                )
            except OSError:
                ours.close()
                raise
        reader, writer = await asyncio.open_unix_connection(sock=ours)
        return Child(process, reader, writer)

    def abandon(self, child: Child) -> None:
        """Kill a child without waiting for it."""
        child.kill()
        self._abandoned.append(child)

    def reap(self) -> int:
        """Reap the abandoned children that have exited and return how many remain."""
        self._abandoned = [child for child in self._abandoned if child.process.poll() is None]
        return len(self._abandoned)
