"""Synchronous client for the controller's API."""

import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, IncompleteRead
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from gridagent.common.journal import Record
from gridagent.wire import Blocker
from gridctl.client import routes
from gridctl.client.routes import READ_S, Apply, Freeze, Route, quoted
from gridctl.client.transport import CONNECT_S, SOCKET, Controllers
from gridctl.errors import ConfigError, ControllerTimeout, GridctlError, NoResponse, Refused
from gridctl.home import Home
from gridctl.model.display.live import Live
from gridctl.model.health.evidence import CollectedEvidence, EvidenceRequest
from gridctl.model.plans import DryCall, Gate, Plan, Request
from gridctl.model.runs import Run
from gridctl.ports.lines import Lines

B = TypeVar("B")
T = TypeVar("T")

#: How long a client of several controllers looks for their leader.
FAILOVER_S = 10.0
#: A console that has other controllers to turn to waits this long for a silent one.
SWITCH_S = 5.0
_RENEW_LINES = 3600
_RETRY_S = 0.1
_READ_BYTES = 1 << 16


def is_listening(home: Home) -> bool:
    """Return whether a process listens on the controller's socket. Connects, but sends no request."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(CONNECT_S)
        try:
            probe.connect(str(home.socket))
        except (BlockingIOError, TimeoutError):
            return True  # listening, with a full backlog
        except OSError:
            return False
    return True


class _ErrorBody(msgspec.Struct):
    code: str = "failed"
    text: str = ""
    blockers: list[Blocker] = []
    leader: str = ""


class _Elsewhere(Exception):
    """The request had no effect, and another controller may serve it."""

    def __init__(self, error: GridctlError, leader: str = "") -> None:
        self.error, self.leader = error, leader


class Client:
    """Client for the controller's API.

    Raises:
        Refused: the controller refused a call.
        NoResponse: no controller is running.
        ControllerTimeout: the controller did not answer in time.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self.controllers = Controllers(home)
        self.renew: Callable[[], None] = lambda: None  #: renews a context's certificate if that is due
        self.headers: dict[str, str] = {}  #: sent with every request
        self._open: set[HTTPConnection] = set()  # one per call: never reused, so never stale

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def home(self) -> Home:
        """The home whose controller this calls."""
        return self._home

    def close(self) -> None:
        """Close the connections that are still being read."""
        for connection in list(self._open):
            connection.close()

    def request(
        self, route: Route[B, T], body: B | None = None, name: str = "", verb: str = "", **query: object
    ) -> T:
        """Call one of `routes`. `name` and `verb` fill in its path."""
        return self.call(route.method, route.target(name, verb, **query), route.answer, body, route.timeout_s)

    def health(self) -> dict[str, Any]:
        return self.request(routes.HEALTH)

    def view(self, what: str, kind: type[T], limit: int = 0) -> list[T]:
        """Return any of the lists below /v1/view, with items of `kind`. With `limit`, only the newest."""
        return self.call("GET", f"/v1/view/{what}?limit={limit}", list[kind])  # type: ignore[valid-type]

    def get(self, what: str, name: str, kind: type[T]) -> T:
        """Return a run, plan or incident by id; or a node's risk or findings, or a job's steps, by name."""
        return self.call("GET", f"/v1/{what}/{quoted(name)}", kind)

    def driven_run(self, name: str) -> Run:
        """Return a run. If it is interrupted, a new leader first gets some time to take it up."""
        run, until_s = self.get("run", name, Run), time.monotonic() + FAILOVER_S
        while run.state == "interrupted" and len(self.controllers.urls) > 1 and time.monotonic() < until_s:
            time.sleep(_RETRY_S)
            if leader := self.health().get("leader"):
                self.controllers.prefer(leader)
            else:
                self.controllers.demote(self.controllers.urls[0])
            run = self.get("run", name, Run)
        return run

    def plan(self, request: Request) -> Plan:
        return self._plan(routes.PLAN, request)

    def preview(self, request: Request) -> Plan:
        """Return a plan that cannot be applied. It opens no incident and claims no spare."""
        return self._plan(routes.PREVIEW, request)

    def _plan(self, route: Route[Request, Plan], request: Request) -> Plan:
        try:
            return self.request(route, request)
        except Refused as error:
            error.is_of_plan = True
            raise

    def dry_run(self, plan: str) -> list[DryCall]:
        return self.call("POST", routes.APPLY.target(), list[DryCall], Apply(plan=plan, dry_run=True))

    def apply(self, plan: str, gate: Gate) -> Run:
        """Start a run and return at once. Follow it with `driven_run` or `events`."""
        return self.request(routes.APPLY, Apply(plan=plan, gate=gate))

    def abort(self, run: str, gate: Gate) -> Run:
        return self.request(routes.CONTROL_RUN, gate, run, "abort")

    def rollback(self, run: str, gate: Gate) -> Run:
        return self.request(routes.CONTROL_RUN, gate, run, "rollback")

    def resume(self, run: str, gate: Gate) -> Run:
        return self.request(routes.CONTROL_RUN, gate, run, "resume")

    def dry_run_action(self, run: str, verb: str) -> list[DryCall]:
        """Return the calls that abort, rollback or resume would make."""
        return self.call("POST", routes.CONTROL_RUN.target(run, verb, dry_run=1), list[DryCall])

    def freeze(self, scope: str, gate: Gate) -> list[dict[str, str]]:
        return self.request(routes.FREEZE, Freeze(scope=scope, gate=gate), verb="freeze")

    def thaw(self, scope: str, gate: Gate) -> list[dict[str, str]]:
        return self.request(routes.FREEZE, Freeze(scope=scope, gate=gate), verb="thaw")

    def collect(self, request: EvidenceRequest) -> CollectedEvidence:
        """Collect evidence, and copy it to this machine if the controller runs on another."""
        found = self.request(routes.COLLECT, request)
        if self._home.context is None:
            return found
        from gridctl.client.hosted import fetch_evidence

        return fetch_evidence(self.send, found, Path(request.folder))

    def records(self, nodes: Sequence[str]) -> Iterator[bytes]:
        """Yield the lines of a recording: a `Beginning`, then records, and an empty line every second."""
        yield from self.lines(routes.RECORDS.target(node=nodes), routes.RECORDS.timeout_s)

    def live(self) -> Iterator[Live]:
        """Yield one console update per second until the controller exits."""
        read_s = routes.LIVE.timeout_s if len(self.controllers.urls) == 1 else SWITCH_S
        for count, line in enumerate(self.lines(routes.LIVE.target(), read_s), 1):
            yield msgspec.json.decode(line, type=Live)
            if count % _RENEW_LINES == 0:  # a console on a wall runs no other command for months
                self.renew()

    def stop(self) -> None:
        """Stop the controller. Runs in progress are interrupted and can be resumed."""
        self.request(routes.STOP)

    def events(self, after: int = 0) -> Iterator[Record]:
        """Yield journal records after seq `after`, then follow new ones until the controller exits."""
        for line in self.lines(routes.EVENTS.target(after=after), None):
            yield msgspec.json.decode(line, type=Record)

    def lines(self, target: str, read_s: float | None) -> Iterator[bytes]:
        """Yield the lines of a streaming endpoint. Raises `ControllerTimeout` after `read_s` without data."""
        lines = Lines()
        with self.send("GET", target, None, read_s) as response:
            while chunk := response.read1(_READ_BYTES):
                yield from lines.feed(chunk)

    def call(self, method: str, target: str, answer: type[T], body: Any = None, read_s: float = READ_S) -> T:
        """Send `body` as JSON, and return the decoded answer."""
        content = None if body is None else msgspec.json.encode(body)
        with self.send(method, target, content, read_s) as response:
            payload = response.read()
        try:
            return msgspec.json.decode(payload, type=answer)
        except msgspec.MsgspecError as error:
            raise GridctlError(f"the controller runs a different version: {error}; restart it") from None

    @contextmanager
    def send(
        self, method: str, target: str, content: bytes | None, read_s: float | None
    ) -> Iterator[HTTPResponse]:
        """Send a request and yield the unread response. Raises on an error status.

        It goes to the next controller only if it cannot have had an effect.
        """
        controllers, until_s = self.controllers, time.monotonic() + FAILOVER_S
        failures: dict[str, GridctlError] = {}
        while True:
            url = controllers.urls[0]
            try:
                with self._send_to(url, method, target, content, read_s) as response:
                    if failures:
                        controllers.prefer(url)
                    yield response
                    return
            except _Elsewhere as elsewhere:
                if url in failures:
                    time.sleep(_RETRY_S)
                failures[url] = elsewhere.error
                controllers.demote(url)
                if elsewhere.leader and time.monotonic() < until_s:
                    controllers.prefer(elsewhere.leader)
            if failures.keys() >= set(controllers.urls):
                refusals = {e.code: e for e in failures.values() if isinstance(e, Refused)}
                electing = "not-leader" in refusals or (len(failures) > 1 and not refusals)
                if not electing or time.monotonic() > until_s:
                    silent = NoResponse("; ".join(map(str, failures.values())))
                    raise next(iter(refusals.values()), silent if len(failures) > 1 else failures[url])

    @contextmanager
    def _send_to(
        self, url: str, method: str, target: str, content: bytes | None, read_s: float | None
    ) -> Iterator[HTTPResponse]:
        try:
            connection = self.controllers.connect(url, read_s)
        except OSError as error:
            raise _Elsewhere(self._unanswered(url, error)) from error
        self._open.add(connection)
        response = None
        try:
            with suppress(BrokenPipeError):  # the server may refuse a request before reading all of it
                connection.request(method, target, content, self.headers)
            response = connection.getresponse()
            if response.status >= 400:
                raise _refusal(response.status, response.read())
            yield response
        except (OSError, HTTPException) as error:
            failure = self._unanswered(url, error)
            if method == "GET" and response is None:
                raise _Elsewhere(failure) from error
            self.controllers.demote(url)
            if method != "GET" and url != SOCKET:
                failure.add_note("The request may have been carried out: check before you repeat it.")
            raise failure from error
        finally:
            self._open.discard(connection)
            connection.close()

    def _unanswered(self, url: str, error: Exception) -> NoResponse:
        why = "its response was cut off" if isinstance(error, IncompleteRead) else error
        if url != SOCKET:
            return NoResponse(f"no controller answers at {url}: {why}")
        path = self._home.socket
        if not isinstance(error, TimeoutError | BlockingIOError):  # the latter: the backlog is full
            return NoResponse(f"no controller answers on {path}: {why}")
        pid = controller_pid(self._home) or "PID"
        return ControllerTimeout(
            f"the controller (process {pid}) timed out on {path}: it is suspended or hung."
            f" `kill -CONT {pid}` resumes a suspended one; after `kill -9`, the next command starts a new one"
            " and any run in progress waits for `gridctl run resume`"
        )


def controller_pid(home: Home) -> str:
    """Return the controller's pid from its lock file, or ""."""
    try:
        return home.lock.read_text(encoding="utf-8", errors="replace").strip()[:20]
    except OSError:
        return ""


def _refusal(status: int, body: bytes) -> GridctlError | _Elsewhere:
    try:
        answer = msgspec.json.decode(body, type=_ErrorBody)
    except msgspec.MsgspecError:
        return GridctlError(f"the controller returned HTTP {status} without a reason")
    if status >= 500:
        return ConfigError(answer.text) if answer.code == "config" else GridctlError(answer.text)
    refused = Refused(answer.code, answer.text, tuple(answer.blockers))
    return _Elsewhere(refused, answer.leader) if answer.code in ("not-leader", "no-database") else refused
