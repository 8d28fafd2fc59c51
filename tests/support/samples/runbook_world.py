"""A fleet as plain data, and a fake that executes the engine's effects, for the runbook tests."""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from gridagent.wire import (
    Blocker,
    ChairOffer,
    CutReport,
    LaunchSpec,
    NodeStatus,
    RankStatus,
    SessionReport,
    Snapshot,
    SpareStatus,
    StepEntry,
)
from gridagent.wire.protection import SLOT
from gridctl.control.runs.executor import CHECKS
from gridctl.model.fleet import Node, jobs
from gridctl.model.plans import Call, Plan, Request
from gridctl.model.policy import Policy
from gridctl.model.records import parse
from gridctl.runbook.engine.events import (
    Arm,
    Deadline,
    Drop,
    Effect,
    Event,
    Observe,
    Observed,
    OpEnded,
    Record,
    Send,
    Started,
    Stop,
    Watch,
    Watched,
)
from gridctl.runbook.engine.machine import RunState, advance
from gridctl.runbook.engine.progress import RunProgress, fold
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import select
from gridctl.runbook.swap.sources import Copy, StoredSnapshots

NOW = 1_800_000_000.0
JOB = "lm"
SERIES = "0123abcd"


def status(name: str, **more: Any) -> NodeStatus:
    number = int(name[1:])
    base: dict[str, Any] = {
        "node": name,
        "url": f"https://10.0.0.{number}:7000",
        "serial": f"SN{number}",
        "boot_id": f"boot{number}",
        "version": "0.4.0",
        "now_unix_s": NOW,
        "rack": "r1",
        "driver": "555",
    }
    return NodeStatus(**{**base, **more})


def rank(number: int, **more: Any) -> RankStatus:
    base: dict[str, Any] = {
        "job": JOB,
        "rank": number,
        "world_size": 3,
        "session": f"s{number}",
        "pid": 100 + number,
        "epoch": 0,
        "step": 50,
        "connected": True,
        "step_s_median": 0.1,
    }
    return RankStatus(**{**base, **more})


def spare(session: str = "spare", **more: Any) -> SpareStatus:
    base: dict[str, Any] = {"session": session, "pid": 200, "connected": True, "state": "parked"}
    base["environment"] = {}
    return SpareStatus(**{**base, **more})


def node(st: NodeStatus, **more: Any) -> Node:
    base: dict[str, Any] = {
        "name": st.node,
        "url": st.url,
        "rack": st.rack,
        "reachable": True,
        "seen_unix_s": NOW,
        "status": st,
    }
    return Node(**{**base, **more})


def fleet(**changes: dict[str, Any]) -> dict[str, Node]:
    """n1..n3 hold ranks 0..2, n4 has a spare. `changes`: node -> fields of its status."""
    base: dict[str, dict[str, Any]] = {
        "n1": {"ranks": [rank(0)]},
        "n2": {"ranks": [rank(1)]},
        "n3": {"ranks": [rank(2)]},
        "n4": {"spares": [spare()]},
    }
    return {name: node(status(name, **{**given, **changes.get(name, {})})) for name, given in base.items()}


def report(number: int, **more: Any) -> SessionReport:
    base: dict[str, Any] = {
        "role": "rank",
        "job": JOB,
        "rank": number,
        "world_size": 3,
        "epoch": 0,
        "step": 50,
        "pid": 100 + number,
        "state_bytes": {"parameters": 40_000_000, "optimizer": 20_000_000},
        "groups": ["world:0,1,2"],
        "buckets": "b1",
        "inventory": "inv",
        "facts": {"torch": "2.13.0", "threads": "1", "cpu": "avx2", "script": "c0de"},
        "environment": {},
        "step_s_median": 0.1,
    }
    return SessionReport(**{**base, **more})


def launch(number: int) -> LaunchSpec:
    return LaunchSpec(
        job=JOB, rank=number, world_size=3, argv=["python", "train.py", "--token=abc"], cwd="/x"
    )


def slots_of(nodes: Mapping[str, Node]) -> StoredSnapshots | None:
    """Return a stalled job's slots of the last two boundaries. An unreachable node's are at its buddy."""
    job = next((job for job in jobs(nodes.values()) if job.state == "standing"), None)
    if job is None:
        return None
    copies = []
    for one in job.ranks:
        holder, sender = one.node, ""
        if not nodes[one.node].reachable and one.protection.replication:
            holder, sender = one.protection.replication.buddy, one.node
        for step in (job.step - 1, job.step):
            copies.append(Copy(holder, Snapshot(SERIES, one.rank, job.epoch, step, SLOT, 0, sender)))
    return StoredSnapshots(copies)


def plan_for(nodes: Mapping[str, Node], policy: Policy | None = None, **request: Any) -> Plan:
    wanted = Request(**{"node": "n2", "who": "ann", **request})
    policy = policy or Policy()
    selection = select(wanted, nodes, policy, snapshots=slots_of(nodes))
    reports = [report(move.rank) for move in selection.moves]
    launches = [launch(move.rank) for move in selection.moves]
    return build(selection, reports, launches, nodes, policy, ids=("p1", "h1", "i1"), now_unix_s=NOW)


def entries(count: int, loss: float | None = 2.0, grad_norm: float | None = 1.0) -> list[StepEntry]:
    return [StepEntry(i, NOW + i, 0.1, loss, grad_norm) for i in range(count)]


@dataclass
class FakeFleet:
    """Answer effects from a script and track the state that a real fleet would have.

    `script` maps an operation ID to its agent's behaviour: "ok", "fail" (the effect failed), "refuse"
    (before it began), "gone" (the process exited), "lost" (done, but the reply is lost), "silent" (nothing
    happens), "abort" and "returned" (cutover outcomes). The default is "ok". Operations are idempotent: a
    repeated ID gets the first answer.
    """

    plan: Plan
    script: dict[str, str] = field(default_factory=dict)
    journal: list[tuple[str, dict[str, Any]]] = field(default_factory=list)
    effects: list[str] = field(default_factory=list)  #: operation ids whose effect took place, in order
    answers: dict[str, OpEnded] = field(default_factory=dict)
    committed: bool = False
    returned: bool = False
    released: bool = False
    cordoned: bool = False
    crash_after: int = 10**9  #: the driver crashes after this many records
    losses_after: float | None = 2.0
    lost_after: list[int] = field(default_factory=list)  #: ranks that exit during the watch after the swap
    facts: dict[str, str] = field(default_factory=dict)  #: of the warm spare, where they differ
    late: list[Blocker] = field(default_factory=list)  #: of the warm spare
    joined: Any = field(default_factory=dict)  #: every member's reply to the join

    def nodes(self) -> dict[str, Node]:
        epoch = 2 if self.returned else 1 if self.committed else 0
        source: dict[str, Any] = {"epoch": epoch}
        if self.committed and not self.returned:
            source = {"epoch": 0, "state": "frozen"}
        n2: dict[str, Any] = {"ranks": [] if self.released else [rank(1, **source)]}
        if self.cordoned:
            n2 |= {"cordoned": True, "cordon_owner": "gridctl"}
        n4: dict[str, Any] = {"spares": [spare()]}
        if self.committed and not self.returned:
            n4 = {"spares": [], "ranks": [rank(1, session="spare", epoch=1)]}
        others = {name: {"ranks": [rank(i, epoch=epoch)]} for name, i in (("n1", 0), ("n3", 2))}
        return fleet(n2=n2, n4=n4, **others)

    def operate(self, op: str, call: Call) -> OpEnded:
        if op not in self.answers:
            self.answers[op] = self._first(op, call, self.script.get(op, "ok"))
        return self.answers[op]

    def _first(self, op: str, call: Call, what: str) -> OpEnded:
        if what == "refuse":
            return OpEnded(op, False, code="busy", text="refused", began=False)
        if what == "gone":
            return OpEnded(op, False, code="not-found", text="no such process", began=False)
        if what == "silent":
            return OpEnded(op, False, code="node-unreachable", text="silent")
        if call.kind == "handover.retire" and f"r1.specialise.{op.rpartition('.')[2]}" not in self.effects:
            return OpEnded(op, False, code="not-taken", text="it is parked", began=False)
        self.effects.append(op)
        if what == "fail":
            return OpEnded(op, False, code="op-failed", text="failed")
        value = self._effect(call, what)
        if what == "lost":
            return OpEnded(op, False, code="node-unreachable", text="the answer was lost")
        return OpEnded(op, True, value=value)

    def _effect(self, call: Call, what: str) -> Any:
        match call.kind:
            case "node.cordon":
                self.cordoned = True
            case "node.uncordon":
                self.cordoned = False
            case "job.describe":
                return msgspec.to_builtins(report(1))
            case "handover.specialise":
                facts = {**report(1).facts, **self.facts}
                return msgspec.to_builtins(report(1, facts=facts, blockers=self.late))
            case "handover.open":
                return msgspec.to_builtins(ChairOffer(store_host="h", store_port=1, nonce="n"))
            case "handover.join":
                return self.joined
            case "handover.release":
                self.released = True
            case "handover.cut":
                outcome = what if what in ("abort", "returned") else "commit"
                self.committed, self.returned = outcome != "abort", outcome == "returned"
                cut = CutReport(handover="h1", outcome=outcome, epoch=1, boundary_step=60, reason="because")
                return msgspec.to_builtins(cut)
        return {}

    def progress(self) -> RunProgress:
        """Rebuild the progress from the journal, which is all that survives a crash."""
        progress = RunProgress()
        for kind, data in self.journal:
            progress = fold(progress, parse(kind, data), NOW)
        return progress

    def drive(self, first: Event, late: Event | None = None, late_at: int = 0) -> RunState | None:
        """Run one driver; return None if it crashed. The event `late` arrives after `late_at` others."""
        state = RunState(checks=CHECKS, run="r1", plan=self.plan, progress=self.progress())
        events: deque[Event] = deque([first])
        token = ""
        for turn in range(2000):
            if late is not None and turn >= late_at:
                events.appendleft(late)
                late = None
            event = events.popleft() if events else Deadline(token)
            state, effects = advance(state, event)
            for effect in effects:
                if isinstance(effect, Stop):
                    return state
                if isinstance(effect, Arm):
                    token = effect.token
                elif isinstance(effect, Record):
                    if len(self.journal) >= self.crash_after:
                        return None
                    self.journal.append((effect.data.KIND, effect.data.stored()))
                else:
                    events.extend(self._answer(effect, late=turn > 100))
        raise AssertionError("the run does not end")

    def _answer(self, effect: Effect, *, late: bool) -> list[Event]:
        """Return the events that an effect causes. With `late`, polls return nothing, so deadlines pass."""
        match effect:
            case Drop():
                return []
            case Send(op, call):
                self._was_announced(op)
                return [self.operate(op, call)]
            case Observe(after_s):
                return [] if after_s and late else [Observed(self.nodes())]
            case Watch(steps):
                after = {r: entries(steps, self.losses_after) for r in range(3)}
                return [Watched({r: entries(20) for r in range(3)}, after, self.lost_after)]
        raise AssertionError(f"unknown effect {effect}")

    def _was_announced(self, op: str) -> None:
        """Assert that the effect was journaled before it was executed."""
        step, *rest = op.removeprefix("r1.").split(".")
        state = "undoing" if rest[0].startswith("undo") else "started"
        assert any(
            kind == "step" and data["step"] == step and data["state"] == state for kind, data in self.journal
        ), op

    def drive_to_end(self) -> str:
        """Drive the run to its end; an operator resumes or rolls back a crashed or held run."""
        for _ in range(8):
            if self.progress().ended:
                break
            self.drive(Started("ann", accept=True))
        return self.progress().state
