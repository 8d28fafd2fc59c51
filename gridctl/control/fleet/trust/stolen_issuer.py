"""Replace an issuer whose key was stolen, and tell the nodes. Needs no controller."""

import asyncio
import contextlib
from typing import Any

from gridctl.config.files import load_fleet
from gridctl.control.fleet.trust import admissions
from gridctl.ha.shared import changing_files
from gridctl.home import Home
from gridctl.ports.agents import AgentError, AgentRefused, Agents, HttpsTransport
from gridctl.trust import Authority, client_context, revocations, rootkey

_NODES_AT_ONCE = 64


def replace(home: Home, ask: rootkey.Prompt | None, who: str, reason: str) -> dict[str, str]:
    """Return the nodes that still trust the old issuer, each with why. Raises `GridctlError`."""
    with admissions.trust_errors(), changing_files(home):
        authority = Authority(home.trust)
        authority.renew_issuer(ask, compromised=True)
        admissions.record(home, "replace-issuer", authority.fleet, who, reason, authority.serials())
    return asyncio.run(_tell_nodes(home, authority.crl_pem()))


async def _tell_nodes(home: Home, crl: bytes) -> dict[str, str]:
    """Send the list, which is public. A controller would not: it no longer speaks to these nodes."""
    names = {node.url: node.name for node in load_fleet(home).node}
    context, slots, untold = client_context(home.trust), asyncio.Semaphore(_NODES_AT_ONCE), {}

    def check(url: str, tls: Any) -> None:
        if not revocations.names_node(tls, names[url]):
            raise AgentRefused("forbidden", f"another party answers at {url}")

    async def tell(url: str) -> None:
        async with slots, contextlib.AsyncExitStack() as cleanup:
            agents = Agents(HttpsTransport(context, check))
            cleanup.push_async_callback(agents.close)
            try:
                await agents.put_crl(url, crl)
            except AgentError as error:
                untold[names[url]] = str(error)

    await asyncio.gather(*map(tell, names))
    return untold
