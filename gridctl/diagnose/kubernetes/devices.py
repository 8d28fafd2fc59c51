"""Compare the devices that a node has with those that pods can get."""

from collections.abc import Iterator, Sequence

from gridctl.diagnose.kubernetes.objects import Node
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.diagnosis import diagnosis_for_rule

_GPUS = ("nvidia.com/gpu", "amd.com/gpu")


def missing_devices(nodes: Sequence[Node]) -> Iterator[Diagnosis]:
    """Yield a diagnosis for the nodes without GPUs, those with too few, and those that lack other devices."""
    what: dict[str, list[str]] = {}
    events: dict[str, list[dict[str, str | int]]] = {}
    for node in nodes:
        for resource, seen, want in _shortages(node):
            rule = "kubernetes.gpus-unhealthy" if seen else "kubernetes.gpus-none"
            rule = rule if resource.startswith((*_GPUS, "nvidia.com/mig-")) else "kubernetes.unknown"
            counts = f"{seen} of {want}" if want else "no"
            what.setdefault(rule, []).append(f"{node.name or 'the node'}: {counts} {resource} allocatable")
            events.setdefault(rule, []).append({"node": node.name, "seen": seen, "want": want})
    for rule, lines in what.items():
        yield diagnosis_for_rule(rule, lines, events=events[rule], event_count=len(lines))


def _shortages(node: Node) -> Iterator[tuple[str, int, int]]:
    """Yield each resource of a device plugin that is short, with its counts; 0 wanted means unknown."""
    if not node.allocatable:
        return
    offered = {name: _count(count) for name, count in node.allocatable.items() if "/" in name}
    for resource in dict.fromkeys((*_GPUS, *offered)):
        seen, want = offered.get(resource, 0), _count(node.capacity.get(resource, ""))
        # GPUs that are partitioned, shared or passed through are offered under other names.
        vendor = resource.partition("/")[0]
        renamed = any(
            count for name, count in offered.items() if name != resource and name.startswith(vendor)
        )
        if resource in _GPUS and not renamed:
            want = max(want, _count(node.labels.get(f"{resource}.count", "")))
            if resource in offered and not seen and not want:
                yield resource, 0, 0
        if seen < want and (seen or not renamed):
            yield resource, seen, want


def _count(text: str) -> int:
    number = text.replace("k", "000")  # a quantity, as in "1k"
    return int(number) if number.isdecimal() and len(number) < 10 else 0
