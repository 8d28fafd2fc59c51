"""Keep the incidents of a replay, grouped as the controller groups them.

A recording has no runs and no operator. In their place, an incident closes when its node is healthy again
(with a decision: no longer faulty), and one about a job or a place after an hour without findings.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from gridctl.detect.fleet.families import family
from gridctl.detect.fleet.grouping import Grouper, Index, Relation, new_incident, opens_incident
from gridctl.model.health.findings import Decision, Finding, Output, Suppressed, Verdict, WatchedNode
from gridctl.model.runs import Incident
from gridctl.rules.tables import Grouping

#: The same kind on a node this soon after it went away belongs to the same incident.
SAME_INCIDENT_S = 3600.0


class Opened(msgspec.Struct, frozen=True):
    """An incident that would be notified. `output` opened it."""

    output: Output


class ReplayIncidents:
    """`all` has every incident by id, oldest first."""

    def __init__(
        self, limits: Grouping, facts: Callable[[str], WatchedNode], jobs: Mapping[str, set[str]]
    ) -> None:
        self.all: dict[str, Incident] = {}
        self._index = Index()
        self._grouper = Grouper(limits, self._index, facts, jobs)
        self._waiting: dict[str, Output] = {}  #: incident that may yet join a cause -> what opened it
        self._recovered: dict[tuple[str, str], str] = {}  #: (node, family) -> its last closed incident

    def feed(self, out: Output) -> Iterator[Output | Opened]:
        """Process an output, and yield what that does to the incidents."""
        if isinstance(out, Verdict) and out.kind in ("healthy", "suspect"):
            for incident in self._index.open_on(out.node):
                if out.kind == "healthy" or incident.decision:
                    self._recovered[out.node, family(incident.kind)] = incident.id
                    self._close(incident, out.t_unix_s)
        if not opens_incident(out):
            return
        if known := self._grouper.incident_of(out) or self._relapsed(out):
            self._add(known, out)
            return
        new = new_incident(f"i-{len(self.all) + 1}", out)
        relation = self._grouper.relation_of(new)
        self._put(
            replace(
                new, like=relation.like, page_unix_s=out.t_unix_s + relation.wait_s if relation.like else 0.0
            )
        )
        if relation.shared:
            yield from self._share(new, relation, out)
        elif relation.like:
            self._waiting[new.id] = out
        else:
            yield Opened(out)

    def tick(self, now_s: float) -> Iterator[Opened]:
        """Close what is over, and yield the incidents that have turned out to stand alone."""
        if self._index.causes:
            for cause in self._grouper.finished(now_s):
                self._close(cause, now_s)
        for incident in self._index.open_on(""):
            if now_s - incident.findings[-1]["t_unix_s"] > SAME_INCIDENT_S:
                self._close(incident, now_s)
        for name in [name for name in self._waiting if self.all[name].page_unix_s <= now_s]:
            yield Opened(replace(self._waiting.pop(name), t_unix_s=now_s))

    def finish(self, now_s: float) -> Iterator[Opened]:
        """Yield the incidents that still wait for a shared cause when the recording ends."""
        yield from (Opened(replace(out, t_unix_s=max(now_s, out.t_unix_s))) for out in self._waiting.values())
        self._waiting.clear()

    def _relapsed(self, out: Output) -> Incident | None:
        """Return the incident that nobody would have closed yet. The loss of a healthy node is always new."""
        before = self.all.get(self._recovered.get((out.node, family(out.kind)), ""))
        if before is None or out.preempt_job or out.t_unix_s - before.closed_unix_s >= SAME_INCIDENT_S:
            return None
        if cause := self.all.get(before.part_of):
            self._put(replace(cause, state="open", closed_unix_s=0.0))
        return replace(before, state="open", closed_unix_s=0.0)

    def _share(self, new: Incident, relation: Relation, out: Output) -> Iterator[Output]:
        joining, members = self._grouper.joining(new, relation)
        if relation.causes:
            cause = relation.causes[0]
        else:
            found = self._grouper.finding(members, out)
            cause = replace(
                new_incident(f"i-{len(self.all) + 1}", found), opened_unix_s=members[0].opened_unix_s
            )
            yield found
        title = self._grouper.describe(members)
        for other in relation.causes[1:]:
            self._close(replace(other, merged_into=cause.id), out.t_unix_s)
        for member in joining:
            self._put(replace(self.all[member.id], part_of=cause.id))
            if first := out if member is new else self._waiting.pop(member.id, None):
                yield _as_member(first, title, out.t_unix_s)
        names = [*cause.members, *(member.id for member in joining)]
        nodes = sorted({*cause.nodes, *(member.node for member in joining)} - {""})
        self._put(replace(cause, title=title, members=names, nodes=nodes))

    def _add(self, incident: Incident, out: Output) -> None:
        data: dict[str, Any] = msgspec.to_builtins(out)
        if isinstance(out, Decision):
            incident = replace(incident, decision=data)
        elif isinstance(out, Finding):
            incident = replace(incident, findings=[*incident.findings, data])
        self._put(incident)

    def _close(self, incident: Incident, t_s: float) -> None:
        self._put(replace(incident, state="closed", closed_unix_s=t_s))

    def _put(self, incident: Incident) -> None:
        self.all[incident.id] = incident
        self._index.put(incident)


def _as_member(out: Output, title: str, t_s: float) -> Suppressed:
    return Suppressed(
        t_unix_s=t_s,
        node=out.node,
        device=out.device,
        kind=out.kind,
        severity=out.severity,
        why=[f"part of one incident, {title}: not notified on its own"],
        rule="incident.member",
    )
