"""Quarantine: who goes in, who is told, the ways out. The journal decides; agents learn it when they can."""

import asyncio
import contextlib
import secrets
import time
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from gridctl.assess.caps import DAY_S, HOUR_S
from gridctl.control.incidents.monitor import close_incident
from gridctl.control.runs.operations import order
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Node, at_work, state_of
from gridctl.model.maintenance import Case, Hardware, Maintenance, UpkeepWish
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.quarantine import hardware_of, not_replaced

if TYPE_CHECKING:
    from gridctl.control.controller import Controller

VERBS = ("list", "add", "return", "release")


class Warden:
    """One for each controller. Raises `Refused`."""

    def __init__(self, world: "Controller") -> None:
        self._world, self._book = world, world.ledger.upkeep
        self._marking: asyncio.Task[None] | None = None

    async def answer(self, verb: str, wish: UpkeepWish) -> Any:
        """The cases; to `return`, the maintenance that tests the node."""
        world, name, gate = self._world, wish.node, wish.gate
        if verb != "list":
            world.may_begin("fleet")
            gates.check_meant(name, gate)
            if not await world.look({name}) and name not in self._book.cases:
                raise Refused("unknown-node", f"the fleet has no node {name!r}; `gridctl nodes` lists them")
            if verb == "add":
                self.enter(name, gate.reason, gate.who)
                await self._mark([name])
            elif name not in self._book.cases:
                raise Refused("not-now", f"{name} is not in quarantine: see `gridctl quarantine list`")
            elif verb == "return":
                return await self._attempt(wish)
            else:
                self.release(name, f"untested: {gate.reason}", gate.who)
                await self._cordon(name, "released from quarantine, untested", quarantine=False)
        return list(self._book.cases.values())

    def hardware(self, name: str) -> Hardware:
        """As it was told last, perhaps to an earlier controller."""
        facts, node = self._world.ledger.facts.get(name, {}), self._world.nodes.get(name)
        told = {**facts.get("devices", {}), **self._world.devices.identities(name)}
        return hardware_of(node.status.serial if node and node.status else facts.get("serial", ""), told)

    def check_replaced(self, name: str, before: Hardware) -> None:
        if why := not_replaced(name, before, self.hardware(name), self._book.cases.values()):
            raise Refused("same-host", why)

    def enter(self, name: str, reason: str, who: str) -> None:
        """One that is in already keeps its ticket, its deadline and its attempts."""
        now_unix_s = time.time()
        case = self._book.cases.get(name) or Case(
            node=name,
            reason=reason,
            since_unix_s=now_unix_s,
            due_unix_s=now_unix_s + self._world.policy.quarantine.repair_h * HOUR_S,
            hardware=self.hardware(name),
            incidents=[self._ticket("quarantine", name, f"is in quarantine: {reason}")],
        )
        self._note(replace(case, reason=reason, test=""), "entered", reason, who)

    def release(self, name: str, why: str, who: str) -> None:
        """Its cordon stays."""
        if case := self._book.cases.get(name):
            self._note(case, "released", why, who)
            for incident in case.incidents:
                close_incident(self._world.ledger, incident, f"{name} is out of quarantine: {why}")

    async def turn(self) -> None:
        world, cases = self._world, self._book.cases
        if world.read_only:
            return
        for node in world.nodes.values():
            if node.name not in cases and (why := self._offence(node)):
                self.enter(node.name, why, POLICY)
        for case in list(cases.values()):
            if time.time() > case.due_unix_s and not case.incidents[1:]:
                why = f"is still in quarantine after its deadline ({case.incidents[0]}): {case.reason}"
                ticket = self._ticket("quarantine_overdue", case.node, why)
                self._note(replace(case, incidents=[*case.incidents, ticket]), "overdue", why, POLICY)
        if cases and (self._marking is None or self._marking.done()):
            self._marking = asyncio.create_task(self._mark(list(cases)))

    async def close(self) -> None:
        if self._marking:
            self._marking.cancel()
            await asyncio.gather(self._marking, return_exceptions=True)

    def _offence(self, node: Node) -> str:
        """Of a repeat offender that its ranks have left. An open one is taken out only under `auto`."""
        ledger, policy = self._world.ledger, self._world.policy
        faults = ledger.record.faults_since(node.name, time.time() - 30 * DAY_S)
        if len(faults) < policy.quarantine.faults_30d or not ledger.record.given_up(node.name):
            return ""
        out = state_of(node) == "cordoned" or (policy.auto and node.reachable)
        if not out or at_work(node) or faults[-1][0] < self._book.released_unix_s.get(node.name, 0.0):
            return ""
        if any(ledger.run(run).node == node.name for run in ledger.unended()):
            return ""
        return f"{len(faults)} faults in 30 days ({', '.join(sorted({its for _, its in faults}))})"

    async def _attempt(self, wish: UpkeepWish) -> Maintenance:
        """It is counted before it begins: no crash gives another."""
        world, name = self._world, wish.node
        made = await world.maintainer.plan_test(name, wish.terms.soak_s)
        if (case := self._book.cases.get(name)) is None:
            raise Refused("not-now", f"{name} was released just now")
        if wish.terms.work == "replace":
            self.check_replaced(name, case.hardware)
            case = replace(case, hardware=self.hardware(name), attempts=0)
        if case.attempts >= world.policy.quarantine.attempts_max:
            text = (
                f"{name} has had its {case.attempts} attempts with this hardware: replace some (--replaced)"
            )
            raise Refused("not-now", f"{text}, or answer for it (`gridctl quarantine release {name}`)")
        self._note(
            replace(case, attempts=case.attempts + 1, test=made.id),
            "attempt",
            wish.gate.reason,
            wish.gate.who,
        )
        return world.maintainer.confirm(world.maintainer.write(made, wish.gate.who), wish.gate)

    async def _mark(self, names: list[str]) -> None:
        for name in names:
            node, case = self._world.nodes.get(name), self._book.cases.get(name)
            if node and case and state_of(node) in ("ready", "cordoned"):
                await self._cordon(name, f"quarantine ({case.incidents[0]}): {case.reason}", quarantine=True)

    async def _cordon(self, name: str, reason: str, *, quarantine: bool) -> None:
        """As far as it can be told: a mark is tried again in the next turn, and ends with the cordon."""
        if node := self._world.nodes.get(name):
            with contextlib.suppress(GridctlError):
                self._world.may_begin("fleet")
                args = {"reason": reason, "quarantine": quarantine}
                await order(self._world, to_node(node, "node.cordon", "", args), POLICY)
                await self._world.look({name})

    def _ticket(self, kind: str, name: str, what: str) -> str:
        """An incident, so that notify.toml routes it, escalates it and tells its end."""
        ticket, serial = f"i-{secrets.token_hex(4)}", self.hardware(name).get("chassis", "unknown")
        about = {"incident": ticket, "state": "open", "kind": kind, "node": name, "job": ""}
        self._world.ledger.append("incident", {**about, "title": f"{name} (serial {serial}) {what}"})
        return ticket

    def _note(self, case: Case, state: str, why: str, who: str) -> None:
        about = {"what": "quarantine", "node": case.node, "incident": case.incidents[0], "who": who}
        kept = None if state == "released" else msgspec.to_builtins(case)
        self._world.ledger.append("audit", {**about, "state": state, "text": f"{state}: {why}", "case": kept})
