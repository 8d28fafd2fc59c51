"""The operations `test.*`: test this node, alone or with a partner. The controller judges the reports."""

import asyncio
import contextlib
import fcntl
import os
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.home import AgentConfig
from gridagent.common.redact import redacted_text
from gridagent.errors import Refused
from gridagent.inject.memfd import memfd_create
from gridagent.node.ops import arguments
from gridagent.node.sessions.server import Sessions
from gridagent.wire import OpRequest, plain
from gridagent.wire.node_test import (
    BUILT_IN,
    ERROR,
    PASSED,
    SKIPPED,
    WRONG,
    End,
    Listen,
    NodeReport,
    Part,
    Run,
)
from gridagent.wire.runner import Rendezvous

KINDS: dict[str, type[Listen | Run | End]] = {"test.listen": Listen, "test.run": Run, "test.end": End}
_POLL_S, _LISTEN_S = 0.05, 60.0
_OUTPUT_BYTES_MAX, _SAID_CHARS_MAX = 1 << 16, 300
_ENDED_MAX = 16
_WORST_FIRST = (WRONG, ERROR, SKIPPED, PASSED)


class NodeTest:
    """The `Effect` of all `KINDS`. A test ends at once when a job needs the node."""

    def __init__(self, config: AgentConfig, sessions: Sessions) -> None:
        self._config = config
        self._sessions = sessions
        self._listeners: dict[str, socket.socket] = {}  #: by test
        self._ended: deque[str] = deque(maxlen=_ENDED_MAX)  #: tests whose partner has left
        self._is_closing = False

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args."""
        order = arguments(request, KINDS[request.kind])
        if isinstance(order, Run) and order.hosts and order.test not in self._listeners:
            raise Refused("bad-request", "this node has reserved no port for that test")

    async def run(self, request: OpRequest) -> Any:
        """Return a `Rendezvous` or a `NodeReport`."""
        order = arguments(request, KINDS[request.kind])
        if isinstance(order, Listen):
            return plain(self._listen(order.test))
        if isinstance(order, End):
            self._ended.append(order.test)
            return {}
        with self._listeners.pop(order.test) if order.hosts else contextlib.nullcontext() as listener:
            return plain(await self._test(order, listener.fileno() if listener else -1))

    def close(self) -> None:
        """End the tests that run."""
        self._is_closing = True

    def _listen(self, test: str) -> Rendezvous:
        """The reply is empty if this agent has no built-in test, so that no partner waits for it."""
        if self._why_not_built_in():
            return Rendezvous()
        host = self._config.host
        listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        self._listeners[test] = listener
        asyncio.get_running_loop().call_later(_LISTEN_S, self._forget, test)
        return Rendezvous(host, listener.getsockname()[1])

    def _forget(self, test: str) -> None:
        if listener := self._listeners.pop(test, None):
            listener.close()

    def _why_not_built_in(self) -> str:
        if os.environ.get(BUILT_IN) == "0":
            return f"{BUILT_IN}=0 turns the built-in test off"
        return "" if find_spec("torch") else "the agent's Python has no torch"

    def _use(self) -> tuple[object, ...]:
        """Return what changes when a rank starts here, or a spare is taken."""
        taken = [spare.session for spare in self._sessions.spares() if spare.state not in ("parked", "spent")]
        return self._is_closing, taken, max((r.started_unix_s for r in self._sessions.runners()), default=0.0)

    async def _test(self, order: Run, listener: int) -> NodeReport:
        before = self._use()
        environ = dict(os.environ)
        if order.gpus:  # an agent inside a job sees only that job's
            environ.setdefault("CUDA_VISIBLE_DEVICES", ",".join(map(str, order.gpus)))
        until_s = time.monotonic() + order.wait_s

        def is_needed() -> bool:
            return self._use() != before or order.test in self._ended

        if why := self._why_not_built_in():
            report = NodeReport(product=Part(SKIPPED, why))
        else:
            child = [sys.executable, "-P", "-m", "gridagent.node.ops.node_test_child"]
            command = [*child, msgspec.json.encode(order).decode(), str(listener)]
            status, output = await _run(command, environ, until_s, is_needed, listener)
            report = read_report(output, has_ended=status is not None)
        # Afterwards, so that a check may use the GPUs.
        if order.has_check and self._config.check and not is_needed():
            check = await self._check(environ, time.monotonic() + order.wait_s, is_needed)
            report = replace(report, check=check)
        return NodeReport(gave_way=True) if is_needed() else report

    async def _check(self, environ: Mapping[str, str], until_s: float, is_needed: Callable[[], bool]) -> Part:
        command = self._config.check
        try:
            status, output = await _run(command, environ, until_s, is_needed)
        except OSError as error:
            return Part(SKIPPED, f"cannot run {command[0]}: {error.strerror}")
        if status == 0:
            return Part(PASSED)
        said = " ".join(redacted_text(output).split())[-_SAID_CHARS_MAX:] or "no output"
        if status is None:
            return Part(ERROR, f"the site's check did not finish in time: {said}")
        return Part(WRONG, f"the site's check exited with status {status}: {said}")


def read_report(output: str, *, has_ended: bool) -> NodeReport:
    """Return the worst result of each part. A device that has not reported has hung, or crashed. Pure."""
    found: dict[str, list[Part]] = {"device": [], "product": [], "collectives": []}
    for line in output.splitlines():
        with contextlib.suppress(msgspec.MsgspecError, KeyError):  # torch prints too
            name, part = msgspec.json.decode(line, type=tuple[str, Part])
            found[name].append(part)
    if not found["device"]:  # torch could not be imported, or not in time
        said = output.strip().rpartition("\n")[2][-_SAID_CHARS_MAX:] or "torch has not loaded in time"
        return NodeReport(product=next(iter(found["product"]), Part(SKIPPED, said)))
    device, count = found["device"][0].why, len(found["device"])
    what = "crashed" if has_ended else "did not finish in time"

    def worst(name: str, subject: str) -> Part:
        missing = [Part(ERROR, f"{subject} {what}")] if len(found[name]) < count else []
        return min([*found[name], *missing], key=lambda part: (_WORST_FIRST.index(part.state), -part.took_s))

    return NodeReport(device, worst("product", "the matrix product"), worst("collectives", "the collectives"))


async def _run(
    command: Sequence[str],
    environ: Mapping[str, str],
    until_s: float,
    is_needed: Callable[[], bool],
    listener: int = -1,
) -> tuple[int | None, str]:
    """Return the exit status, or None if it was killed, and the end of the output. Raises `OSError`."""
    with open(memfd_create("output"), "rb", buffering=0) as output:
        fcntl.fcntl(output, fcntl.F_SETFL, os.O_APPEND)
        child = subprocess.Popen(
            command,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            pass_fds=[listener] if listener >= 0 else [],
        )
        try:
            while child.poll() is None and time.monotonic() < until_s and not is_needed():
                await asyncio.sleep(_POLL_S)
        finally:
            if (status := child.poll()) is None:
                with contextlib.suppress(OSError):  # it is not waited for: it may hang in the driver
                    os.killpg(child.pid, signal.SIGKILL)
        start = max(0, os.fstat(output.fileno()).st_size - _OUTPUT_BYTES_MAX)
        return status, os.pread(output.fileno(), _OUTPUT_BYTES_MAX, start).decode(errors="replace")
