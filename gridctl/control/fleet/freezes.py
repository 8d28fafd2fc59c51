"""Relay a freeze to the agents, from the controller or, if none can run, from any process."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence

from gridagent.wire import FreezeRequest
from gridctl.config.files import load_fleet
from gridctl.control.fleet.trust.tls import TlsIdentity
from gridctl.errors import ConfigError, Refused
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.fleet import Node
from gridctl.model.records import FreezeAudit, RelayAudit, given
from gridctl.ports.agents import AgentError, AgentRefused, Agents, HttpsTransport
from gridctl.trust import IdentityError


def frozen_scopes(state: JournalState, job: str, nodes: Iterable[Node | None]) -> set[str]:
    """Return which of "fleet" and the job are frozen, from this home or on one of these nodes."""
    frozen = {scope for node in nodes if node and node.status for scope in node.status.frozen}
    frozen |= {scope for scope, last in state.freezes.items() if last.what == "freeze"}
    return frozen & {"fleet", job}


async def relay(agents: Agents, request: FreezeRequest, urls: Mapping[str, str]) -> list[dict[str, str]]:
    """Send the request to all agents and return one {"node", "answer"} each.

    The answer is "ok", or why the agent did not accept or persist it. A "refused" key is added if the agent
    rejects this certificate, in which case retrying is useless.
    """

    async def send_to(name: str, url: str) -> dict[str, str]:
        try:
            reply = await agents.freeze(url, request)
        except AgentError as error:
            answer = {"node": name, "answer": str(error)}
            # Without a status the refusal is our own: a different peer answers at that address.
            final = isinstance(error, AgentRefused) and error.code == "forbidden" and error.status
            return {**answer, "refused": "forbidden"} if final else answer
        return {"node": name, "answer": "ok" if reply.durable else reply.text}

    return list(await asyncio.gather(*(send_to(name, url) for name, url in urls.items())))


def relay_record(
    scope: str, answers: Sequence[Mapping[str, str]], not_retried: Iterable[str] = ()
) -> RelayAudit:
    """Return the audit record of a relay. `not_retried` nodes missed it earlier and were not retried now."""
    refused = sorted(a["node"] for a in answers if "refused" in a)
    missed = {a["node"] for a in answers if a["answer"] != "ok"} - {*refused}
    return RelayAudit(what="relayed", scope=scope, missed=sorted(missed | {*not_retried}), refused=refused)


async def journal_and_relay(
    agents: Agents, state: JournalState, request: FreezeRequest, urls: Mapping[str, str]
) -> list[dict[str, str]]:
    """Journal a freeze or thaw and relay it. Raises `Refused` if a thaw cannot be journaled."""
    what = "freeze" if request.frozen else "thaw"
    record = FreezeAudit(what=what, scope=request.scope, who=request.who, reason=request.reason)
    if request.frozen:
        state.write_or_defer(record)
    else:
        state.write(record)
    answers = await relay(agents, request, urls)
    if _has_changed(state, outcome := relay_record(request.scope, answers)):
        state.write_or_defer(outcome)
    return answers


async def relay_missed(agents: Agents, state: JournalState, nodes: Mapping[str, Node]) -> None:
    """Resend missed freezes and thaws to nodes that are reachable again. Journal errors raise `Refused`."""
    for scope, missed in list(state.missed.items()):
        reachable_again = {
            name: node.url for name, node in nodes.items() if name in missed and node.reachable
        }
        if reachable_again and (record := state.freezes.get(scope)):
            request = FreezeRequest(scope, record.what == "freeze", given(record.who), given(record.reason))
            outcome = relay_record(
                scope, await relay(agents, request, reachable_again), missed - set(reachable_again)
            )
            if _has_changed(state, outcome):
                state.write(outcome)


def _has_changed(state: JournalState, outcome: RelayAudit) -> bool:
    return bool(outcome.refused) or set(outcome.missed) != state.missed.get(outcome.scope, set())


def freeze_directly(home: Home, request: FreezeRequest) -> list[dict[str, str]]:
    """Send a freeze to all agents from this process, with the home's certificate. Returns as `relay` does.

    Nothing is journaled, so an agent that misses the freeze does not get it later.

    Raises:
        ConfigError: the home has no usable fleet.toml or certificate.
        Refused: the certificate's role may not freeze.
    """

    async def send() -> list[dict[str, str]]:
        urls = {node.name: node.url for node in load_fleet(home).node}
        names = {url: name for name, url in urls.items()}
        try:
            tls_identity = TlsIdentity(home.trust)
        except (IdentityError, OSError) as error:
            raise ConfigError(str(error)) from error
        if why := tls_identity.read_only_reason:
            raise Refused("read-only", f"nothing was frozen: {why}")
        transport = HttpsTransport(
            tls_identity.context,
            lambda url, tls: tls_identity.check(tls, names.get(url, "")),
            tls_identity.certificate_problem,
        )
        agents = Agents(transport)
        try:
            return await relay(agents, request, urls)
        finally:
            await agents.close()

    return asyncio.run(send())
