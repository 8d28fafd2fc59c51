"""The script at the level `live`: its ranks keep their state, outlast a dead peer, and follow handovers.

A cutover is one event here. `tests/unit/train/` explores the protocol within it.
"""

import copy
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.agent_link import LinkError
from gridagent.job.status import EXIT_REQUEUE
from gridagent.runner.reports import RankReport
from gridagent.wire.levels import LIVE
from gridagent.wire.protection import SLOT, RecoveryMode
from support.simulation.clock import CLOCK, Event, Thread
from support.simulation.machine import AGENT, LOG, RANKS
from support.simulation.script import HOLD_S, Group, PeerFailed, Rank, Session

_STATE_BYTES = 100_000_000
_COSTS = wire.Costs(snapshot_s=0.005, copy_s=0.1)
#: Snapshots that cost this much are rare, so that slots are newer.
_COSTS_BESIDE_SLOTS = wire.Costs(snapshot_s=0.1, copy_s=0.1)
_SNAPSHOTS_KEPT, _SLOTS_KEPT = 2, 3
_CUTOVER_S = 0.3
_LOOK_S = 0.05
_STALLED = "wait_for_recovery"
#: A process that is told to end first sends its reply.
_REPLY_S = 0.2


@dataclass
class Handover:
    """What the members of one handover share."""

    order: wire.HandoverOpen
    joined: dict[str, "LiveSession"] = field(default_factory=dict)  #: by session
    is_dropped: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether all members have joined, run, and reach each other."""
        processes = [session.rank.process for session in self.joined.values()]
        machines = [process.machine for process in processes]
        if self.joined.keys() != {member.session for member in self.order.members}:
            return False
        if any(process.status is not None or process.is_stopped for process in processes):
            return False
        return all(machines[0].reaches(other, RANKS) for other in machines)

    @property
    def has_lost_member(self) -> bool:
        processes = [session.rank.process for session in self.joined.values()]
        return any(one.status is not None and not one.machine.is_silent for one in processes)

    def wait_until_complete(self, deadline_s: float) -> bool:
        until_s = CLOCK.now_s + deadline_s
        while not (self.is_dropped or self.is_complete):
            if self.has_lost_member or CLOCK.now_s > until_s:
                self.is_dropped = True
            CLOCK.sleep(_LOOK_S)
        return not self.is_dropped


class LiveRank(Rank):
    """A rank that blocks in a step whose collective has failed, until a handover gives it new groups."""

    def _make_session(self) -> "LiveSession":
        return LiveSession(self, self.training)

    def _step(self) -> None:
        try:
            super()._step()
        except PeerFailed:
            self.leave_group()
            self.place = _STALLED
            if self._is_told_to_end:
                self._session.requeue({})
            self._session.stall()

    def _on_sigterm(self, *_) -> None:
        super()._on_sigterm()
        if self.place == _STALLED:
            self._session.requeue({})

    def leave_group(self) -> None:
        """Close its connections, so that the collectives of its peers fail too."""
        self.has_left_group = True
        self.in_collective = False
        self.group.wake()

    def close_record(self) -> None:
        """Leave a copy in the place of this process, as it was in the generation that ends now."""
        past = copy.copy(self)
        past.ended_s = CLOCK.now_s
        past.is_past = True
        self.group.ranks[self.rank] = past
        self.training.ranks[self.training.ranks.index(self)] = past

    def enter(self, group: Group, attempt, step: int) -> None:
        """Become a rank of the next generation."""
        self.group = group
        self.attempt = attempt
        self.step = step
        self.began_s = CLOCK.now_s
        self.collectives = 0
        self.has_left_group = self.has_timed_out = False
        group.ranks[self.rank] = self
        self.training.ranks.append(self)


class Spare(LiveRank):
    """A parked process. It is among the job's ranks only once it has taken one."""

    def _take_place(self, _environ) -> None:
        self.rank = -1

    def _train(self) -> int:
        self.compute(self._script.start_s / 2)
        self._session = self._make_session()
        self._session.park()
        return self._train_on()


class LiveSession(Session):
    """What a `Session` at the level `live` says to its agent, and how it follows a handover."""

    def __init__(self, rank: LiveRank, training) -> None:
        super().__init__(rank, training)
        self._state = "training" if rank.rank >= 0 else "parked"
        self._handover = ""  #: for which this spare has warmed up
        self._back_to: wire.Snapshot | None = None
        self._has_groups = Event()
        self._protection = replace(
            self._protection,
            level=LIVE,
            attempts=True,
            mode=RecoveryMode.SNAPSHOT.value,
            costs=_COSTS_BESIDE_SLOTS if training.script.takes_slots else _COSTS,
            slot_steps=1 if training.script.takes_slots else None,
            resuming=self._protection.resuming and rank.rank >= 0,
        )
        commands = (self.replicate, self.specialise, self.open, self.join, self.cut, self.abort)
        commands += (self.retire, self.release, self.interrupt)
        self._link.handlers |= {command.__name__: command for command in commands}

    def _hello(self) -> wire.Hello:
        seat = wire.Seat(slot_of="train")
        if self._state == "parked":
            return wire.Hello("spare", self._id, self.rank.process.pid, environment={}, seat=seat)
        ward = (self.rank.rank + 1) % self._training.script.world_size if self._state == "standing" else -1
        return replace(super()._hello(), state=self._state, ward=ward, environment={}, seat=seat)

    def _report(self) -> RankReport:
        ranks = [] if self._state in ("parked", "frozen") else [self.rank.rank]
        return RankReport(ranks, self._epoch, True, self._id, stalled=self._state == "standing")

    def _change_state(self, state: str, **protection) -> None:
        self._state = state
        self._tell(**{"waits_until_unix_s": 0.0, **protection})

    def _end(self, reason: str, status: int) -> None:
        self._link.close(wire.Farewell(reason, self.rank.step, self._epoch))
        self.rank.process.exit(status)

    def _end_soon(self, reason: str) -> None:
        Thread(lambda: (CLOCK.sleep(_REPLY_S), self._end(reason, 0)), process=self.rank.process).start()

    # What the training thread calls.

    def park(self) -> None:
        self.rank.place = "parked"
        self._link.start()
        self._has_groups.wait()

    def stall(self) -> None:
        """Wait in the aborted step until a handover has made new groups."""
        self._has_groups.clear()
        self._change_state("standing", waits_until_unix_s=CLOCK.unix_s() + HOLD_S)
        if not self._has_groups.wait(HOLD_S):
            self._end("failed", EXIT_REQUEUE)
            Event().wait()

    def end_step(self, *, saves: bool) -> None:
        takes_slots = self._training.script.takes_slots
        if takes_slots and self._protection.replication is None:  # as its agent would order them
            self._tell(replication=wire.Replication(f"{self.rank.attempt.restarts:016x}", wire.Cadence()))
        order = self._protection.replication
        if takes_slots:
            self._store(order, SLOT, _SLOTS_KEPT)
        if order and order.cadence.memory_steps and not self.rank.step % order.cadence.memory_steps:
            self._store(order, "memory", _SNAPSHOTS_KEPT)
        super().end_step(saves=saves)

    def _store(self, order: wire.Replication, tier: str, kept: int) -> None:
        own = self.rank.machine
        taken = wire.Snapshot(order.series, self.rank.rank, self._epoch, self.rank.step, tier)
        buddies = {
            rank.machine for rank in self.rank.group.ranks.values() if rank.machine.name == order.buddy
        }
        for machine in (own, *(buddy for buddy in buddies if own.reaches(buddy, AGENT))):
            of_rank = [one for one in machine.snapshots if (one.rank, one.tier) == (taken.rank, tier)]
            for older in of_rank[: 1 - kept]:
                machine.snapshots.remove(older)
            is_sent_slot = tier == SLOT and machine is not own
            machine.snapshots.append(replace(taken, sender=own.name) if is_sent_slot else taken)

    # The agent's commands.

    def describe(self, args):
        more = {"state_bytes": {"parameters": _STATE_BYTES}, "environment": {}}
        return {**super().describe(args), **more, "startup_s": self._training.script.start_s}

    def replicate(self, args):
        order = msgspec.convert(args, wire.Replication)
        self._tell(replication=order)

    def interrupt(self, args):
        if self.rank.step > args["step"] + 1:
            raise LinkError(f"the rank is not hung: it has reached step {self.rank.step}")
        self.rank.leave_group()

    def specialise(self, args):
        order = msgspec.convert(args, wire.Specialise)
        self._handover = order.handover
        self.rank.compute(self._training.script.start_s / 2)
        self.rank.rank = order.launch.rank
        self._epoch = order.epoch
        place = "train", order.launch.rank, order.launch.world_size, order.epoch, order.step
        return wire.plain(wire.SessionReport("spare", *place, self.rank.process.pid))

    def retire(self, args):
        if self._state != "parked" or args["handover"] != self._handover:
            raise LinkError(f"this process is no spare of handover {args['handover']}")
        self._end_soon("retired")

    def open(self, args):
        order = msgspec.convert(args, wire.HandoverOpen)
        self._check_epoch(order.epoch_from)
        self._training.handovers[order.handover] = Handover(order)
        return wire.plain(wire.ChairOffer(self.rank.machine.name, 1, "nonce", True, True, True, True))

    def join(self, args):
        order = msgspec.convert(args, wire.HandoverJoin)
        self._check_epoch(order.epoch_from)
        if self._state == "training":
            raise LinkError(f"rank {self.rank.rank} is not blocked: nothing to recover")
        if order.me.role != "source" and order.back_to not in self.rank.machine.fetched:
            CLOCK.errors.append(f"rank {self.rank.rank} is to load a snapshot that its node does not have")
        self._back_to = order.back_to
        if order.slots and self._training.script.takes_slots:
            self._tell(replication=order.slots)
        handover = self._training.handovers[order.handover]
        handover.joined[self._id] = self
        if not handover.wait_until_complete(order.join_deadline_s):
            self.abort(args)
            raise LinkError(f"cannot join handover {order.handover}: a member has not come")
        return wire.plain(wire.Joined())

    def abort(self, args):
        if handover := self._training.handovers.get(args["handover"]):
            handover.is_dropped = True
            if self._state == "parked" and self._id in handover.joined:
                self._end_soon("retired")

    def cut(self, args):
        order = msgspec.convert(args, wire.HandoverCut)
        handover = self._training.handovers[order.handover]
        began_unix_s = CLOCK.unix_s()
        CLOCK.sleep(_CUTOVER_S)
        if not handover.wait_until_complete(order.arm_deadline_s):
            why = "a member was lost"
            return wire.plain(wire.CutReport(order.handover, "abort", self._epoch, self.rank.step, why))
        self._commit(handover)
        times = {"t_boundary_unix_s": began_unix_s, "t_resume_unix_s": CLOCK.unix_s()}
        return wire.plain(wire.CutReport(order.handover, "commit", self._epoch, self.rank.step, **times))

    def _commit(self, handover: Handover) -> None:
        group = Group()
        attempt = self.rank.attempt._replace(generation=self.rank.attempt.generation + 1)
        staying = {member.session for member in handover.order.members if member.role != "source"}
        LOG.note(f"attempt {attempt} begins, live")
        for name, session in handover.joined.items():
            if name not in staying:
                session._change_state("frozen")
                continue
            if session._state != "parked":
                session.rank.close_record()
            LOG.note(f"rank {session.rank.rank} goes back to {session._back_to.tier}")
            session.rank.enter(group, attempt, session._back_to.step)
            session._epoch = handover.order.epoch_to
            session._change_state("training")
            session._has_groups.set()

    def release(self, _args):
        if self._state != "frozen":
            raise LinkError("this process holds its rank: only a frozen source can be released")
        self._end_soon("released")

    def _check_epoch(self, epoch: int) -> None:
        if epoch != self._epoch or self._state == "frozen":
            raise LinkError(f"this process is not in generation {epoch}: make a new plan")
