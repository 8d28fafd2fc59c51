"""The state ("world") of one handover and its transitions. `model.py` explores it.

A state is a tuple of small numbers, because millions of them are compared and kept: every machine state,
message, process and record file is stored once in a table.
"""

import copy
from dataclasses import fields, replace
from typing import Any

from gridagent.train.handover import events as ev
from gridagent.train.handover import messages as ms
from gridagent.train.handover.events import Phase
from gridagent.train.handover.messages import SOURCE, SURVIVOR, TARGET, Party, Plan
from gridagent.train.handover.protocol import Coordinator, Member

STOP, BEGUN, CAPTURING, CAPTURED, RESTORING, GOOD, GATHERING, GATHERED = (1 << bit for bit in range(8))
BROKEN, COORDINATOR_NOTIFIED, MEMBER_NOTIFIED = 1, 2, 4  # state of a channel
DEAD = -1  # in place of a machine: its process is gone
BOUNDARY = 1
ANNOUNCED = {ms.Abort: "abort", ms.Commit: "commit", ms.Run: "run", ms.Return: "return", ms.Dead: "dead"}

UNREAD = {"plan", "me", "found", "_coordinator_lost"}  # constant, or affecting only texts
READ_BEFORE = {  # attributes that no decision reads once the machine's phase is that far
    Phase.GO: {"_armed"},
    Phase.PREPARED: {"_at_boundary", "_cut_due_s"},
    Phase.DECIDED: {"_captured", "_restored", "_moved"},
    Phase.ENDING: {"_ready", "reason", "_lost"},
}

World = tuple[int, ...]  # coordinator, disk, excused, stale, then the processes; all but `excused` interned
Process = tuple[
    int, tuple[int, ...], tuple[int, ...], int, int, int
]  # machine, down, up, channel, flags, epoch


class Violation(Exception):
    """An invariant does not hold; `trace` lists the moves that led there."""

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.trace: list[str] = []


def plan_of(survivors: int, pairs: int) -> Plan:
    """Return a plan in which `survivors` ranks stay (the first hosts the coordinator) and `pairs` move."""
    ranks = range(survivors + pairs)
    members = [Party(SURVIVOR if rank < survivors else SOURCE, rank) for rank in ranks]
    members += [Party(TARGET, rank) for rank in ranks[survivors:]]
    return Plan("h", 0, tuple(members), 4.0, 2.0, 1.0, BOUNDARY)


def _plain(msg: ms.Message) -> ms.Message:
    """The message without its texts."""
    texts: dict[str, Any] = {f.name: "-" for f in fields(msg) if f.name in ("why", "reason")}
    if isinstance(msg, ms.Failed):
        texts["found"] = ("-",)
    return replace(msg, **texts) if texts else msg


def _identity(value: Any) -> Any:
    if isinstance(value, ms.DecisionRecord):
        return value.kind
    if isinstance(value, tuple):
        return tuple(_identity(item) for item in value)
    return value


class Table:
    """Interns values: equal values get equal numbers."""

    def __init__(self) -> None:
        self.values: list[Any] = []
        self._numbers: dict[Any, int] = {}

    def number(self, key: Any, value: Any) -> int:
        number = self._numbers.setdefault(key, len(self.values))
        if number == len(self.values):
            self.values.append(value)
        return number


class Model:
    """All states of one plan. Tests may pass deliberately broken state machines."""

    def __init__(
        self,
        survivors: int,
        pairs: int,
        lean: bool = True,
        coordinator: type[Coordinator] = Coordinator,
        member: type[Member] = Member,
    ) -> None:
        self.lean = lean
        self.plan = plan_of(survivors, pairs)
        self.parties = self.plan.members
        self.old = [i for i, p in enumerate(self.parties) if p.role != TARGET]
        self.new = [i for i, p in enumerate(self.parties) if p.role != SOURCE]
        self.index = {party.id: i for i, party in enumerate(self.parties)}
        self.source_of = {
            i: next(j for j, s in enumerate(self.parties) if (s.role, s.rank) == (SOURCE, party.rank))
            for i, party in enumerate(self.parties)
            if party.role == TARGET
        }
        self.machines, self.messages, self.processes = Table(), Table(), Table()
        self.disks, self.stales = Table(), Table()
        self.final: list[bool] = []  # by machine
        self.effects: dict[Any, tuple[int, list[ev.Effect]]] = {}
        self.folds: dict[int, ms.HandoverResult] = {}
        self.trimmed: dict[tuple[int, bool], int] = {}
        self.still: dict[int, bool] = {}
        self.doing: tuple[object, ...] = ()
        members = [self._machine(member(self.plan, party)) for party in self.parties]
        self.start: World = (
            self._machine(coordinator(self.plan)),
            self.disks.number((), ()),
            0,
            self.stales.number((), ()),
            *(self.processes.number(p, p) for p in ((mid, (), (), 0, 0, 0) for mid in members)),
        )

    def _machine(self, machine: Coordinator | Member) -> int:
        state = {name: _identity(value) for name, value in vars(machine).items() if name not in UNREAD}
        if isinstance(machine, Coordinator):
            state["reason"] = bool(machine.reason)
        for phase, names in READ_BEFORE.items():
            if machine.phase >= phase:
                state.update(dict.fromkeys(names & state.keys()))
        if machine.phase >= Phase.RUNNING:
            state = {"phase": machine.phase}
        me = machine.me.id if isinstance(machine, Member) else ev.COORDINATOR
        number = self.machines.number((me, *state.values()), machine)
        if number == len(self.final):
            self.final.append(machine.phase >= Phase.RUNNING)
        return number

    def take(self, mid: int, event: Any) -> tuple[int, list[ev.Effect]]:
        """Return the next state and the effects of machine `mid` for `event`, cached."""
        known = self.effects.get((mid, event))
        if known is None:
            machine = copy.copy(self.machines.values[mid])
            effects = machine.on(event, machine.deadline() if isinstance(event, ev.Tick) else 0.0)
            effects = [replace(e, msg=_plain(e.msg)) if isinstance(e, ev.Send) else e for e in effects]
            known = self.effects[mid, event] = (self._machine(machine), effects)
        return known

    def free_to_train(self, i: int, flags: int, epoch: int) -> bool:
        """May the training thread of process `i` begin its next step?"""
        return not flags & STOP and (epoch > 0 or self.parties[i].role != TARGET)

    def is_settled(self, i: int, number: int) -> bool:
        """Return whether process `i` has no move that lean exploration makes immediately."""
        if number not in self.still:
            mid, down, up, _, flags, epoch = self.processes.values[number]
            machine = self.machines.values[mid]
            self.still[number] = mid == DEAD or not (
                (i == 0 and (down or up))
                or (flags & STOP and machine.phase in (Phase.ARMED, Phase.GO))
                or (self.final[mid] and self.free_to_train(i, flags, epoch) and not flags & BEGUN)
            )
        return self.still[number]

    def trim(self, number: int, coordinator_done: bool) -> int:
        """Return the process without the messages that their recipient will never read."""
        if (number, coordinator_done) not in self.trimmed:
            mid, down, up, channel, flags, epoch = self.processes.values[number]
            if coordinator_done or channel & COORDINATOR_NOTIFIED:
                up, channel = (), channel | (COORDINATOR_NOTIFIED if channel & BROKEN else 0)
            if mid == DEAD or self.final[mid] or channel & MEMBER_NOTIFIED:
                down, channel = (), channel | (MEMBER_NOTIFIED if channel & BROKEN else 0)
            if coordinator_done and self.lean:
                flags &= STOP | BEGUN | GOOD
            lean = (mid, down, up, channel, flags, epoch)
            self.trimmed[number, coordinator_done] = self.processes.number(lean, lean)
        return self.trimmed[number, coordinator_done]

    def fold(self, disk: int) -> ms.HandoverResult:
        """Return the outcome according to the record file."""
        if disk not in self.folds:
            self.folds[disk] = ms.fold_records(self.disks.values[disk], 0)
        return self.folds[disk]


class Step:
    """One transition under construction: a world, unpacked."""

    def __init__(self, model: Model, world: World, *label: object) -> None:
        self.model = model
        model.doing = label  # names the move should it violate something before it is complete
        self.label = label
        self.coordinator, self.disk, self.excused, self.stale = world[:4]
        self.ids = list(world[4:])
        self.touched: set[int] = set()

    def world(self) -> World:
        """The world after this step."""
        model = self.model
        writing = model.machines.values[self.coordinator]._writing if self.coordinator != DEAD else None
        if model.lean and writing is not None and writing.kind == "abort":
            self.append(writing).to_coordinator(ev.Recorded(writing))
        while model.lean and any(self._settle(i) for i in tuple(self.touched)):
            pass  # until nobody has such a move left
        coordinator_done = self.coordinator == DEAD or model.final[self.coordinator]
        for i in range(len(self.ids)) if coordinator_done else self.touched:
            self.ids[i] = model.trim(self.ids[i], coordinator_done)
        return (self.coordinator, self.disk, self.excused, self.stale, *self.ids)

    def _settle(self, i: int) -> bool:
        """Makes one move of process `i` that lean exploration makes at once."""
        if self.model.is_settled(i, self.ids[i]):
            return False
        mid, down, up, _, flags, _ = self.process(i)
        machine = self.model.machines.values[mid]
        if i == 0 and (down or up):
            self.deliver(i, self.pop(i, bool(up)), bool(up))
        elif flags & STOP and machine.phase in (Phase.ARMED, Phase.GO):
            self.reach(i)
        else:
            self.flag(i, BEGUN)
        return True

    def deliver(self, i: int, message: int, up: bool) -> "Step":
        """Deliver a dequeued message: up to the coordinator or down to member `i`."""
        msg = self.model.messages.values[message]
        if up:
            return self.to_coordinator(ev.Received(msg, self.model.parties[i].id))
        flags = self.process(i)[4]
        return self.to_member(i, ev.Received(msg, begun=BOUNDARY if flags & BEGUN else BOUNDARY - 1))

    def pop(self, i: int, up: bool) -> int:
        """Takes the oldest message out of a queue."""
        mid, down, ups, channel, flags, epoch = self.process(i)
        rest = (
            (mid, down, ups[1:], channel, flags, epoch) if up else (mid, down[1:], ups, channel, flags, epoch)
        )
        self.put(i, rest)
        return ups[0] if up else down[0]

    def flag(self, i: int, flag: int) -> "Step":
        mid, down, ups, channel, flags, epoch = self.process(i)
        self.put(i, (mid, down, ups, channel, flags | flag, epoch))
        return self

    def reach(self, i: int) -> "Step":
        return self.to_member(i, ev.ReachedBoundary(BOUNDARY))

    def keep(self, bag: tuple[tuple[int, bool, int], ...]) -> None:
        """Set the duplicated messages that are in flight."""
        self.stale = self.model.stales.number(bag, bag)

    def excuse(self) -> "Step":
        """Allow members to die from here on."""
        self.excused = 1
        return self

    def told(self, i: int, who: int) -> "Step":
        """Let one end of channel `i` see that it is broken; that end receives nothing more."""
        mid, down, ups, channel, flags, epoch = self.process(i)
        self.put(i, (mid, down, ups, channel | who, flags, epoch))
        name = self.model.parties[i].id
        return (
            self.to_coordinator(ev.Lost(name))
            if who == COORDINATOR_NOTIFIED
            else self.to_member(i, ev.Lost())
        )

    def process(self, i: int) -> Process:
        value: Process = self.model.processes.values[self.ids[i]]
        return value

    def put(self, i: int, process: Process) -> None:
        self.ids[i] = self.model.processes.number(process, process)
        self.touched.add(i)

    def to_coordinator(self, event: Any) -> "Step":
        if self.coordinator == DEAD:
            return self
        self.coordinator, effects = self.model.take(self.coordinator, event)
        for effect in effects:
            match effect:
                case ev.Send(msg, party):
                    self._announced(msg)
                    i = self.model.index[party]
                    mid, down, up, channel, flags, epoch = self.process(i)
                    if not channel & BROKEN:
                        number = self.model.messages.number(msg, msg)
                        self.put(i, (mid, (*down, number), up, channel, flags, epoch))
                case ev.Finished(report):
                    told, kept = report, self.model.fold(self.disk)
                    if (told.outcome, told.epoch, told.owners) != (kept.outcome, kept.epoch, kept.owners):
                        raise Violation(f"coordinator reports {told.outcome}, records say {kept.outcome}")
        return self

    def _announced(self, msg: ms.Message) -> None:
        kinds = [entry.kind for entry in self.model.disks.values[self.disk]]
        kind = ANNOUNCED.get(type(msg))
        if kind is not None and kind not in kinds:
            raise Violation(f"{kind} was sent before its record was durable")
        if isinstance(msg, ms.Arm | ms.Go) and kinds:
            raise Violation(f"{type(msg).__name__} was sent after the outcome")

    def append(self, entry: ms.DecisionRecord) -> "Step":
        """Make a record durable."""
        entries = (*self.model.disks.values[self.disk], entry)
        kinds = [e.kind for e in entries]
        if sum(k in ("abort", "commit") for k in kinds) > 1 or len(kinds) > 2:
            raise Violation(f"records are not write-once: {kinds}")
        self.disk = self.model.disks.number(tuple(kinds), entries)
        return self

    def to_member(self, i: int, event: Any) -> "Step":
        mid, down, up, channel, flags, epoch = self.process(i)
        if mid == DEAD:
            return self
        mid, effects = self.model.take(mid, event)
        die = False
        for effect in effects:
            match effect:
                case ev.Send(msg):
                    if not channel & BROKEN:
                        up = (*up, self.model.messages.number(msg, msg))
                case ev.Die(why):
                    die = True
                    if not self.excused:
                        raise Violation(
                            f"{self.model.parties[i].id} dies without a kill, break or stall: {why}"
                        )
                case _:
                    flags, epoch = self._apply_effect(i, effect, flags, epoch)
        self.put(i, (mid, down, up, channel, flags, epoch))
        return self.kill(i) if die else self

    def _apply_effect(self, i: int, effect: ev.Effect, flags: int, epoch: int) -> tuple[int, int]:
        """Apply an effect as the driver would: it changes what the training thread may do."""
        target = self.model.parties[i].role == TARGET
        held = bool(flags & STOP) and not flags & BEGUN
        match effect:
            case ev.StopAt(step) if step == BOUNDARY and not flags & BEGUN:
                return flags | STOP, epoch
            case ev.ContinueOld(step) if step == BOUNDARY and not target:
                return flags & ~STOP, epoch
            case ev.StartCapture() if held:
                return flags | CAPTURING, epoch
            case ev.StartRestore():
                return flags | RESTORING, epoch
            case ev.StartGather(1) if held or target:
                return flags | GATHERING, epoch
            case ev.ContinueNew(1) if flags & GOOD if target else held:
                return flags & ~STOP, 1
            case ev.ContinueReturned(2) if held and not target:
                return flags & ~STOP, 2
            case ev.Freeze() if held:
                return flags, epoch
            case ev.Discard() if epoch == 0:
                return flags & ~GOOD, epoch
        raise Violation(
            f"{self.model.parties[i].id}: {effect} at the wrong time (flags {flags:b}, generation {epoch})"
        )

    def break_channel(self, i: int) -> "Step":
        mid, down, up, channel, flags, epoch = self.process(i)
        self.put(i, (mid, down, up, channel | BROKEN, flags, epoch))
        return self

    def kill(self, i: int) -> "Step":
        """End the process; what it sent may still arrive. Process 0 hosts the coordinator."""
        if i == 0:
            self.coordinator = DEAD
            for other in range(1, len(self.ids)):
                self.break_channel(other)
        _, _, up, channel, flags, epoch = self.process(i)
        self.put(i, (DEAD, (), up, channel | BROKEN, flags, epoch))
        return self
