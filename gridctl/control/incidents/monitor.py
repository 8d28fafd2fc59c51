"""Consume the nodes' records: cache steps, journal handover phases, and run detection on the rest."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.job.ports import Clock
from gridagent.wire import NodeStatus, StreamRecord, uid_in
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.polling.step_cache import StepLog
from gridctl.detect.fleet.grouping import Grouper, Relation, new_incident, opens_incident, title
from gridctl.detect.hardware.gpu import Cleared
from gridctl.detect.ingest import Ingest
from gridctl.detect.job.dead_ranks import (
    ENDED,
    EXIT,
    KINDS,
    OUTCOME_TOPICS,
    RANK_DIED,
    RANK_SILENT,
    REPLACED,
    RESUMED,
    StalledJobs,
)
from gridctl.detect.job.death_report import describe
from gridctl.detect.job.hangs import HANG_RULE
from gridctl.detect.job.rank_spikes import RankSpikes
from gridctl.detect.liveness.conditions import DISK_RULE, DRIVER_RULE, FORMS_OF_HEALTHY, Conditions
from gridctl.detect.standing import Standing
from gridctl.detect.watchdog import Watch
from gridctl.journal.state import JournalState, close_incident
from gridctl.model import topics
from gridctl.model.display.live import Saved
from gridctl.model.fleet import Job, Node, jobs, jobs_on
from gridctl.model.health.findings import Decision, Finding, Output, Verdict, WatchedNode
from gridctl.model.incident_kinds import OF_SILENCE
from gridctl.model.records import (
    CheckpointRecord,
    DecisionRecord,
    Detection,
    FindingRecord,
    IncidentRecord,
    Note,
    PhaseNote,
)
from gridctl.model.recovery import ladder
from gridctl.model.runs import Incident
from gridctl.rules.tables import DetectPolicy, builtin
from gridctl.runbook.standby import covered

#: The exits of a lost node never come; the oldest are given up.
_AWAITED_MAX = 64
#: States of a rank whose job runs on the node.
_ACTIVE_STATES = ("training", "standing")
#: Delay before retrying a refused plan for a stalled job.
RETRY_S = 2.0
#: Delays before each retry of a refused swap.
SWAP_RETRIES_S = (2.0, 4.0, 8.0, 16.0, 30.0, 60.0, 60.0, 120.0)


class RankExits:
    """Adds a note to the incident of each dead rank, once.

    A rank's agent knows its signal or exception only a moment after the job has stalled.
    """

    def __init__(self, state: JournalState) -> None:
        self._state = state
        self._awaited: deque[tuple[str, Finding]] = deque(maxlen=_AWAITED_MAX)

    def expect(self, incident: str, died: Finding) -> None:
        """Wait for the exit of the process that a finding is about."""
        self._awaited.append((incident, died))

    def update(self, nodes: Mapping[str, Node]) -> None:
        """Journal the exits that have arrived. Raises `Refused` if the journal cannot be written."""
        for incident, died in list(self._awaited):
            status = nodes[died.node].status if died.node in nodes else None
            exits = status.exits if status else []
            if not (ended := next((e for e in exits if died.whose.startswith(f"{e.session}@")), None)):
                continue
            key = ["exit", incident, ended.session]
            how = ": ".join(filter(None, (describe(ended), ended.detail)))
            text = f"{EXIT}rank {ended.rank} on {died.node}: {how}"
            note = Note(
                incident=incident, job=died.job, node=died.node, text=text, topic=topics.RANK_EXIT, key=key
            )
            self._state.write_once(note)
            self._awaited.remove((incident, died))


class JobCache:
    """`jobs`, for a caller that asks about one fleet again and again."""

    def __init__(self) -> None:
        self._nodes: dict[str, tuple[object, set[str]]] = {}  #: all that `jobs` reads of it; its jobs
        self._jobs: dict[str, Job] = {}

    def jobs(self, nodes: Iterable[Node]) -> list[Job]:
        nodes, before, self._nodes = list(nodes), self._nodes, {}
        changed: set[str] = set()
        for node in nodes:
            # A stream leaves an unchanged list of ranks in place, which makes the comparison quick.
            now = node.status and (node.status.ranks, node.status.complete, node.reachable, node.missed)
            if node.name in before and before[node.name][0] == now:
                names = before.pop(node.name)[1]
            else:
                changed |= (names := jobs_on(node))
            self._nodes[node.name] = (now, names)
        changed.update(*(names for _, names in before.values()))
        built = jobs(node for node in nodes if not changed.isdisjoint(self._nodes[node.name][1]))
        self._jobs = {name: job for name, job in self._jobs.items() if name not in changed}
        self._jobs |= {job.name: job for job in built if job.name in changed}
        return [self._jobs[name] for name in sorted(self._jobs)]


def steady_clock(clock: Clock) -> Callable[[], float]:
    """Return a clock that starts at the current wall time and then advances monotonically.

    Silence is measured with it, so setting the system clock neither fakes nor hides a silent node.
    """
    offset_s = clock.unix_s() - clock.monotonic_s()
    return lambda: offset_s + clock.monotonic_s()


def watched_node(node: Node, switches: tuple[str, ...] = ()) -> WatchedNode:
    """Return detection's view of a node; only its name and rack if it never answered."""
    if (status := node.status) is None:
        return WatchedNode(name=node.name, rack=node.rack, switches=switches)
    return WatchedNode(
        name=node.name,
        rack=status.rack,
        nvlink_domain=status.nvlink_domain,
        cooling_zone=status.cooling_zone,
        gpus=status.gpus,
        driver=status.driver,
        spare=not any(rank.state == "training" for rank in status.ranks),
        switches=switches,
    )


class IncidentMonitor:
    """Turns stream records into journal records. `propose` is called for a decision to swap."""

    def __init__(
        self,
        state: JournalState,
        steps: StepLog,
        propose: Callable[[Incident, Decision], Awaitable[bool]],
        policy: DetectPolicy | None = None,
    ) -> None:
        self._state = state
        self._clock = state.clock
        self._steps = steps
        self._propose = propose
        policy = policy or builtin()
        self._jobs: dict[str, set[str]] = {}  #: node -> the jobs that have a rank on it
        self._watch = Watch(policy, jobs=self._jobs)
        self._ingest = Ingest(policy, self._watch)
        self._job_cache = JobCache()
        self._placed: list[Job] = []
        self._conditions = Conditions()
        self._grouper = Grouper(
            policy.thresholds.grouping, state.incidents.index, self._watch.facts, self._jobs, self._stall
        )
        self._stalls = StalledJobs(state.deaths)
        self._exits = RankExits(state)
        self.rank_spikes = RankSpikes()
        #: Whether a job may just have died. The incident of its stall then stays open, to report that.
        self.is_undecided: Callable[[str], bool] = lambda _: False
        #: Whether a stalled job's scheduler has ended it, or has yet to say. Then nobody is blamed.
        self.is_in_doubt: Callable[[Job], bool] = lambda _: False
        #: Whether somebody has drained the node and no rank is on it, so that it may be switched off.
        self.is_vacated: Callable[[str], bool] = lambda _: False
        #: Whether an incident's last proposal was refused for a reason that may be gone in a moment.
        self.may_refusal_pass: Callable[[str], bool] = lambda _: False
        #: Opens the incident of a job that hangs, if that is due and no tick has done it yet.
        self.report_hang: Callable[[str], None] = lambda _: None
        #: Whether a job's runners see it get on without steps, as in an evaluation.
        self.is_alive: Callable[[str], bool] = lambda _: False
        self._watch.is_alive = lambda job: self.is_alive(job)
        self._hung: set[str] = set()  #: the jobs for which the watchdog has reported a hang
        #: Returns node -> its leaf switches.
        self.switches: Callable[[], Mapping[str, tuple[str, ...]]] = dict
        #: Returns for how many seconds records may be waiting unread. That time is nobody's silence.
        self.unread_s: Callable[[], float] = float
        #: Nodes whose records an earlier controller has judged; they only rebuild detection's state.
        self.rereading: set[str] = set()
        self._now_unix_s = steady_clock(state.clock)
        self._ticked_unix_s = float("-inf")
        self._proposals: set[asyncio.Task[None]] = set()
        self._handovers: dict[str, tuple[str, str]] = {}  #: handover -> (incident, run)
        #: Phases not journaled yet. A cutover has about forty, each costs a flush, and the job comes first.
        #: If the controller exits meanwhile, the next one rereads them from the nodes' streams.
        self._phases: deque[StreamRecord] = deque()

    def nodes_changed(self, nodes: Iterable[Node]) -> None:
        """Update detection's view of the fleet. Raises `Refused` if the journal cannot be written."""
        nodes = list(nodes)
        all_reported = all(node.status for node in nodes)
        known, by_name = self._job_cache.jobs(nodes), {node.name: node for node in nodes}
        with_standbys = {job.name for job in known if job.state == "standing" and covered(job, by_name)}
        synchronous = [
            replace(job, state="incomplete") if job.state == "standing" and self._is_being_ended(job) else job
            for job in known
            if not job.quorum
        ]
        found = self._stalls.update(
            synchronous, self._now_unix_s(), all_reported=all_reported, covered=with_standbys
        )
        self._close_resolved(synchronous, by_name)
        for output in found:
            self._handle_output(output)
        self._exits.update(by_name)
        switches = self.switches()
        # That a job trains on says nothing about the node of a replica that it has left out.
        left_out = {
            r.session for job in known if job.quorum for r in job.ranks if job.quorum.leaves_out(r.rank)
        }
        for node in nodes:
            if node.status:
                self._watch.update(watched_node(node, switches.get(node.name, ())))
                self._apply_conditions(node.name, node.status)
                self._jobs[node.name] = {
                    rank.job
                    for rank in node.status.ranks
                    if rank.state in _ACTIVE_STATES and rank.session not in left_out
                }
        if known != self._placed:
            self._watch.place_ranks(
                {(job.name, r.rank): r.gpus for job in known for r in job.ranks if r.gpus}
            )
        self._placed = known

    @property
    def jobs(self) -> list[Job]:
        """The jobs as of the last `nodes_changed`."""
        return self._placed

    def _apply_conditions(self, name: str, status: NodeStatus) -> None:
        if name in self.rereading:
            return  # its verdict is one of the past
        watched = self._watch.node(name)
        in_service = watched.is_in_service(status.now_unix_s)
        for change in self._conditions.update(name, status, watched.verdict, in_service=in_service):
            self._handle_output(change)
        # An incident that stayed open would swallow the page for the next time.
        if status.disk and not status.disk.warning:
            self.close_condition(name, DISK_RULE, "the agent's disk has room again")
        if not status.unmonitored:
            self.close_condition(name, DRIVER_RULE, "the GPUs' driver works again")

    def close_condition(self, node: str, rule: str, why: str, job: str = "") -> None:
        """Close the incidents that are about this rule alone: a node's, or without a node a job's."""
        for incident in self._state.incidents.index.open_on(node, job):
            rules = {found.get("rule") for found in incident.findings if found.get("type") == "finding"}
            if rules != {rule} or incident.reopened_by:
                continue
            if set(incident.runs).isdisjoint(self._state.unfinished_runs()):
                close_incident(self._state, incident.id, why)

    def close_ended_silences(self) -> None:
        """Close the incidents of nodes that were only silent, and answer again. Raises `Refused`."""
        for incident in list(self._state.incidents.open()):
            if incident.kind not in OF_SILENCE or not incident.node or incident.runs or incident.reopened_by:
                continue
            symptoms = [found for found in incident.findings if found.get("severity") != "info"]
            kinds = {found.get("kind") for found in symptoms if found.get("type") == "finding"}
            is_heard = incident.node not in self.rereading and self._watch.verdict(incident.node) != "blind"
            if is_heard and kinds - self._past_kinds(incident.node) <= OF_SILENCE:
                close_incident(self._state, incident.id, f"{incident.node} answers again")

    def _past_kinds(self, node: str) -> set[str]:
        """A rank's death may have joined the node's incident, although another one has dealt with it."""
        if any(recovery.fault.node == node for recovery in self._state.recoveries.open.values()):
            return set()
        return set(KINDS) - {found.kind for found in self.findings(node)}

    def set_policy(self, policy: DetectPolicy) -> None:
        """Switch to another policy, keeping existing findings."""
        self._watch.set_policy(policy)

    def expect(self, handover: str, incident: str, run: str) -> None:
        """Attribute a handover's phases to this incident and run. `handover` is "" if the run has none."""
        if handover:
            self._handovers[handover] = (incident, run)

    def feed(self, record: StreamRecord) -> None:
        """Process one record. Raises `Refused` if the journal cannot be written."""
        if record.kind == "progress":
            self._steps.feed(record)
            if record.node not in self.rereading:
                self.rank_spikes.feed(self._clock.monotonic_s(), record.node, record.v)
        elif record.kind == "phase":
            self._phases.append(record)
        elif record.kind == "checkpoint":
            self._checkpoint(record)
        elif record.kind == "note" and "path_change" in record.v:
            self._path_change(record)
        for output in self._ingest.record(record, self._now_unix_s()):
            if output.node != record.node or record.node not in self.rereading:
                self._handle_output(output)
        if record.kind == "progress":
            self._journal_phases()

    def report(self, found: Finding) -> None:
        """Judge a node by a finding that is in none of its records. Raises `Refused` on a journal error."""
        for output in self._watch.apply_finding(found.node, found, found.t_unix_s):
            self._handle_output(output)

    def clear(self, node: str, cleared: Cleared) -> None:
        """End a finding of `report`. Raises `Refused` on a journal error."""
        for output in self._watch.apply_finding(node, cleared, self._clock.unix_s()):
            self._handle_output(output)

    def standing(self, node: str) -> Standing:
        """Return what a later controller needs to `restore`."""
        return self._watch.node(node).standing()

    def restore(self, node: str, standing: Standing) -> None:
        """End a node's rereading. Raises `Refused` if the journal cannot be written."""
        self.rereading.discard(node)
        for output in self._watch.node(node).restore(standing):
            self._handle_output(output)

    def tick(self) -> None:
        """Advance time, marking silent nodes unmonitored. Raises `Refused` on a journal error."""
        self._ticked_unix_s = max(self._ticked_unix_s, self._now_unix_s() - self.unread_s())
        self._close_ended_hangs()
        for output in self._watch.tick(self._ticked_unix_s):
            self._handle_output(output)
            if output.rule == HANG_RULE:
                self._hung.add(output.job)
        for cause in self._grouper.finished(self._clock.unix_s()):
            close_incident(self._state, cause.id, "all its members are closed")
        self._journal_phases()

    def silence_s(self, node: str) -> float:
        """Return the seconds since a node's last record; infinity if it never sent one."""
        return self._now_unix_s() - self.unread_s() - self._watch.heard_unix_s(node)

    def verdict(self, node: str) -> str:
        """Return detection's verdict on a node."""
        verdict = "blind" if node in self.rereading else self._watch.verdict(node)
        return self._conditions.verdict(node, verdict)

    def why_not_evict(self, node: str) -> str:
        """Return why the breaker, or a silence that others share, keeps a node; else count its eviction."""
        return self._watch.why_not_evict(node, self._now_unix_s())

    def findings(self, node: str) -> list[Finding]:
        """Return a node's current findings, including those of jobs stalled by ranks missing there."""
        return self._stalls.findings(node) + self._watch.findings(node) + self._conditions.findings(node)

    def grounds(self, node: str) -> list[str]:
        """Return the watchdog's significant findings about a node, in a few words each."""
        found = filter(opens_incident, self._watch.findings(node))
        return sorted({f.kind if f.device == "node" else f"{f.kind} on {f.device}" for f in found})

    def warnings(self, job: str) -> list[str]:
        """Return the warnings to show before a stalled job is recovered."""
        return self._stalls.warnings(job)

    async def close(self) -> None:
        await cancel_all(*self._proposals)
        with skip_if_refused("journaling the last phases"):
            self._journal_phases()

    def _close_ended_hangs(self) -> None:
        """An incident that stayed open would swallow the page for the job's next hang."""
        for job in [job for job in self._hung if not self._watch.is_hung(job)]:
            if job not in self._state.recoveries.open:  # which closes its incident itself
                self.close_condition("", HANG_RULE, f"{job} makes steps again", job)
            self._hung.remove(job)

    def _close_resolved(self, known: list[Job], nodes: dict[str, Node]) -> None:
        """Close dead-rank incidents whose job resumed or ended, unless an unfinished run will close them."""
        unended = set(self._state.unfinished_runs())
        for incident in self._state.incidents.open():
            if incident.kind not in KINDS or not incident.job:
                continue
            recovery = self._state.recoveries.open.get(incident.job)
            if incident.reopened_by or (recovery and recovery.resumed and recovery.incident == incident.id):
                continue
            fate = self._stalls.outcome(incident.job, incident.node)
            if recovery and recovery.tried and not recovery.gave_up and fate != REPLACED:
                continue  # a restart ends the ranks and starts others, which is neither an end nor a step
            if fate == ENDED and not (recovery and recovery.gave_up) and _awaits_restart(incident.job, nodes):
                continue
            if fate == RESUMED and not self._has_stepped(incident, known, nodes):
                continue
            if fate and not unended.intersection(incident.runs) and not self.is_undecided(incident.job):
                close_incident(self._state, incident.id, f"{incident.job}: {fate}", OUTCOME_TOPICS[fate])

    def _has_stepped(self, incident: Incident, known: list[Job], nodes: dict[str, Node]) -> bool:
        """Return whether all ranks of the incident's job have made a step since its last symptom.

        A rank says that it trains also while it is stopped, or hangs in its first step after a recovery.
        """
        symptom_unix_s = self._state.incidents.handling.symptom_unix_s.get(incident.id, 0.0)
        ranks = (rank for job in known if job.name == incident.job for rank in job.ranks)
        training = [rank for rank in ranks if rank.state == "training" and not rank.protection.sessionless]
        if not training and incident.job in self._state.recoveries.open:
            return False  # only the ladder follows ranks that report no steps
        return all(rank.t_step_unix_s - nodes[rank.node].skew_s > symptom_unix_s for rank in training)

    async def _until_proposed(self, incident: Incident, decision: Decision) -> None:
        """Propose, and retry after a refusal.

        A stalled job is retried until it has a plan, since a spare may still appear. A swap of a job that
        trains is retried for a while, if the refusal may pass and nobody has acted meanwhile.
        """
        runs = list(incident.runs)
        swap_pauses_s = iter(SWAP_RETRIES_S)
        while not await self._propose(incident, decision):
            if decision.kind == RANK_DIED:
                await asyncio.sleep(RETRY_S)
                is_due = self._stalls.is_pending(decision)
            elif self.may_refusal_pass(incident.id) and (pause_s := next(swap_pauses_s, None)):
                await asyncio.sleep(pause_s)
                incident = self._state.incident(incident.id)
                is_untouched = incident.state == "open" and incident.runs == runs
                is_due = is_untouched and self.verdict(decision.node) == "faulty"
            else:
                is_due = False
            if not is_due:
                return

    def _journal_phases(self) -> None:
        while self._phases:
            self._phase(self._phases.popleft())

    def _phase(self, record: StreamRecord) -> None:
        v = record.v
        handover = str(v.get("handover", ""))
        key = ["phase", handover, v.get("session"), v.get("phase"), record.t_unix_s]
        if handover not in self._handovers or tuple(key) in self._state.journaled_keys:
            return
        incident, run = self._handovers[handover]
        plan = self._state.plans.get(self._state.runs[run][0]) if run in self._state.runs else None
        if "uid" in v and not (plan and uid_in(plan.job) == v["uid"]):
            return  # a user may add nothing to the timeline of another's job
        about: dict[str, Any] = {name: v.get(name) for name in ("phase", "rank", "role", "session", "detail")}
        note = PhaseNote(incident=incident, run=run, node=record.node, handover=handover, key=key, **about)
        self._state.write(replace(note, t_unix_s=record.t_unix_s))

    def _checkpoint(self, record: StreamRecord) -> None:
        key = ["checkpoint", record.node, record.t_unix_s]
        if tuple(key) not in self._state.journaled_keys:
            saved = msgspec.convert({**record.v, "t_unix_s": record.t_unix_s}, Saved)
            self._state.write(CheckpointRecord.of(saved, node=record.node, state="told", key=key))

    def _path_change(self, record: StreamRecord) -> None:
        text = f"{record.node}: {record.v.get('text')}"
        key = ["path", text, record.t_unix_s]
        if tuple(key) not in self._state.journaled_keys:
            change = {"path_change": record.v["path_change"]}
            self._state.write(Note(node=record.node, text=text, key=key, rest=change))

    def _handle_output(self, output: Output) -> None:
        output = self._conditions.correct(output)
        record = (FindingRecord if isinstance(output, Finding | Verdict) else DecisionRecord).of(output)
        # Every controller rediscovers process findings. They are duplicates only while the incident is open.
        when = output.whose or output.t_unix_s
        key = [record.type, output.node, output.device, output.kind, output.rule, when]
        # After a restart an old verdict is read again, and today's status may correct it differently.
        form = (output.kind, output.rule)
        forms = FORMS_OF_HEALTHY if form in FORMS_OF_HEALTHY else (form,)
        journaled = any((*key[:3], *other, when) in self._state.journaled_keys for other in forms)
        if journaled and not output.whose:
            return
        known = self._grouper.incident_of(output)
        incident = known or self._incident(output)
        if not (journaled and known):
            self._journal_output(output, replace(record, key=key, incident=incident.id if incident else ""))
        if isinstance(output, Finding) and incident and output.kind == RANK_DIED:
            self._exits.expect(incident.id, output)
        if isinstance(output, Decision) and incident and output.decision == "swap_now":
            task = asyncio.ensure_future(self._until_proposed(incident, output))
            self._proposals.add(task)
            task.add_done_callback(self._proposals.discard)

    def _journal_output(self, output: Output, record: Detection) -> None:
        died = isinstance(output, Finding) and output.kind == RANK_DIED
        incident = self._state.incidents.get(record.incident or "")
        if died:
            record.death = msgspec.to_builtins(self._stalls.death(output.job), order="sorted")
        if incident and isinstance(output, Finding) and output.kind in KINDS:
            self._follow_ranks(incident, output)
        self._state.write(record)

    def _is_being_ended(self, job: Job) -> bool:
        """Return whether ranks that die now were ended on purpose, or may have been."""
        if run := self._state.run_holding(job.name):
            plan, progress = self._state.runs[run]
            if self._state.plans[plan].traits.restarts and "stop" in progress.started:
                return True
        return self.is_in_doubt(job)

    def _stall(self, job: str) -> tuple[str, str] | None:
        recovery = self._state.recoveries.open.get(job)
        return (recovery.incident, recovery.fault.node) if recovery else None

    def _follow_ranks(self, incident: Incident, found: Finding) -> None:
        """Give a stall's incident the kind and node of its missing rank: plans and its end go by those."""
        record, recovery = _opening_record(incident.id, found), self._state.recoveries.open.get(found.job)
        if (incident.kind, found.kind) == (RANK_SILENT, RANK_DIED):  # it is now known to be dead
            self._state.write(record)
        elif recovery and recovery.incident == incident.id and incident.kind in ladder.KINDS:
            kind = incident.kind if recovery.gave_up else found.kind  # that one must outlast the ranks
            if (kind, found.node) != (incident.kind, incident.node):
                self._state.write(replace(record, kind=kind, title=incident.title))

    def _incident(self, output: Output) -> Incident | None:
        """Open and return an incident for a decision or a finding of at least warning severity, else None."""
        if not opens_incident(output) or (output.kind in OF_SILENCE and self.is_vacated(output.node)):
            return None
        new = new_incident(self._state.new_id("i"), output)
        relation = self._grouper.relation_of(new)
        record = _opening_record(new.id, output)
        if relation.like:
            record.like, record.page_unix_s = relation.like, self._clock.unix_s() + relation.wait_s
        self._state.write(record)
        if relation.shared:
            self._share(new, relation, output)
        return self._state.incidents.get(new.id)

    def _share(self, new: Incident, relation: Relation, output: Output) -> None:
        """Put `new` and its related incidents under a shared cause, which the first record opens."""
        joining, members = self._grouper.joining(new, relation)
        name = relation.causes[0].id if relation.causes else self._state.new_id("i")
        kind = (relation.causes or members)[0].kind
        summary = self._grouper.describe(members)
        cause = IncidentRecord(incident=name, state="open", kind=kind, node="", job="", title=summary)
        for member in joining:
            text = f"{member.id} is part of it: {member.title}"
            joins = replace(cause, member=member.id, member_node=member.node, text=text)
            self._state.write(replace(joins, t_unix_s=member.opened_unix_s))
        if not relation.causes:
            found = self._grouper.finding(members, output)
            self._state.write(FindingRecord.of(found, incident=name))
        for other in relation.causes[1:]:
            merged = replace(cause, incident=other.id, state="closed", kind=other.kind, merged_into=name)
            self._state.write(replace(merged, title=f"it has the same cause as {name}"))


def _opening_record(name: str, output: Output) -> IncidentRecord:
    """Return the journal record that opens an incident for `output`."""
    record = IncidentRecord(incident=name, state="open", kind=output.kind, title=title(output))
    return replace(record, node=output.node, job=output.job, t_unix_s=output.t_unix_s)


def _awaits_restart(job: str, nodes: dict[str, Node]) -> bool:
    """Return whether a runner holds the place of a dead rank. A run may keep the ladder from it."""
    runners = (
        one for node in nodes.values() if node.reachable and node.status for one in node.status.runners
    )
    return any(one.job == job and one.connected and one.state == "failed" for one in runners)
