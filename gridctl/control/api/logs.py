"""Serve a rank's output. It stays on the nodes, so this costs nothing until somebody asks."""

import asyncio
import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from math import inf

from gridagent.common.journal import Record, Tail
from gridagent.node.output.store import read_copy
from gridagent.wire import job_of, uid_in
from gridagent.wire.output import LINES_MAX, OutputQuery, OutputSegment
from gridctl.common import shared_files
from gridctl.common.bucket_output import BucketOutput
from gridctl.common.folder_log import ORIGIN
from gridctl.common.job_folder import JobFolder
from gridctl.common.visible import visible
from gridctl.control.api.call import Call, shielded
from gridctl.control.api.limited.tenant_view import BATCH, TENANT_VIEW, TenantView
from gridctl.control.fleet.guarded_agents import GuardedAgents
from gridctl.control.fleet.known import KnownFleet
from gridctl.errors import Refused, UsageError
from gridctl.model.display.logs import LogLine, LogQuery, Logs
from gridctl.model.fleet import JobIndex, join_names
from gridctl.model.records import FactsRecord
from gridctl.model.security.tenants import UNKNOWN
from gridctl.ports.agents import AgentError, AgentRefused

ANSWER_S = 15.0
#: In a larger fleet only the nodes are asked on which the rank was seen, if there are any.
_ASK_ALL_MAX = _PARALLEL = 64
#: A process may start this long after its run has ended.
_LATE_S = 5.0
_GAP = "gap"


@dataclass
class RankStay:
    """The times are those at which the controller noticed."""

    tenant: str
    from_unix_s: float
    until_unix_s: float = inf


class RankStays:
    """Must be given every record, in order."""

    def __init__(self) -> None:
        self.by_job: dict[str, dict[int, dict[str, list[RankStay]]]] = {}  #: by job, rank and node
        self._open: dict[str, dict[tuple[str, int, str], RankStay]] = {}  #: by node

    def take(self, record: Record) -> None:
        if record.kind != "facts":
            return
        facts = FactsRecord.read(record.data)
        node, tenants, jobs = facts.node, facts.job_tenants or {}, facts.jobs or {}
        now = {(job, rank, tenants.get(job, UNKNOWN)) for job, ranks in jobs.items() for rank in ranks}
        stays = self._open.setdefault(node, {})
        for key in stays.keys() - now:
            stays.pop(key).until_unix_s = record.t_unix_s
        for job, rank, tenant in now - stays.keys():
            stay = stays[job, rank, tenant] = RankStay(tenant, record.t_unix_s)
            self.by_job.setdefault(job, {}).setdefault(rank, {}).setdefault(node, []).append(stay)


def tenants_of(stays: Sequence[RankStay], started_unix_s: float, next_unix_s: float) -> set[str]:
    """Return whose a process may be. `next_unix_s`: when the rank's next one started on that node."""
    return {
        stay.tenant for stay in stays if stay.from_unix_s < next_unix_s and started_unix_s < stay.until_unix_s
    } - {UNKNOWN}


class LogReader:
    """Serves `routes.LOGS`. It learns from the journal where each rank ran, starting at the first request."""

    def __init__(self, fleet: KnownFleet, agents: GuardedAgents) -> None:
        self._fleet, self._agents, self._stays, self._reading = fleet, agents, RankStays(), asyncio.Lock()
        self._tail: Tail | None = None

    async def handle(self, call: Call[LogQuery]) -> Logs:
        query = await call.body()
        await shielded(self._catch_up())
        if query.cursor is None:
            await self._fleet.poll.survey(set())
            if job := self._fleet.home.job:
                await asyncio.to_thread(_fetch_from_bucket, job, query.rank)
        view = call.request.get(TENANT_VIEW)
        return await _Stream(self._fleet, self._agents, call.name, query, self._stays.by_job, view).gather()

    async def _catch_up(self) -> None:
        async with self._reading:
            self._tail = self._tail or Tail(self._fleet.home.journal)
            records = self._tail.new()
            while batch := list(islice(records, BATCH)):
                for record in batch:
                    self._stays.take(record)
                await asyncio.sleep(0)


def _fetch_from_bucket(job: JobFolder, rank: int) -> None:
    """Without it, the nodes that answer still give their output, and the others show as gaps."""
    with contextlib.suppress(OSError, UsageError):
        url = (job.top / ORIGIN).read_text(encoding="utf-8")
        BucketOutput(url, job.name).download(job.output, f"{job.name}@{rank}@")


class _Stream:
    """One answer. With a `view`, it has only the processes that the journal shows to be that tenant's."""

    def __init__(
        self,
        fleet: KnownFleet,
        agents: GuardedAgents,
        job: str,
        query: LogQuery,
        jobs: Mapping[str, dict[int, dict[str, list[RankStay]]]],
        view: TenantView | None,
    ) -> None:
        self._fleet, self._agents, self._job, self._query, self._view = fleet, agents, job, query, view
        self._jobs, ranks = jobs, jobs.get(job, {})
        self._stays = ranks.get(query.rank, {})
        self._live = JobIndex(view.nodes() if view else fleet.nodes.values()).get(job)
        self._world_size = self._live.world_size if self._live else 0
        self._is_known = bool(ranks or self._live)
        self._cursor = {node: dict(read) for node, read in (query.cursor or {}).items()}
        #: The nodes on which the rank was seen, each with the time at which it came.
        self._expected = {
            node: own[0].from_unix_s
            for node, stays in self._stays.items()
            if (own := [stay for stay in stays if not view or stay.tenant == view.tenant])
        }
        for rank in self._live.ranks if self._live and not view else ():
            if rank.rank == query.rank:
                self._expected.setdefault(rank.node, time.time())
        self._gaps: list[LogLine] = []

    async def gather(self) -> Logs:
        """Raises `Refused` for a job or rank of which nothing is known."""
        names, limit = self._nodes_to_ask(), asyncio.Semaphore(_PARALLEL)
        answers = await asyncio.gather(*(self._ask(name, limit) for name in names))
        found = [one for answer in answers for one in answer]
        found.sort(key=lambda one: one[1].started_unix_s - one[2])
        if not (found or self._expected or self._query.cursor is not None):
            self._explain_nothing()
        nodes_before = ["", *(node for node, _, _ in found)]
        lines = [
            line
            for one, before in zip(found, nodes_before, strict=False)
            for line in self._lines(*one, before)
        ]
        lines = _last(sorted(lines, key=lambda line: line.t_unix_s), self._query.tail)
        return Logs(
            lines=sorted(self._gaps + lines, key=lambda line: line.t_unix_s),
            cursor=self._cursor,
            world_size=self._world_size,
            is_running=any(segment.is_open for _, segment, _ in found) or self._is_running(),
        )

    def _nodes_to_ask(self) -> list[str]:
        nodes, names = self._fleet.nodes, set(self._expected)
        if not self._view:
            names |= self._cursor.keys() & nodes.keys()
            if self._query.cursor is None and (len(nodes) <= _ASK_ALL_MAX or not names):
                names |= nodes.keys()
        if (job := self._fleet.home.job) and self._query.cursor is None:
            names |= set(shared_files.names(job.output))
        return sorted(names)

    def _explain_nothing(self) -> None:
        job, rank = ascii(self._job[:80]), self._query.rank
        if not self._is_known:
            silent = sum(not node.reachable for node in self._fleet.nodes.values())
            unasked = f" ({silent} did not answer)" if silent else ""
            # Output outlives a job's row in `gridctl jobs`, where a guest would look up the full name.
            guests = [one for one in self._jobs if not self._view and job_of(uid_in(one), self._job) == one]
            what_next = f"give its full name ({join_names(guests)})" if guests else "see `gridctl jobs`"
            raise Refused("unknown-job", f"no node has output of rank {rank} of {job}{unasked}: {what_next}")
        if rank >= self._world_size:
            ranks = f"its ranks are 0 to {self._world_size - 1}" if self._world_size else "try a lower one"
            raise Refused("unknown-rank", f"the job {job} has no rank {rank}: {ranks}")
        self._gaps.append(_line(time.time(), "", _GAP, f"rank {rank} has not been seen on any node"))

    def _is_running(self) -> bool:
        statuses = [node.status for node in self._fleet.nodes.values() if node.status and node.reachable]
        ranks = {rank.job for status in statuses for rank in status.ranks if rank.connected}
        return self._job in ranks | {
            one.job for status in statuses for one in status.runners if one.connected
        }

    async def _ask(self, name: str, limit: asyncio.Semaphore) -> list[tuple[str, OutputSegment, float]]:
        """Return a node's segments, each with the node and its clock's skew."""
        node, query = self._fleet.nodes.get(name), self._query
        tail = LINES_MAX if query.tail is None else min(query.tail, LINES_MAX)
        asked = OutputQuery(job=self._job, rank=query.rank, tail=tail, after=self._cursor.get(name, {}))
        copied = await self._copied(name, asked)
        if node is None or not node.reachable:
            if not copied:
                self._gap(name, "cannot be reached" if node else "has left the fleet")
            return [(name, segment, 0.0) for segment in copied]
        try:
            async with limit, asyncio.timeout(ANSWER_S):
                segments = await self._agents.output(node.url, asked)
        except (AgentError, TimeoutError) as error:
            self._gap(name, f"refused ({error})" if isinstance(error, AgentRefused) else "cannot be reached")
            return []
        held = {segment.id for segment in segments}
        segments = [*(segment for segment in copied if segment.id not in held), *segments]
        if self._view:
            starts = pairwise([*(segment.started_unix_s - node.skew_s for segment in segments), inf])
            owners = [tenants_of(self._stays.get(name, ()), *times) for times in starts]
            segments = [one for one, of in zip(segments, owners, strict=True) if of == {self._view.tenant}]
        if segments:
            self._cursor.get(name, {}).pop(_GAP, None)
        else:
            self._gap(name, "keeps none (expired, or not started by a current `gridagent exec`)")
        return [(name, segment, node.skew_s) for segment in segments]

    async def _copied(self, node: str, asked: OutputQuery) -> list[OutputSegment]:
        """Return what `gridctl launch` has copied of a node's output, which outlasts the node and the job."""
        if (job := self._fleet.home.job) is None:
            return []
        return await asyncio.to_thread(read_copy, job.output / node, asked)

    def _gap(self, node: str, why: str) -> None:
        """Say once that a node of the rank gives no output."""
        read = self._cursor.get(node, {})
        if (node in self._expected or read) and _GAP not in read:
            self._cursor[node] = read | {_GAP: 0}
            text = f"output of rank {self._query.rank} on {node} is missing: {node} {why}"
            self._gaps.append(_line(time.time() if read else self._expected[node], node, _GAP, text))

    def _lines(self, node: str, segment: OutputSegment, skew_s: float, before: str) -> Iterator[LogLine]:
        read, t_unix_s = self._cursor.setdefault(node, {}), segment.started_unix_s - skew_s
        if segment.id not in read:
            yield self._marker(node, segment.how, t_unix_s, before)
        read[segment.id] = segment.end
        if segment.is_cut:
            at_unix_s = segment.lines[0][0] - skew_s if segment.lines else t_unix_s
            yield _line(
                max(t_unix_s, at_unix_s), node, _GAP, f"earlier output on {node} is beyond the limits"
            )
        for at_unix_s, text, is_note in segment.lines:
            t_unix_s = max(t_unix_s, at_unix_s - skew_s)  # a clock that is set back must not reorder them
            yield _line(t_unix_s, node, _GAP if is_note else "output", text)

    def _marker(self, node: str, how: str, t_unix_s: float, before: str) -> LogLine:
        origin, why = self._cause(node, t_unix_s) if how != "start" else ("", "")
        origin = origin or before
        if how == "move":
            text = f"moved {f'from {origin} ' if origin else ''}to {node}"
        else:
            verb = "restarted" if how == "restart" else "started again" if before else "started"
            text = f"{verb} on {node}" + (f", was on {origin}" if origin not in ("", node) else "")
        kind = how if how in ("move", "restart") else "start"
        return _line(t_unix_s, node, kind, f"rank {self._query.rank} {text}{why}")

    def _cause(self, node: str, t_unix_s: float) -> tuple[str, str]:
        """Return the node that the rank left, and the reason, from the run that was under way."""
        state, view = self._fleet.state, self._view
        for run in sorted(state.runs_of(self._job), key=lambda run: -run.started_unix_s):
            if view and run.id not in view.share.runs:
                continue
            is_then = run.started_unix_s - 1 <= t_unix_s <= (run.ended_unix_s or inf) + _LATE_S
            if is_then and (run.plan.target_sessions or run.plan.traits.restarts):
                plan = state.plans[run.plan.id]
                who = state.run(run.id).who
                origins = [
                    m.origin for m in plan.moves if (m.rank, m.target.node) == (self._query.rank, node)
                ]
                incident = (view.incidents if view else state.incidents).get(plan.incident)
                why = f"{f': {incident.title}' if incident else ''} (run {run.id} by {who})"
                return "".join(origins[:1]), view.masked(why) if view else why
        return "", ""


def _line(t_unix_s: float, node: str, kind: str, text: str) -> LogLine:
    return LogLine(t_unix_s=t_unix_s, node=node, kind=kind, text=visible(text))


def _last(lines: list[LogLine], tail: int | None) -> list[LogLine]:
    """Return the last `tail` lines of output, with the markers before and between them."""
    outputs = [at for at, line in enumerate(lines) if line.kind == "output"]
    if tail is None or (tail and tail > len(outputs)):
        return lines
    return lines[outputs[-tail] :] if tail else []
