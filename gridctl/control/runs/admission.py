"""Attest a node for one transfer, journal the verdict, and refuse if the policy says so."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.wire import Member, OpStatus
from gridagent.wire.attestation import TransferKey
from gridctl.control.fleet.state import FleetState
from gridctl.errors import Refused
from gridctl.journal.state import JournalState, open_incident
from gridctl.journal.trust import verdict_record
from gridctl.model.plans import Call
from gridctl.model.records import JUDGED
from gridctl.model.security.attestation import ATTESTATION_FAILED, NOT_ATTESTED, REFUSAL, Attestation
from gridctl.ports.agents import AgentUnreachable
from gridctl.runbook.attestation import KEY_S, Order, refusal_text
from gridctl.runbook.engine.calls import to_session

#: A wrong reference value fails a whole fleet, which must not page once for each node.
INCIDENTS_MAX = 16

Send = Callable[[Call], Awaitable[OpStatus]]


class Quoted(msgspec.Struct, frozen=True):
    """The result of an attesting call."""

    keys: list[str]
    verdict: Attestation


class _NotBound(Exception):
    """An end of the transfer cannot tie it to a key."""


async def admit_key(fleet: FleetState, node: str, offer: str, purpose: str, about: Mapping[str, str]) -> str:
    """Return the node's attestation over `offer`, to which keys will be wrapped. Raises `Refused`."""
    if fleet.policy.attestation_mode == "off":
        return NOT_ATTESTED
    try:
        keys = msgspec.convert([offer], list[TransferKey])
    except msgspec.ValidationError:
        raise Refused("version-skew", f"{node} offered an invalid key") from None
    quoted = await _quote(fleet, node, keys)
    _judge(fleet, quoted, purpose, about)
    return quoted.verdict.state


async def admit(fleet: FleetState, call: Call, send: Send, about: Mapping[str, str]) -> Quoted:
    """Carry out a plan's attesting call. Safe to repeat. Raises `Refused` or `AgentRefused`."""
    order = msgspec.convert(call.args, Order)
    if earlier := msgspec.convert(call.args.get("earlier"), Quoted | None, str_keys=True):
        quoted: Quoted = earlier  # a later quote cannot make up for one that failed
        if earlier.verdict.attested:
            quoted = await _quote(fleet, call.node, earlier.keys, earlier.verdict)
    elif order.pairs:
        quoted = await _bind(fleet, call, order, send)
    else:
        quoted = await _quote(fleet, call.node, [order.escrow] if order.escrow else [])
    _judge(fleet, quoted, order.purpose, about)
    return quoted


async def _bind(fleet: FleetState, call: Call, order: Order, send: Send) -> Quoted:
    """Quote the targets' keys, and have each source's agent accept no other."""

    async def ask(member: Member, kind: str, answer: Any, **args: str) -> Any:
        try:
            status = await send(
                to_session(member, kind, call.job, {"handover": order.handover, **args}, KEY_S)
            )
            if status.state == "done":
                return msgspec.convert(status.value, answer)
            why = status.error
        except (AgentUnreachable, msgspec.ValidationError) as error:
            why = str(error)
        raise _NotBound(f"the {member.role} on {member.node} cannot tie the transfer to a key: {why}")

    keys: list[str] = []
    try:
        keys = await asyncio.gather(*(ask(target, "handover.key", TransferKey) for _, target in order.pairs))
        await asyncio.gather(
            *(
                ask(source, "handover.pin", Any, target=target.session, key=key)
                for (source, target), key in zip(order.pairs, keys, strict=True)
            )
        )
    except _NotBound as error:
        if keys and fleet.policy.attestation_mode == "require":  # no other spare would fare better
            raise Refused("op-failed", str(error)) from None
        return Quoted(keys, Attestation(node=call.node, text=str(error)))
    return await _quote(fleet, call.node, keys)


async def _quote(fleet: FleetState, node: str, keys: list[str], since: Attestation | None = None) -> Quoted:
    return Quoted(keys, await fleet.attestor.attest(node, bytes.fromhex("".join(keys)), since))


def _judge(fleet: FleetState, quoted: Quoted, purpose: str, about: Mapping[str, str]) -> None:
    verdict, mode = quoted.verdict, fleet.policy.attestation_mode
    refused = mode == "require" and not verdict.attested
    outcome = "attested" if verdict.attested else "refused" if refused else "not attested, but allowed"
    text = f"{verdict.node} is {outcome} for {purpose}: {verdict.text}"
    audit = verdict_record(JUDGED, verdict)
    fleet.state.write(replace(audit, text=text, mode=mode, public_keys=quoted.keys, **about))
    if not verdict.attested and mode != "off":
        report(fleet.state, verdict.node, verdict.text)
    if refused:
        raise Refused(REFUSAL, refusal_text(verdict.node, verdict.text))


def report(state: JournalState, node: str, problem: str) -> None:
    """Open the node's incident, or give the open one its latest cause. Raises `Refused`."""
    known = {i.node: i for i in state.incidents.open() if i.kind == ATTESTATION_FAILED}
    title = f"{node} failed attestation: {problem}"
    if node not in known and len(known) >= INCIDENTS_MAX:
        node, title = "", "more nodes failed attestation: `gridctl attest status` lists them"
    if node not in known or known[node].title != title:
        name = known[node].id if node in known else state.new_id("i")
        open_incident(state, name, ATTESTATION_FAILED, node, "", title)
