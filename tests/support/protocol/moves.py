"""The possible next moves in a handover, with or without a fault, and the invariants."""

from collections.abc import Iterator

from gridagent.train.handover import events as ev
from gridagent.train.handover.events import Phase
from gridagent.train.handover.messages import TARGET, DecisionRecord
from gridagent.train.handover.protocol import Member
from support.protocol.world import (
    BEGUN,
    BROKEN,
    CAPTURED,
    CAPTURING,
    COORDINATOR_NOTIFIED,
    DEAD,
    GATHERED,
    GATHERING,
    GOOD,
    MEMBER_NOTIFIED,
    RESTORING,
    STOP,
    Model,
    Step,
    Violation,
    World,
)

Ending = tuple[str, tuple[str, ...]]  # the recorded outcome, then the phases of coordinator and members


def free_moves(model: Model, world: World) -> Iterator[Step]:
    """Yield every possible next move that is not a fault."""
    coordinator = world[0]
    if coordinator != DEAD:
        machine = model.machines.values[coordinator]
        if machine.phase == Phase.IDLE:
            yield Step(model, world, "start").to_coordinator(ev.Start(0))
        if machine.deadline() is not None:
            yield Step(model, world, "deadline of the coordinator").to_coordinator(ev.Tick())
        if machine._writing is not None:
            step = Step(model, world, machine._writing.kind, "is durable").append(machine._writing)
            yield step.to_coordinator(ev.Recorded(machine._writing))
    over = model.lean and (coordinator == DEAD or model.final[coordinator])
    for i in range(len(model.parties)):
        moves = [*_deliveries(model, world, i), *_redeliveries(model, world, i), *_work(model, world, i)]
        yield from moves
        if over and moves:
            return  # members no longer interact, so one order covers all orders


def _deliveries(model: Model, world: World, i: int) -> Iterator[Step]:
    name = model.parties[i].id
    mid, down, ups, channel, _, _ = model.processes.values[world[4 + i]]
    for up, queue in ((True, ups), (False, down)):
        if queue:
            step = Step(model, world, "from" if up else "to", name, model.messages.values[queue[0]])
            yield step.deliver(i, step.pop(i, up), up)
    if channel & BROKEN and not channel & COORDINATOR_NOTIFIED:
        yield Step(model, world, "coordinator loses the channel to", name).told(i, COORDINATOR_NOTIFIED)
    if channel & BROKEN and not channel & MEMBER_NOTIFIED and mid != DEAD:
        yield Step(model, world, name, "loses the channel to the coordinator").told(i, MEMBER_NOTIFIED)


def _redeliveries(model: Model, world: World, i: int) -> Iterator[Step]:
    """Yield second deliveries of messages that a fault duplicated."""
    bag = model.stales.values[world[3]]
    for number, (party, up, message) in enumerate(bag):
        if party == i:
            msg = model.messages.values[message]
            step = Step(model, world, "again from" if up else "again to", model.parties[i].id, msg)
            step.keep(bag[:number] + bag[number + 1 :])
            yield step.deliver(i, message, up)


def _work(model: Model, world: World, i: int) -> Iterator[Step]:
    """Yield a process's local moves: its training thread, its share of the transfer, its deadlines."""
    name = model.parties[i].id
    mid, down, _, channel, flags, epoch = model.processes.values[world[4 + i]]
    if mid == DEAD:
        return
    machine = model.machines.values[mid]
    if model.free_to_train(i, flags, epoch) and not flags & BEGUN:
        yield Step(model, world, name, "begins S in generation", epoch).flag(i, BEGUN)
    if flags & STOP and machine.phase in (Phase.ARMED, Phase.GO):
        yield Step(model, world, name, "reaches S").reach(i)
    if flags & CAPTURING and not flags & CAPTURED:
        yield Step(model, world, name, "captured").flag(i, CAPTURED).to_member(i, ev.CaptureDone("d"))
    if flags & RESTORING and machine.phase == Phase.GO and not machine._moved:
        source = model.processes.values[world[4 + model.source_of[i]]]
        if source[4] & CAPTURED:
            yield Step(model, world, name, "restored").flag(i, GOOD).to_member(i, ev.RestoreDone("d"))
    if flags & GATHERING and not flags & GATHERED and machine.phase == Phase.COMMITTED:
        peers = [model.processes.values[world[4 + j]] for j in model.new]
        if all(peer[4] & GATHERING for peer in peers):
            yield Step(model, world, name, "gathered").flag(i, GATHERED).to_member(i, ev.GatherDone())
        if any(peer[0] == DEAD for peer in peers):
            step = Step(model, world, name, "cannot gather: a peer is gone").flag(i, GATHERED)
            yield step.to_member(i, ev.GatherFailed("-"))
    if machine.deadline() is not None and (not _hard(machine) or (channel & BROKEN and not down)):
        yield Step(model, world, "deadline of", name).to_member(i, ev.Tick())


def _hard(machine: Member) -> bool:
    """Return whether this deadline ends the process. It is set well after the coordinator's."""
    return machine.phase >= (Phase.COMMITTED if machine.me.role == TARGET else Phase.PREPARED)


def hard_deadline_moves(model: Model, world: World) -> Iterator[Step]:
    """Hard deadlines, in a world where nothing else can happen."""
    for i, party in enumerate(model.parties):
        mid = model.processes.values[world[4 + i]][0]
        if mid != DEAD and model.machines.values[mid].deadline() is not None:
            yield Step(model, world, "hard deadline of", party.id).to_member(i, ev.Tick())


def fault_moves(model: Model, world: World) -> Iterator[Step]:
    """Everything that costs one fault."""
    coordinator = world[0]
    if coordinator != DEAD and not model.final[coordinator]:
        yield Step(model, world, "operator cancels").to_coordinator(ev.Cancel("-"))
    for i in range(len(model.parties)):
        yield from _deaths(model, world, i)
        yield from _copies(model, world, i)
        yield from _failures(model, world, i)


def _deaths(model: Model, world: World, i: int) -> Iterator[Step]:
    name = model.parties[i].id
    mid, _, _, channel, _, _ = model.processes.values[world[4 + i]]
    if mid == DEAD:
        return
    yield Step(model, world, name, "is killed").excuse().kill(i)
    writing: DecisionRecord | None = model.machines.values[world[0]]._writing if i == 0 else None
    if writing is not None:
        yield Step(model, world, name, "is killed after its write").excuse().append(writing).kill(i)
    if i and not channel & BROKEN:
        yield Step(model, world, "channel breaks:", name).excuse().break_channel(i)
    machine = model.machines.values[mid]
    if machine.deadline() is not None and _hard(machine):
        yield Step(model, world, name, "stalls past its hard deadline").excuse().to_member(i, ev.Tick())


def _copies(model: Model, world: World, i: int) -> Iterator[Step]:
    if i == 0:
        return  # its messages never leave the coordinator's process
    _, down, ups, _, _, _ = model.processes.values[world[4 + i]]
    for up, queue in ((True, ups), (False, down)):
        if queue:
            msg = model.messages.values[queue[0]]
            step = Step(
                model, world, "first of two from" if up else "first of two to", model.parties[i].id, msg
            )
            step.keep(tuple(sorted((*model.stales.values[world[3]], (i, up, queue[0])))))
            yield step.deliver(i, step.pop(i, up), up)


def _failures(model: Model, world: World, i: int) -> Iterator[Step]:
    name = model.parties[i].id
    mid, _, _, _, flags, _ = model.processes.values[world[4 + i]]
    if mid == DEAD or model.final[mid]:
        return
    machine = model.machines.values[mid]
    yield Step(model, world, name, "refuses").to_member(i, ev.Refuse("-"))
    if flags & CAPTURING and not machine._moved and machine.phase == Phase.PREPARED:
        yield Step(model, world, name, "fails to capture").to_member(i, ev.CaptureFailed("-"))
    if flags & RESTORING and not machine._moved and machine.phase == Phase.GO:
        yield Step(model, world, name, "fails to restore").to_member(i, ev.RestoreFailed(("-",)))
        yield Step(model, world, name, "restores other bytes").to_member(i, ev.RestoreDone("x"))
    if flags & GATHERING and not flags & GATHERED and machine.phase == Phase.COMMITTED:
        step = Step(model, world, name, "fails to gather").flag(i, GATHERED)
        yield step.to_member(i, ev.GatherFailed("-"))


def check(model: Model, world: World) -> None:
    """Check the invariants that must hold in every state."""
    recorded_generation = model.fold(world[1]).epoch
    begun: set[int] = set()
    owned: list[int] = []
    for i, party in enumerate(model.parties):
        mid, _, _, _, flags, epoch = model.processes.values[world[4 + i]]
        if flags & BEGUN:
            begun.add(epoch)
        if mid != DEAD and model.free_to_train(i, flags, epoch):
            owned.append(party.rank)
            if epoch != recorded_generation:
                raise Violation(
                    f"{party.id} may train in e+{epoch}, the records say generation {recorded_generation}"
                )
    if len(begun) > 1:
        raise Violation(f"step S was begun in generations {sorted(begun)}")
    if begun and begun != {recorded_generation}:
        raise Violation(
            f"step S was begun in e+{begun.pop()}, the records say generation {recorded_generation}"
        )
    if len(set(owned)) != len(owned):
        raise Violation(f"two processes may train one rank: {owned}")


def ending(model: Model, world: World) -> Ending:
    """Return how a path ended, and check that every living machine has finished."""
    report = model.fold(world[1])
    members = {2: model.old, 1: model.new, 0: model.old}.get(report.epoch, [])
    processes = [model.processes.values[number] for number in world[4:]]
    if world[0] != DEAD and not model.final[world[0]]:
        raise Violation(f"the coordinator is stuck in {model.machines.values[world[0]].phase.name}")
    for party, (mid, _, _, _, flags, _) in zip(model.parties, processes, strict=True):
        if mid != DEAD and not model.final[mid]:
            raise Violation(f"{party.id} is stuck in {model.machines.values[mid].phase.name}")
        if mid != DEAD and party.role == TARGET and report.outcome != "commit" and flags & GOOD:
            raise Violation(f"{party.id} keeps what it restored, although the outcome is {report.outcome}")
    late = [model.parties[i].id for i in members if not processes[i][4] & BEGUN]
    if late and all(processes[i][0] != DEAD for i in members):
        raise Violation(f"all members of generation {report.epoch} live, but {late} never begin S")
    mids = [world[0], *(process[0] for process in processes)]
    phases = ["DEAD" if mid == DEAD else model.machines.values[mid].phase.name for mid in mids]
    return report.outcome, tuple(phases)
