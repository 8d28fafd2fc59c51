"""Group findings into incidents, and incidents by shared cause. Pure; the controller and replays both use it.

A node's fault has an incident, which holds its decision, plans and runs. Incidents of one family that begin
close together are *members* of one more incident, that of their shared cause, which is listed and notified in
their place. Grouping never holds back a decision.

All state is derived from the incidents themselves, so it survives a restart and follows what operators do.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec

from gridagent.common.plural import plural
from gridctl.detect.fleet.correlation import rail
from gridctl.detect.fleet.families import OUTSIDE, family, is_symptom
from gridctl.detect.job.dead_jobs import JOB_DIED
from gridctl.detect.liveness.conditions import DISK_FULL, DRIVER_RULE
from gridctl.model.cluster.hostlist import compress
from gridctl.model.health.findings import SEVERITIES, Decision, Finding, Output, WatchedNode
from gridctl.model.maintenance import TICKETS
from gridctl.model.runs import Incident
from gridctl.model.titles import title_of
from gridctl.rules.tables import Grouping

RULE = "incident.shared-fate"
SILENT_HANG = "silent_hang"
_PLACES = ("rack", "nvlink_domain", "cooling_zone")
_WARNING_INDEX = SEVERITIES.index("warning")
_CLOSED_MAX = 1024


def opens_incident(out: Output) -> bool:
    """Return whether an output needs an incident: a decision, or a finding of at least warning severity."""
    severe = SEVERITIES.index(out.severity) >= _WARNING_INDEX
    return isinstance(out, Decision) or (isinstance(out, Finding) and severe)


def title(out: Output) -> str:
    """Return the title of the incident that an output opens."""
    return title_of(out.kind, out.node or (f"job {out.job}" if out.job else "several nodes"), out.device)


class Index:
    """The incidents that grouping looks at. `put` must be called whenever one changes."""

    def __init__(self) -> None:
        self.known: dict[str, Incident] = {}
        self.causes: dict[str, Incident] = {}  #: the open incidents of shared causes
        self.single: dict[str, dict[str, Incident]] = {}  #: family -> incidents that are no members
        self._on: dict[str, dict[str, Incident]] = {}  #: node, or "" -> its other open incidents
        #: Closed by a run, not a person: a swap may be over before the next node fails.
        self._closed: dict[str, None] = {}

    def put(self, incident: Incident) -> None:
        """Add or replace an incident."""
        name = incident.id
        self._drop(name)
        if incident.kind in ("manual", JOB_DIED, *TICKETS):
            return
        if incident.state != "open":
            if incident.verdict or incident.merged_into or incident.members or _of_ranks(incident):
                return
            self._closed[name] = None
        elif incident.members:
            self.causes[name] = incident
        else:
            self._on.setdefault(incident.node, {})[name] = incident
        self.known[name] = incident
        if _name(incident) and not (incident.members or incident.part_of):
            self.single.setdefault(family(incident.kind), {})[name] = incident
        if len(self._closed) > _CLOSED_MAX:
            self._drop(next(iter(self._closed)))

    def _drop(self, name: str) -> None:
        if before := self.known.pop(name, None):
            self.causes.pop(name, None)
            self._closed.pop(name, None)
            self._on.get(before.node, {}).pop(name, None)
            self.single.get(family(before.kind), {}).pop(name, None)

    def open_on(self, node: str, job: str = "") -> list[Incident]:
        """Return the node's open incidents that are not of another job, newest first."""
        found = (i for i in self._on.get(node, {}).values() if not job or i.job in ("", job))
        return sorted(found, key=lambda incident: incident.opened_unix_s)[::-1]

    def members(self, cause: Incident) -> Iterator[Incident]:
        """Yield the members of a shared cause, newest first, except those that operators have closed."""
        return filter(None, map(self.known.get, reversed(cause.members)))


class Relation(msgspec.Struct, frozen=True, kw_only=True):
    """How a new incident relates to the others. Empty: it stands alone."""

    causes: list[Incident] = []  #: the shared causes that it connects, oldest first; it joins the first
    singles: list[Incident] = []  #: incidents that become members together with it
    like: str = ""  #: no shared cause is known yet, but this open incident may turn out to have the same
    wait_s: float = 0.0  #: how long that is worth waiting for

    @property
    def shared(self) -> bool:
        return bool(self.causes or self.singles)


class Grouper:
    """Place outputs among the incidents of `index`. `jobs`: node -> the jobs that have a rank on it.

    `stall` returns, for a job that is being recovered, that incident and the node at fault, or "" for it.
    """

    def __init__(
        self,
        limits: Grouping,
        index: Index,
        facts: Callable[[str], WatchedNode],
        jobs: Mapping[str, set[str]],
        stall: Callable[[str], tuple[str, str] | None] = lambda _: None,
    ) -> None:
        self._stall = stall
        self._limits = limits
        self._index = index
        self._facts = facts
        self._jobs = jobs

    # -- the incident of an output

    def incident_of(self, out: Output) -> Incident | None:
        """Return the open incident that an output belongs to; if there is none, see `opens_incident`."""
        return (self._of_node(out) if out.node else self._of_job_or_place(out)) or self._of_stall(out)

    def _of_stall(self, out: Output) -> Incident | None:
        """A stall shows in turns: a rank freezes, no step ends, a fence kills the rank. It is one event."""
        if not (family(out.kind) == "rank" or out.kind == SILENT_HANG) or not (stall := self._stall(out.job)):
            return None
        incident = self._index.known.get(stall[0])
        if incident is None or incident.state != "open":
            return None
        is_elsewhere = out.node and {stall[1], incident.node} - {"", out.node}
        return None if is_elsewhere else incident

    def _of_node(self, out: Output) -> Incident | None:
        incidents = self._index.open_on(out.node, out.job)
        if same := next((i for i in incidents if _has_family(i, out.kind)), None):
            return same
        if not incidents or not opens_incident(out):
            return next(iter(incidents), None)
        # A full disk stays apart: the run that closes a fault's incident frees no space.
        incidents = [i for i in incidents if DISK_FULL not in (i.kind, out.kind)]
        if family(out.kind) == "rank":  # a stalled job has minutes: an old, lesser fault must not hide it
            incidents = [i for i in incidents if self._may_have_killed(i, out)]
        elif out.rule == DRIVER_RULE:
            since_unix_s = out.t_unix_s - self._limits.near_s
            incidents = [i for i in incidents if _moves_job(i) or i.opened_unix_s >= since_unix_s]
        if cause := next((i for i in incidents if self._explains(i, out)), None):
            return cause
        # A node's own faults are worked on together. What it shares with others has other causes and owners.
        relation = self.relation_of(new_incident("", out))
        if relation.shared or relation.like or family(out.kind) in OUTSIDE:
            return None
        return next((i for i in incidents if self._takes(i, out)), None)

    def _may_have_killed(self, incident: Incident, out: Output) -> bool:
        """Return whether the incident's fault may be why a rank has died or is silent."""
        at_once = abs(out.t_unix_s - incident.opened_unix_s) <= self._limits.chain_s
        return at_once or _moves_job(incident) or self._stops_job(incident, out)

    def _explains(self, incident: Incident, out: Output) -> bool:
        """Return whether the output is cause or effect of the incident's fault."""
        kinds = {incident.kind, *(str(f.get("kind")) for f in incident.findings if f.get("preempt_job"))}
        if _of_ranks(incident) and is_symptom(incident.kind, out.kind):
            return True  # the cause is known only after its effect
        if family(incident.kind) == "network" and out.rule.startswith("heartbeat."):
            return True
        if any(is_symptom(out.kind, kind) for kind in kinds) and (
            not out.preempt_job or _moves_job(incident)
        ):
            return True
        if family(incident.kind) in OUTSIDE:
            return False
        at_once = abs(out.t_unix_s - incident.opened_unix_s) <= self._limits.chain_s
        return at_once and out.device != "node" and out.device in _devices(incident)

    def _takes(self, incident: Incident, out: Output) -> bool:
        """Return whether the incident takes another fault: not if it is shared, or another GPU's old one."""
        if incident.part_of in self._index.causes or out.t_unix_s < incident.page_unix_s:
            return False
        devices = _devices(incident)
        if family(incident.kind) in OUTSIDE:
            return devices == {out.device} != {"node"}
        other_gpu = out.device not in devices and all(d.startswith("gpu:") for d in (out.device, *devices))
        return not other_gpu or abs(out.t_unix_s - incident.opened_unix_s) <= self._limits.near_s

    def _of_job_or_place(self, out: Output) -> Incident | None:
        if same := next((i for i in self._index.open_on("") if _is_about(i, out)), None):
            return same
        if isinstance(out, Finding) and out.layer == "cause":
            causes = [i for i in self._index.causes.values() if family(i.kind) == family(out.kind)]
            return max(causes, key=self._latest_unix_s, default=None)
        if not out.job or not opens_incident(out):
            return None
        stalls = (i for i in self._index.known.values() if _of_ranks(i) and i.job == out.job)
        if out.kind == SILENT_HANG and (stall := next(stalls, None)):
            return stall  # ranks that wait for a dead one make no steps
        nodes = sorted(node for node, jobs in self._jobs.items() if out.job in jobs)
        near = (i for node in nodes for i in self._index.open_on(node, out.job))
        return next((i for i in near if self._stops_job(i, out)), None)

    def _stops_job(self, incident: Incident, out: Output) -> bool:
        """Return whether a finding about a job follows from a recent fault on one of its nodes."""
        lost_link = family(incident.kind) == "network" and is_symptom(out.kind, incident.kind)
        return any(
            abs(out.t_unix_s - found.get("t_unix_s", 0.0)) <= self._limits.near_s
            and (found.get("kind") == out.kind or (lost_link and family(found.get("kind", "")) == "network"))
            for found in incident.findings
            if found.get("type") == "finding"
        )

    # -- the shared cause of an incident

    def relation_of(self, new: Incident) -> Relation:
        """Return how an incident that is about to open relates to the others."""
        if not _name(new):
            return Relation()
        own_family = family(new.kind)
        singles = self._connected(new, list(self._index.single.get(own_family, {}).values()))
        cluster = [new, *singles]
        enough = len(set(map(_name, cluster))) >= self._limits.nodes
        related = [
            (cause, member)
            for cause in self._index.causes.values()
            if family(cause.kind) == own_family and (member := self._related_member(cause, cluster))
        ]
        causes = [cause for cause, _ in related if singles or not self._is_outsider(new, cause)]
        if causes or enough or any(self._share_supply(new, other) for other in singles):
            return Relation(causes=sorted(causes, key=lambda cause: cause.opened_unix_s), singles=singles)
        others = (*singles, *(member for _, member in related))
        like = next((other for other in others if other.state == "open"), None)
        if like is None:
            return Relation()
        urgent = any(found.get("severity") != "warning" for found in new.findings)
        wait_s = self._limits.together_s if urgent else self._window_s(new, like)
        return Relation(like=like.id, wait_s=wait_s)

    def _connected(self, new: Incident, singles: list[Incident]) -> list[Incident]:
        """Return those that a chain of related incidents connects with `new`, in any order of arrival."""
        found = [new]
        for incident in found:
            near = {other.id: other for other in singles if self._related(incident, other)}
            found += near.values()
            singles = [other for other in singles if other.id not in near]
        return sorted(found[1:], key=lambda incident: incident.opened_unix_s)

    def _related_member(self, cause: Incident, cluster: list[Incident]) -> Incident | None:
        return next((m for m in self._index.members(cause) for i in cluster if self._related(i, m)), None)

    def _related(self, first: Incident, second: Incident) -> bool:
        if _name(first) == _name(second) or (_of_ranks(first) and first.job != second.job):
            return False
        apart_s = abs(first.opened_unix_s - second.opened_unix_s)
        return apart_s <= self._limits.supply_s and apart_s <= self._window_s(first, second)

    def _window_s(self, first: Incident, second: Incident) -> float:
        """Return how far apart two incidents may begin and still share a cause."""
        if self._share_supply(first, second):
            return self._limits.supply_s
        return self._limits.near_s if self._place([first, second]) else self._limits.together_s

    def _share_supply(self, first: Incident, second: Incident) -> bool:
        """Return whether two nodes hang on the same cooling, power or switch, and that is what fails."""
        places = OUTSIDE.get(family(first.kind), ())
        pair = [first, second]
        return _name(first) != _name(second) and bool(self._switch(pair) or self._common(pair, places))

    def _switch(self, incidents: list[Incident]) -> str:
        """Return the leaf switch that all of these hang on, if it is their ports that fail; else ""."""
        if not incidents or not all(i.node and family(i.kind) == "network" for i in incidents):
            return ""
        names = set.intersection(*(set(self._facts(i.node).switches) for i in incidents))
        # With a switch for each rail, nothing says which adapter is cabled to which.
        return f"{'one of the switches' if len(names) > 1 else 'switch'} {compress(names)}" if names else ""

    def _is_outsider(self, new: Incident, cause: Incident) -> bool:
        """Return whether the cause is confined to a place, of which the new incident is not."""
        if family(cause.kind) not in OUTSIDE:
            return False
        members = list(self._index.members(cause))
        return bool(self._place(members)) and not self._place([new, *members])

    def _common(self, incidents: list[Incident], places: Iterable[str]) -> str:
        for what in places if incidents and incidents[0].node else ():
            value = getattr(self._facts(incidents[0].node), what)
            if value and all(i.node and getattr(self._facts(i.node), what) == value for i in incidents):
                return f"{what.replace('_', ' ')} {value}"
        return ""

    def _place(self, incidents: list[Incident]) -> str:
        """Return the narrowest place that all of these share, or ""."""
        if place := self._switch(incidents) or self._common(incidents, _PLACES):
            return place
        port = _rail(incidents[0]) if incidents else ""
        return f"rail {port}" if port and all(_rail(incident) == port for incident in incidents) else ""

    def joining(self, new: Incident, relation: Relation) -> tuple[list[Incident], list[Incident]]:
        """Return the incidents that join a shared cause with `new`, and all its members after that."""
        moved = [member for cause in relation.causes[1:] for member in self._index.members(cause)]
        joining = sorted([*moved, *relation.singles, new], key=lambda incident: incident.opened_unix_s)
        before = list(self._index.members(relation.causes[0]))[::-1] if relation.causes else []
        return joining, [*before, *joining]

    def describe(self, members: list[Incident]) -> str:
        """Return the title of the shared cause that has these members."""
        count = plural(len(set(map(_name, members))), "node" if members[0].node else "job")
        place = self._place(members)
        if not place and (jobs := set.intersection(*(self._jobs.get(i.node, set()) for i in members))):
            place = f"job {min(jobs)}"
        return title_of(members[0].kind, count + (f" of {place}" if place else ""))

    def finding(self, members: list[Incident], out: Output) -> Finding:
        """Return the finding that says why these incidents, the last of which `out` opens, are grouped."""
        times = [member.opened_unix_s for member in members]
        within = f"within {max(times) - min(times):.0f} s ({compress(map(_name, members))})"
        return Finding(
            t_unix_s=out.t_unix_s,
            node="",
            device="node",
            kind=members[0].kind,
            severity=max(out.severity, "warning", key=SEVERITIES.index),
            why=[f"{self.describe(members)} {within}: probably one cause"],
            rule=RULE,
            layer="cause",
            fault="unknown",
        )

    def finished(self, now_unix_s: float) -> list[Incident]:
        """Return the shared causes whose members are all closed, and to which no more are likely to come."""
        return [
            cause
            for cause in self._index.causes.values()
            if not cause.reopened_by
            and all(member.state != "open" for member in self._index.members(cause))
            and abs(now_unix_s - self._latest_unix_s(cause)) > self._limits.together_s
        ]

    def _latest_unix_s(self, cause: Incident) -> float:
        return max((member.opened_unix_s for member in self._index.members(cause)), default=float("-inf"))


def new_incident(name: str, out: Output) -> Incident:
    """Return the incident that an output opens."""
    return Incident(
        id=name,
        kind=out.kind,
        state="open",
        title=title(out),
        node=out.node,
        job=out.job,
        opened_unix_s=out.t_unix_s,
        findings=[msgspec.to_builtins(out)],
    )


def _name(incident: Incident) -> str:
    """Return what an incident is about: a node or a job; "" for a place."""
    return incident.node or incident.job


def _of_ranks(incident: Incident) -> bool:
    return family(incident.kind) == "rank"


def _observations(incident: Incident) -> Iterator[Mapping[str, object]]:
    return (found for found in incident.findings if found.get("type") != "verdict")


def _has_family(incident: Incident, kind: str) -> bool:
    kinds = (incident.kind, *(str(found.get("kind")) for found in _observations(incident)))
    return family(kind) in map(family, kinds)


def _is_about(incident: Incident, out: Output) -> bool:
    return incident.job == out.job and _has_family(incident, out.kind)


def _devices(incident: Incident) -> set[str]:
    return {str(found.get("device")) for found in _observations(incident)}


def _moves_job(incident: Incident) -> bool:
    return bool(incident.decision) or any(found.get("preempt_job") for found in incident.findings)


def _rail(incident: Incident) -> str:
    return rail(str(incident.findings[0].get("device"))) if incident.findings else ""
