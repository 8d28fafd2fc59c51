"""Verify a checkpoint in a sandbox, or restore it into a job's waiting ranks. Both raise `Refused`."""

import asyncio
import math
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire import (
    NEEDS_ALL_SHARDS,
    OPERATION_S_MAX,
    Member,
    Resume,
    Schedule,
    Shard,
    Snapshot,
    Terms,
    Vitals,
    plain,
)
from gridagent.wire.checkpoint import CHECKPOINT_FORMAT
from gridctl.assess.checkpoints import (
    Rewinds,
    magnitude,
    may_retry,
    named,
    newest_slots,
    reason_unusable,
    rewinds_of,
    sanity_problem,
    schedule_of,
)
from gridctl.common.skipping import skip_if_refused
from gridctl.control.checkpoints import left_slots
from gridctl.control.checkpoints.key_audit import audited_release
from gridctl.control.fleet.checkpoint_catalog import journal_checkpoint
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs import admission
from gridctl.control.runs.plan_inputs import snapshot_copies
from gridctl.errors import Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Job, Node, active_ranks, jobs, join_names, ranks_of, state_of
from gridctl.model.plans import Call, Gate
from gridctl.model.policy import Policy
from gridctl.model.records import Audit, Note
from gridctl.model.recovery.checkpoints import Checkpoint, CheckpointRequest, Trial
from gridctl.model.security.attestation import REFUSAL
from gridctl.model.security.exposure import of_key, of_restore, opening
from gridctl.rules.cluster import limits
from gridctl.runbook import checkpointing, restoring, tenant_domain
from gridctl.runbook.attestation import is_barred
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node, to_session
from gridctl.runbook.engine.scope import Scope
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.selection import members_of, refuse_if_fatal, status_of
from gridctl.trust.escrow import Escrow

_PROBE_S = 600.0
#: A rank reads a stream again up to its place, which the checkpoint's size says nothing about.
_TAKE_UP_S = OPERATION_S_MAX
_TRIES_MAX = 8


async def verify(fleet: FleetState, request: CheckpointRequest) -> list[Trial]:
    """Verify the named checkpoint, or the job's newest one that is or once was complete."""
    nodes = await fleet.poll.survey({request.other})
    catalog, marks = await fleet.catalogs.of(request.name), fleet.state.marks
    found = named(catalog, request.name)
    complete = (c for c in found if c.state != "incomplete" or c.id in marks.seen)
    checkpoint = next((c for c in complete if not (c.abandoned or c.is_final)), found[0])
    if why := reason_unusable(checkpoint, request.name, force=may_retry(checkpoint, marks)):
        return [Trial(checkpoint.id, "failed", why, notes=catalog.blind)]
    restoring.check_verifiable(checkpoint)
    if request.gate is None:
        raise Refused("not-confirmed", "releasing keys needs a confirmation that names the operator")
    node = _choose_sandbox(checkpoint, request.other, nodes, fleet.policy)
    _check(fleet, [node], checkpoint.job)
    refuse_if_fatal(list(tenant_domain.node_blockers(checkpoint.tenant, [node], "name another with --on")))
    if checkpoint.job in marks.reading:
        raise Refused("busy", f"{marks.reading[checkpoint.job]} is being verified; wait until that finishes")
    marks.reading[checkpoint.job] = checkpoint.id
    try:
        terms = await _terms(fleet, checkpoint, node, checkpoint.tenant, request.gate.who)
        call = _release_keys(fleet, checkpoint, terms, request.gate, "verify")
        vitals = msgspec.convert(await fleet.ops.run(call, request.gate.who), list[Vitals])
    except Refused as error:
        trial, vitals = _failed_trial(checkpoint, error), []
    else:
        trial = _judge(fleet, checkpoint, vitals)
    finally:
        del marks.reading[checkpoint.job]
    _journal_trial(fleet, checkpoint, trial, vitals, [node.name])
    return [trial]


def _choose_sandbox(checkpoint: Checkpoint, wanted: str, nodes: Mapping[str, Node], policy: Policy) -> Node:
    """Choose an idle node: on a GPU shared with a rank, the sandbox could take memory that the rank needs."""
    if wanted:
        if wanted not in nodes:
            raise Refused("unknown-node", f"the fleet has no node {wanted!r}; `gridctl nodes` lists them")
        return nodes[wanted]

    def used(node: Node) -> bool:
        return bool(active_ranks(node)) or any(spare.state != "parked" for spare in status_of(node).spares)

    ready = sorted((n for n in nodes.values() if state_of(n) == "ready"), key=lambda n: (used(n), n.name))
    ready = [node for node in ready if not tenant_domain.is_foreign(checkpoint.tenant, node)] or ready
    ready = [node for node in ready if not is_barred(node, policy)] or ready
    if not ready or (used(ready[0]) and "gpu" in checkpoint.shards[0].facts):
        raise Refused("not-idle", "no node is idle, and the sandbox needs a GPU: name one with --on")
    return ready[0]


async def restore(fleet: FleetState, request: CheckpointRequest) -> list[Trial]:
    """Restore a job and return the checkpoints tried or skipped. The restored one, if any, is last."""
    nodes = await fleet.poll.survey(set())
    catalog = await fleet.catalogs.of(request.name)
    found = named(catalog, request.name)
    if request.force and "@" not in request.name:
        raise Refused("bad-request", "--force needs a specific checkpoint: name it as JOB@STEP")
    if await fleet.tenancy.settle(request.other or found[0].job):
        nodes = dict(fleet.nodes)
    job = _waiting_job(request.other or found[0].job, nodes)
    found = _for_tenant(fleet, job, found, nodes)
    if not (request.force and request.other):
        found = _for_user(job, found, nodes)
    objections, candidates = _sort_out(found, request)
    _check_nothing_is_hidden(fleet, found, candidates, catalog.blind)
    if request.gate is None:
        return _preview(found, candidates, objections, catalog.blind)
    gates.check_confirmed(job.name, request.gate)
    _check(fleet, [nodes[name] for name in {rank.node for rank in job.ranks}], job.name)
    series = found[0].series
    epoch = _unused_epoch(fleet, job.name, nodes, catalog.checkpoints, series)
    schedule = schedule_of([c for c in catalog.checkpoints if c.series == series])
    run, trials = _Restore(fleet, job, nodes, request.gate, epoch, schedule), []
    await fleet.ops.take_lease(run.name, Scope.of_job(rank.node for rank in job.ranks))
    fleet.state.restoring.add(job.name)
    try:
        run.audit("begun", request.name, **opening(of_restore(run.name, job.name, members_of(job, nodes))))
        may_use_slots = _may_use_slots(request, found, candidates)
        if may_use_slots and (trial := await run.attempt_slots(candidates[0], found)):
            return [trial]
        for checkpoint in found:
            if checkpoint not in candidates:
                why = objections[checkpoint.id] or "too many failed attempts"
                trials.append(Trial(checkpoint.id, "passed over", why))
                continue
            trials.append(await run.attempt(checkpoint, force=request.force))
            if trials[-1].outcome == "restored":
                return trials
        tried = [trial for trial in trials if trial.outcome != "passed over"]
        run.audit("failed", request.name, failure=(tried or trials)[0].why)
    finally:
        fleet.state.restoring.discard(job.name)
        await fleet.lease.drop(run.name)
    return trials


def _sort_out(found: list[Checkpoint], request: CheckpointRequest) -> tuple[dict[str, str], list[Checkpoint]]:
    """Return what speaks against each checkpoint, and those that are to be tried."""
    objections = {c.id: reason_unusable(c, request.name, force=request.force) for c in found}
    return objections, [c for c in found if not objections[c.id]][:_TRIES_MAX]


def _may_use_slots(request: CheckpointRequest, found: list[Checkpoint], candidates: list[Checkpoint]) -> bool:
    """Slots are for gridctl's own restore of a job's newest state, and not if a checkpoint is suspect."""
    if not candidates or "@" in request.name or not (request.gate and request.gate.who == POLICY):
        return False
    newer = found[: found.index(candidates[0])]
    return not any(c.state == "rejected" and not c.abandoned for c in newer)


def _preview(
    found: list[Checkpoint],
    candidates: list[Checkpoint],
    objections: Mapping[str, str],
    unreachable: list[str],
) -> list[Trial]:
    """Return what a restore would do with each checkpoint."""
    roles = {c.id: "fallback" if at else "first" for at, c in enumerate(candidates)}
    return [
        Trial(c.id, roles.get(c.id, "passed over"), objections[c.id] or c.why, "", unreachable) for c in found
    ]


def _unused_epoch(
    fleet: FleetState, job: str, nodes: Mapping[str, Node], checkpoints: Sequence[Checkpoint], series: str
) -> int:
    """Return a generation above those of the job's ranks, its checkpoints and its earlier restores."""
    epochs = [rank.epoch for node in nodes.values() for rank in ranks_of(node) if rank.job == job]
    epochs += [epoch + 1 for _, epoch, _ in fleet.state.marks.rewinds.get(series, [])]
    return max(epochs + [checkpoint.epoch for checkpoint in checkpoints]) + 1


def _for_tenant(
    fleet: FleetState, job: Job, found: list[Checkpoint], nodes: Mapping[str, Node]
) -> list[Checkpoint]:
    """Return the checkpoints that the job may load where it waits. Without tenants, the escrow decides."""
    if not (tenants := fleet.tenancy.tenants):
        return found
    used = (nodes[name] for name in sorted({rank.node for rank in job.ranks}))
    refuse_if_fatal(list(tenant_domain.job_blockers(job)))
    refuse_if_fatal(list(tenant_domain.node_blockers(job.tenant, used, "start the job on other nodes")))
    if not (own := [c for c in found if tenants.may_restore(job.tenant, c.tenant)]):
        raise Refused("other-tenant", tenant_domain.why_not_load(tenants, job, found[0].id, found[0].tenant))
    return own


def _for_user(job: Job, found: list[Checkpoint], nodes: Mapping[str, Node]) -> list[Checkpoint]:
    """Return the checkpoints that the job's own user wrote."""
    sessions = {(rank.node, rank.session) for rank in job.ranks}
    readers = [
        rank.owner if rank.protection.guest else None
        for name in sorted({rank.node for rank in job.ranks})
        for rank in status_of(nodes[name]).ranks
        if (name, rank.session) in sessions
    ]
    uids = {owner and owner.uid for owner in readers}
    if own := [c for c in found if all({s.owner and s.owner.uid} == uids for s in c.shards)]:
        return own
    wrote, waits = (
        join_names(sorted({str(owner or "root or the agent's user") for owner in owners}))
        for owners in ([shard.owner for shard in found[0].shards], readers)
    )
    raise Refused(
        "no-key",
        f"{found[0].id} was written by {wrote}, but {job.name} runs as {waits}. To hand it to that user:"
        f" `gridctl checkpoint restore {found[0].id} --into {job.name} --force`",
    )


def _check_nothing_is_hidden(
    fleet: FleetState, found: list[Checkpoint], candidates: list[Checkpoint], unreachable: list[str]
) -> None:
    """Refuse to skip a checkpoint that may only be unreachable. The job's end may have cut off the newest."""
    newer = found[: found.index(candidates[0])] if candidates and unreachable else []
    hidden = [c for c in newer if c.state == "incomplete" and not (c.abandoned or c.is_final)]
    if len(hidden) > 1 or (hidden and hidden[0].id in fleet.state.marks.seen):
        raise Refused(
            "node-unreachable",
            f"{hidden[0].id} may be complete, but {join_names(unreachable)}."
            f" Restore access, or name {candidates[0].id}"
            f" and lose {plural(hidden[0].step - candidates[0].step, 'step')}",
        )


def _waiting_job(name: str, nodes: Mapping[str, Node]) -> Job:
    job = next((j for j in jobs(nodes.values()) if j.name == name), None)
    ranks = [(rank, node) for node in nodes.values() for rank in active_ranks(node) if rank.job == name]
    for rank, node in ranks:
        if not rank.protection.resuming:
            text = f"rank {rank.rank} of {name} is {rank.state} on {node.name}"
            raise Refused(
                "not-now", f"{text}: only a waiting job can be restored (`gridagent exec --resume`)"
            )
    if job is None or job.state != "resuming" or len(ranks) != job.world_size:
        text = f"{name} has {plural(len(ranks), 'rank')} waiting for a checkpoint"
        raise Refused(
            "not-now", f"{text}: start every rank once with `gridagent exec --job {name} --resume -- ...`"
        )
    return job


class _Restore:
    """One restore. Nothing is lost before the commit: the ranks keep waiting and can load another one."""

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
        self.name = fleet.state.new_id("c")
        self._fleet, self._job, self._nodes, self._gate, self._epoch = fleet, job, nodes, gate, epoch
        self._members = members_of(job, nodes)
        self._on_node: dict[str, list[Member]] = {}
        for member in self._members:
            self._on_node.setdefault(member.node, []).append(member)
        self._names = sorted(self._on_node)

    def audit(self, state: str, checkpoint: str, **more: Any) -> None:
        what = f"the slots of step {more['slots']}, after {checkpoint}," if "slots" in more else checkpoint
        gate, text = self._gate, f"{what} into {self._job.name}: {self._gate.reason}"
        audit = Audit(what="checkpoint-restore", state=state, id=checkpoint, run=self.name, text=text)
        details = {"session": self._members[0].session, **more}
        self._fleet.state.write(
            replace(
                audit, who=gate.who, reason=gate.reason, t_unix_s=self._fleet.clock.unix_s(), rest=details
            )
        )

    async def attempt(self, checkpoint: Checkpoint, *, force: bool) -> Trial:
        trial, vitals = await self._try(checkpoint, force=force)
        # A result with another job's script is no verdict on the checkpoint.
        if checkpoint.job == self._job.name:
            _journal_trial(self._fleet, checkpoint, trial, vitals, self._names)
        if trial.outcome != "verified" and not (force and vitals):
            return trial
        shard = checkpoint.shards[0]
        await self._commit(checkpoint, shard, shard.order.rewinds)
        return replace(trial, outcome="restored")

    async def attempt_slots(self, checkpoint: Checkpoint, series: Sequence[Checkpoint]) -> Trial | None:
        """Restore the slots that the last processes have left, if they are newer than the checkpoint."""
        rewinds = rewinds_of(series, self._fleet.state.marks)
        if (shard := await self._newest_slots(checkpoint, rewinds)) is None:
            return None
        if doubt := left_slots.doubt_since(self._fleet.state, checkpoint, self._names):
            self._pass_over(shard, doubt)
            return None
        loads = [to_session(m, "job.load_slots", shard.job, plain(shard), _TAKE_UP_S) for m in self._members]
        try:
            vitals = msgspec.convert(await self._operate_all(loads), list[Vitals])
            losses = await self._probe()
            if not all(math.isfinite(float(loss or 0)) for loss in losses):
                raise Refused("step-failed", "the loss of the probe step is not finite")
        except Refused as error:
            if error.code != "step-failed":
                raise
            self._pass_over(shard, error.text)
            return None
        notes = sorted({text for one in vitals for text in one.notes})
        self._epoch = max(self._epoch, shard.epoch + 1)  # no checkpoint may know of a recovery's generation
        await self._commit(checkpoint, shard, rewinds, slots=shard.step, notes=notes)
        return Trial(checkpoint.id, "restored", f"from the slots of step {shard.step}", losses[0], notes)

    async def _newest_slots(self, checkpoint: Checkpoint, rewinds: Rewinds) -> Shard | None:
        """Return what names the newest slots in the job's history, if there are any after the checkpoint."""
        for series, own in left_slots.series_after(self._fleet.state, checkpoint, self._job.level):
            if found := await self._newest_slots_of(series, checkpoint, [*rewinds, *own]):
                return found
        return None

    async def _newest_slots_of(self, series: str, checkpoint: Checkpoint, rewinds: Rewinds) -> Shard | None:
        if not series or checkpoint.job != self._job.name:
            return None
        homes = {member.rank: member.node for member in self._members}
        by_node = await self._list_slots(series)
        if (found := newest_slots(by_node, homes, series, checkpoint, rewinds)) is None:
            return None
        if series == checkpoint.series and found[0] >= self._epoch:  # after a restore that the journal lacks
            return None
        shard = checkpoint.shards[0]
        order = replace(shard.order, series=series)
        return replace(shard, order=order, epoch=found[0], step=found[1], parent=checkpoint.id)

    def _pass_over(self, slots: Shard, why: str) -> None:
        text = f"{slots.job} goes back to its checkpoint, and not to its slots of step {slots.step}: {why}"
        self._fleet.state.write(Note(job=slots.job, text=text))

    async def _list_slots(self, series: str) -> dict[str, list[Snapshot]]:
        nodes = {name: self._nodes[name] for name in self._names}
        found: dict[str, list[Snapshot]] = {}
        for copy in await snapshot_copies(self._fleet.ops, self._job, series, nodes, slots=True):
            found.setdefault(copy.node, []).append(copy.snapshot)
        return found

    async def _probe(self) -> list[str]:
        """Have the ranks try one step, and return their losses."""
        probes = [to_session(member, "job.probe", self._job.name, {}, _PROBE_S) for member in self._members]
        return await self._operate_all(probes)

    async def _try(self, checkpoint: Checkpoint, *, force: bool) -> tuple[Trial, list[Vitals]]:
        try:
            loaded = msgspec.convert(await self._load(checkpoint), list[list[Vitals]])
        except Refused as error:
            if error.code == REFUSAL:
                self.audit("failed", checkpoint.id)
            return _failed_trial(checkpoint, error), []
        vitals = [v for node in loaded for v in node]
        if force or not _implausibility(self._fleet, checkpoint, vitals):
            try:
                vitals += [Vitals(probe_loss=loss) for loss in await self._probe()]
            except Refused as error:
                if not checkpoint.shards[0].is_from_slot:  # only then is the probe a verdict on it
                    raise
                return _failed_trial(checkpoint, error), []
        return _judge(self._fleet, checkpoint, vitals), vitals

    async def _load(self, checkpoint: Checkpoint) -> list[Any]:
        """Load from each node's share. Only the ranks can tell that their mesh now needs more."""
        shares = restoring.Shares(checkpoint, self._job.world_size)
        try:
            return await self._operate_all(await self._loads(checkpoint, shares))
        except Refused as error:
            if NEEDS_ALL_SHARDS not in error.text:
                raise
        return await self._operate_all(await self._loads(checkpoint, None))

    async def _loads(self, checkpoint: Checkpoint, shares: restoring.Shares | None) -> list[Call]:
        """Release no key until all nodes are admitted."""
        fleet, who = self._fleet, self._gate.who
        allowed = fleet.tenancy.tenants.may_restore(self._job.tenant, checkpoint.tenant)
        tenant = checkpoint.tenant if allowed else self._job.tenant
        asked = (_terms(fleet, checkpoint, self._nodes[name], tenant, who, self.name) for name in self._names)
        calls, known = [], dict[int, bytes]()
        for terms in await asyncio.gather(*asked):
            members = self._on_node[terms.node]
            share = shares.of(self._nodes[terms.node], [m.rank for m in members]) if shares else checkpoint
            call = _release_keys(fleet, share, terms, self._gate, "load", self.name, known)
            sessions = [member.session for member in members]
            args = {**call.args, "sessions": sessions}
            calls.append(replace(call, job=self._job.name, args=args, deadline_s=_TAKE_UP_S))
            await asyncio.sleep(0)  # the leases must be renewed meanwhile
        return calls

    async def _commit(self, checkpoint: Checkpoint, loaded: Shard, rewinds: Rewinds, **details: Any) -> None:
        """Have the ranks go on from what they have `loaded`: the checkpoint, or the slots after it."""
        job, order = self._job.name, checkpoint.shards[0].order
        tenant = self._job.tenant
        wanted = replace(
            order,
            tenant=tenant,
            series=order.series
            if (job, tenant) == (checkpoint.job, checkpoint.tenant)
            else self._fleet.state.new_id(size_bytes=8),
            rewinds=[*rewinds, (0, loaded.epoch, loaded.step), (loaded.epoch + 1, self._epoch - 1, -1)],
            schedule=self._schedule,
            format=CHECKPOINT_FORMAT,
            escrow=Escrow(self._fleet.home.trust, tenant).public(),
        )
        orders = checkpointing.node_settings(self._names, self._nodes, wanted)
        # On a full disk the next checkpoints fail and report it.
        with skip_if_refused("preparing the nodes for the next checkpoints"):
            await self._operate_all(checkpointing.expect_calls(job, orders, self._nodes, Schedule()))
        self.audit("committed", checkpoint.id, into=job, rewinds={wanted.series: wanted.rewinds}, **details)
        skips = self._fleet.state.divergences.skips(checkpoint.job)
        resumes = [
            to_session(
                m,
                "job.resume",
                job,
                plain(Resume(loaded.checkpoint, self._epoch, orders[m.node], skips)),
                _TAKE_UP_S,
            )
            for m in self._members
        ]
        try:
            await self._operate_all(resumes)
        except Refused as error:
            text = f"not all ranks confirmed that they resumed ({error.text}); check `gridctl jobs`"
            raise Refused("outcome-unknown", f"{text} and restart the job if it is not training") from error
        await self._fleet.poll.poll_now(set(self._names))

    async def _operate_all(self, calls: list[Call]) -> list[Any]:
        return await self._fleet.ops.run_all(calls, self._gate.who, self.name)


def _check(fleet: FleetState, nodes: Sequence[Node], job: str) -> None:
    fleet.checks.may_start(job)
    refuse_if_fatal(
        [blocker for node in nodes for blocker in preflight.node_blockers(node, job, fleet.policy)]
    )


async def _terms(
    fleet: FleetState, checkpoint: Checkpoint, node: Node, tenant: str, who: str, run: str = ""
) -> Terms:
    """Fetch the node's offer, and attest the node over it."""
    offer = await fleet.ops.run(to_node(node, "checkpoint.offer", checkpoint.job, {}), who)
    asker = {"run": run, "who": who, "id": checkpoint.id}
    attestation = await admission.admit_key(fleet, node.name, offer, f"the keys of {checkpoint.id}", asker)
    return Terms(
        offer,
        node.name,
        tenant,
        checkpoint.id,
        fleet.clock.unix_s() + restoring.read_s(checkpoint),
        attestation,
    )


def _release_keys(
    fleet: FleetState,
    checkpoint: Checkpoint,
    terms: Terms,
    gate: Gate,
    use: str,
    run: str = "",
    known: dict[int, bytes] | None = None,
) -> Call:
    """Return the call that reads the checkpoint on a node. The key release is audited before it is sent."""
    node, tenant = fleet.nodes[terms.node], terms.tenant
    purpose = f"(tenant {tenant}) to {node.name} ({terms.attestation}), to {use} it once"
    audit = Audit.of(
        terms, what="key-release", **opening([of_key(run or checkpoint.id, checkpoint.job, terms)])
    )
    with audited_release(fleet.state, checkpoint, gate, audit, purpose):
        wrapped = Escrow(fleet.home.trust, tenant).release(checkpoint.shards, terms, known)
        release = restoring.release_of(checkpoint, terms, wrapped, fleet.nodes)
    return to_node(
        node, f"checkpoint.{use}", checkpoint.job, {"release": plain(release)}, restoring.read_s(checkpoint)
    )


def _failed_trial(checkpoint: Checkpoint, error: Refused) -> Trial:
    if error.code != "step-failed":
        raise error
    return Trial(checkpoint.id, "failed", error.text)


def _implausibility(fleet: FleetState, checkpoint: Checkpoint, vitals: list[Vitals]) -> str:
    verified, bounds = fleet.state.marks.verified, limits().checkpoint
    before = [
        value
        for name, value in verified.items()
        if name.endswith(checkpoint.series) and name != checkpoint.id
    ]
    if all(shard.is_screened for shard in checkpoint.shards):  # its ranks knew which ones belong there
        vitals = [replace(rank, diverged="") for rank in vitals]
    return sanity_problem(
        vitals,
        before[-1] if before else None,
        bounds["magnitude_min"],
        (bounds["ratio_min"], bounds["ratio_max"]),
    )


def _judge(fleet: FleetState, checkpoint: Checkpoint, vitals: list[Vitals]) -> Trial:
    why, notes = (
        _implausibility(fleet, checkpoint, vitals),
        sorted({text for v in vitals for text in v.notes}),
    )
    loss, last = next((v.probe_loss for v in vitals if v.probe_loss), ""), checkpoint.shards[0].loss
    if not (loss or why):
        notes.append("no loss was probed: the script reports none, or has no steps left")
    elif loss and last and float(loss) > limits().resume["loss_ratio_max"] * float(last) > 0:
        notes.append(f"the probe's loss is {float(loss):.4g}; the step before had {float(last):.4g}")
    if not why and not all(math.isfinite(float(v.probe_loss or 0)) for v in vitals):
        # The script may be at fault, so the checkpoint is not rejected.
        return Trial(checkpoint.id, "failed", "the loss of the probe step is not finite", loss, notes)
    return Trial(checkpoint.id, "rejected" if why else "verified", why, loss, notes)


def _journal_trial(
    fleet: FleetState, checkpoint: Checkpoint, trial: Trial, vitals: list[Vitals], nodes: list[str]
) -> None:
    found = {"why": trial.why, "probe_loss": trial.probe_loss, "notes": trial.notes, "nodes": nodes}
    journal_checkpoint(
        fleet.state,
        checkpoint,
        trial.outcome,
        magnitude=magnitude(vitals),
        taken_unix_s=checkpoint.t_unix_s,
        **found,
    )
