"""Answers what is asked about checkpoints; beside that it removes old ones and, where armed, restores."""

import asyncio
import logging
import time
from collections import defaultdict
from typing import Any

from msgspec.structs import replace

from gridagent.wire import Item
from gridctl.assess.checkpoints import differences, named, objection, removals
from gridctl.control.checkpoints import restore
from gridctl.control.checkpoints.listing import catalog_of, note
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.operations import operate_all
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import POLICY
from gridctl.model.checkpoints import Catalog, Checkpoint, Difference, Removal, Wish
from gridctl.model.fleet import at_work, jobs, several
from gridctl.model.plans import Gate
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node
from gridctl.trust.escrow import Escrow

VERBS = ("ls", "show", "diff", "verify", "restore", "pin", "unpin", "gc", "rotate", "retire")
#: Between two surveys of a job lies at least this, and so many times what the last has taken.
_REST_S, _REST_FACTOR = 2.0, 10
_DROP_S = 600.0

log = logging.getLogger("gridctl.control")


class CheckpointManager:
    """One for each controller. Raises `Refused`."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        #: By job: none is removed while one is restored or pinned, and nobody restores beside another.
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._tending: dict[str, asyncio.Task[None]] = {}
        self._tended: dict[str, set[tuple[str, int]]] = {}

    async def answer(self, verb: str, wish: Wish) -> Any:
        """To one of `VERBS`."""
        match verb:
            case "ls":
                await self._fleet.survey(set())
                found = await catalog_of(self._fleet, wish.name)
                meant = [its for its in found.checkpoints if its.is_called(wish.name or its.job)]
                return replace(found, checkpoints=[replace(its, copies=[]) for its in meant])
            case "show":
                return await self._one(wish.name)
            case "diff":
                return await self._diff(await self._one(wish.name), await self._one(wish.other))
            case "verify":
                return await restore.verify(self._fleet, wish)
            case "rotate" | "retire":
                return await self._keys(verb, wish)
        async with self._locks[wish.name.partition("@")[0]]:
            if verb == "gc":
                return await self._gc(wish)
            if verb in ("pin", "unpin"):
                return await self._pin(verb, wish)
            return await restore.restore(self._fleet, wish)

    async def turn(self) -> None:
        """Looks after each job that has written a checkpoint since, or has begun to wait for one."""
        news = defaultdict(set)
        for node in self._fleet.nodes.values():
            for rank in node.status.ranks if node.status else []:
                if (its := rank.protection).saving:
                    news[rank.job].add((rank.session, its.saving.step + its.saving.missed))
                elif its.resuming:
                    news[rank.job].add((rank.session, -1))
        for job, told in news.items():
            if told != self._tended.get(job) and job not in self._tending and not self._fleet.read_only:
                self._tended[job], self._tending[job] = told, asyncio.create_task(self._tend(job))

    async def close(self) -> None:
        for task in self._tending.values():
            task.cancel()
        await asyncio.gather(*self._tending.values(), return_exceptions=True)

    async def _tend(self, name: str) -> None:
        fleet, took_s = self._fleet, 0.0
        try:
            async with self._locks[name]:
                began_s = time.monotonic()
                catalog = await catalog_of(fleet, name)
                took_s = time.monotonic() - began_s
                await self._restore_if_armed(name, catalog)
                ours = [its for its in catalog.checkpoints if its.series in fleet.ledger.marks.rewinds]
                await self._remove(catalog, removals(replace(catalog, checkpoints=ours)), POLICY)
        except Exception as error:
            log.warning("checkpoints of %s: %s", name, error, exc_info=not isinstance(error, GridctlError))
        await asyncio.sleep(max(_REST_S, _REST_FACTOR * took_s))
        del self._tending[name]

    async def _restore_if_armed(self, name: str, catalog: Catalog) -> None:
        """Once, and the newest alone: to give up more steps is a person's choice."""
        fleet, marks = self._fleet, self._fleet.ledger.marks
        job = next((its for its in jobs(fleet.nodes.values()) if its.name == name), None)
        if not (fleet.policy.auto and job and job.state == "resuming") or job.ranks[0].session in marks.asked:
            return
        whole = [c for c in named(catalog, name) if not c.abandoned and (c.id in marks.seen or c.tiers)]
        if whole and not objection(whole[0], name):
            await restore.restore(
                fleet, Wish(name=whole[0].id, gate=Gate(who=POLICY, reason="auto", yes=True))
            )

    async def _one(self, name: str) -> Checkpoint:
        found = named(await catalog_of(self._fleet, name), name)
        return next((its for its in found if not objection(its, name)), found[0])

    async def _diff(self, old: Checkpoint, new: Checkpoint) -> list[Difference]:
        if old.shards[0].order.hash != new.shards[0].order.hash:
            raise Refused("not-possible", "their series have different hashes, so digests say nothing")
        was, now = ({**its.shards[0].facts, "world_size": str(its.world_size)} for its in (old, new))
        changed = sorted({name for name, _ in was.items() ^ now.items()})
        facts = [
            Difference(n, "provenance", f"{was.get(n, '-'):.16} -> {now.get(n, '-'):.16}") for n in changed
        ]
        return [*facts, *differences(await self._items(old), await self._items(new))]

    async def _items(self, its: Checkpoint) -> list[list[Item]]:
        if its.state == "incomplete":
            raise Refused("not-now", f"{its.id} is incomplete: {its.why}")
        nearest = {copy.shard.rank: copy for copy in reversed(its.copies)}
        nodes, agents = self._fleet.nodes, self._fleet.agents
        return [
            await agents.items(nodes[c.holder].url, c.tier, c.shard.path) for _, c in sorted(nearest.items())
        ]

    def _audit(self, what: str, name: str, gate: Gate | None, text: str, **more: Any) -> None:
        if gate is None:
            raise Refused("not-confirmed", f"{what} needs a name and a reason")
        gates.check_meant(name.partition("@")[0], gate)
        said = {"what": what, "id": name, "who": gate.who, "reason": gate.reason}
        self._fleet.ledger.append("audit", {**said, **more, "text": f"{text}: {gate.reason}"})

    async def _pin(self, verb: str, wish: Wish) -> Checkpoint:
        self._fleet.may_act()
        its = await self._one(wish.name)
        self._check_ours(its)
        if verb == "pin" and all(copy.tier == "memory" for copy in its.copies):
            raise Refused("not-now", f"{its.id} is in memory alone, where newer ones push it out")
        self._audit(f"checkpoint-{verb}", its.id, wish.gate, its.id)
        return await self._one(its.id)

    def _check_ours(self, its: Checkpoint) -> None:
        if its.shards[0].order.escrow not in Escrow(self._fleet.home.trust, its.tenant).generations:
            text = "the home that has started its checkpoints: pins and verdicts are in that one's journal"
            raise Refused("no-key", f"{its.id} is kept by {text}")

    async def _gc(self, wish: Wish) -> list[Removal]:
        if "@" in wish.name:
            raise Refused(
                "bad-request", "gc is of a job, not of one checkpoint: leave out what follows the @"
            )
        catalog = await catalog_of(self._fleet, wish.name)
        named(catalog, wish.name)
        for its in catalog.checkpoints:
            self._check_ours(its)
        found = removals(catalog, wish.keep)
        if wish.gate is not None:
            self._fleet.may_begin(wish.name)
            self._audit("checkpoint-gc", wish.name, wish.gate, f"{len(found)} copies of {wish.name}")
            await self._remove(catalog, found, wish.gate.who)
        return found

    async def _remove(self, catalog: Catalog, found: list[Removal], who: str) -> None:
        if not found:
            return
        fleet, job = self._fleet, catalog.checkpoints[0].job
        fleet.may_begin(job)
        told: dict[str, dict[str, list[str]]] = defaultdict(dict)
        for its in found:
            for holder in its.holders:
                told[holder].setdefault(its.tier, []).append(its.checkpoint)
        calls = [
            to_node(fleet.nodes[name], "checkpoint.drop", job, {"job": job, "checkpoints": tiers}, _DROP_S)
            for name, tiers in told.items()
        ]
        await operate_all(fleet, calls, who)
        gone = {(its.checkpoint, tier) for its in found for tier in (its.tier, "memory")}
        for one in catalog.checkpoints:
            if one.id in fleet.ledger.marks.seen and all((one.id, copy.tier) in gone for copy in one.copies):
                note(fleet, one, "removed", who=who)

    async def _keys(self, verb: str, wish: Wish) -> list[str]:
        """What is still under older keys of the tenant: jobs after `rotate`, checkpoints for `retire`."""
        fleet, tenant = self._fleet, wish.name
        nodes, catalog = await fleet.survey(set()), await catalog_of(fleet, "")
        escrow = Escrow(fleet.home.trust, tenant)
        if not escrow.generations:
            raise Refused("unknown-tenant", f"there is no {escrow.path}: `gridctl checkpoint start` makes it")
        old = [
            key
            for key in list(escrow.generations)[: None if verb == "rotate" else -1]
            if escrow.generations[key]
        ]
        ranks = (rank for node in nodes.values() for rank in at_work(node))
        writing = sorted(
            {r.job for r in ranks if r.protection.saving and r.protection.saving.order.escrow in old}
        )
        if verb == "retire" and writing:
            raise Refused(
                "not-now",
                f"{several(writing)} still writes under an older key: `gridctl checkpoint start JOB`",
            )
        if wish.gate is not None:
            fleet.may_begin("fleet")
            self._audit(f"key-{verb}", tenant, wish.gate, f"escrow of tenant {tenant}", keys=old)
            (escrow.rotate if verb == "rotate" else escrow.retire)()
            if verb == "retire":  # only now: until the file is written the keys open what they did
                self._audit("key-retired", tenant, wish.gate, f"{len(old)} keys are destroyed", keys=old)
        under = [its for its in catalog.checkpoints if any(shard.order.escrow in old for shard in its.shards)]
        closed = [f"{its.id} ({its.kept or its.state})" for its in under]
        return writing if verb == "rotate" else [*closed, *(f"perhaps more: {why}" for why in catalog.blind)]
