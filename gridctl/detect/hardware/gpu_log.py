"""Derive GPU findings from a node's kernel log.

The rules, each from public reports: repeats are one event; the first cause of a chain wins, and the driver's
recovery advice (Xid 154) sets the action; an application error never moves a job; a teardown (Xid 45) means
nothing by itself unless it names its cause.
"""

from collections.abc import Callable, Hashable, Iterator

import msgspec

from gridagent.common.signals.amd import AmdEvent, amd_event
from gridagent.common.signals.bursts import Bursts
from gridagent.common.signals.lines import unwrap
from gridagent.common.signals.nvidia import Event, KernelParser, Xid, burst_key
from gridctl.detect.hardware.driver_setup import DriverSetup
from gridctl.detect.hardware.gpu import Cleared
from gridctl.detect.verdict import weight
from gridctl.model.health.findings import Finding, Suppressed, raw_lines, worse
from gridctl.rules.classify import classify_event
from gridctl.rules.tables import DetectPolicy

#: GPUs whose last finding is remembered. Far more than a node has; bounded as addresses come from log text.
_HEADS_MAX = 256
_TEXT_CHARS_MAX = 200

LogResult = Finding | Suppressed | Cleared


class KernelLog:
    """Process the kernel log of one node. `device_of` maps a PCI address to a device name."""

    def __init__(
        self,
        policy: DetectPolicy,
        node: str,
        device_of: Callable[[str], str],
        setup: DriverSetup | None = None,
    ) -> None:
        self._setup = setup or DriverSetup(node)
        self._policy = policy
        self._node = node
        self._device_of = device_of
        self._parser = KernelParser()
        self._bursts = Bursts(policy.thresholds.chain.burst_gap_s)
        self._heads: dict[str, tuple[float, Finding]] = {}  #: PCI address -> start of the chain, first cause

    def set_policy(self, policy: DetectPolicy) -> None:
        """Switch to a new policy's Xid rules; keep the known repeats and chains."""
        self._policy = policy

    def feed(self, t_unix_s: float, line: str) -> Iterator[Finding | Suppressed]:
        """Process one line. A repeat within a burst yields nothing."""
        yield from self._setup.feed(t_unix_s, line)
        for event in (*self._parser.feed(line), *_amd_events(line)):
            if self._bursts.add(_key(event), t_unix_s):
                found = self._finding(t_unix_s, event, line)
                if found is not None:
                    yield self._apply_chain(found)

    def _finding(self, t_unix_s: float, event: Event | AmdEvent, line: str) -> Finding | None:
        """Return the finding for one event in isolation; None if the driver needs no action."""
        meaning = classify_event(self._policy, event)
        if meaning is None or meaning.advice == 0:
            return None
        text = (
            f": {event.text[:_TEXT_CHARS_MAX]!r}" if isinstance(event, Xid) and meaning.advice is None else ""
        )
        number = f"Xid {event.xid}: " if isinstance(event, Xid) else ""
        return Finding(
            t_unix_s=t_unix_s,
            node=self._node,
            device=self._device_of(event.pci),
            kind=meaning.kind,
            severity=meaning.severity,
            action=meaning.action,
            preempt_job=meaning.preempt,
            when=meaning.when,
            why=[f"{number}{meaning.meaning}{text}"],
            raw=raw_lines([line]),
            rule=meaning.rule,
            layer="kernel",
            fault=meaning.fault,
            xid=meaning.xid,
            pci=event.pci,
        )

    def _apply_chain(self, found: Finding) -> Finding | Suppressed:
        """Return the finding, an update of the chain's first cause, or the reason for suppressing it."""
        if found.fault == "app" or found.severity == "info":
            return suppressed(found, "application errors and info events never move a job")
        if rule := self._setup.explain(found):
            return suppressed(found, "the driver's set-up explains it: a reboot would not help", rule=rule)
        if not found.pci:
            return found
        begin_unix_s, head = self._heads.get(found.pci, (float("-inf"), found))
        if found.t_unix_s - begin_unix_s <= self._policy.thresholds.chain.window_s:
            if found.xid == 154:
                found = _merge_advice(head, found)
                self._heads[found.pci] = (begin_unix_s, found)
                return found
            if weight(found) <= weight(head):
                cause = f"follows {head.rule} on the same GPU: only the first cause counts"
                return suppressed(found, cause, rule=f"chain.{head.rule}")
        self._heads.pop(found.pci, None)  # reinsert, so that the newest is last
        self._heads[found.pci] = (found.t_unix_s, found)
        if len(self._heads) > _HEADS_MAX:
            del self._heads[next(iter(self._heads))]
        return found


def _amd_events(line: str) -> Iterator[AmdEvent]:
    """Yield the amdgpu events in a kernel line; a substring test skips most lines."""
    if ("amdgpu" in line or "[drm]" in line) and (record := unwrap(line)).kernel:
        yield from filter(None, map(amd_event, record.message.split("\n")))


def _key(event: Event | AmdEvent) -> Hashable:
    """Return the key that repeats of an event share."""
    return (event.says, event.pci) if isinstance(event, AmdEvent) else burst_key(event)


def suppressed(found: Finding, because: str, rule: str = "") -> Suppressed:
    """Return the finding as a `Suppressed`, which is not acted on."""
    return Suppressed(
        t_unix_s=found.t_unix_s,
        node=found.node,
        device=found.device,
        kind=found.kind,
        severity=found.severity,
        why=[*found.why, because],
        raw=found.raw,
        rule=rule or found.rule,
    )


def mark_late(found: LogResult, late_s: float, *, decisive: bool) -> LogResult:
    """Mark a finding whose line arrived `late_s` late. Unless `decisive`, it alone no longer moves a job."""
    if isinstance(found, Cleared):
        return found
    why = [*found.why, f"reported {late_s:.0f} s after it was logged"]
    if decisive or isinstance(found, Suppressed) or not found.preempt_job:
        return msgspec.structs.replace(found, why=why)
    why[-1] += ": too late to act on it alone"
    return msgspec.structs.replace(found, why=why, preempt_job=False, when="after_job")


def _merge_advice(head: Finding, advice: Finding) -> Finding:
    """Merge the driver's advice into the first cause; more evidence never lowers severity or urgency."""
    takes_action = advice.preempt_job and "replace" not in head.action
    return msgspec.structs.replace(
        head,
        t_unix_s=advice.t_unix_s,
        severity=worse(head.severity, advice.severity),
        action=advice.action if takes_action else head.action,
        preempt_job=head.preempt_job or advice.preempt_job,
        when="now" if advice.preempt_job else head.when,
        why=[*head.why, *advice.why],
        raw=raw_lines([*head.raw, *advice.raw]),
        rule=f"{head.rule}+{advice.rule}",
    )
