"""Track one node's findings, its verdict, and the decision about it."""

from collections.abc import Callable, Iterable, Iterator
from functools import reduce
from itertools import chain
from sys import intern
from typing import Any

from msgspec.structs import replace

from gridagent.common.signals.values import number
from gridagent.wire import StreamRecord
from gridctl.detect.hardware import pcie_stream
from gridctl.detect.hardware.driver_setup import DriverSetup
from gridctl.detect.hardware.gpu import Cleared, Device
from gridctl.detect.hardware.gpu_log import KernelLog, mark_late, suppressed
from gridctl.detect.hardware.host_log import HostLog
from gridctl.detect.hardware.job_log import program_findings
from gridctl.detect.hardware.memory import Memory
from gridctl.detect.hardware.repeats import RepeatFaults
from gridctl.detect.hardware.stale import Stale
from gridctl.detect.hardware.thresholds import Levels
from gridctl.detect.liveness.heartbeat import NodeLiveness, silence_finding, unreachable_finding
from gridctl.detect.liveness.holds import Holds
from gridctl.detect.liveness.missing_gpus import MissingGpus, UnmonitoredGpus
from gridctl.detect.liveness.sources import Sources
from gridctl.detect.standing import Standing
from gridctl.detect.unchanged import Shape, UnchangedSamples, Value, comparable
from gridctl.detect.verdict import grounds, weight
from gridctl.model.health.actions import stronger
from gridctl.model.health.findings import (
    SEVERITIES,
    Decision,
    Finding,
    Output,
    Suppressed,
    Verdict,
    WatchedNode,
)
from gridctl.rules.tables import DetectPolicy

_WARNING_INDEX = SEVERITIES.index("warning")
_GONE = ("node", "peer_unreachable", "heartbeat")
_SILENT = ("node", "missing_data", "heartbeat")
#: Findings about a silence, which end as soon as the node reports again.
_SILENCE_KEYS = frozenset((_GONE, _SILENT))
#: The kernel log and the GPU sources: NVML reports Xids in the kernel's format if no kernel log is read.
_KERNEL_LOGS = ("kmsg", "nvml", "amdsmi")
#: Rule prefixes of events that do not move a job but may have killed it.
_ENDS_A_PROCESS = ("xid.", "chain.", "oom.", "amd.", "cuda.")
#: Rules about log lines that keep coming for as long as their cause lasts.
_RECURRING = ("cpu.hot", "pcie.corrected_many")
_DEVICES_MAX = 1024
_BOOTS_MAX = 256
_REPEAT_AFTER_S = 3600.0

#: Returns the rule and the reason to hold back a decision on these grounds, or None to allow it.
Gate = Callable[[float, WatchedNode, list[Finding], str], tuple[str, str] | None]


class NodeWatch:
    """Combine the records of all sources of one node. `gate` applies the fleet-wide rules to a decision."""

    def __init__(self, policy: DetectPolicy, facts: WatchedNode, gate: Gate) -> None:
        self.facts = facts
        self.holds = Holds(policy.thresholds.boot)
        self.verdict = "blind"
        self.pulse = NodeLiveness(policy.thresholds.heartbeat)
        self.findings: dict[tuple[str, str, str], Finding] = {}  #: by device, kind and layer
        self._policy = policy
        self._gate = gate
        self._boot = ""
        self._boot_unix_s = float("-inf")
        self._earlier_boots: dict[str, None] = {}
        #: Time of the last event that may have killed a job, by the reader's clock.
        self.explained_unix_s = float("-inf")
        self._stale = Stale()
        self._repeat_faults = RepeatFaults()
        self._reset_devices()

    def _reset_devices(self) -> None:
        """Reset all device state, after a reboot or after an operator has declared the node repaired."""
        self._calm = False  #: no decision is pending, so a record with nothing new has no effect
        self.findings.clear()
        self._devices: dict[str, Device] = {}
        self._device_names: dict[str, str] = {}
        self._levels: dict[str, Levels] = {}
        self._still: dict[str, UnchangedSamples] = {}
        self._unmonitored = UnmonitoredGpus(self.facts.name, self._policy.thresholds.blind)
        self._absent = MissingGpus(self.facts.name, self._policy.thresholds.blind)
        self._memory = Memory(self._policy.thresholds.memory_trend, self.facts.name)
        self._pcie = pcie_stream.PcieStream(self.facts.name, self._policy.thresholds.pcie_stream)
        self._setup = DriverSetup(self.facts.name)
        self._log = KernelLog(self._policy, self.facts.name, self._device_of, self._setup)
        self._late_log: KernelLog | None = None  #: for lines that arrive too late; few nodes have any
        self._host_log = self._new_host_log()
        self._sources = Sources(self._policy.sources, self.facts.name)
        self._decided = False
        self._suppressed_unix_s: dict[tuple[str, str, str], float] = {}

    def update(self, facts: WatchedNode) -> None:
        if self.facts.spare and not facts.spare:
            self._decided = self._calm = False  # it has a rank now: the decision for a spare is not enough
        self.facts = facts

    def set_policy(self, policy: DetectPolicy) -> None:
        """Switch to a new policy's Xid rules."""
        self._policy = policy
        self._log.set_policy(policy)
        if self._late_log:
            self._late_log.set_policy(policy)

    def standing(self) -> Standing:
        return Standing(
            boot=self._boot,
            verdict=self.verdict,
            findings=[found for key, found in self.findings.items() if key not in _SILENCE_KEYS],
            holds=self.holds.lasting(),
            decided=self._decided and bool(self._grounds()[0]),
            spare=self.facts.spare,
        )

    def restore(self, standing: Standing) -> list[Finding]:
        """Add what stood at this point of the stream. Return the findings that did not, and so are new."""
        if self._boot not in ("", standing.boot):
            standing = Standing(boot=self._boot, verdict="blind")
        stood = {(found.device, found.kind, found.layer): found for found in standing.findings}
        new = {key: found for key, found in self.findings.items() if key not in stood}
        kept = {key: found for key, found in stood.items() if key in self.findings or self._adopt(found)}
        self.findings.clear()
        self.findings.update(kept | new)
        self.holds.update(standing.holds)
        self._boot, self.verdict, self._calm = standing.boot, standing.verdict, False
        self._decided = standing.decided and (self.facts.spare or not standing.spare)
        self._still.clear()
        return [self._as_reported(found) for found in new.values()]

    def _adopt(self, found: Finding) -> bool:
        """Prepare to end a stored finding. Return False for one that new records show again, if it holds."""
        family, _, rule = found.rule.partition(".")
        if family == "level":
            self._level(found.t_unix_s, found.device, {})
            return found.device in self._levels and self._levels[found.device].adopt(rule, found.t_unix_s)
        if family == "source":
            self._sources.adopt(found)
            return True
        if family == "proof":
            return True
        if family == "device":
            return rule in self._policy.devices and self._policy.devices[rule].change == "rise"
        return bool(found.raw) and found.layer != "kernel.setup" and found.rule not in _RECURRING

    def feed(self, record: StreamRecord, now_unix_s: float) -> Iterator[Output]:
        self.pulse.mark_seen(now_unix_s)
        if record.boot in self._earlier_boots:
            return  # a late record from before the reboot
        if record.boot != self._boot:
            self._booted(record)
        calm = self._calm
        self.holds.expire(record.t_unix_s, self._boot_unix_s, trains=record.kind == "progress")
        if record.kind == "beat":
            self.pulse.beat(now_unix_s)
        over = self.findings.keys() & _SILENCE_KEYS if record.kind == "beat" or not self.pulse.beats else ()
        if over:
            for key in over:
                del self.findings[key]
            calm = False
            if not self._grounds()[0]:
                self._decided = False  # the node is back: the next silence needs a new decision
        for found in self._observe(record):
            calm = False
            if isinstance(found, Cleared):
                device = found.device or str(record.v.get("device"))
                self.findings.pop((device, found.kind, found.layer), None)
            elif isinstance(found, Suppressed):
                yield from self._report_once(found)
            else:
                yield from self._store(self._repeat_faults.escalate(found, self._boot))
        others = self.findings.keys() - _SILENCE_KEYS
        if self.verdict == "blind" and self.pulse.beats and record.kind != "beat" and not others:
            return  # no heartbeat yet: a log line or a step does not show that the whole node is back
        if calm and self._calm and self.verdict != "blind":
            return  # nothing has changed since the last verdict
        yield from self._judge(record.t_unix_s)

    def _booted(self, record: StreamRecord) -> None:
        if self._boot:
            self._earlier_boots[self._boot] = None
            if len(self._earlier_boots) > _BOOTS_MAX:
                del self._earlier_boots[next(iter(self._earlier_boots))]
            self._reset_devices()
            self.pulse.booted()
            self._boot_unix_s = record.t_unix_s
            self._stale.booted(record.t_unix_s)
            self.holds.booted()
        self._boot = record.boot

    def tick(self, now_unix_s: float, hung_job: str = "", progressing_job: str = "") -> Iterator[Output]:
        """Evaluate the node's silence, by the reader's clock.

        Args:
            hung_job: A job on the node that has hung since the silence began.
            progressing_job: A job on the node that keeps making steps during the silence.
        """
        silent_s = self.pulse.silent_s(now_unix_s)
        if not silent_s:
            return
        name, silence = self.facts.name, f"nothing received for {silent_s:.0f} s"
        if self.verdict != "blind":
            why = f"{silence} (phi {self.pulse.phi(silent_s):.1f}): state unknown, not necessarily faulty"
            yield self._verdict(now_unix_s, "blind", [why], "heartbeat.silent")
        if others := self.pulse.missed_by(now_unix_s):
            why = f"{silence}, and {', '.join(others[:8])} cannot reach it"
            yield from self._unreachable(
                unreachable_finding(now_unix_s, name, why, "heartbeat.two-observers"), progressing_job
            )
        elif hung_job and not self.pulse.reached:
            why = f"{silence}, and {hung_job} has not completed a step since"
            yield from self._unreachable(
                unreachable_finding(now_unix_s, name, why, "heartbeat.job-stands"), ""
            )
        known = self.holds.excuses_silence(silent_s) or self.findings.keys() & _SILENCE_KEYS
        if silent_s >= self._policy.thresholds.blind.absent_s and not known:
            what = "it has not come back from a planned reboot" if self.holds else "state unknown"
            self.findings[_SILENT] = silence_finding(now_unix_s, name, f"{silence}: {what}")
            yield self.findings[_SILENT]

    def _unreachable(self, found: Finding, progressing_job: str) -> Iterator[Output]:
        """Report an unreachable node, and request a swap unless the silence is shared or planned."""
        if self.holds:
            why = f"the node is held: {', '.join(self.holds.values())}"
            yield from self._report_once(suppressed(found, why, rule="held"))
            return
        if progressing_job and not self._decided:
            why = f"{progressing_job} has a rank there and is still training"
            why += ": only the connection to the node is bad"
            yield from self._report_once(suppressed(found, why, rule="heartbeat.job-goes-on"))
            return
        known = self.findings.setdefault(_GONE, found)
        decided = [] if self._decided else list(self._decide(found.t_unix_s, [known], found.rule))
        if known is found:
            moves = any(out.preempt_job for out in decided)
            yield found if moves else replace(found, preempt_job=False)
        yield from decided

    def _observe(self, record: StreamRecord) -> Iterable[Finding | Suppressed | Cleared]:
        v = record.v
        if record.kind == "log" and isinstance(line := v.get("line"), str):
            return self._line(record.t_unix_s, v.get("source"), line, number(v.get("late_s")) or 0.0)
        if record.kind == "sample" and isinstance(name := v.get("device"), str):
            return self._sample(record.t_unix_s, intern(name), v)  # all nodes share a few device names
        if record.kind == "note":
            self._apply_note(record.t_unix_s, str(v.get("action")))
            return self._sources.note(record.t_unix_s, v)
        if record.kind == "gap":
            return (self._gap_finding(record),)
        return self._host_log.overdue(record.t_unix_s) if record.kind == "beat" else ()

    def _line(
        self, t_unix_s: float, source: object, line: str, late_s: float
    ) -> Iterator[Finding | Suppressed | Cleared]:
        if source == "fabricmanager":
            yield from self._host_log.feed(t_unix_s, line)
        if source not in _KERNEL_LOGS:
            yield from program_findings(t_unix_s, self.facts.name, line)
            return
        for found in self._sources.line(t_unix_s, str(source), line):
            settling = t_unix_s - self._boot_unix_s < self._policy.thresholds.boot.grace_s
            if settling and isinstance(found, Finding):
                yield suppressed(found, "the node is still booting", rule="boot.grace")
            else:
                yield found
        yield from self._kernel(t_unix_s, line, late_s)

    def _kernel(self, t_unix_s: float, line: str, late_s: float) -> Iterator[Finding | Suppressed | Cleared]:
        if not (stale_reason := self._stale.stale_reason(t_unix_s, line)):
            late = late_s > self._policy.thresholds.late.decisive_max_s
            log = self._log
            if late:
                log = self._late_log or KernelLog(self._policy, self.facts.name, self._device_of, self._setup)
                self._late_log = log
            gpu_findings = map(self._host_log.attribute_to_link, log.feed(t_unix_s, line))
            for found in chain(gpu_findings, self._host_log.feed(t_unix_s, line)):
                yield mark_late(found, late_s, decisive=not late) if late_s > 0 else found
                if isinstance(found, Suppressed) and found.rule == pcie_stream.LINE_RULE:
                    yield from self._pcie.line(found)
            return
        log = KernelLog(self._policy, self.facts.name, self._device_of)
        for found in chain(log.feed(t_unix_s, line), self._new_host_log().feed(t_unix_s, line)):
            if not isinstance(found, Cleared):
                yield (
                    found if isinstance(found, Suppressed) else suppressed(found, stale_reason, rule="stale")
                )

    def _new_host_log(self) -> HostLog:
        window_s = self._policy.thresholds.chain.window_s
        return HostLog(self.facts.name, self._device_of, self.findings, window_s)

    def _apply_note(self, t_unix_s: float, action: str) -> None:
        """Process an operator's note. A hold lasts until it is ended, which declares the node healthy."""
        if self.holds.apply_note(t_unix_s, action):
            self._reset_devices()
            self._stale.repaired(t_unix_s)
            self._repeat_faults = RepeatFaults()

    def _sample(self, t_unix_s: float, name: str, v: dict[str, Any]) -> Iterable[Finding | Cleared]:
        values = v.get("v")
        if not isinstance(values, dict):
            return ()
        self._apply_skipped(name)
        settling = t_unix_s - self._boot_unix_s < self._policy.thresholds.boot.grace_s
        levels = () if settling else self._level(t_unix_s, name, values)
        if name == "node" and not settling:
            corrected = self._pcie.sample(t_unix_s, number(values.get(pcie_stream.METRIC)))
            return chain(levels, self._memory.feed(t_unix_s, values), corrected)
        if not name.startswith("gpu:"):
            return levels
        if len(self._devices) < _DEVICES_MAX:
            self._absent.seen_unix_s[name] = self.pulse.heard_unix_s
        load_pct = number(values.get("util_pct"))
        if name not in self._devices:
            if len(self._devices) >= _DEVICES_MAX:
                return ()
            self._devices[name] = Device(self._policy, self.facts.name, name)
        if isinstance(pci := v.get("pci"), str) and len(self._device_names) < _DEVICES_MAX:
            self._map_address(intern(pci), name)
        if load_pct is not None:
            self.pulse.loaded(name, load_pct >= self._policy.thresholds.progress.busy_util_pct)
        found = self._devices[name].feed(t_unix_s, values)
        if settling:
            return found
        answers = self._sources.sample(name, values)
        return chain(found, levels, answers, self._unmonitored.feed(t_unix_s, name, values))

    def _apply_skipped(self, name: str) -> None:
        """Before a sample is fully processed, apply the timestamps of the skipped ones."""
        if still := self._still.get(name):
            for form, at_unix_s in zip(still.forms, still.times_unix_s, strict=True):
                if at_unix_s and name in self._devices and number(form.ecc_sbe_total) is not None:
                    self._devices[name].rate.note_skipped(at_unix_s)
                if at_unix_s and name in self._levels:
                    self._levels[name].note_skipped(at_unix_s, form)
            still.full()

    def _map_address(self, pci: str, name: str) -> None:
        if self._device_names.get(pci) != name:
            for still in self._still.values():
                still.fresh = False
        self._device_names[pci] = name

    def _level(self, t_unix_s: float, name: str, values: dict[str, Any]) -> Iterable[Finding | Cleared]:
        levels = self._levels.get(name)
        if levels is None:
            rows = self._policy.levels.get(name.partition(":")[0])
            if not rows or len(self._levels) >= _DEVICES_MAX:
                return ()
            levels = self._levels[name] = Levels(rows, self.facts.name, name)
        return levels.feed(t_unix_s, values)

    def apply_finding(self, found: Finding | Cleared, t_unix_s: float) -> Iterator[Output]:
        """Apply a finding that does not come from this node's records. A silent node keeps its verdict."""
        if isinstance(found, Cleared):
            self.findings.pop((found.device, found.kind, found.layer), None)
        else:
            yield from self._store(found)
        if self.verdict != "blind":
            yield from self._judge(t_unix_s)

    def check_missing_gpus(self, now_unix_s: float) -> Iterator[Output]:
        """Check for GPUs that are missing from the samples of a reporting node."""
        if self.verdict == "blind" or self.pulse.silent_s(now_unix_s):
            self._absent.reset_gaps(now_unix_s)
            return
        for found in self._absent.check(now_unix_s, self.facts.gpus):
            yield from self.apply_finding(found, now_unix_s)

    def expire(self, now_unix_s: float) -> Iterator[Output]:
        """End the findings that are over because nothing has been seen for long enough."""
        answering = [pci for pci, name in self._device_names.items() if self._unmonitored.answers(name)]
        for cleared in chain(self._pcie.expire(now_unix_s), self._setup.expire(answering)):
            yield from self.apply_finding(cleared, now_unix_s)

    def is_in_service(self, t_unix_s: float) -> bool:
        """Return whether the node is neither held nor still booting at this time of its own clock."""
        return not self.holds and t_unix_s - self._boot_unix_s >= self._policy.thresholds.boot.grace_s

    def resume(self, now_unix_s: float) -> None:
        """Count the node as seen just now, after a period in which no stream was read."""
        if self.pulse.has_reported:
            self.pulse.mark_seen(now_unix_s)
        self._absent.reset_gaps(now_unix_s)

    def calm(self, boot: str) -> bool:
        """Return whether a record of this boot with nothing new would have no effect."""
        return (
            self._calm
            and boot == self._boot
            and self.verdict != "blind"
            and _SILENCE_KEYS.isdisjoint(self.findings)
        )

    def try_skip(self, line: Any, now_unix_s: float, shape: Shape) -> bool:
        """Consume a sample if it changes nothing, and return whether it did. Normalizes `line` in place.

        `line` is of type `shape.line`. On False, the caller must `feed` its record and then call `learn`.
        """
        free_mib = shape.normalize(line.v.v)
        calm = self._calm and line.boot == self._boot and self.verdict != "blind"
        return calm and self.try_skip_normalized(line.v, free_mib, line.t_unix_s, now_unix_s, shape.busy)

    def try_skip_normalized(
        self, body: Any, free_mib: Value, t_unix_s: float, now_unix_s: float, busy: int
    ) -> bool:
        """Like `try_skip`, for the normalized body of a `calm` node's line. `Shape` explains the rest."""
        still = self._still.get(body.device)
        if still is None or (form := still.find(body)) < 0:
            return False
        if body.device == "node" and not self._memory.try_skip(t_unix_s, free_mib):
            return False
        still.times_unix_s[form] = t_unix_s
        self.pulse.mark_seen(now_unix_s)
        load = body.v.util_pct
        if body.device.startswith("gpu:"):
            self._absent.seen_unix_s[body.device] = self.pulse.heard_unix_s
            if type(load) is int:
                self.pulse.loaded(body.device, load >= busy)
        return True

    def beats(self, boot: str, now_unix_s: float, every_s: float = 0.0, times: int = 1) -> bool:
        """Consume heartbeats if they change only the interval estimate, and return whether it did.

        Times are by the reader's clock.
        """
        if self._host_log.awaits_trace or not self.try_mark_seen(boot, now_unix_s + (times - 1) * every_s):
            return False
        self.pulse.beat(now_unix_s, every_s, times)
        return True

    def try_mark_seen(self, boot: str, now_unix_s: float) -> bool:
        """Note the arrival of a record that is not about this node; return False if `feed` must run."""
        if not self.calm(boot):
            return False
        self.pulse.mark_seen(now_unix_s)
        return True

    def learn(self, line: Any, shape: Shape) -> None:
        """Remember a sample after `feed`, so that equal ones can be skipped if it changed nothing."""
        name, pci, t_unix_s = intern(line.v.device), line.v.pci, line.t_unix_s
        settling = t_unix_s - self._boot_unix_s < self._policy.thresholds.boot.grace_s
        if settling or line.boot != self._boot or not comparable(shape, line.v.v):
            return
        levels = self._levels.get(name)
        changed = levels is not None and levels.changed
        changed = changed or (name == "node" and self._pcie.changed)
        if name.startswith("gpu:"):
            if name not in self._devices:
                return
            changed = changed or self._devices[name].changed or self._unmonitored.changed
        if name not in self._still:
            if len(self._still) >= _DEVICES_MAX:
                return
            self._still[name] = UnchangedSamples()
        self._still[name].learn(None if pci is None else intern(pci), line.v.v, changed)

    def _device_of(self, pci: str) -> str:
        return self._device_names.get(pci) or (f"pci:{pci}" if pci else "node")

    def _gap_finding(self, record: StreamRecord) -> Suppressed:
        return Suppressed(
            t_unix_s=record.t_unix_s,
            node=self.facts.name,
            device="node",
            kind="missing_data",
            why=[f"{record.v.get('records')} records were lost: their content is unknown"],
            rule="stream.gap",
        )

    def _report_once(self, out: Suppressed) -> Iterator[Output]:
        """Report a suppressed finding the first time, and then once an hour."""
        if out.rule.startswith(_ENDS_A_PROCESS):
            self.explained_unix_s = self.pulse.heard_unix_s
        key = (out.device, out.kind, out.rule)
        if abs(out.t_unix_s - self._suppressed_unix_s.get(key, float("-inf"))) < _REPEAT_AFTER_S:
            return
        if len(self._suppressed_unix_s) >= _DEVICES_MAX:
            self._suppressed_unix_s.clear()
        self._suppressed_unix_s[key] = out.t_unix_s
        yield out

    def _store(self, found: Finding) -> Iterator[Output]:
        """Store a finding, and report it if it is new or more serious than before."""
        key = (found.device, found.kind, found.layer)
        known = self.findings.get(key)
        if known is None and len(self.findings) >= _DEVICES_MAX:
            return
        advised = known is not None and found.rule != known.rule and found.rule.startswith(known.rule)
        if known is None or advised or weight(found) > weight(known):
            self.findings[key] = found
            yield self._as_reported(found)
        elif found.layer == "kernel" and found.t_unix_s - known.t_unix_s >= _REPEAT_AFTER_S:
            # A log line is an event: after a quiet hour, the same line is a new one.
            self.findings[key] = replace(known, t_unix_s=found.t_unix_s, why=found.why, raw=found.raw)
            yield self._as_reported(self.findings[key])
        else:
            self.findings[key] = replace(known, t_unix_s=found.t_unix_s)  # seen again

    def _as_reported(self, found: Finding) -> Finding:
        """Return a finding as it is reported: without `preempt_job` on a spare or a held node."""
        idle = found.preempt_job and (self.facts.spare or bool(self.holds))
        return replace(found, preempt_job=False) if idle else found

    def _judge(self, t_unix_s: float) -> Iterator[Output]:
        found, rule = self._grounds()
        if found:
            state, why = "faulty", [line for finding in found for line in finding.why]
        elif significant := [
            f for f in self.findings.values() if SEVERITIES.index(f.severity) >= _WARNING_INDEX
        ]:
            state, why, rule = "suspect", [line for f in significant for line in f.why], significant[0].rule
        else:
            state, why, rule = "healthy", ["no significant findings"], ""
        if state != self.verdict:
            yield self._verdict(t_unix_s, state, why, rule)
        if not found and _GONE not in self.findings:
            self._decided = False  # the fault is over: the next one needs a new decision
        if found and not self._decided:
            yield from self._decide(t_unix_s, found, "decisive" if rule != "two-layers" else rule)
        self._calm = (not found or self._decided) and "settling" not in self.holds

    def _grounds(self) -> tuple[list[Finding], str]:
        """Return the `grounds`, ignoring findings about silence: only a lasting silence decides on those."""
        present = [finding for key, finding in self.findings.items() if key not in _SILENCE_KEYS]
        return grounds(present, self._policy.thresholds.two_layers.window_s, named=bool(self._device_names))

    def _decide(self, t_unix_s: float, found: list[Finding], rule: str) -> Iterator[Output]:
        cause = found[0]
        if self.holds:
            why = f"the node is held: {', '.join(self.holds.values())}"
            yield from self._report_once(suppressed(cause, why, rule="held"))
            return
        if refusal := self._gate(t_unix_s, self.facts, found, rule):
            held_back = suppressed(cause, refusal[1], rule=refusal[0])
            yield from self._report_once(replace(held_back, t_unix_s=t_unix_s))
            return
        self._decided = True
        actions = [f.action for f in found if f.preempt_job and f.device == cause.device]
        others = [f for f in self.findings.values() if f not in found and f.device == cause.device]
        yield Decision(
            t_unix_s=t_unix_s,
            node=self.facts.name,
            device=cause.device,
            kind=cause.kind,
            severity=max((f.severity for f in found), key=SEVERITIES.index),
            action=reduce(stronger, actions, cause.action),
            preempt_job=not self.facts.spare,
            when="before_admission" if self.facts.spare else "now",
            why=[line for finding in [*found, *others] for line in finding.why],
            rule=rule,
            decision="quarantine" if self.facts.spare else "swap_now",
            rules=[finding.rule for finding in [*found, *others]],
        )

    def _verdict(self, t_unix_s: float, state: str, why: list[str], rule: str) -> Verdict:
        self.verdict = state
        return Verdict(t_unix_s=t_unix_s, node=self.facts.name, device="node", kind=state, why=why, rule=rule)
