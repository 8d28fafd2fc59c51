"""A checkpoint is tried: in a sandbox, or by the ranks that are to go on from it. All raise `Refused`."""

import asyncio
import contextlib
import math
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.wire import Release, Resume, Schedule, Terms, Vitals, plain
from gridctl.assess.checkpoints import magnitude, may_retry, named, nonsense, objection, schedule_of
from gridctl.control.checkpoints.listing import catalog_of, note
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.operations import operate, operate_all
from gridctl.errors import Refused
from gridctl.model.checkpoints import Checkpoint, Trial, Wish
from gridctl.model.fleet import Job, Node, at_work, jobs, ranks_of, several, state_of
from gridctl.model.plans import Call, Gate
from gridctl.rules.rulings import limits
from gridctl.runbook import checkpointing
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node, to_session
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.selection import members_of, refuse_if_fatal, status_of
from gridctl.trust.escrow import Escrow

#: Reading one may take so long, and a second for each so many bytes; so long its keys hold.
_READ_S, _READ_BYTES, _READ_S_MAX = 600.0, 20e6, 3600.0
_PROBE_S = 600.0
_TRIES_MAX = 8


async def verify(fleet: FleetState, wish: Wish) -> list[Trial]:
    """The one that is named, or a job's newest that is whole or has been."""
    nodes = await fleet.survey({wish.other})
    catalog, marks = await catalog_of(fleet, wish.name), fleet.ledger.marks
    found = named(catalog, wish.name)
    its = next(
        (c for c in found if (c.state != "incomplete" or c.id in marks.seen) and not c.abandoned), found[0]
    )
    if why := objection(its, wish.name, force=may_retry(its, marks)):
        return [Trial(its.id, "failed", why, notes=catalog.blind)]
    if wish.gate is None:
        raise Refused("not-confirmed", "keys are released in somebody's name")
    node = _sandbox(its, wish.other, nodes)
    _check(fleet, [node], its.job)
    if its.job in marks.reading:
        raise Refused("busy", f"{marks.reading[its.job]} is being verified: wait for that")
    marks.reading[its.job] = its.id
    try:
        call = await _released(fleet, its, node, its.tenant, wish.gate, "verify")
        vitals = msgspec.convert(await operate(fleet, call, wish.gate.who), list[Vitals])
    except Refused as error:
        trial, vitals = _failed(its, error), []
    else:
        trial = _judged(fleet, its, vitals)
    finally:
        del marks.reading[its.job]
    _note(fleet, its, trial, vitals, [node.name])
    return [trial]


def _sandbox(its: Checkpoint, wanted: str, nodes: Mapping[str, Node]) -> Node:
    """An idle node. Beside a rank on a GPU it might take the memory that this needs next."""
    if wanted:
        if wanted not in nodes:
            raise Refused("unknown-node", f"the fleet has no node {wanted!r}; `gridctl nodes` lists them")
        return nodes[wanted]

    def used(node: Node) -> bool:
        return bool(at_work(node)) or any(spare.state != "parked" for spare in status_of(node).spares)

    ready = sorted((n for n in nodes.values() if state_of(n) == "ready"), key=lambda n: (used(n), n.name))
    if not ready or (used(ready[0]) and "gpu" in its.shards[0].facts):
        raise Refused("not-idle", "no node is idle, and the sandbox needs a GPU: name one with --on")
    return ready[0]


async def restore(fleet: FleetState, wish: Wish) -> list[Trial]:
    """All that were tried or passed over; the last is the one restored, if any is."""
    nodes = await fleet.survey(set())
    catalog = await catalog_of(fleet, wish.name)
    found = named(catalog, wish.name)
    if wish.force and "@" not in wish.name:
        raise Refused("bad-request", "--force is for one checkpoint: name it, as JOB@STEP")
    job = _waiting(wish.other or found[0].job, nodes)
    objections = {its.id: objection(its, wish.name, force=wish.force) for its in found}
    turns = [its for its in found if not objections[its.id]][:_TRIES_MAX]
    _check_nothing_is_hidden(fleet, found, turns, catalog.blind)
    if wish.gate is None:
        roles = {its.id: "fallback" if at else "first" for at, its in enumerate(turns)}
        return [
            Trial(c.id, roles.get(c.id, "passed over"), objections[c.id] or c.why, "", catalog.blind)
            for c in found
        ]
    gates.check_meant(job.name, wish.gate)
    _check(fleet, [nodes[name] for name in {rank.node for rank in job.ranks}], job.name)
    epochs = [rank.epoch for node in nodes.values() for rank in ranks_of(node) if rank.job == job.name]
    epochs += [its.epoch for its in catalog.checkpoints]
    epochs += [epoch + 1 for _, epoch, _ in fleet.ledger.marks.rewinds.get(found[0].series, [])]
    schedule = schedule_of([its for its in catalog.checkpoints if its.series == found[0].series])
    run, trials = _Restore(fleet, job, nodes, wish.gate, max(epochs) + 1, schedule), []
    await fleet.take_lease(run.name)
    try:
        run.audit("begun", wish.name)
        for its in found:
            if its not in turns:
                trials.append(Trial(its.id, "passed over", objections[its.id] or "too many have failed"))
                continue
            trials.append(await run.attempt(its, force=wish.force))
            if trials[-1].outcome == "restored":
                return trials
        run.audit("failed", wish.name)
    finally:
        await fleet.lease.drop(run.name)
    return trials


def _check_nothing_is_hidden(
    fleet: FleetState, found: list[Checkpoint], turns: list[Checkpoint], blind: list[str]
) -> None:
    """Unreachable is not lost. The very last one may just have been cut off by the job's end."""
    newer = found[: found.index(turns[0])] if turns and blind else []
    hidden = [its for its in newer if its.state == "incomplete" and not its.abandoned]
    if len(hidden) > 1 or (hidden and hidden[0].id in fleet.ledger.marks.seen):
        raise Refused(
            "node-unreachable",
            f"{hidden[0].id} may be whole, but {several(blind)}. Bring that back, or give up"
            f" {hidden[0].step - turns[0].step} steps by naming {turns[0].id}",
        )


def _waiting(name: str, nodes: Mapping[str, Node]) -> Job:
    job = next((its for its in jobs(nodes.values()) if its.name == name), None)
    ranks = [(rank, node) for node in nodes.values() for rank in at_work(node) if rank.job == name]
    for rank, node in ranks:
        if not rank.protection.resuming:
            text = f"rank {rank.rank} of {name} is {rank.state} on {node.name}"
            raise Refused("not-now", f"{text}: only a job that waits is restored (`gridagent exec --resume`)")
    if job is None or job.state != "resuming" or len(ranks) != job.world_size:
        text = f"{len(ranks)} ranks of {name} wait for a checkpoint"
        raise Refused(
            "not-now", f"{text}: start each once, with `gridagent exec --job {name} --resume -- ...`"
        )
    return job


class _Restore:
    """Nothing is lost before the commit: the ranks wait on, and can be given another one."""

    def __init__(
        self,
        fleet: FleetState,
        job: Job,
        nodes: Mapping[str, Node],
        gate: Gate,
        epoch: int,
        schedule: Schedule,
    ) -> None:
        self._schedule = schedule
        self.name = f"c-{secrets.token_hex(4)}"
        self._fleet, self._job, self._nodes, self._gate, self._epoch = fleet, job, nodes, gate, epoch
        self._members = members_of(job, nodes)
        self._names = sorted({member.node for member in self._members})

    def audit(self, state: str, checkpoint: str, **more: Any) -> None:
        gate, text = self._gate, f"{checkpoint} into {self._job.name}: {self._gate.reason}"
        about = {"who": gate.who, "reason": gate.reason, "text": text, "session": self._members[0].session}
        said = {"what": "checkpoint-restore", "state": state, "id": checkpoint, "run": self.name}
        self._fleet.ledger.append("audit", {**said, **about, **more})

    async def attempt(self, its: Checkpoint, *, force: bool) -> Trial:
        trial, vitals = await self._try(its, force=force)
        if its.job == self._job.name:  # what another job's script makes of it says nothing of it
            _note(self._fleet, its, trial, vitals, self._names)
        if trial.outcome != "verified" and not (force and vitals):
            return trial
        await self._commit(its)
        return replace(trial, outcome="restored")

    async def _try(self, its: Checkpoint, *, force: bool) -> tuple[Trial, list[Vitals]]:
        try:
            loads = await asyncio.gather(*(self._load(its, name) for name in self._names))
            loaded = msgspec.convert(await self._all(loads), list[list[Vitals]])
        except Refused as error:
            return _failed(its, error), []
        vitals = [one for node in loaded for one in node]
        if force or not _nonsense(self._fleet, its, vitals):
            probes = [
                to_session(member, "job.probe", self._job.name, {}, _PROBE_S) for member in self._members
            ]
            vitals += [Vitals(probe_loss=loss) for loss in await self._all(probes)]
        return _judged(self._fleet, its, vitals), vitals

    async def _load(self, its: Checkpoint, name: str) -> Call:
        call = await _released(self._fleet, its, self._nodes[name], self._job.tenant, self._gate, "load")
        sessions = [member.session for member in self._members if member.node == name]
        return replace(call, job=self._job.name, args={**call.args, "sessions": sessions})

    async def _commit(self, its: Checkpoint) -> None:
        job, order = self._job.name, its.shards[0].order
        wanted = replace(
            order,
            series=order.series if job == its.job else secrets.token_hex(8),
            rewinds=[*order.rewinds, (0, its.epoch, its.step), (its.epoch + 1, self._epoch - 1, -1)],
            schedule=self._schedule,
            escrow=Escrow(self._fleet.home.trust, its.tenant).public(),
        )
        told = checkpointing.orders(self._names, self._nodes, wanted)
        with contextlib.suppress(Refused):  # a full disk fails its next checkpoints, which say so
            await self._all(checkpointing.expectations(job, told, self._nodes, Schedule()))
        self.audit("committed", its.id, rewinds={wanted.series: wanted.rewinds})
        resumes = [
            to_session(m, "job.resume", job, plain(Resume(its.id, self._epoch, told[m.node])), _read_s(its))
            for m in self._members
        ]
        try:
            await self._all(resumes)
        except Refused as error:
            text = f"not all ranks have said that they train ({error.text}); unless `gridctl jobs` shows it,"
            raise Refused("outcome-unknown", f"{text} end the job and start it anew") from None
        await self._fleet.look(set(self._names))

    async def _all(self, calls: list[Call]) -> list[Any]:
        return await operate_all(self._fleet, calls, self._gate.who, self.name)


def _check(fleet: FleetState, nodes: Sequence[Node], job: str) -> None:
    fleet.may_begin(job)
    refuse_if_fatal([blocker for node in nodes for blocker in preflight.of_node(node, job, fleet.policy)])


def _read_s(its: Checkpoint) -> float:
    return min(_READ_S + sum(its.bytes.values()) / _READ_BYTES, _READ_S_MAX)


async def _released(
    fleet: FleetState, its: Checkpoint, node: Node, tenant: str, gate: Gate, use: str
) -> Call:
    """The operation that reads it on that node. The audit has the keys' release before they leave."""
    offer = await operate(fleet, to_node(node, "checkpoint.offer", its.job, {}), gate.who)
    terms = Terms(offer, node.name, tenant, its.id, time.time() + _read_s(its), status_of(node).attestation)
    said = {"what": "key-release", "who": gate.who, "reason": gate.reason, "id": its.id, **plain(terms)}
    try:
        wrapped = Escrow(fleet.home.trust, tenant).release(its.shards, terms)
    except Refused as error:
        fleet.ledger.append("audit", {**said, "state": "refused", "text": error.text})
        raise
    text = f"keys of {its.id} (tenant {tenant}) to {node.name} ({terms.attestation}), to {use} it once"
    key_ids = [shard.key_id for shard in its.shards]
    fleet.ledger.append("audit", {**said, "state": "released", "text": text, "key_ids": key_ids})
    release = Release(terms, wrapped, its.sought({name: one.url for name, one in fleet.nodes.items()}))
    return to_node(node, f"checkpoint.{use}", its.job, {"release": plain(release)}, _read_s(its))


def _failed(its: Checkpoint, error: Refused) -> Trial:
    if error.code != "step-failed":
        raise error
    return Trial(its.id, "failed", error.text)


def _nonsense(fleet: FleetState, its: Checkpoint, vitals: list[Vitals]) -> str:
    verified, bounds = fleet.ledger.marks.verified, limits().checkpoint
    before = [value for name, value in verified.items() if name.endswith(its.series) and name != its.id]
    return nonsense(
        vitals,
        before[-1] if before else None,
        bounds["magnitude_min"],
        (bounds["ratio_min"], bounds["ratio_max"]),
    )


def _judged(fleet: FleetState, its: Checkpoint, vitals: list[Vitals]) -> Trial:
    why, notes = _nonsense(fleet, its, vitals), sorted({text for one in vitals for text in one.notes})
    loss, last = next((one.probe_loss for one in vitals if one.probe_loss), ""), its.shards[0].loss
    if not (loss or why):
        notes.append("no loss was probed: the script tells none, or has no step left")
    elif loss and last and float(loss) > limits().resume["loss_ratio_max"] * float(last) > 0:
        notes.append(f"the probe's loss is {float(loss):.4g}; the step before had {float(last):.4g}")
    if not why and not all(math.isfinite(float(one.probe_loss or 0)) for one in vitals):
        # It may be the script's doing: the checkpoint is not condemned.
        return Trial(its.id, "failed", "the loss of a step from there is no finite number", loss, notes)
    return Trial(its.id, "rejected" if why else "verified", why, loss, notes)


def _note(fleet: FleetState, its: Checkpoint, trial: Trial, vitals: list[Vitals], nodes: list[str]) -> None:
    found = {"why": trial.why, "probe_loss": trial.probe_loss, "notes": trial.notes, "nodes": nodes}
    note(fleet, its, trial.outcome, magnitude=magnitude(vitals), taken_unix_s=its.t_unix_s, **found)
