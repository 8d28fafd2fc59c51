"""Serve `gridctl checkpoint` requests, remove old checkpoints, and restore automatically if armed."""

import asyncio
import logging
import time
from collections import defaultdict
from typing import Any

from msgspec.structs import replace

from gridagent.plural import plural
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
#: Pause between two listings of a job: at least `_REST_S`, and `_REST_FACTOR` times the last one's duration.
_REST_S, _REST_FACTOR = 2.0, 10
_DROP_S = 600.0

log = logging.getLogger("gridctl.control")


class CheckpointManager:
    """One per controller. Its methods raise `Refused`."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        #: Per job: serializes removing, restoring and pinning.
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._tending: dict[str, asyncio.Task[None]] = {}
        self._tended: dict[str, set[tuple[str, int]]] = {}

    async def answer(self, verb: str, wish: Wish) -> Any:
        """Handle one of `VERBS`."""
        match verb:
            case "ls":
                await self._fleet.survey(set())
                found = await catalog_of(self._fleet, wish.name)
                matching = [c for c in found.checkpoints if c.is_called(wish.name or c.job)]
                return replace(found, checkpoints=[replace(c, copies=[]) for c in matching])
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
        """Start a task for each job that has written a new checkpoint or begun to wait for one."""
        progress = defaultdict(set)
        for node in self._fleet.nodes.values():
            for rank in node.status.ranks if node.status else []:
                if (protection := rank.protection).saving:
                    progress[rank.job].add((rank.session, protection.saving.step + protection.saving.missed))
                elif protection.resuming:
                    progress[rank.job].add((rank.session, -1))
        for job, latest in progress.items():
            if latest != self._tended.get(job) and job not in self._tending and not self._fleet.read_only:
                self._tended[job], self._tending[job] = latest, asyncio.create_task(self._tend(job))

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
                ours = [c for c in catalog.checkpoints if c.series in fleet.ledger.marks.rewinds]
                await self._remove(catalog, removals(replace(catalog, checkpoints=ours)), POLICY)
        except Exception as error:
            log.warning("checkpoints of %s: %s", name, error, exc_info=not isinstance(error, GridctlError))
        await asyncio.sleep(max(_REST_S, _REST_FACTOR * took_s))
        del self._tending[name]

    async def _restore_if_armed(self, name: str, catalog: Catalog) -> None:
        """Restore once, and only the newest checkpoint: losing more steps is an operator's decision."""
        fleet, marks = self._fleet, self._fleet.ledger.marks
        job = next((j for j in jobs(fleet.nodes.values()) if j.name == name), None)
        if not (fleet.policy.auto and job and job.state == "resuming") or job.ranks[0].session in marks.asked:
            return
        complete = [c for c in named(catalog, name) if not c.abandoned and (c.id in marks.seen or c.tiers)]
        if complete and not objection(complete[0], name):
            await restore.restore(
                fleet, Wish(name=complete[0].id, gate=Gate(who=POLICY, reason="auto", yes=True))
            )

    async def _one(self, name: str) -> Checkpoint:
        found = named(await catalog_of(self._fleet, name), name)
        return next((c for c in found if not objection(c, name)), found[0])

    async def _diff(self, old: Checkpoint, new: Checkpoint) -> list[Difference]:
        if old.shards[0].order.hash != new.shards[0].order.hash:
            raise Refused("not-possible", "cannot compare: the two series use different hash functions")
        was, now = ({**c.shards[0].facts, "world_size": str(c.world_size)} for c in (old, new))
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
        record = {"what": what, "id": name, "who": gate.who, "reason": gate.reason}
        self._fleet.ledger.append("audit", {**record, **more, "text": f"{text}: {gate.reason}"})

    async def _pin(self, verb: str, wish: Wish) -> Checkpoint:
        self._fleet.may_act()
        checkpoint = await self._one(wish.name)
        self._check_ours(checkpoint)
        if verb == "pin" and all(copy.tier == "memory" for copy in checkpoint.copies):
            raise Refused(
                "not-now", f"cannot pin {checkpoint.id}: it is only in memory, where newer ones evict it"
            )
        self._audit(f"checkpoint-{verb}", checkpoint.id, wish.gate, checkpoint.id)
        return await self._one(checkpoint.id)

    def _check_ours(self, its: Checkpoint) -> None:
        if its.shards[0].order.escrow not in Escrow(self._fleet.home.trust, its.tenant).generations:
            text = "the home that started these checkpoints; its journal holds the pins and verdicts"
            raise Refused("no-key", f"{its.id} is managed by {text}")

    async def _gc(self, wish: Wish) -> list[Removal]:
        if "@" in wish.name:
            raise Refused("bad-request", "gc takes a job, not a checkpoint: omit the @ and what follows it")
        catalog = await catalog_of(self._fleet, wish.name)
        named(catalog, wish.name)
        for checkpoint in catalog.checkpoints:
            self._check_ours(checkpoint)
        found = removals(catalog, wish.keep)
        if wish.gate is not None:
            self._fleet.may_begin(wish.name)
            text = f"{plural(len(found), 'copy', 'copies')} of {wish.name}"
            self._audit("checkpoint-gc", wish.name, wish.gate, text)
            await self._remove(catalog, found, wish.gate.who)
        return found

    async def _remove(self, catalog: Catalog, found: list[Removal], who: str) -> None:
        if not found:
            return
        fleet, job = self._fleet, catalog.checkpoints[0].job
        fleet.may_begin(job)
        drops: dict[str, dict[str, list[str]]] = defaultdict(dict)
        for removal in found:
            for holder in removal.holders:
                drops[holder].setdefault(removal.tier, []).append(removal.checkpoint)
        calls = [
            to_node(fleet.nodes[name], "checkpoint.drop", job, {"job": job, "checkpoints": tiers}, _DROP_S)
            for name, tiers in drops.items()
        ]
        await operate_all(fleet, calls, who)
        gone = {(removal.checkpoint, tier) for removal in found for tier in (removal.tier, "memory")}
        for checkpoint in catalog.checkpoints:
            if checkpoint.id in fleet.ledger.marks.seen and all(
                (checkpoint.id, copy.tier) in gone for copy in checkpoint.copies
            ):
                note(fleet, checkpoint, "removed", who=who)

    async def _keys(self, verb: str, wish: Wish) -> list[str]:
        """Rotate or retire a tenant's keys; return the jobs (rotate) or checkpoints (retire) on old keys."""
        fleet, tenant = self._fleet, wish.name
        nodes, catalog = await fleet.survey(set()), await catalog_of(fleet, "")
        escrow = Escrow(fleet.home.trust, tenant)
        if not escrow.generations:
            raise Refused("unknown-tenant", f"{escrow.path} not found; `gridctl checkpoint start` creates it")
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
                f"an older key is still in use by {several(writing)}; run `gridctl checkpoint start JOB`",
            )
        if wish.gate is not None:
            fleet.may_begin("fleet")
            self._audit(f"key-{verb}", tenant, wish.gate, f"escrow of tenant {tenant}", keys=old)
            (escrow.rotate if verb == "rotate" else escrow.retire)()
            if verb == "retire":  # only now: the keys still work until the file is written
                self._audit(
                    "key-retired", tenant, wish.gate, f"{plural(len(old), 'key')} destroyed", keys=old
                )
        under = [c for c in catalog.checkpoints if any(shard.order.escrow in old for shard in c.shards)]
        closed = [f"{c.id} ({c.kept or c.state})" for c in under]
        return writing if verb == "rotate" else [*closed, *(f"possibly more: {why}" for why in catalog.blind)]
