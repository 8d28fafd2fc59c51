"""Serve `gridctl checkpoint` requests, remove old checkpoints, and restore automatically if armed."""

import asyncio
import logging
import math
import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from gridagent.common.backoff import backoff_s
from gridagent.common.plural import plural
from gridagent.wire import CHECKPOINT_TIERS, Item, StreamRecord
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.assess.checkpoints import differences, named, reason_unusable, removals, to_export
from gridctl.common.tasks import cancel_all
from gridctl.control.checkpoints import restore
from gridctl.control.checkpoints.custody import Custody
from gridctl.control.checkpoints.key_audit import audited_release
from gridctl.control.checkpoints.rotation import Rotation
from gridctl.control.checkpoints.starts import Starts
from gridctl.control.fleet.checkpoint_catalog import journal_checkpoint
from gridctl.control.fleet.state import FleetState
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import POLICY
from gridctl.model import topics
from gridctl.model.fleet import JobIndex, Node, jobs, join_names
from gridctl.model.plans import Gate
from gridctl.model.records import Audit, Note
from gridctl.model.recovery.checkpoints import (
    Catalog,
    Checkpoint,
    CheckpointRequest,
    Difference,
    ExportGrant,
    Removal,
    Trial,
)
from gridctl.model.recovery.launches import launches
from gridctl.ports.agents import AgentRefused, AgentUnreachable
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.lifetimes import resumes_by_itself
from gridctl.trust.escrow import Escrow, grant_export

#: JOB/SERIES/NODE/KEY/FILE, and nothing that could name another route of the agent.
_PATH = re.compile(r"((?!\.)[\w.:-]+/){4}[0-9][\w.-]+", re.ASCII)
#: Pause between a job's listings: at least `_PAUSE_S`, and `_PAUSE_FACTOR` times the last one's duration.
_PAUSE_S, _PAUSE_FACTOR = 2.0, 10
_DROP_S = 600.0
#: A job with --auto-resume waits so long for a node that may have a newer checkpoint. Spot nodes never
#: return.
_HIDDEN_S = 120.0
#: A restore that was cut short is begun again so often. The pause doubles, up to about two minutes.
_RESTORES_MAX = 8
#: Among a job's progress: all its ranks wait for a checkpoint.
_ALL_WAIT = ("", -1)

log = logging.getLogger("gridctl.control")


class CheckpointManager:
    """One per controller. Its methods raise `Refused`."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        #: Per job: serializes removing, restoring and pinning.
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._last_progress: dict[str, set[tuple[str, int]]] = {}
        self._waiting: dict[str, tuple[str, float]] = {}  #: job -> a session, and since when it has waited
        self._paused: dict[str, float] = {}  #: job -> until when it is not listed again, unless it resumes
        self._nodes_to_poll: set[str] = set()
        self._polling: asyncio.Task[None] | None = None
        self._rotation, self._starts = Rotation(fleet, fleet.catalogs), Starts(fleet)
        # A job may wait for the key.
        self.custody = Custody(fleet, fleet.tenancy, on_unlocked=self._last_progress.clear)

    async def handle(self, verb: str, request: CheckpointRequest) -> Any:
        """Handle a verb of /v1/checkpoint."""
        match verb:
            case "ls":
                await self._fleet.poll.survey(set())
                found = await self._fleet.catalogs.of(request.name)
                matching = [c for c in found.checkpoints if c.matches_name(request.name or c.job)]
                return replace(found, checkpoints=[replace(c, copies=[]) for c in matching])
            case "show":
                return await self._find(request.name)
            case "diff":
                return await self._diff(await self._find(request.name), await self._find(request.other))
            case "verify":
                with self._rotation.reading(request.name):
                    return await restore.verify(self._fleet, request)
            case "export":
                return await _export(self._fleet, request)
            case "file":
                return await _relay_file(self._fleet, request)
            case "rotate":
                return await self._rotation.rotate(request)
            case "retire":
                return await self._rotation.retire(request)
        async with self._locks[request.name.partition("@")[0]]:
            if verb == "gc":
                return await self._gc(request)
            if verb in ("pin", "unpin"):
                return await self._pin(verb, request)
            return await self._restore(request)

    async def _restore(self, request: CheckpointRequest) -> list[Trial]:
        with self._rotation.reading(request.name):
            return await restore.restore(self._fleet, request)

    async def tick(self) -> None:
        """Start a task for each job that has written a new checkpoint or begun to wait for one."""
        self.custody.forget_expired()
        self._starts.tick()
        self._start_due()

    def feed(self, record: StreamRecord) -> None:
        """Handle a record from an agent's stream: a rank that waits for a checkpoint is served at once."""
        if record.kind == "session" and record.v.get("resuming") and not self._fleet.read_only:
            self._nodes_to_poll.add(record.node)
            if self._polling is None or self._polling.done():
                self._polling = asyncio.create_task(self._poll_and_start())

    async def _poll_and_start(self) -> None:
        while names := self._nodes_to_poll:
            self._nodes_to_poll = set()
            await self._fleet.poll.poll_now(names)
            self._start_due()

    def _start_due(self) -> None:
        progress, resuming = _progress_of(list(self._fleet.nodes.values()))
        for job in self._last_progress.keys() - progress.keys():
            del self._last_progress[job]
        self._waiting = {job: since for job, since in self._waiting.items() if job in resuming}
        self._paused = {
            job: until_s for job, until_s in self._paused.items() if until_s > self._fleet.clock.monotonic_s()
        }
        for job, latest in progress.items():
            if (
                latest != self._last_progress.get(job)
                and job not in self._tasks
                and (job in resuming or job not in self._paused)
                and not is_rehearsal(job)  # it restores and removes its own
                and not self._fleet.read_only
            ):
                self._last_progress[job] = latest
                self._tasks[job] = asyncio.create_task(self._maintain(job))

    async def close(self) -> None:
        self.custody.close()
        await self._starts.close()
        await cancel_all(self._polling, *self._tasks.values())

    async def _maintain(self, name: str) -> None:
        fleet, took_s = self._fleet, 0.0
        try:
            async with self._locks[name]:
                began_s = fleet.clock.monotonic_s()
                catalog = await fleet.catalogs.of(name)
                took_s = fleet.clock.monotonic_s() - began_s
                await self._restore_if_armed(name, catalog)
                ours = [c for c in catalog.checkpoints if c.series in fleet.state.marks.rewinds]
                await self._remove(catalog, removals(replace(catalog, checkpoints=ours)), POLICY)
        except Exception as error:
            log.warning("checkpoints of %s: %s", name, error, exc_info=not isinstance(error, GridctlError))
        self._paused[name] = fleet.clock.monotonic_s() + max(_PAUSE_S, _PAUSE_FACTOR * took_s)
        del self._tasks[name]

    async def _restore_if_armed(self, name: str, catalog: Catalog) -> None:
        """Restore once, and only the newest checkpoint: losing more steps is an operator's decision."""
        fleet, marks = self._fleet, self._fleet.state.marks
        job = next((j for j in jobs(fleet.nodes.values()) if j.name == name), None)
        if not (job and job.state == "resuming"):
            # If it seemed to resume a moment ago, it must count as news when it does again.
            self._last_progress.get(name, set()).discard(_ALL_WAIT)
            return
        if (session := job.ranks[0].session) in marks.restore_sessions:
            return
        if self._was_restarted(name):  # its plan has named the loss, and was confirmed
            await self._begin_restore(name, session, self._checkpoint_after_restart(name, catalog))
            return
        if resumes_by_itself(job):  # its launch line is the confirmation
            await self._auto_resume(name, session, catalog)
            return
        if not fleet.policy.auto:
            return
        may_be_hidden = not catalog.checkpoints and catalog.blind
        found = [] if may_be_hidden else named(catalog, name)
        complete = [c for c in found if not (c.abandoned or c.is_final) and (c.id in marks.seen or c.tiers)]
        if not complete or reason_unusable(complete[0], name):
            if catalog.blind:
                self._postpone(name, session, join_names(catalog.blind))
            return
        if why := fleet.state.rollout.why_not_armed(fleet.policy, name, {rank.node for rank in job.ranks}):
            self._request_operator(name, session, why)
        elif why := Escrow(fleet.home.trust, complete[0].tenant).why_locked(
            complete[0].shards[0].order.escrow
        ):
            self._request_operator(name, session, why, "It is then restored")
        else:
            await self._begin_restore(name, session, complete[0].id)

    async def _auto_resume(self, job: str, session: str, catalog: Catalog) -> None:
        """Restore the newest checkpoint that loads. A newer one that may be out of reach gets some time."""
        usable = [c for c in reversed(catalog.checkpoints) if c.job == job and not reason_unusable(c, job)]
        if not usable:
            self._postpone(job, session, join_names(catalog.blind) or "its checkpoint has gone")
            return
        first = usable[0]
        if why := Escrow(self._fleet.home.trust, first.tenant).why_locked(first.shards[0].order.escrow):
            self._request_operator(job, session, why, "It is then restored")
            return
        if self._waiting.get(job, ("", 0.0))[0] != session:
            self._waiting[job] = session, self._fleet.clock.monotonic_s()
        is_overdue = (
            bool(catalog.blind) and self._fleet.clock.monotonic_s() - self._waiting[job][1] > _HIDDEN_S
        )
        is_last_series = first.series == named(catalog, job)[0].series
        await self._begin_restore(job, session, job if is_last_series and not is_overdue else first.id)

    def _was_restarted(self, job: str) -> bool:
        launch = launches(self._fleet.nodes.values()).get(job)
        return launch is not None and launch.attempt > 0

    def _checkpoint_after_restart(self, job: str, catalog: Catalog) -> str:
        """Return the id of the checkpoint to restore, or the job's name for its newest."""
        usable = [c for c in named(catalog, job) if not reason_unusable(c, job)]
        before_step = self._restarted_before(job)
        if before_step >= 0:
            usable = [checkpoint for checkpoint in usable if checkpoint.step <= before_step]
        return usable[0].id if usable and (catalog.blind or before_step >= 0) else job

    def _restarted_before(self, job: str) -> int:
        """Return the step before which the job's last restart was to resume; -1 for the newest."""
        state = self._fleet.state
        restarts = [run.plan.id for run in state.runs_of(job) if run.plan.traits.restarts]
        last = state.plans[restarts[-1]] if restarts else None
        return last.request.before_step if last and last.request else -1

    async def _begin_restore(self, job: str, session: str, checkpoint: str) -> None:
        begun_unix_s = self._fleet.state.marks.restores_begun.get(session, [])
        if len(begun_unix_s) >= _RESTORES_MAX:
            why = f"its restore was cut short {len(begun_unix_s)} times"
            audit = Audit(what="checkpoint-restore", state="failed", id=checkpoint, who=POLICY, text=why)
            self._fleet.state.write(replace(audit, rest={"session": session, "failure": why}))
            return
        if begun_unix_s and 0 <= self._fleet.clock.unix_s() - begun_unix_s[-1] < backoff_s(
            len(begun_unix_s), 2.0, math.inf
        ):
            self._last_progress.pop(job, None)
            return
        gate = Gate(who=POLICY, reason="auto", yes=True)
        try:
            await self._restore(CheckpointRequest(name=checkpoint, gate=gate))
        except GridctlError as error:
            if session in self._fleet.state.marks.restore_sessions:
                raise
            # Whoever froze the job may want another checkpoint, and must thaw it to restore that.
            if isinstance(error, Refused) and error.code == "frozen":
                self._request_operator(job, session, error.text)
            else:
                self._postpone(job, session, str(error))

    def _postpone(self, job: str, session: str, why: str) -> None:
        """Look again after the pause. That ends when the ranks stop waiting, after GRIDAGENT_HOLD_S."""
        self._last_progress.pop(job, None)
        self._note_once("postponed", job, session, f"{job} is not restored yet: {why}")

    def _request_operator(self, job: str, session: str, why: str, then: str = "") -> None:
        then = then or f"Run `gridctl checkpoint restore {job}`"
        text = f"operator needed: {job} is not restored: {why}. {then}"
        self._note_once("unarmed", job, session, text, topics.OPERATOR_NEEDED)

    def _note_once(self, kind: str, job: str, session: str, text: str, topic: str | None = None) -> None:
        """Journal once for each start of a job what holds its restore back."""
        state, key = self._fleet.state, [kind, job, session]
        if tuple(key) not in state.journaled_keys:
            incident = next((i.id for i in reversed(state.incidents.open()) if i.job == job), "")
            state.write(Note(incident=incident, job=job, text=text, topic=topic, key=key))

    async def _find(self, name: str) -> Checkpoint:
        found = named(await self._fleet.catalogs.of(name), name)
        return next((c for c in found if not reason_unusable(c, name)), found[0])

    async def _diff(self, old: Checkpoint, new: Checkpoint) -> list[Difference]:
        if old.shards[0].order.hash != new.shards[0].order.hash:
            raise Refused("not-possible", "cannot compare: the two series use different hash functions")
        old_facts, new_facts = ({**c.shards[0].facts, "world_size": str(c.world_size)} for c in (old, new))
        changed = sorted({name for name, _ in old_facts.items() ^ new_facts.items()})
        facts = [
            Difference(n, "provenance", f"{old_facts.get(n, '-'):.16} -> {new_facts.get(n, '-'):.16}")
            for n in changed
        ]
        return [*facts, *differences(await self._items(old), await self._items(new))]

    async def _items(self, checkpoint: Checkpoint) -> list[list[Item]]:
        if checkpoint.state == "incomplete":
            raise Refused("not-now", f"{checkpoint.id} is incomplete: {checkpoint.why}")
        nearest = {copy.shard.rank: copy for copy in reversed(checkpoint.copies)}
        nodes, agents = self._fleet.nodes, self._fleet.agents
        return [
            await agents.items(nodes[c.holder].url, c.tier, c.shard.path) for _, c in sorted(nearest.items())
        ]

    def _audit(self, what: str, name: str, gate: Gate | None, text: str) -> None:
        if gate is None:
            raise Refused("not-confirmed", f"{what} needs a name and a reason")
        gates.check_confirmed(name.partition("@")[0], gate)
        audit = Audit(what=what, id=name, who=gate.who, reason=gate.reason, text=f"{text}: {gate.reason}")
        self._fleet.state.write(audit)

    async def _pin(self, verb: str, request: CheckpointRequest) -> Checkpoint:
        self._fleet.checks.may_act()
        checkpoint = await self._find(request.name)
        self._check_owned(checkpoint)
        if verb == "pin" and all(copy.tier == "memory" for copy in checkpoint.copies):
            raise Refused(
                "not-now", f"cannot pin {checkpoint.id}: it is only in memory, where newer ones evict it"
            )
        self._audit(f"checkpoint-{verb}", checkpoint.id, request.gate, checkpoint.id)
        return await self._find(checkpoint.id)

    def _check_owned(self, checkpoint: Checkpoint) -> None:
        if (
            checkpoint.shards[0].order.escrow
            not in Escrow(self._fleet.home.trust, checkpoint.tenant).generations
        ):
            text = "the home that started these checkpoints; its journal holds the pins and verdicts"
            raise Refused("no-key", f"{checkpoint.id} is managed by {text}")

    async def _gc(self, request: CheckpointRequest) -> list[Removal]:
        if "@" in request.name:
            raise Refused("bad-request", "gc takes a job, not a checkpoint: omit the @ and what follows it")
        catalog = await self._fleet.catalogs.of(request.name)
        named(catalog, request.name)
        for checkpoint in catalog.checkpoints:
            self._check_owned(checkpoint)
        if request.force:
            unkept = [c if c.pinned else replace(c, kept="") for c in catalog.checkpoints]
            catalog = replace(catalog, checkpoints=unkept)
        found = removals(catalog, request.keep)
        if request.gate is not None:
            self._fleet.checks.may_start(request.name)
            text = f"{plural(len(found), 'copy', 'copies')} of {request.name}"
            self._audit("checkpoint-gc", request.name, request.gate, text)
            await self._remove(catalog, found, request.gate.who)
        return found

    async def _remove(self, catalog: Catalog, found: list[Removal], who: str) -> None:
        if not found:
            return
        fleet, job = self._fleet, catalog.checkpoints[0].job
        fleet.checks.may_start(job)
        drops: dict[str, dict[str, list[str]]] = defaultdict(dict)
        for removal in found:
            for holder in removal.holders:
                drops[holder].setdefault(removal.tier, []).append(removal.checkpoint)
        calls = [
            to_node(fleet.nodes[name], "checkpoint.drop", job, {"job": job, "checkpoints": tiers}, _DROP_S)
            for name, tiers in drops.items()
        ]
        await fleet.ops.run_all(calls, who)
        gone = {(removal.checkpoint, tier) for removal in found for tier in (removal.tier, "memory")}
        for checkpoint in catalog.checkpoints:
            if checkpoint.id in fleet.state.marks.seen and all(
                (checkpoint.id, copy.tier) in gone for copy in checkpoint.copies
            ):
                journal_checkpoint(fleet.state, checkpoint, "removed", who=who)


def _progress_of(nodes: Sequence[Node]) -> tuple[dict[str, set[tuple[str, int]]], set[str]]:
    """Return each job's sessions with their last checkpoints, and the jobs whose ranks all wait for one."""
    progress = defaultdict(set)
    waiting = defaultdict(set)
    for node in nodes:
        for rank in node.status.ranks if node.status else []:
            if saving := rank.protection.saving:
                progress[rank.job].add((rank.session, saving.step + saving.missed))
            elif rank.protection.resuming:
                waiting[rank.job].add((rank.session, -1))
    index = JobIndex(nodes if waiting else [])
    resuming = {name for name in waiting if (job := index.get(name)) and job.state == "resuming"}
    for name in resuming:
        progress[name] |= {_ALL_WAIT, *waiting[name]}
    return progress, resuming


async def _export(fleet: FleetState, request: CheckpointRequest) -> Checkpoint | ExportGrant:
    """Return the checkpoint that is meant or, with a confirmation, its keys. Raises `Refused`."""
    await fleet.poll.survey(set())
    job = JobIndex(fleet.nodes.values()).get(request.name)
    # A rank reports the steps that it has done when it finishes.
    last_step = job.step if job and job.state == "finished" else 0
    catalog = await fleet.catalogs.of(request.name)
    checkpoint = to_export(catalog, request.name, force=request.force, last_step=last_step)
    if (gate := request.gate) is None:
        return checkpoint
    fleet.checks.may_act()
    fleet.checks.config_and_journal()
    gates.check_confirmed(checkpoint.job, gate)
    purpose = f"(tenant {checkpoint.tenant}), for {request.other}: {gate.reason}"
    with audited_release(fleet.state, checkpoint, gate, Audit(what="checkpoint-export"), purpose):
        if fleet.policy.attestation_mode == "require":
            raise Refused(
                "not-attested",
                'policy.toml requires attestation (mode = "require" or require_attestation), so no key'
                " goes to a person",
            )
        return grant_export(fleet.home.trust, checkpoint, request.offer, fleet.files.urls, gate.who)


async def _relay_file(fleet: FleetState, request: CheckpointRequest) -> bytes:
    """Return a node's file, still encrypted. Raises `Refused`."""
    node = fleet.nodes.get(request.other)
    if node is None or request.tier not in CHECKPOINT_TIERS or not _PATH.fullmatch(request.name):
        raise Refused("bad-request", "name a node, a tier and the path of a checkpoint's file")
    try:
        return await fleet.agents.checkpoint_file(node.url, request.tier, request.name)
    except AgentUnreachable as error:
        raise Refused("node-unreachable", str(error)) from error
    except AgentRefused as error:
        raise Refused(
            "unknown-checkpoint" if error.code == "not-found" else error.code, error.text
        ) from error
