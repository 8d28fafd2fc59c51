"""The client for the nodes' agents, over HTTPS with client certificates (docs/reference/routes.md)."""

import asyncio
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar
from urllib.parse import urlsplit

import msgspec

from gridagent.common.signals.values import number
from gridagent.wire import (
    FreezeReply,
    FreezeRequest,
    Holdings,
    Introduction,
    Item,
    LaunchSpec,
    LeaseReply,
    LeaseRequest,
    NodeStatus,
    OpRequest,
    OpStatus,
    Refusal,
)
from gridagent.wire.batches import CONTENT_TYPE, Unpacked, Unpacker
from gridagent.wire.output import OutputQuery, OutputSegment
from gridctl.errors import GridctlError
from gridctl.ports.lines import Lines

if TYPE_CHECKING:
    import aiohttp

T = TypeVar("T")

#: Given the agent's base URL and the connection's TLS object; raises `AgentRefused` for the wrong peer.
CheckPeer = Callable[[str, Any], None]

CONNECT_S = 3.0
READ_S = 10.0
#: Slightly longer than a node's own timeout for its object store.
LIST_S = 100.0
#: An idle agent sends heartbeats more often than this, so longer silence means a dead connection.
STREAM_SILENCE_S = 60.0
KEEPALIVE_S = 70.0
#: The certificates of open streams are checked again in turn, at this rate for the whole fleet.
_RECHECKS_PER_S = 25.0
#: asyncio gives every TLS connection a buffer of 256 KiB, which makes 1.3 GB for 2,500 nodes.
_BUFFER_BYTES = 16 << 10


class Position(NamedTuple):
    """Where to start a stream."""

    after: int
    thin_until: int = 0


class AgentError(GridctlError):
    """A call to an agent did not return a valid result."""


class AgentUnreachable(AgentError):
    """No complete response arrived, so the call may have taken effect. A retry with the same id is safe."""


class AgentTimeout(AgentUnreachable):
    """Nothing arrived in time, which may also be the caller's own slowness."""


class AgentRefused(AgentError):
    """The agent refused the request. `code` is a stable identifier, `status` the HTTP status."""

    def __init__(self, code: str, text: str, status: int = 0, *, held_by: str = "") -> None:
        super().__init__(text)
        self.code = code
        self.text = text
        self.status = status
        self.held_by = held_by  #: the run that holds the node, if that is the cause


class Transport(Protocol):
    """Carries requests to the agents. Methods raise `AgentError`. See `HttpsTransport`."""

    async def call(self, method: str, url: str, response_type: type[T], **options: Any) -> T:
        """Like `request`, and decode the response."""

    async def request(
        self,
        method: str,
        url: str,
        *,
        params: dict[str, str | int | float] | None = None,
        body: msgspec.Struct | None = None,
        content: bytes | None = None,
        read_s: float = READ_S,
    ) -> bytes: ...

    def stream(
        self, url: str, node: str, position: Position, hold_s: float, sheds: Callable[[], bool]
    ) -> AsyncGenerator[Unpacked, None]: ...

    async def close(self) -> None: ...


class Agents:
    """A client for all agents of a fleet. Close it on the loop that used it."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def close(self) -> None:
        await self._transport.close()

    async def status(self, url: str) -> NodeStatus:
        return await self._transport.call("GET", f"{url}/v1/status", NodeStatus)

    async def launch(self, url: str, job: str, rank: int) -> LaunchSpec:
        return await self._transport.call(
            "GET", f"{url}/v1/launch", LaunchSpec, params={"job": job, "rank": rank}
        )

    async def output(self, url: str, query: OutputQuery) -> list[OutputSegment]:
        return await self._transport.call(
            "POST", f"{url}/v1/output", list[OutputSegment], body=query, read_s=LIST_S
        )

    async def lease(self, url: str, request: LeaseRequest) -> LeaseReply:
        return await self._transport.call("POST", f"{url}/v1/lease", LeaseReply, body=request)

    async def get_crl(self, url: str) -> bytes:
        """Return the agent's revocation list."""
        return await self._transport.request("GET", f"{url}/v1/crl")

    async def checkpoint_file(self, url: str, tier: str, path: str) -> bytes:
        """Return a manifest or an encrypted chunk."""
        return await self._transport.request("GET", f"{url}/v1/checkpoint/{tier}/{path}", read_s=LIST_S)

    async def put_crl(self, url: str, pem: bytes) -> None:
        """Send the agent a revocation list; it refuses one that is older than its own."""
        await self._transport.call("PUT", f"{url}/v1/crl", dict[str, Any], content=pem)

    async def probe(self, url: str, node: str, node_url: str) -> float | None:
        """Have the agent probe another node. Return the round trip in us, which its stream also reports."""
        target = urlsplit(node_url)
        params = {"node": node, "host": target.hostname or "", "port": target.port or 443}
        return number(
            (await self._transport.call("POST", f"{url}/v1/probe", dict[str, Any], params=params)).get(
                "rtt_us"
            )
        )

    async def introduce(self, url: str, others: dict[str, str]) -> list[str]:
        """Have the agent keep connections to other nodes (name -> URL). Return those that respond."""
        return await self._transport.call(
            "POST", f"{url}/v1/introduce", list[str], body=Introduction(urls=others), read_s=2 * READ_S
        )

    async def freeze(self, url: str, request: FreezeRequest) -> FreezeReply:
        return await self._transport.call("POST", f"{url}/v1/freeze", FreezeReply, body=request)

    async def operate(self, url: str, request: OpRequest) -> OpStatus:
        """Start the operation, or join the one with this id, and wait until it ends."""
        return await self._transport.call(
            "POST", f"{url}/v1/ops", OpStatus, body=request, read_s=request.deadline_s + READ_S
        )

    async def op(self, url: str, op: str, wait_s: float = 0.0) -> OpStatus:
        return await self._transport.call(
            "GET", f"{url}/v1/ops/{op}", OpStatus, params={"wait_s": wait_s}, read_s=wait_s + READ_S
        )

    async def evidence(self, url: str, name: str, offset: int) -> bytes:
        """Return a chunk of an archive from `offset`; empty at the end."""
        return await self._transport.request("GET", f"{url}/v1/evidence/{name}", params={"offset": offset})

    async def holdings(self, url: str, where: str, job: str) -> Holdings:
        """List checkpoints on the "node", in its "shared" folder or in its "object" store."""
        return await self._transport.call(
            "GET", f"{url}/v1/checkpoints/{where}", Holdings, params={"job": job}, read_s=LIST_S
        )

    async def items(self, url: str, tier: str, path: str) -> list[Item]:
        return await self._transport.call(
            "GET", f"{url}/v1/manifest/{tier}/{path}", list[Item], read_s=LIST_S
        )

    def stream(
        self, url: str, node: str, position: Position, hold_s: float, sheds: Callable[[], bool]
    ) -> AsyncGenerator[Unpacked, None]:
        """Yield a node's records in batches until the connection ends. Raises `AgentError`.

        The agent may hold routine samples back for `hold_s`. Most of them are left out while `sheds()`.
        """
        return self._transport.stream(url, node, position, hold_s, sheds)


class HttpsTransport:
    """The real `Transport`, with persistent connections.

    Args:
        context: The TLS context.
        check_peer: Checks the connection of every response. TLS has verified the chain and the address,
            but not the role, the name or later revocations.
        certificate_problem: Describes a problem with our own certificate; called when no response arrives.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        check_peer: CheckPeer = lambda url, tls: None,
        certificate_problem: Callable[[], str] = lambda: "",
    ) -> None:
        self._context = context
        self._check_peer = check_peer
        self._certificate_problem = certificate_problem
        self._session: aiohttp.ClientSession | None = None
        self._streams = 0

    async def close(self) -> None:
        session, self._session = self._session, None
        if session:
            await session.close()

    async def stream(
        self, url: str, node: str, position: Position, hold_s: float, sheds: Callable[[], bool]
    ) -> AsyncGenerator[Unpacked, None]:
        target, lines, unpacker = f"{url}/v1/stream", Lines(), Unpacker(node)
        params, headers = {**position._asdict(), "hold_s": hold_s}, {"Accept": CONTENT_TYPE}
        self._streams += 1
        try:
            async with self._open_response(
                "GET", target, STREAM_SILENCE_S, params=params, headers=headers
            ) as response:
                checked_s = time.monotonic()
                while chunk := await response.content.read(_BUFFER_BYTES):
                    if time.monotonic() - checked_s > self._streams / _RECHECKS_PER_S:
                        checked_s = time.monotonic()
                        self._check_peer(url, response.tls)
                    for line in filter(None, lines.feed(chunk)):
                        yield unpacker.unpack(line, shed=sheds())
                    if len(chunk) == _BUFFER_BYTES:  # a backlog: the other nodes get their turn
                        await asyncio.sleep(0)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise self._unreachable(target, error) from error
        finally:
            self._streams -= 1

    async def call(
        self,
        method: str,
        url: str,
        response_type: type[T],
        **options: Any,
    ) -> T:
        content = await self.request(method, url, **options)
        try:
            return msgspec.json.decode(content, type=response_type)
        except msgspec.MsgspecError as error:
            raise AgentRefused("version-skew", f"unexpected response from {url}: {error}") from error

    async def request(
        self,
        method: str,
        url: str,
        *,
        params: dict[str, str | int | float] | None = None,
        body: msgspec.Struct | None = None,
        content: bytes | None = None,
        read_s: float = READ_S,
    ) -> bytes:
        content = content if body is None else msgspec.json.encode(body)
        headers = {} if body is None else {"content-type": "application/json"}
        total_s = CONNECT_S + READ_S + 2 * read_s  # ends an upload that nobody reads
        async with self._open_response(
            method, url, read_s, total_s, params=params, data=content, headers=headers
        ) as response:
            return bytes(await response.read())

    @asynccontextmanager
    async def _open_response(
        self, method: str, url: str, read_s: float, total_s: float | None = None, **options: Any
    ) -> AsyncIterator[Any]:
        """Yield the response with its body unread, after checking the peer and raising on a refusal."""
        import aiohttp

        self._session = self._session or _new_session(self._context)
        timeout = aiohttp.ClientTimeout(total=total_s, connect=CONNECT_S, sock_read=read_s)
        request: Any = self._session.request(method, url, timeout=timeout, allow_redirects=False, **options)
        try:
            async with request as response:
                self._check_peer(url.partition("/v1/")[0], response.tls)
                if response.status >= 400:
                    raise _refusal(url, response.status, await response.read())
                yield response
        except aiohttp.InvalidURL as error:
            raise AgentUnreachable(f"{url} is not a valid address: correct fleet.toml") from error
        except aiohttp.ClientConnectorError as error:  # its own text prints the TLS context
            raise self._unreachable(url, error.__cause__ or error) from error
        except (aiohttp.ClientError, OSError) as error:
            raise self._unreachable(url, error) from error

    def _unreachable(self, url: str, error: BaseException) -> AgentUnreachable:
        timed_out = isinstance(error, TimeoutError)
        what = "timed out" if timed_out else str(error) or type(error).__name__
        if certificate_problem := self._certificate_problem():
            what = f"{certificate_problem} ({what})"
        elif "CERTIFICATE_VERIFY_FAILED" in what:
            what = f"the peer has no certificate that verifies against this home's CA ({what})"
        return (AgentTimeout if timed_out else AgentUnreachable)(f"no answer from {url}: {what}")


def _new_session(context: ssl.SSLContext) -> "aiohttp.ClientSession":
    from asyncio.sslproto import SSLProtocol

    import aiohttp

    class Response(aiohttp.ClientResponse):
        """Keeps the TLS object: a short response has given up its connection before the caller sees it."""

        async def start(self, connection: Any) -> aiohttp.ClientResponse:
            self.tls = connection.transport and connection.transport.get_extra_info("ssl_object")
            return await super().start(connection)

    SSLProtocol.max_size = _BUFFER_BYTES
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(ssl=context, limit=0, keepalive_timeout=KEEPALIVE_S),
        response_class=Response,
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        read_bufsize=_BUFFER_BYTES,
    )


def _refusal(url: str, status: int, content: bytes) -> AgentRefused:
    try:
        refusal = msgspec.json.decode(content, type=Refusal)
    except msgspec.MsgspecError:
        return AgentRefused("bad-answer", f"{url} answered {status} without a reason", status)
    return AgentRefused(refusal.code, refusal.text, status, held_by=refusal.held_by)
