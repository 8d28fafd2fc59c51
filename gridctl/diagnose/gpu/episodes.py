"""Group the kernel driver's GPU events into incidents: the first cause wins, the last advice applies.

Events from before a node's last boot, or that the driver has reported as resolved, are history: they produce
no finding, but count when repeats are evaluated.

Memory is bounded: an incident keeps its cause, counts and a few lines, and the incidents of one device and
kind are merged into one group, so an error storm does not grow it.
"""

from collections.abc import Callable, Iterator

import msgspec

from gridagent.common.signals import nvlink
from gridagent.common.signals.nvidia import Event, GpuLost, Identity, Silenced, Xid
from gridctl.diagnose.input.timestamps import When
from gridctl.model.health.findings import SEVERITIES
from gridctl.rules.classify import NVLINK5, Meaning, classify_event, with_advice
from gridctl.rules.diagnosis import address, clean
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import DetectPolicy

MEMORY_XIDS = frozenset((48, 63, 64, 94, 95, 140, 171, 172))
#: Xids whose text names the affected part: each distinct text is a separate event.
_BY_TEXT = frozenset((48, 74, 94, 95, 140, *NVLINK5))
_FEW = 3
_SOME = 64
_MANY = 4096
_NODES_MAX = 4096
_OPEN_MAX = 2048
_GROUPS_MAX = 2048
#: Limit on the incidents, groups and histories of all nodes together.
_ALL_MAX = 131_072
_XIDS_MAX = 4096


class Incident:
    """Related events of one GPU, or of one process if an application is at fault."""

    def __init__(self, cause: Meaning, when: When, pid: int | None) -> None:
        self.cause = cause
        self.advice = cause.advice or 0  #: the driver's latest recovery action (NVML field 230)
        self.begin = self.last = when
        self.pid = pid
        self.chain: list[int] = []
        self.lines = 0
        self.texts: dict[int, set[int]] = {}  #: hashes of texts by Xid
        self.details: list[dict[str, object]] = []
        self.evidence: list[str] = []
        self.units: set[tuple[int, int]] = set()
        self.index: int | None = None
        self.silenced = False

    @property
    def count(self) -> int:
        """The number of distinct texts for Xids that name the affected part, else 1."""
        cause = self.cause.xid
        if cause in NVLINK5 or cause == 74:
            counted = sum(len(texts) for xid, texts in self.texts.items() if xid in NVLINK5 or xid == 74)
        else:
            counted = len(self.texts.get(cause or 0, ()))
        return max(1, counted)

    def add(self, event: Event, when: When, lines: int, message: str) -> None:
        """Add an event to the incident."""
        self.last = self.last.joined(when)
        self.lines += lines
        if len(self.evidence) < _FEW:
            self.evidence.append(clean(message))
        if isinstance(event, Silenced):
            self.silenced = True
        if not isinstance(event, Xid):
            return
        if event.xid not in self.chain and len(self.chain) < _SOME:
            self.chain.append(event.xid)
        if len(self.units) < _SOME and (unit := event.unit) is not None:
            self.units.add(unit)
        if event.xid in _BY_TEXT:
            texts = self.texts.setdefault(event.xid, set())
            if hash(event.text) not in texts and len(texts) < _MANY:
                texts.add(hash(event.text))
                if len(self.details) < _SOME and (detail := _detail(event)):
                    self.details.append(detail)


class Group:
    """Incidents of one device and kind in the current boot."""

    def __init__(self, host: str, pci: str, first: Incident) -> None:
        self.host = host
        self.pci = pci
        self.head = first
        self.count = 0
        self.lines = 0
        self.begins: list[When] = []
        self.events: list[dict[str, object]] = []

    def fold(self, incident: Incident, *, lasting: bool) -> None:
        """Merge a closed incident. `lasting`: the fault persists, so a repeat is the same event."""
        if outweighs(incident.cause, self.head.cause):
            self.head = incident
        self.lines += incident.lines
        if lasting and self.count:
            return
        self.count += incident.count
        if len(self.begins) < _SOME:
            self.begins.append(incident.begin)
        if len(self.events) < _SOME:
            self.events.extend(incident.details or [self._event(incident)])

    def _event(self, incident: Incident) -> dict[str, object]:
        cause = incident.cause
        event: dict[str, object] = {"pci": address(self.pci), "xid": cause.xid, "kind": cause.kind}
        if self.pci.startswith("#"):
            event["index"] = int(self.pci[1:])
        event |= {"action": cause.action, "fault": cause.fault, "lines": incident.lines}
        if self.host:
            event["node"] = self.host
        if len(incident.chain) > 1:
            event["chain"] = incident.chain
        if incident.pid is not None and cause.fault == "app":
            event["pid"] = incident.pid
        if incident.silenced:
            event["suppressed_repeats"] = True
        return event


class History:
    """The fault history of one GPU across boots."""

    def __init__(self) -> None:
        self.losses = 0
        self.memory_boots: set[int] = set()
        self.unit_jobs: dict[tuple[int, int], dict[int, When]] = {}
        self.unit_counts: dict[tuple[int, int], int] = {}
        self.fault_jobs: dict[int, When] = {}
        self.link_failures: dict[int, int] = {}
        self.uuid = ""

    def note(self, incident: Incident, boot: int) -> None:
        """Record a closed incident."""
        cause = incident.cause
        if cause.kind == "gpu_lost":
            self.losses += 1
        if MEMORY_XIDS.intersection(incident.chain):
            _add_boot(self.memory_boots, boot)
        if cause.xid == 13 and len(incident.units) <= hardware().limit("repeat", "units_max"):
            self._note_units(incident)
        if cause.xid == 31 and incident.pid is not None:
            _record_job(self.fault_jobs, incident.pid, incident.begin)
        if cause.xid == 74:
            for link in {detail.get("link") for detail in incident.details}:
                if isinstance(link, int) and len(self.link_failures) < _SOME:
                    self.link_failures[link] = self.link_failures.get(link, 0) + 1

    def _note_units(self, incident: Incident) -> None:
        for unit in incident.units:
            if unit in self.unit_counts or len(self.unit_counts) < _SOME:
                self.unit_counts[unit] = self.unit_counts.get(unit, 0) + 1
                if incident.pid is not None:
                    _record_job(self.unit_jobs.setdefault(unit, {}), incident.pid, incident.begin)


def raise_cause(incident: Incident, meaning: Meaning) -> None:
    """Update an incident's cause with a new event: a worse one replaces it, another may make it decisive."""
    cause = incident.cause
    if outweighs(meaning, cause):
        incident.cause = meaning
    elif meaning.preempt and not cause.preempt:
        incident.cause = _decisive(cause, meaning)
    elif cause.xid is None and meaning.xid is not None and cause.kind == meaning.kind:
        incident.cause = meaning


def _decisive(cause: Meaning, meaning: Meaning) -> Meaning:
    rule = f"{cause.rule}+{meaning.rule}"
    return msgspec.structs.replace(cause, action=meaning.action, preempt=True, when=meaning.when, rule=rule)


def outweighs(meaning: Meaning, cause: Meaning) -> bool:
    """Return whether an event is too severe to be a consequence of `cause`. On a tie the first wins."""
    if cause.advice is not None and meaning.advice is None:
        return True  # recovery advice alone is never a cause
    severities = SEVERITIES.index(meaning.severity), SEVERITIES.index(cause.severity)
    if severities[0] == severities[1] and cause.severity == "info":
        return cause.action == "none" and meaning.action != "none"
    return severities[0] > severities[1]


def _detail(event: Xid) -> dict[str, object] | None:
    """Return the details in the text of an NVLink error, as a separate event."""
    detail: dict[str, object] = {"xid": event.xid, "pci": address(event.pci)}
    if event.xid == 74 and (parsed := nvlink.registers(event.text)):
        return detail | {"link": parsed.link, "registers": [f"{value:#x}" for value in parsed.registers]}
    if event.xid in NVLINK5 and (fault := nvlink.link_fault(event.text)):
        return detail | {"unit": fault.unit, "fatal": fault.fatal, "link": fault.link}
    return None


def _add_boot(boots: set[int], boot: int) -> None:
    if len(boots) < _SOME:
        boots.add(boot)


def _record_job(jobs: dict[int, When], pid: int, when: When) -> None:
    if len(jobs) < _SOME or pid in jobs:
        jobs[pid] = when


class _Node:
    """Incidents of one node. Keys begin with the GPU: its address, "#index" or UUID."""

    def __init__(self) -> None:
        self.boot = 0
        self.open: dict[tuple[str, int | None], Incident] = {}  #: by GPU and process
        self.groups: dict[tuple[str, str, str], Group] = {}  #: by GPU, kind and action
        self.histories: dict[str, History] = {}

    def history(self, pci: str, has_capacity: bool) -> History:
        """Return a GPU's history; a throwaway one if there is no room to store another."""
        if pci not in self.histories and (len(self.histories) >= _GROUPS_MAX or not has_capacity):
            return History()
        return self.histories.get(pci) or self.histories.setdefault(pci, History())

    def size(self) -> int:
        """Return the number of stored incidents, groups and histories."""
        return len(self.open) + len(self.groups) + len(self.histories)


class Incidents:
    """Collect the incidents of all nodes in the input."""

    def __init__(self, policy: DetectPolicy) -> None:
        self._policy = policy
        self._window_s = policy.thresholds.chain.window_s
        self._again_s = hardware().limit("incident", "lost_again_s")
        self._lasting = frozenset(hardware().words("incident", "lasting_kinds"))
        self._nodes: dict[str, _Node] = {}
        self._size = 0  #: of all nodes
        self.logged_xids: dict[int, list[tuple[str, When]]] = {}  #: Xid -> GPUs and times
        self.historic = 0  #: incidents of earlier boots, or resolved
        self.historic_evidence: list[str] = []

    def feed(
        self, host: str, when: When, event: Event, message: str, lines: int = 1, cause: Meaning | None = None
    ) -> Meaning | None:
        """Process an event, and return its classification, which `cause` overrides."""
        node = self._node(host)
        if node is None:
            return None
        meaning = cause or classify_event(self._policy, event)
        before = node.size()
        self._take(node, host, when, event, message, lines, meaning)
        self._size += node.size() - before
        return meaning

    def _take(
        self,
        node: _Node,
        host: str,
        when: When,
        event: Event,
        message: str,
        lines: int,
        meaning: Meaning | None,
    ) -> None:
        if isinstance(event, Identity):
            node.history(event.pci, self._has_capacity).uuid = event.uuid
            return
        if meaning is None:
            return
        if isinstance(event, Xid):
            self._record_xid(event, when)
        if meaning.advice is not None:
            self._advise(node, host, event, meaning, when, message, lines)
            return
        pid = event.pid if isinstance(event, Xid) and meaning.fault == "app" else None
        incident = self._incident(node, host, event.pci, meaning, when, pid)
        incident.add(event, when, lines, message)

    def reboot(self, host: str) -> None:
        """Record a reboot, which turns the node's earlier incidents into history."""
        node = self._node(host)
        if node is not None:
            before = node.size()
            self._close(node, host, lambda pci: True)
            for key in list(node.groups):
                self._retire(node, key)
            node.boot += 1
            self._size += node.size() - before

    def close(self) -> None:
        """Close all open incidents at the end of the input."""
        for host, node in self._nodes.items():
            self._close(node, host, lambda pci: True)

    def groups(self) -> Iterator[Group]:
        """Yield the groups of every node's current boot."""
        for node in self._nodes.values():
            yield from node.groups.values()

    def histories(self, host: str) -> dict[str, History]:
        """Return the histories of a node's GPUs."""
        return self._nodes[host].histories if host in self._nodes else {}

    def recently_lost(self, host: str, pci: str, when: When) -> bool:
        """Return whether this GPU (any on the node, if `pci` is "") has just fallen off the bus."""
        node = self._nodes.get(host)
        return node is not None and any(
            incident.cause.kind == "gpu_lost" and when.within(self._window_s, incident.last)
            for key, incident in node.open.items()
            if not pci or key[0][:-2] == pci[:-2]
        )

    def was_logged(self, pci: str, xid: int, when: When, window_s: float) -> bool:
        """Return whether the log has this Xid near `when`, on this GPU or one without a known address."""
        return any(
            (not pci or not device or pci == device)
            and (when.after_s(t) is None or (when.within(window_s, t) and t.within(window_s, when)))
            for device, t in self.logged_xids.get(xid, ())
        )

    def has_hardware_incident(self, host: str, pci: str) -> bool:
        """Return whether this GPU has an incident that is not an application's fault."""
        node = self._nodes.get(host) or _Node()
        cases = [incident.cause for key, incident in node.open.items() if key[0] == pci]
        cases += [group.head.cause for key, group in node.groups.items() if key[0] == pci]
        return any(cause.fault != "app" for cause in cases)

    @property
    def _has_capacity(self) -> bool:
        return self._size < _ALL_MAX

    def _node(self, host: str) -> _Node | None:
        if host not in self._nodes and len(self._nodes) < _NODES_MAX:
            self._nodes[host] = _Node()
        return self._nodes.get(host)

    def _record_xid(self, event: Xid, when: When) -> None:
        times = self.logged_xids.setdefault(event.xid, []) if len(self.logged_xids) < _XIDS_MAX else []
        if len(times) < _SOME and (not times or times[-1] != (event.pci, when)):
            times.append((event.pci, when))

    def _incident(
        self, node: _Node, host: str, pci: str, event_meaning: Meaning, when: When, pid: int | None
    ) -> Incident:
        """Return the open incident that this event continues, or a new one."""
        key = (pci, pid if event_meaning.fault == "app" else None)
        for candidate in dict.fromkeys(((pci, None), key)):
            incident = node.open.get(candidate)
            if incident is not None and self._continues(incident, event_meaning, when):
                raise_cause(incident, event_meaning)
                return incident
        if key in node.open:
            self._fold(node, host, key)
        if len(node.open) >= _OPEN_MAX or (node.open and not self._has_capacity):
            self._fold(node, host, next(iter(node.open)))
        node.open[key] = Incident(event_meaning, when, pid)
        return node.open[key]

    def _continues(self, incident: Incident, event_meaning: Meaning, when: When) -> bool:
        if when.within(self._window_s, incident.last):
            return True
        if event_meaning.kind == "gpu_lost":  # a GPU that falls off the bus again was back in between
            return event_meaning.kind == incident.cause.kind and when.within(self._again_s, incident.last)
        return event_meaning.kind == incident.cause.kind and event_meaning.kind in self._lasting

    def _advise(
        self,
        node: _Node,
        host: str,
        event: Event,
        event_meaning: Meaning,
        when: When,
        message: str,
        lines: int,
    ) -> None:
        """Apply the driver's recovery advice. "No action needed" resolves the earlier incidents."""
        if event_meaning.advice == 0:
            self._close(node, host, lambda pci: pci == event.pci)
            for key in [key for key in node.groups if key[0] == event.pci]:
                if "replace" not in node.groups[key].head.cause.action:
                    self._retire(node, key)
            return
        incident = self._incident_for_advice(node, event.pci, when)
        if incident is None:
            incident = self._incident(node, host, event.pci, event_meaning, when, None)
        incident.advice = event_meaning.advice or 0
        if incident.cause.advice is not None:
            incident.cause = event_meaning
        incident.add(event, when, lines, message)

    def _incident_for_advice(self, node: _Node, pci: str, when: When) -> Incident | None:
        """Return the incident that advice belongs to: a hardware one, else that of the failed program."""
        near = [
            incident
            for key, incident in node.open.items()
            if key[0] == pci
            and (when.within(self._window_s, incident.last) or incident.cause.kind in self._lasting)
            and incident.cause.action != "none"
        ]
        return max(near, key=lambda incident: incident.cause.weight, default=None)

    def _close(self, node: _Node, host: str, chosen: Callable[[str], bool]) -> None:
        for key in [key for key in node.open if chosen(key[0])]:
            self._fold(node, host, key)

    def _fold(self, node: _Node, host: str, key: tuple[str, int | None]) -> None:
        """Close an incident."""
        incident = node.open.pop(key)
        node.history(key[0], self._has_capacity).note(incident, node.boot)
        if incident.cause.advice is None:
            incident.cause = with_advice(self._policy, incident.cause, incident.advice)
        cause = incident.cause
        group_key = (key[0], cause.kind, cause.action)
        group = node.groups.get(group_key)
        if group is None:
            if len(node.groups) >= _GROUPS_MAX or (node.groups and not self._has_capacity):
                return
            group = node.groups[group_key] = Group(host, key[0], incident)
        group.fold(incident, lasting=cause.kind in self._lasting)

    def _retire(self, node: _Node, key: tuple[str, str, str]) -> None:
        group = node.groups.pop(key)
        self.historic += group.count
        if len(self.historic_evidence) < _FEW:
            self.historic_evidence.extend(group.head.evidence[:1])


def is_lost(event: Event) -> bool:
    """Return whether the event reports that a GPU has fallen off the bus."""
    return isinstance(event, GpuLost) or (isinstance(event, Xid) and event.xid == 79)
