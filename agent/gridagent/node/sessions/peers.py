"""Forward a session's request for an encrypted channel to the agent on its peer's node."""

import asyncio
import contextlib
import ssl
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import aiohttp
import msgspec

from gridagent.common import identity
from gridagent.errors import OpFailed
from gridagent.node.ops.handover import MEET_DEADLINE_S, Handovers, meet_deadline_s
from gridagent.wire import INTRODUCED_S, MeetCall, MeetReply, MeetRequest, Refusal, plain

if TYPE_CHECKING:
    from aiohttp.client import ClientTimeout
    from aiohttp.client_reqrep import ClientRequest
    from aiohttp.connector import Connection
    from aiohttp.tracing import Trace

_TIMEOUT = aiohttp.ClientTimeout(total=MEET_DEADLINE_S)
_RETRY_S = 0.2
_FAILURES = (aiohttp.ClientError, TimeoutError, identity.IdentityError, msgspec.MsgspecError)


class NodeConnector(aiohttp.TCPConnector):
    """A connector that sends nothing until the server's certificate proves it is the expected node."""

    def __init__(self, tls: ssl.SSLContext, trust: Path, node: str) -> None:
        super().__init__(ssl=tls, keepalive_timeout=INTRODUCED_S)
        self._trust, self._node = trust, node

    async def connect(
        self, req: "ClientRequest", traces: "list[Trace]", timeout: "ClientTimeout"
    ) -> "Connection":
        connection = await super().connect(req, traces, timeout)
        transport = connection.transport
        try:
            tls = transport.get_extra_info("ssl_object") if transport else None
            identity.peer_of(tls, self._trust, node=self._node)
        except identity.IdentityError:
            connection.close()
            raise
        return connection


class _PeerNotReady(OpFailed):
    """The other agent is not ready: it is restarting, or does not know of this handover yet."""


class Meetings:
    """This node's client for other agents. Close it on the loop that used it.

    The TLS handshake is most of a `meet` call's cost at both ends, and the coordinator's agent needs one per
    member. So connections to the nodes passed to `introduce` are opened in advance and kept.
    """

    def __init__(self, tls: ssl.SSLContext, trust: Path, handovers: Handovers) -> None:
        self._tls, self._trust, self._handovers = tls, trust, handovers
        self._clients: dict[str, aiohttp.ClientSession] = {}

    async def introduce(self, urls: Mapping[str, str]) -> list[str]:
        """Open or keep connections to these nodes for `INTRODUCED_S`. Return the nodes that respond."""
        await asyncio.gather(*(self._preconnect(node, url) for node, url in urls.items()))
        return sorted(urls.keys() & self._clients.keys())

    async def meet(self, session: str, ranks: int, args: dict[str, Any]) -> dict[str, Any]:
        """Send a `MeetRequest` (its fields and `url` in `args`) and return the fields of the `MeetReply`.

        The deadline grows with the `ranks` of the job. Raises `OpFailed`.
        """
        try:
            request, url = msgspec.convert(args, MeetRequest), msgspec.convert(args.get("url"), str)
        except msgspec.ValidationError as error:
            raise OpFailed(f"meet: {error}") from None
        node = self._handovers.check_outgoing(request, url, session).node
        reply = await self._exchange(f"{url.rstrip('/')}/v1/meet", node, request, ranks)
        self._handovers.check_reply(request, reply, node)
        return plain(reply)

    async def _exchange(self, url: str, node: str, request: MeetRequest, ranks: int) -> MeetReply:
        if open_client := self._clients.get(node):
            with contextlib.suppress(OpFailed):  # an old connection's certificates may have expired
                return await _call(open_client, url, node, request, ranks)
        until_s = time.monotonic() + meet_deadline_s(ranks)
        while True:
            try:
                async with self._client(node) as client:
                    return await _call(client, url, node, request, ranks)
            except _PeerNotReady:
                if time.monotonic() >= until_s:
                    raise
            await asyncio.sleep(_RETRY_S)

    async def close(self) -> None:
        while self._clients:
            await self._clients.popitem()[1].close()

    def _client(self, node: str) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(connector=NodeConnector(self._tls, self._trust, node), timeout=_TIMEOUT)

    async def _preconnect(self, node: str, url: str) -> None:
        if node not in self._clients:
            self._clients[node] = self._client(node)
        client = self._clients[node]
        try:
            async with client.get(f"{url.rstrip('/')}/v1/status", allow_redirects=False) as response:
                await response.read()
                response.raise_for_status()
        except _FAILURES:
            if self._clients.get(node) is client:
                del self._clients[node]
            await client.close()


async def _call(
    client: aiohttp.ClientSession, url: str, node: str, request: MeetRequest, ranks: int
) -> MeetReply:
    body = msgspec.json.encode(MeetCall(request=request))
    timeout = aiohttp.ClientTimeout(total=meet_deadline_s(ranks))
    try:
        async with client.post(url, data=body, allow_redirects=False, timeout=timeout) as response:
            content = await response.read()
            if response.status != 200:
                refusal = msgspec.json.decode(content, type=Refusal)
                kind = _PeerNotReady if refusal.code == "starting" else OpFailed
                raise kind(f"node {node} refused the channel setup: {refusal.text}")
            return msgspec.json.decode(content, type=MeetReply)
    except _FAILURES as error:
        unreachable = isinstance(error, aiohttp.ClientConnectorError) and not isinstance(
            error, aiohttp.ClientSSLError
        )
        text = f"cannot set up a channel to node {node} at {url}: {str(error) or type(error).__name__}"
        raise (_PeerNotReady if unreachable else OpFailed)(text) from error
