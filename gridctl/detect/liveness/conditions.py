"""Apply what agents report in their status: that no source watches the node, or that its disk is filling up.

The status is polled, so neither depends on the stream, and a new controller knows both at once. A node
whose agent lacks a source or its library opens no incident: that is how it was set up. One whose GPU driver
does not work does, because no job can run there, and the watchdog misses only GPUs that it has once seen.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from gridagent.wire import NO_PACKAGE, NodeStatus
from gridctl.model.health.findings import Finding, Output, Verdict

DISK_FULL = "disk_full"
DISK_RULE, DRIVER_RULE = "agent.disk", "agent.driver"
#: (kind, rule) of what the watchdog's `healthy` may become.
FORMS_OF_HEALTHY = (("healthy", ""), ("blind", "agent.sources"), ("suspect", DISK_RULE))
#: An agent may start before its driver is loaded, and retries at growing intervals.
DRIVER_GRACE_S = 60.0


class Conditions:
    """Corrects the watchdog's `healthy`, which says only that the node's records show nothing wrong."""

    def __init__(self) -> None:
        self._unmonitored: dict[str, str] = {}  #: node -> the reason and the remedy
        self._disks: dict[str, Finding] = {}
        self._drivers: dict[str, Finding] = {}
        self._broken_unix_s: dict[str, float] = {}  #: node -> since when its driver has not worked

    def update(
        self, node: str, status: NodeStatus, watched: str, *, in_service: bool = True
    ) -> Iterator[Output]:
        """Take a node's status and yield what has changed. `watched` is the watchdog's verdict."""
        before, known = self.verdict(node, watched), self._disks.pop(node, None)
        self._unmonitored[node] = status.unmonitored
        if status.disk and status.disk.warning:
            found = self._disks[node] = Finding(
                t_unix_s=status.disk.since_unix_s,
                node=node,
                device="node",
                kind=DISK_FULL,
                severity="warning",
                action="manual_review",
                why=[status.disk.warning],
                rule=DISK_RULE,
                layer="monitor.disk",
                fault="monitor",
            )
            if known is None:
                yield found
        yield from self._check_driver(node, status, in_service)
        if self.verdict(node, watched) != before:
            why = ["no significant findings"]
            yield self.correct(
                Verdict(t_unix_s=status.now_unix_s, node=node, device="node", kind=watched, why=why)
            )

    def _check_driver(self, node: str, status: NodeStatus, in_service: bool) -> Iterator[Finding]:
        if not has_broken_driver(status):
            self._drivers.pop(node, None)
            self._broken_unix_s.pop(node, None)
            return
        broken_s = abs(status.now_unix_s - self._broken_unix_s.setdefault(node, status.now_unix_s))
        in_service = in_service and not (status.cordoned or status.quarantined)
        if in_service and broken_s >= DRIVER_GRACE_S and node not in self._drivers:
            self._drivers[node] = Finding(
                t_unix_s=status.now_unix_s,
                node=node,
                device="node",
                kind="driver_unresponsive",
                severity="critical",
                action="manual_review",
                why=[status.unmonitored],
                rule=DRIVER_RULE,
                layer="monitor.driver",
                fault="monitor",
                whose=f"boot {status.boot_id}",
            )
            yield self._drivers[node]

    def verdict(self, node: str, watched: str) -> str:
        """Return the node's verdict, given the watchdog's."""
        if watched != "healthy":
            return watched
        return "blind" if self._unmonitored.get(node) else "suspect" if node in self._disks else watched

    def findings(self, node: str) -> list[Finding]:
        """Return the node's current findings."""
        return [found[node] for found in (self._drivers, self._disks) if node in found]

    def correct(self, output: Output) -> Output:
        """Return an output of the watchdog, with another verdict in place of a false `healthy`."""
        if not isinstance(output, Verdict) or self.verdict(output.node, output.kind) == output.kind:
            return output
        if why := self._unmonitored.get(output.node):
            return replace(output, kind="blind", why=[why], rule="agent.sources")
        found = self._disks[output.node]
        return replace(output, kind="suspect", why=found.why, rule=found.rule)


def has_broken_driver(status: NodeStatus) -> bool:
    """Return whether the node has GPUs and the library to read them, and gets nothing from their driver."""
    failed = (s for s in status.sources or () if s.name in ("nvml", "amdsmi") and s.state == "failed")
    return bool(status.gpus and status.unmonitored) and any(s.code != NO_PACKAGE for s in failed)
