"""A freeze on its way to the agents: from a controller, or from any process where no controller can run."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from gridagent.wire import FreezeRequest
from gridctl.config import load_fleet
from gridctl.control.fleet.state import FleetState
from gridctl.control.fleet.tls import TlsIdentity
from gridctl.errors import ConfigError, Refused
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.fleet import Node
from gridctl.model.plans import Gate
from gridctl.ports.agents import AgentError, AgentRefused, Agents
from gridctl.runbook.engine import gates
from gridctl.trust import IdentityError


async def relay(agents: Agents, request: FreezeRequest, urls: Mapping[str, str]) -> list[dict[str, str]]:
    """[{"node", "answer"}]: "ok", or why this agent did not take it or not for good.

    `refused` beside them: it takes nothing from this certificate, and to ask again would not change that.
    """

    async def one(name: str, url: str) -> dict[str, str]:
        try:
            reply = await agents.freeze(url, request)
        except AgentError as error:
            answer = {"node": name, "answer": str(error)}
            # Without a status it was said on this side: somebody else answers at that address.
            final = isinstance(error, AgentRefused) and error.code == "forbidden" and error.status
            return {**answer, "refused": "forbidden"} if final else answer
        return {"node": name, "answer": "ok" if reply.durable else reply.text}

    return list(await asyncio.gather(*(one(name, url) for name, url in urls.items())))


def relayed(scope: str, answers: Sequence[Mapping[str, str]], unasked: Iterable[str] = ()) -> dict[str, Any]:
    """The audit record of what came of it; `unasked` have missed it before and were not asked now."""
    refused = sorted(a["node"] for a in answers if "refused" in a)
    missed = {a["node"] for a in answers if a["answer"] != "ok"} - {*refused}
    return {"what": "relayed", "scope": scope, "missed": sorted(missed | {*unasked}), "refused": refused}


async def spread(
    agents: Agents, ledger: JournalState, request: FreezeRequest, urls: Mapping[str, str]
) -> list[dict[str, str]]:
    """Journals a freeze or thaw and relays it. Raises `Refused`: to set going again needs the journal."""
    what = "freeze" if request.frozen else "thaw"
    said = {"what": what, "scope": request.scope, "who": request.who, "reason": request.reason}
    if request.frozen:
        ledger.insist(said)
    else:
        ledger.append("audit", said)
    answers = await relay(agents, request, urls)
    if _is_news(ledger, outcome := relayed(request.scope, answers)):
        ledger.insist(outcome)
    return answers


async def relay_missed(agents: Agents, ledger: JournalState, nodes: Mapping[str, Node]) -> None:
    """To those that answer again. Raises `Refused` for the journal."""
    for scope, missed in list(ledger.missed.items()):
        back = {name: node.url for name, node in nodes.items() if name in missed and node.reachable}
        if back and (said := ledger.freezes.get(scope)):
            request = FreezeRequest(scope, said["what"] == "freeze", said["who"], said["reason"])
            outcome = relayed(scope, await relay(agents, request, back), missed - set(back))
            if _is_news(ledger, outcome):
                ledger.append("audit", outcome)


def _is_news(ledger: JournalState, outcome: dict[str, Any]) -> bool:
    return bool(outcome["refused"]) or set(outcome["missed"]) != ledger.missed.get(outcome["scope"], set())


def freeze_directly(home: Home, request: FreezeRequest) -> list[dict[str, str]]:
    """Sends it to all agents from this process, with the home's certificate; answers as `relay`.

    Writes nothing: it is in no journal, and an agent that misses it does not get it later. Raises
    `ConfigError` where the home says neither who is asked nor by whom, `Refused` without the role for it.
    """

    async def send() -> list[dict[str, str]]:
        urls = {node.name: node.url for node in load_fleet(home).node}
        names = {url: name for name, url in urls.items()}
        try:
            tls_identity = TlsIdentity(home.trust)
        except (IdentityError, OSError) as error:
            raise ConfigError(str(error)) from None
        if why := tls_identity.may_only_look:
            raise Refused("read-only", f"nothing was frozen: {why}")
        agents = Agents(
            tls_identity.context,
            lambda url, tls: tls_identity.check(tls, names.get(url, "")),
            tls_identity.flaw,
        )
        try:
            return await relay(agents, request, urls)
        finally:
            await agents.close()

    return asyncio.run(send())


async def freeze(fleet: FleetState, scope: str, gate: Gate, *, frozen: bool) -> list[dict[str, str]]:
    """Relays a freeze or thaw to all agents; those that miss it get it when they answer again."""
    fleet.may_act()
    gates.check_meant(scope, gate)
    request = FreezeRequest(scope=scope, frozen=frozen, who=gate.who, reason=gate.reason)
    return await spread(fleet.agents, fleet.ledger, request, fleet.urls)
