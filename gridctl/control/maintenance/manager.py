"""Maintenances: what people ask about them, and whose turn it is. What happens to one node is in node.py."""

import asyncio
import secrets
import time
from collections import Counter
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from gridctl.control.maintenance.node import Visitor
from gridctl.errors import Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import at_work, several
from gridctl.model.hostlist import compress, expand
from gridctl.model.maintenance import ACTIVE, OUT, Maintenance, Terms, UpkeepWish, Visit
from gridctl.model.plans import Gate
from gridctl.ports.slurm.shapes import SlurmAway
from gridctl.runbook import maintenance
from gridctl.runbook.engine import gates
from gridctl.runbook.maintenance import Scene

if TYPE_CHECKING:
    from gridctl.control.controller import Controller

#: Verb -> the states in which it can be asked for, and the one that it leads to.
_STEERS = {
    "pause": (("scheduled", "running"), "paused"),
    "resume": (("paused",), "scheduled"),
    "cancel": (("scheduled", "running", "paused"), "ending"),
}
VERBS = ("list", "show", "plan", "replan", "apply", "done", *_STEERS)


class Maintainer:
    """One for each controller. Raises `Refused`. All that it must remember is in the journal."""

    def __init__(self, world: "Controller") -> None:
        self._world, self._all = world, world.ledger.upkeep.maintenances
        self._visitors: dict[tuple[str, str], Visitor] = {}  #: by maintenance and node
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}

    async def answer(self, verb: str, wish: UpkeepWish) -> Any:
        """To one of `VERBS`: the maintenance as it is then, or all."""
        world, gate = self._world, wish.gate
        if verb == "list":
            return list(self._all.values())
        if verb != "plan" and wish.id not in self._all:
            raise Refused(
                "unknown-maintenance", f"there is no maintenance {wish.id}: `gridctl maintain list`"
            )
        if verb in ("plan", "replan"):
            await world.survey(set())
            terms = self._rest(self._all[wish.id], wish.terms) if verb == "replan" else wish.terms
            return self.write(self._plan(terms, await self.scene(), wish.id), gate.who)
        its = self._all[wish.id]
        if verb != "show":
            world.may_act() if verb in ("pause", "cancel") else world.may_begin("fleet")
            gates.check_meant(wish.node or its.id, gate)
        if verb == "apply":
            if gate.digest != its.digest:
                raise Refused("wrong-digest", f"what was confirmed is not {its.id}: look at it again")
            self.confirm(its, gate)
        elif verb == "done":
            await self._done(its, wish)
        elif verb in _STEERS:
            if its.state not in _STEERS[verb][0]:
                raise Refused("not-now", f"{its.id} is {its.state}: there is nothing to {verb}")
            self.note(its, _STEERS[verb][1], f"{verb} by {gate.who}: {gate.reason}", gate.who)
        its = self._all[wish.id]
        active = (one for one in self._all.values() if one.state in ACTIVE)
        out = several(visit.node for one in active for visit in one.visits if visit.phase in OUT)
        return replace(its, visits=[self._shown(its, visit, out) for visit in its.visits])

    async def scene(self) -> Scene:
        """With Slurm as it is now: nothing is done to a node while nobody can say who else has it."""
        world, access = self._world, self._world.fleet.slurm
        try:
            jobs = await world.scheduler.slurm().jobs() if access else []
            seen = await world.scheduler.look()
        except SlurmAway as error:
            raise Refused("slurm-away", str(error)) from None
        ledger, holds = world.ledger, bool(access and access.spare_job)
        return Scene(
            time.time(),
            dict(world.nodes),
            world.policy,
            ledger.saved,
            ledger.incidents.open(),
            seen,
            jobs,
            holds,
        )

    async def plan_test(self, name: str, soak_s: float) -> Maintenance:
        """Of the acceptance test alone, for a node that can take it now."""
        scene, hours = await self.scene(), int(soak_s / 3600) + 2
        terms = Terms(nodes=name, window=f"now+{hours}h", work="none", soak_s=soak_s, deferred=False)
        made = self._plan(terms, scene)
        if why := "ranks train on it" if at_work(scene.nodes[name]) else made.visits[0].why:
            raise Refused("not-idle", f"{name} cannot be tested: {why}")
        return made

    def write(self, made: Maintenance, who: str) -> Maintenance:
        nodes = compress(visit.node for visit in made.visits)
        self.note(made, "planned", f"{nodes} in {made.terms.window}", who, maintenance=made)
        return made

    def confirm(self, its: Maintenance, gate: Gate) -> Maintenance:
        """From now on it needs nobody."""
        if its.state != "planned":
            raise Refused("used-plan", f"{its.id} is {its.state}: `gridctl maintain replan {its.id}`")
        if time.time() + its.terms.visit_s > its.end_unix_s:
            raise Refused(
                "expired-plan", f"its window is over: `gridctl maintain replan {its.id} --window ...`"
            )
        old = self._all.get(its.replaces)
        if old and (
            begun := {visit.node for visit in its.visits} & {v.node for v in old.visits} - _open(old)
        ):
            raise Refused("stale-plan", f"{old.id} has come to {compress(begun)} since: pause it, and replan")
        maintenance.overlaps(its, [other for other in self._all.values() if other is not old])
        if old and old.state in ACTIVE:
            self.note(old, "ending", f"{its.id} takes its place", gate.who)
        self.note(its, "scheduled", f"confirmed by {gate.who}: {gate.reason}", gate.who, gate=gate)
        return self._all[its.id]

    def note(self, its: Maintenance, state: str, why: str, who: str = POLICY, **more: Any) -> None:
        """Puts it into another state."""
        said = {"what": "maintenance", "id": its.id, "state": state, "who": who, "why": why}
        self._world.ledger.append("audit", {**said, "text": f"{its.id}: {why}", **msgspec.to_builtins(more)})

    async def turn(self) -> None:
        """Waits for nobody."""
        self._tasks = {key: task for key, task in self._tasks.items() if not task.done()}
        for name in [
            its.id for its in self._all.values() if its.state in ACTIVE and not self._world.read_only
        ]:
            self._by_the_clock(self._all[name])
            its = self._all[name]
            for visit in its.visits:
                if visit.phase in OUT:
                    self._begin(its, visit)
            if its.state == "running":
                self._admit(its)
            self._end_if_over(its)

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _plan(self, terms: Terms, scene: Scene, replaces: str = "") -> Maintenance:
        others = [its for its in self._all.values() if its.id != replaces]
        return maintenance.plan(f"m-{secrets.token_hex(4)}", terms, scene, others, replaces)

    def _rest(self, its: Maintenance, terms: Terms) -> Terms:
        if not (left := _open(its)):
            raise Refused("nothing-to-move", f"no node of {its.id} is left to do")
        return replace(terms, nodes=compress(left.intersection(expand(its.terms.nodes))))

    async def _done(self, its: Maintenance, wish: UpkeepWish) -> None:
        await self._world.look({wish.node})
        visit = next((one for one in self._all[its.id].visits if one.node == wish.node), None)
        if visit is None or visit.phase != "working" or visit.work not in ("repair", "replace"):
            raise Refused("not-now", f"{its.id} does not wait for anybody's work on {wish.node}")
        if visit.work == "replace":
            self._world.warden.check_replaced(visit.node, visit.hardware)
        self._visitor(its, visit).go("testing", f"{wish.gate.who} has done the work: {wish.gate.reason}")

    def _by_the_clock(self, its: Maintenance) -> None:
        world, now_unix_s = self._world, time.time()
        if its.state != "ending" and now_unix_s + its.terms.visit_s > its.end_unix_s:
            if now_unix_s > its.end_unix_s or not any(visit.phase in OUT for visit in its.visits):
                self.note(its, "ending", "the window has no time left")
        elif its.state == "scheduled" and now_unix_s >= its.start_unix_s:
            scene = Scene(now_unix_s, world.nodes, world.policy, incidents=world.ledger.incidents.open())
            known = maintenance.pending(self._all.values()) | {visit.node for visit in its.visits}
            put_off = sorted(maintenance.deferred(scene, its.terms).values(), key=lambda pair: pair[0])
            self.note(
                its, "running", "its window is open", adopted=[v for _, v in put_off if v.node not in known]
            )

    def _admit(self, its: Maintenance) -> None:
        """One that has had to wait lets the others go first. A node in quarantine counts in no limit."""
        active = (one for one in self._all.values() if one.state in ACTIVE)
        busy = [
            (one.terms, v)
            for one in active
            for v in one.visits
            if v.phase in OUT or (one.id, v.node) in self._tasks
        ]
        taken, cases = {visit.node for _, visit in busy}, self._world.ledger.upkeep.cases
        busy = [(terms, visit) for terms, visit in busy if not (terms.work == "none" and visit.node in cases)]
        limits = [its.terms, *(terms for terms, _ in busy)]
        room, per_rack = min(t.max_parallel for t in limits) - len(busy), min(t.per_rack for t in limits)
        racks = Counter(visit.rack for _, visit in busy)
        waiting = [visit for visit in its.visits if visit.phase == "waiting" and visit.node not in taken]
        for visit in sorted(waiting, key=lambda one: self._visitor(its, one).tries):
            fits = (room > 0 and racks[visit.rack] < per_rack) or (
                visit.work == "none" and visit.node in cases
            )
            if fits and self._begin(its, visit):
                racks[visit.rack] += 1
                room -= 1

    def _end_if_over(self, its: Maintenance) -> None:
        phases = Counter(visit.phase for visit in its.visits)
        if any(name == its.id for name, _ in self._tasks) or phases.keys() & OUT:
            return
        if phases["waiting"] and its.state != "ending":
            return
        for visit in its.visits:
            if (
                (visitor := self._visitors.pop((its.id, visit.node), None))
                and visit.phase == "waiting"
                and visitor.why
            ):
                visitor.go("left", visitor.why)
        through = all(
            visit.phase == ("quarantined" if visit.work == "evict" else "renewed") for visit in its.visits
        )
        why = f"{phases['renewed']} of {len(its.visits)} renewed" + f"; {its.why}" * (its.state != "running")
        self.note(its, "done" if through else "ended", why)

    def _begin(self, its: Maintenance, visit: Visit) -> bool:
        visitor = self._visitor(its, visit)
        if due := (its.id, visit.node) not in self._tasks and time.monotonic() >= visitor.again_s:
            self._tasks[its.id, visit.node] = asyncio.create_task(visitor.walk())
        return due

    def _visitor(self, its: Maintenance, visit: Visit) -> Visitor:
        if (key := (its.id, visit.node)) not in self._visitors:
            self._visitors[key] = Visitor(self._world, *key)
        return self._visitors[key]

    def _shown(self, its: Maintenance, visit: Visit, out: str) -> Visit:
        visitor = self._visitors.get((its.id, visit.node))
        queued = (its.state, visit.phase) == ("running", "waiting") and out
        why = (visitor and visitor.why) or visit.why or (f"after {out}" if queued else "")
        return replace(visit, why=why)


def _open(its: Maintenance) -> set[str]:
    """Its nodes that nothing was done to."""
    return {visit.node for visit in its.visits if visit.phase in ("waiting", "left")}
