"""The client for the nodes' agents, over HTTPS with client certificates (docs/api.md)."""

import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import urlsplit

import msgspec

from gridagent.signals.values import number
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
    StreamRecord,
)
from gridctl.errors import GridctlError
from gridctl.ports.lines import Lines

if TYPE_CHECKING:
    import httpx

T = TypeVar("T")

#: Given the agent's base URL and the connection's TLS object; raises `AgentRefused` for the wrong peer.
CheckPeer = Callable[[str, Any], None]

CONNECT_S = 3.0
READ_S = 10.0
#: Slightly longer than a node's own timeout for its object store.
LIST_S = 100.0
#: An idle agent sends heartbeats more often than this, so longer silence means a dead connection.
STREAM_SILENCE_S = 60.0


class AgentError(GridctlError):
    """A call to an agent did not return a valid result."""


class AgentUnreachable(AgentError):
    """No complete response arrived, so the call may have taken effect. A retry with the same id is safe."""


class AgentRefused(AgentError):
    """The agent refused the request. `code` is a stable identifier, `status` the HTTP status."""

    def __init__(self, code: str, text: str, status: int = 0) -> None:
        super().__init__(text)
        self.code = code
        self.text = text
        self.status = status


class Agents:
    """A client for all agents of a fleet, with persistent connections. Close it on the loop that used it.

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
        #: One per agent: an httpx pool does work quadratic in its connections on every request.
        self._pools: dict[str, httpx.AsyncHTTPTransport] = {}

    async def close(self) -> None:
        while self._pools:
            await self._pools.popitem()[1].aclose()

    async def status(self, url: str) -> NodeStatus:
        return await self._call("GET", f"{url}/v1/status", NodeStatus)

    async def launch(self, url: str, job: str, rank: int) -> LaunchSpec:
        return await self._call("GET", f"{url}/v1/launch", LaunchSpec, params={"job": job, "rank": rank})

    async def lease(self, url: str, request: LeaseRequest) -> LeaseReply:
        return await self._call("POST", f"{url}/v1/lease", LeaseReply, body=request)

    async def put_crl(self, url: str, pem: bytes) -> None:
        """Send the agent a revocation list; it refuses one that is older than its own."""
        await self._call("PUT", f"{url}/v1/crl", dict[str, Any], content=pem)

    async def probe(self, url: str, node: str, node_url: str) -> float | None:
        """Have the agent probe another node. Return the round trip in us, which its stream also reports."""
        target = urlsplit(node_url)
        params = {"node": node, "host": target.hostname, "port": target.port or 443}
        return number(
            (await self._call("POST", f"{url}/v1/probe", dict[str, Any], params=params)).get("rtt_us")
        )

    async def introduce(self, url: str, others: dict[str, str]) -> list[str]:
        """Have the agent keep connections to other nodes (name -> URL). Return those that respond."""
        return await self._call(
            "POST", f"{url}/v1/introduce", list[str], body=Introduction(urls=others), read_s=2 * READ_S
        )

    async def freeze(self, url: str, request: FreezeRequest) -> FreezeReply:
        return await self._call("POST", f"{url}/v1/freeze", FreezeReply, body=request)

    async def operate(self, url: str, request: OpRequest) -> OpStatus:
        """Start the operation, or join the one with this id, and wait until it ends."""
        return await self._call(
            "POST", f"{url}/v1/ops", OpStatus, body=request, read_s=request.deadline_s + READ_S
        )

    async def op(self, url: str, op: str, wait_s: float = 0.0) -> OpStatus:
        return await self._call(
            "GET", f"{url}/v1/ops/{op}", OpStatus, params={"wait_s": wait_s}, read_s=wait_s + READ_S
        )

    async def evidence(self, url: str, name: str, offset: int) -> bytes:
        """Return a chunk of an archive from `offset`; empty at the end."""
        response = await self._request("GET", f"{url}/v1/evidence/{name}", params={"offset": offset})
        return response.content

    async def holdings(self, url: str, where: str, job: str) -> Holdings:
        """List checkpoints on the "node" or in its "object" store."""
        return await self._call(
            "GET", f"{url}/v1/checkpoints/{where}", Holdings, params={"job": job}, read_s=LIST_S
        )

    async def items(self, url: str, tier: str, path: str) -> list[Item]:
        return await self._call("GET", f"{url}/v1/manifest/{tier}/{path}", list[Item], read_s=LIST_S)

    async def stream(self, url: str, after: int) -> AsyncIterator[StreamRecord]:
        """Yield records with a seq above `after` until the connection ends. Raises `AgentError`."""
        import httpx

        decode = msgspec.json.Decoder(StreamRecord).decode
        target = f"{url}/v1/stream"
        try:
            async with self._open_response(
                "GET", target, STREAM_SILENCE_S, params={"after": after}
            ) as response:
                lines = Lines()
                async for chunk in response.aiter_bytes():
                    for line in lines.feed(chunk):
                        if line:
                            yield decode(line)
        except (httpx.HTTPError, msgspec.MsgspecError) as error:
            raise self._unreachable(target, error) from error

    async def _call(
        self,
        method: str,
        url: str,
        response_type: type[T],
        **options: Any,
    ) -> T:
        response = await self._request(method, url, **options)
        try:
            return msgspec.json.decode(response.content, type=response_type)
        except msgspec.MsgspecError as error:
            raise AgentRefused("version-skew", f"unexpected response from {url}: {error}") from error

    async def _request(
        self,
        method: str,
        url: str,
        *,
        params: dict[str, str | int | float] | None = None,
        body: msgspec.Struct | None = None,
        content: bytes | None = None,
        read_s: float = READ_S,
    ) -> "httpx.Response":
        import httpx

        content = content if body is None else msgspec.json.encode(body)
        headers = {} if body is None else {"content-type": "application/json"}
        try:
            async with self._open_response(
                method, url, read_s, params=params, content=content, headers=headers
            ) as response:
                await response.aread()
        except httpx.HTTPError as error:
            raise self._unreachable(url, error) from error
        return response

    @asynccontextmanager
    async def _open_response(
        self, method: str, url: str, read_s: float, **options: Any
    ) -> "AsyncIterator[httpx.Response]":
        """Yield the response with its body unread, after checking the peer and raising on a refusal."""
        import httpx

        agent = url.partition("/v1/")[0]
        if agent not in self._pools:
            limits = httpx.Limits(keepalive_expiry=30.0)
            self._pools[agent] = httpx.AsyncHTTPTransport(self._context, trust_env=False, limits=limits)
        timeout = {"connect": CONNECT_S, "read": read_s, "write": READ_S, "pool": READ_S}
        request = httpx.Request(method, url, extensions={"timeout": timeout}, **options)
        async with aclosing(await self._pools[agent].handle_async_request(request)) as response:
            response.request = request
            self._check_peer(agent, response.extensions["network_stream"].get_extra_info("ssl_object"))
            if response.status_code >= 400:
                await response.aread()
                raise _refusal(response)
            yield response

    def _unreachable(self, url: str, error: Exception) -> AgentUnreachable:
        what = str(error) or type(error).__name__
        if certificate_problem := self._certificate_problem():
            what = f"{certificate_problem} ({what})"
        elif "CERTIFICATE_VERIFY_FAILED" in what:
            what = f"the peer has no certificate that verifies against this home's CA ({what})"
        return AgentUnreachable(f"no answer from {url}: {what}")


def _refusal(response: "httpx.Response") -> AgentRefused:
    try:
        refusal = msgspec.json.decode(response.content, type=Refusal)
    except msgspec.MsgspecError:
        text = f"{response.request.url} answered {response.status_code} without a reason"
        return AgentRefused("bad-answer", text, response.status_code)
    return AgentRefused(refusal.code, refusal.text, response.status_code)
