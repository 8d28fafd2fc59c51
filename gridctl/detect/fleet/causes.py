"""Find causes that several devices or nodes share: cooling, a power feed, a switch, a driver.

If many GPUs overheat, the cause is the cooling; if only one does, it is that GPU. These findings only warn:
another layer has already reported the symptom on the node.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from gridctl.detect.fleet.correlation import rail
from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.health.findings import SEVERITIES, Finding, WatchedNode
from gridctl.rules.tables import SharedCause, SharedFate

if TYPE_CHECKING:
    from gridctl.detect.node import NodeWatch

_HEAT, _BRAKE = "thermal_throttle", "hw_power_brake"
_LAYER = "cause"
#: kind -> the node attributes to group by, in order of preference
_PLACES = {_HEAT: ("cooling_zone", "rack"), _BRAKE: ("rack", "cooling_zone")}
_KEPT_MAX = 4096
_WARNING_INDEX = SEVERITIES.index("warning")

NodeFinding = tuple[str, Finding | Cleared]  #: (node, or "" for a place; finding)


class Causes:
    """Correlate the current findings of all nodes. `nodes` is the watchdog's own table."""

    def __init__(self, limits: SharedCause, fate: SharedFate, nodes: "Mapping[str, NodeWatch]") -> None:
        self._limits = limits
        self._window_s = fate.window_s
        self._nodes = nodes
        self._affected: dict[str, dict[str, None]] = {_HEAT: {}, _BRAKE: {}}  #: kind -> nodes that have it
        #: reported (kind, place) -> its nodes at that time
        self._places: dict[tuple[str, str], set[str]] = {}
        self._ports: deque[tuple[float, str, str, str]] = deque(maxlen=_KEPT_MAX)
        self._rails: dict[tuple[str, str], float] = {}
        self._drivers: dict[str, deque[tuple[float, str, str]]] = {}  #: kind -> time, node, driver
        self._blamed: dict[tuple[str, str], None] = {}

    def feed(self, found: Finding, facts: WatchedNode) -> Iterator[Finding]:
        """Process a node's new finding, and yield any shared cause that it reveals."""
        if found.kind in self._affected and found.layer != _LAYER:
            self._affected[found.kind][facts.name] = None
        elif port := rail(found.device):
            yield from self._rail(found, facts, port)
        elif found.layer == "kernel" and SEVERITIES.index(found.severity) >= _WARNING_INDEX and facts.driver:
            yield from self._driver(found, facts)

    def tick(self, now_s: float) -> Iterator[NodeFinding]:
        """Attribute thermal throttling and power brakes to a place, a node or a device."""
        for kind, names in self._affected.items():
            devices = {name: self._findings_of_kind(name, kind) for name in sorted(names)}
            yield from self._shared_places(now_s, kind, {n: found for n, found in devices.items() if found})
            for name, found in devices.items():
                if name in self._nodes:
                    yield from self._attribute_on_node(now_s, kind, name, found)
                if not found:
                    del names[name]

    def _findings_of_kind(self, name: str, kind: str) -> list[Finding]:
        if name not in self._nodes:
            return []
        findings = self._nodes[name].findings
        return [
            found
            for (_, found_kind, layer), found in findings.items()
            if found_kind == kind and layer != _LAYER
        ]

    def _place(self, kind: str, name: str) -> str:
        facts = self._nodes[name].facts
        return next((f"{what} {place}" for what in _PLACES[kind] if (place := getattr(facts, what))), "")

    def _shared_places(
        self, now_s: float, kind: str, devices: dict[str, list[Finding]]
    ) -> Iterator[NodeFinding]:
        places: dict[str, set[str]] = {}
        for name in devices:
            if place := self._place(kind, name):
                places.setdefault(place, set()).add(name)
        for place, names in sorted(places.items()):
            if len(names) >= self._limits.nodes and (kind, place) not in self._places:
                self._places[kind, place] = names
                several = f"{len(names)} nodes of {place} at once ({', '.join(sorted(names)[:16])})"
                yield "", _cause(now_s, "", kind, f"{several}: the cause is outside the nodes", "cause.place")
        for key in [key for key in self._places if key[0] == kind and key[1] not in places]:
            del self._places[key]

    def _attribute_on_node(
        self, now_s: float, kind: str, name: str, found: list[Finding]
    ) -> Iterator[NodeFinding]:
        node = self._nodes[name]
        reported = [
            f for (_, found_kind, layer), f in node.findings.items() if found_kind == kind and layer == _LAYER
        ]
        devices = sorted({finding.device for finding in found})
        many = len(devices) >= max(2, self._limits.gpu_share * node.facts.gpus)
        for finding in reported:
            if (finding.device == "node" and not many) or (
                finding.device != "node" and devices != [finding.device]
            ):
                yield name, Cleared(kind, finding.device, _LAYER)
        if many and not any(finding.device == "node" for finding in reported):
            several = f"{len(devices)} of {node.facts.gpus or 'its'} GPUs at once"
            why = f"{several}: a shared cause, not a GPU defect"
            yield name, _cause(now_s, name, kind, why, "cause.node")
        alone = len(devices) == 1 and not reported and self._is_only_affected_node(kind, name)
        if alone and now_s - found[0].t_unix_s >= self._limits.alone_s:
            alone_for = f"only {devices[0]} affected for {self._limits.alone_s:.0f} s"
            why = f"{alone_for}, although its neighbours have the same cooling and power"
            yield name, _cause(now_s, name, kind, why, "cause.device", devices[0])

    def _is_only_affected_node(self, kind: str, name: str) -> bool:
        place = self._place(kind, name)
        others = (other for other in self._affected[kind] if other != name and other in self._nodes)
        return not place or not any(self._place(kind, other) == place for other in others)

    def _rail(self, found: Finding, facts: WatchedNode, port: str) -> Iterator[Finding]:
        self._ports.append((found.t_unix_s, found.kind, port, facts.name))
        near = sorted(
            {
                name
                for at, kind, seen_port, name in self._ports
                if (kind, seen_port) == (found.kind, port) and abs(found.t_unix_s - at) <= self._window_s
            }
        )
        reported_s = self._rails.get((found.kind, port), float("-inf"))
        if len(near) < self._limits.rail_nodes or abs(found.t_unix_s - reported_s) <= self._window_s:
            return
        self._rails[found.kind, port] = found.t_unix_s
        if len(self._rails) > _KEPT_MAX:
            del self._rails[next(iter(self._rails))]
        nodes = f"{len(near)} nodes within {self._window_s:.0f} s ({', '.join(near[:16])})"
        why = f"port {port} affected on {nodes}: points to their switch"
        yield _shared(found, "manual_review", "fabric", why, "shared-fate.rail", f"nic:{port}")

    def _driver(self, found: Finding, facts: WatchedNode) -> Iterator[Finding]:
        seen = self._drivers.setdefault(found.kind, deque(maxlen=_KEPT_MAX))
        seen.append((found.t_unix_s, facts.name, facts.driver))
        while seen and found.t_unix_s - seen[0][0] > self._limits.driver_window_s:
            seen.popleft()
        driver_by_node = {name: driver for _, name, driver in seen}
        if (found.kind, facts.driver) in self._blamed or len(driver_by_node) < self._limits.nodes:
            return
        if set(driver_by_node.values()) != {facts.driver}:
            return
        known = [node.facts.driver for node in self._nodes.values() if node.facts.driver]
        share = known.count(facts.driver) / len(known)
        if share ** len(driver_by_node) > self._limits.driver_chance:
            return
        self._blamed[found.kind, facts.driver] = None
        if len(self._blamed) > _KEPT_MAX:
            del self._blamed[next(iter(self._blamed))]
        why = (
            f"{len(driver_by_node)} nodes within a day, all with driver {facts.driver},"
            f" which {share:.0%} of the fleet runs ({', '.join(sorted(driver_by_node)[:16])})"
        )
        yield _shared(found, "rollback_driver", "driver", why, "shared-fate.driver", "node")


def _shared(found: Finding, action: str, fault: str, why: str, rule: str, device: str) -> Finding:
    return Finding(
        t_unix_s=found.t_unix_s,
        node="",
        device=device,
        kind=found.kind,
        severity="warning",
        action=action,
        why=[why],
        rule=rule,
        layer=_LAYER,
        fault=fault,
    )


def _cause(t_s: float, node: str, kind: str, why: str, rule: str, device: str = "node") -> Finding:
    """Return the finding that attributes throttling or a power brake to its cause."""
    own = device != "node"
    return Finding(
        t_unix_s=t_s,
        node=node,
        device=device,
        kind=kind,
        severity="warning",
        action="drain_and_diagnose" if own else "check_cooling" if kind == _HEAT else "check_power",
        when="after_job",
        why=[why],
        rule=rule,
        layer=_LAYER,
        fault="node" if own else "environment",
    )
