"""The watchdog: turn the records of all nodes into findings, verdicts and decisions.

A node is `blind` (unmonitored) while it is silent, `faulty` after a decisive signal or two independent
layers, `suspect` with any other finding of at least warning severity, and else `healthy`. Only `faulty`
requests a swap. A fault that several nodes of a job, rack or NVLink domain share is blamed on none of them,
and a circuit breaker limits the evictions per hour.
"""

from bisect import bisect
from collections import deque
from collections.abc import Iterable, Mapping
from heapq import heappop, heappush

import msgspec

from gridagent.common.plural import plural
from gridagent.wire import StreamRecord
from gridctl.detect.fleet.causes import Causes
from gridctl.detect.fleet.correlation import SharedFateTracker
from gridctl.detect.hardware.gpu import Cleared
from gridctl.detect.job.hangs import IsAlive, Jobs
from gridctl.detect.job.loss_spikes import LossSpikes
from gridctl.detect.job.nan_losses import NanLosses
from gridctl.detect.job.numerics import Numerics
from gridctl.detect.node import NodeWatch
from gridctl.model.health.findings import Finding, Output, Suppressed, WatchedNode
from gridctl.rules.tables import BreakerLimits, DetectPolicy

_OPERATOR = "operator"
#: A node that has been silent for this share of another's silence may have fallen silent with it.
_QUIET_SHARE = 0.5
#: Interval of the check for GPUs that nodes do not report.
_MISSING_GPU_CHECK_S = 60.0
#: Kinds of records that are not about the node that sends them.
_KINDS_ABOUT_OTHERS = ("probe", "progress")
_KEPT_MAX = 4096


class Watch:
    """Process stream records deterministically.

    A node's findings and verdict depend on its own records and on which nodes can reach it. Other nodes'
    records can only hold back a decision.
    """

    def __init__(
        self,
        policy: DetectPolicy,
        fleet: Iterable[WatchedNode] = (),
        jobs: Mapping[str, set[str]] | None = None,
    ) -> None:
        """`jobs`: node -> the jobs that have a rank on it, where that is known; may change later."""
        self._policy = policy
        self._jobs = {} if jobs is None else jobs
        self._nodes: dict[str, NodeWatch] = {}
        self._fate = SharedFateTracker(policy.thresholds.shared_fate, self._jobs)
        self._breaker = Breaker(policy.thresholds.breaker)
        self._progress = Jobs(policy.thresholds.progress)
        self.is_alive: IsAlive = lambda _: False
        self._nans = NanLosses(policy.thresholds.progress.nan_steps)
        self._spikes = LossSpikes(policy.thresholds.loss_spike)
        progress, window_s = policy.thresholds.progress, policy.thresholds.two_layers.window_s
        self._numerics = Numerics(progress.nan_steps, progress.gone_min_s, window_s)
        self._causes = Causes(policy.thresholds.shared_cause, policy.thresholds.shared_fate, self._nodes)
        self._silent: set[str] = set()
        self._quiet: dict[str, list[tuple[float, str]]] = {}  #: place ("": any) -> (quiet since, node)
        self._together_unix_s: dict[str, float] = {}  #: node -> when it was last silent together with others
        self._gpus_checked_unix_s = float("-inf")
        #: Heap of the earliest time at which each reporting node can count as silent.
        self._due: list[tuple[float, str]] = []
        for node in fleet:
            self.update(node)

    def feed(self, record: StreamRecord, now_unix_s: float | None = None) -> list[Output]:
        """Process one record. `now_unix_s`: the reader's clock (default: the record's own time).

        Silence is measured by the reader's clock, everything else by the record's own time.
        """
        node = self.node(record.node)
        now_unix_s = record.t_unix_s if now_unix_s is None else now_unix_s
        if not node.pulse.has_reported:
            self._schedule_silence_check(node.facts.name, now_unix_s)
        target = record.v.get("target")
        if record.kind == "probe" and isinstance(target, str) and target in self._nodes:
            answered = record.v.get("rtt_us") is not None
            self._nodes[target].pulse.probed(record.node, answered, now_unix_s)
        outputs: list[Output] = []
        if record.kind not in _KINDS_ABOUT_OTHERS or not node.try_mark_seen(record.boot, now_unix_s):
            outputs += self._correlate(node, list(node.feed(record, now_unix_s)))
        if record.kind == "progress":
            self._numerics.feed(record.t_unix_s, now_unix_s, record.node, record.v)
            self._progress.feed(now_unix_s, record.node, record.v)
            if of_job := list(self._nans.feed(now_unix_s, record.node, record.v)):
                outputs += [*self._check_numerics(now_unix_s), *of_job]  # the cause first
            for spike in list(self._spikes.feed(record.t_unix_s, record.v)):
                outputs += self.apply_finding("", spike, record.t_unix_s)
        return outputs

    def tick(self, now_unix_s: float) -> list[Output]:
        """Run the time-based checks: nodes that have been silent for too long become `blind`."""
        self._update_silent(now_unix_s)
        self._record_shared_silence(now_unix_s)
        outputs: list[Output] = [
            out
            for name in sorted(self._silent)
            for out in self._correlate(self._nodes[name], self._check_silence(self._nodes[name], now_unix_s))
        ]
        if now_unix_s - self._gpus_checked_unix_s >= _MISSING_GPU_CHECK_S:
            self._gpus_checked_unix_s = now_unix_s
            for node in list(self._nodes.values()):
                outputs += self._correlate(node, list(node.check_missing_gpus(now_unix_s)))
                if node.findings:
                    outputs += self._correlate(node, list(node.expire(now_unix_s)))
        outputs += self._check_numerics(now_unix_s)
        for name, found in list(self._causes.tick(now_unix_s)):
            outputs += self.apply_finding(name, found, now_unix_s)
        outputs += self._progress.tick(now_unix_s, self._runs, self._reason, self._busy, self.is_alive)
        return outputs

    def is_hung(self, job: str) -> bool:
        """Return whether the job was found to hang, and has made no step since."""
        return self._progress.is_hung(job)

    def resume(self, names: Iterable[str], from_unix_s: float, now_unix_s: float) -> None:
        """Handle a jump of the reader's clock: these nodes' last records were dated `from_unix_s`."""
        for name in names:
            self.node(name).resume(now_unix_s)
        self._progress.resume(from_unix_s, now_unix_s)

    def place_ranks(self, gpus: dict[tuple[str, int], list[int]]) -> None:
        """Say which GPUs each (job, rank) uses. Without it, any GPU of a rank's node may be the rank's."""
        self._numerics.gpus = gpus

    def _check_numerics(self, now_unix_s: float) -> list[Output]:
        found = list(self._numerics.check(now_unix_s, self.findings))
        return [out for name, finding in found for out in self.apply_finding(name, finding, now_unix_s)]

    def _check_silence(self, node: NodeWatch, now_unix_s: float) -> list[Output]:
        """Evaluate a node's silence. A hang of its job is no evidence if other nodes are silent too."""
        name, heard_unix_s = node.facts.name, node.pulse.heard_unix_s
        jobs = () if self._shared_silence_reason(node.facts, now_unix_s) else sorted(self._jobs.get(name, ()))
        job, step_unix_s = self._progress.hung_job(jobs, name, heard_unix_s, now_unix_s, self._busy)
        progressed = node.pulse.silent_s(step_unix_s) > 0  # the job made steps while this node was silent
        progressing_job = self._progress.progressing_job(
            jobs, name, node.pulse.observers.missed_s, now_unix_s
        )
        return list(node.tick(now_unix_s, "" if progressed else job, progressing_job))

    def _update_silent(self, now_unix_s: float) -> None:
        """Update the set of silent nodes; check a reporting node only once its deadline has passed."""
        candidates = set(self._silent)
        while self._due and self._due[0][0] < now_unix_s:
            candidates.add(heappop(self._due)[1])
        self._silent = {name for name in candidates if self._nodes[name].pulse.silent_s(now_unix_s)}
        for name in candidates - self._silent:
            self._schedule_silence_check(name, self._nodes[name].pulse.heard_unix_s)

    def _schedule_silence_check(self, name: str, heard_unix_s: float) -> None:
        heappush(self._due, (heard_unix_s + self._policy.thresholds.heartbeat.silent_s, name))

    def apply_finding(self, name: str, found: Finding | Cleared, t_unix_s: float) -> list[Output]:
        """Apply a finding that uses more than one node's records; no `name` means a job or a place."""
        if name:
            node = self.node(name)
            return self._correlate(node, list(node.apply_finding(found, t_unix_s)))
        return [found] if isinstance(found, Finding) else []

    def _runs(self, job: str, names: set[str]) -> bool:
        return any(name not in self._jobs or job in self._jobs[name] for name in names)

    def _busy(self, names: set[str], since_unix_s: float) -> bool:
        return any(self._nodes[name].pulse.busy(since_unix_s) for name in names if name in self._nodes)

    def _reason(self, names: set[str], since_unix_s: float) -> str:
        """Return what the state of a job's nodes suggests as the reason for its stall, or ""."""
        for name in sorted(names & self._nodes.keys()):
            node = self._nodes[name]
            if node.verdict in ("faulty", "blind") or node.holds:
                verdict = "unmonitored" if node.verdict == "blind" else node.verdict
                return f"{name} is {'held' if node.holds else verdict}"
            if node.explained_unix_s >= since_unix_s:
                return f"{name} reported an event that may have killed a process"
        return ""

    def update(self, node: WatchedNode) -> None:
        """Add a node, or update its facts (for example, a spare took a rank)."""
        self.node(node.name).update(node)

    def set_policy(self, policy: DetectPolicy) -> None:
        """Switch to a new policy's Xid rules and breaker limits; keep existing findings."""
        self._breaker.limits = policy.thresholds.breaker
        self._policy = policy
        for node in self._nodes.values():
            node.set_policy(policy)

    def hold(self, node: str, reason: str) -> None:
        """Suspend decisions about a node until `release`: it is drained, or was already decided on."""
        self.node(node).holds[_OPERATOR] = reason

    def release(self, node: str) -> None:
        """End a `hold`."""
        self.node(node).holds.pop(_OPERATOR, None)
        self._breaker.forget(node)

    def why_not_evict(self, name: str, now_unix_s: float) -> str:
        """Apply the fleet-wide rules to giving up a silent node, as for a decision of detection itself."""
        facts = msgspec.structs.replace(self.node(name).facts, spare=False)
        is_known = self._nodes[name].pulse.has_reported
        held = self._gate(now_unix_s, facts, [], "heartbeat.stalled" if is_known else "")
        return held[1] if held else ""

    def verdict(self, node: str) -> str:
        """Return `healthy`, `suspect`, `faulty` or `blind`; a node that has never reported is `blind`."""
        return self._nodes[node].verdict if node in self._nodes else "blind"

    def heard_unix_s(self, node: str) -> float:
        """Return when a node last reported, by the reader's clock; minus infinity if never."""
        return self._nodes[node].pulse.heard_unix_s if node in self._nodes else float("-inf")

    def findings(self, node: str) -> list[Finding]:
        """Return a node's current findings, first cause first."""
        return list(self._nodes[node].findings.values()) if node in self._nodes else []

    def facts(self, name: str) -> WatchedNode:
        """Return what is known of a node's place and hardware."""
        return self._nodes[name].facts if name in self._nodes else WatchedNode(name=name)

    def node(self, name: str) -> NodeWatch:
        """Return the `NodeWatch` of a node, creating it if needed."""
        if name not in self._nodes:
            self._nodes[name] = NodeWatch(self._policy, WatchedNode(name=name), self._gate)
        return self._nodes[name]

    def _correlate(self, node: NodeWatch, outputs: list[Output]) -> list[Output]:
        """Record the outputs for correlation across nodes, and append those about a shared cause."""
        shared: list[Output] = []
        for out in outputs:
            if out.kind == "healthy":
                self._breaker.forget(node.facts.name)
            elif isinstance(out, Finding):
                self._fate.add(out.t_unix_s, node.facts, out.kind, out.device)
                shared += list(self._causes.feed(out, node.facts))
            elif isinstance(out, Suppressed) and out.rule.startswith("xid.") and self._jobs:
                shared += self._shared_xid(node.facts, out)
        return outputs + shared

    def _shared_xid(self, facts: WatchedNode, out: Suppressed) -> list[Output]:
        """Report the same Xid on several nodes of a job as one event, when the threshold is reached."""
        kind = f"{out.kind} {out.rule}"
        before = self._fate.largest_group(out.t_unix_s, facts, kind)[1]
        self._fate.add(out.t_unix_s, facts, kind)
        if len(before) > self._policy.thresholds.shared_fate.nodes:
            return []  # reported already
        group, after = self._fate.largest_group(out.t_unix_s, facts, kind)
        if len(after) != self._policy.thresholds.shared_fate.nodes or len(before) == len(after):
            return []
        why = f"seen on {', '.join(after)} of {group}: one event, not caused by any of these nodes"
        return [msgspec.structs.replace(out, node="", device="node", why=[why], rule="shared-fate")]

    def _record_shared_silence(self, now_unix_s: float) -> None:
        """Record which nodes are silent together, or about to be: a rack does not fail in one instant."""
        limits = self._policy.thresholds
        self._quiet = {}
        if not self._silent:
            return
        quiet_since_unix_s = now_unix_s - limits.heartbeat.silent_s * _QUIET_SHARE
        for name, node in self._nodes.items():
            if node.pulse.heard_unix_s <= quiet_since_unix_s and node.pulse.overdue(now_unix_s):
                for place in ("", *self._places(node.facts)):
                    self._quiet.setdefault(place, []).append((node.pulse.heard_unix_s, name))
        for quiet in self._quiet.values():
            quiet.sort()
        for name in self._silent:
            if self._shared_silence_reason(self._nodes[name].facts, now_unix_s):
                self._together_unix_s[name] = now_unix_s

    def _places(self, facts: WatchedNode) -> set[str]:
        """Return the groups that a node belongs to, other than its jobs."""
        return {group for group in self._fate.groups(facts) if not group.startswith("job ")}

    def _reason_to_wait(self, now_unix_s: float, name: str) -> str:
        """Return the reason to wait for a node that fell silent with others, most of them back; or ""."""
        together_unix_s = self._together_unix_s.get(name, float("-inf"))
        ago_s = now_unix_s - together_unix_s
        if (
            self._nodes[name].pulse.heard_unix_s > together_unix_s
            or ago_s > self._policy.thresholds.shared_fate.return_s
        ):
            return ""
        return f"it went silent together with other nodes, which came back {ago_s:.0f} s ago: it may follow"

    def _gate(
        self, t_unix_s: float, facts: WatchedNode, grounds: list[Finding], rule: str
    ) -> tuple[str, str] | None:
        """Apply the fleet-wide rules to a decision: shared fate first, then the breaker."""
        if rule.startswith("heartbeat."):
            if why := self._shared_silence_reason(facts, t_unix_s):
                return "shared-fate.silent", why
            if why := self._reason_to_wait(t_unix_s, facts.name):
                return "shared-fate.returns", why
        elif rule == "two-layers":
            for finding in grounds:
                if why := self._fate.shared(t_unix_s, facts, finding.kind, finding.device):
                    return "shared-fate", f"{finding.kind}: {why}"
        if facts.spare:
            return None
        return self._breaker.check_eviction(t_unix_s, facts, len(self._nodes))

    def _shared_silence_reason(self, facts: WatchedNode, now_unix_s: float) -> str:
        """Return why a silence is shared (the rack or much of the fleet is nearly silent too), or ""."""
        limits = self._policy.thresholds.shared_fate
        silent_s = now_unix_s - self._nodes[facts.name].pulse.heard_unix_s
        since_unix_s = (now_unix_s - silent_s * _QUIET_SHARE, "\U0010ffff")
        many = bisect(self._quiet.get("", []), since_unix_s)
        if many >= max(limits.nodes, limits.silent_share * len(self._nodes)):
            return f"{many} of {len(self._nodes)} nodes are silent: suspect the network or this controller"
        for place in sorted(self._places(facts)):
            also = self._quiet.get(place, [])
            if (count := bisect(also, since_unix_s)) >= limits.nodes:
                names = ", ".join(sorted(name for _, name in also[: min(count, 8)]))
                return f"{names} share a rack, domain or cooling zone and are all silent"
        return ""


class Breaker:
    """Limits the rate of new evictions: in the fleet (absolute and relative), each rack and NVLink domain.

    A held-back eviction is retried with every later record of the node. While more nodes wait than the fleet
    limit allows in total, none is evicted: that many at once have a common cause, and an operator decides.
    """

    def __init__(self, limits: BreakerLimits) -> None:
        self.limits = limits
        self._evictions: deque[tuple[float, WatchedNode]] = deque(maxlen=_KEPT_MAX)
        self._waiting: set[str] = set()

    def forget(self, node: str) -> None:
        """Remove a node from the waiting set: it was released, or is healthy again."""
        self._waiting.discard(node)

    def check_eviction(self, t_unix_s: float, facts: WatchedNode, nodes: int) -> tuple[str, str] | None:
        """Return the rule and the reason to hold back an eviction, or count it and return None."""
        limits = self.limits
        recent_nodes = {n.name for at, n in self._evictions if abs(t_unix_s - at) <= limits.fleet_window_s}
        cap = max(limits.fleet_nodes, int(limits.fleet_share * nodes))
        others = len(self._waiting - {facts.name})
        if facts.name not in recent_nodes and (len(recent_nodes) >= cap or others >= cap):
            self._waiting.add(facts.name)
            within = f"{plural(len(recent_nodes), 'eviction')} within {limits.fleet_window_s:.0f} s"
            why = f"{within} and {plural(others, 'node')} waiting (limit {cap})"
            return "cap.fleet", why
        for what in ("nvlink_domain", "rack"):
            group = getattr(facts, what)
            near = {
                n.name
                for at, n in self._evictions
                if getattr(n, what) == group and abs(t_unix_s - at) <= limits.group_window_s
            } - {facts.name}
            if group and len(near) >= limits.group_nodes:
                self._waiting.add(facts.name)
                return f"cap.{what}", f"recently evicted from {what} {group}: {', '.join(sorted(near))}"
        self._waiting.discard(facts.name)
        self._evictions.append((t_unix_s, facts))
        return None
