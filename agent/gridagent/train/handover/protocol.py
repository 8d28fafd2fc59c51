"""The handover of ranks as a pure state machine: events and the time in, effects out.

Nothing here reads a clock, touches a file or a socket, or starts a thread; `driver.py` carries out the
effects. There are two machines: one coordinator (`Coordinator`, in the process of one survivor), and one
`Member` in every process of the handover, the coordinator's included. `events.py` defines their phases,
events and effects, and `messages.py` the plan, messages and records.

The rules:

* All must have armed before Go, and Go and Abort exclude each other.
* A member that has sent AtBoundary is *prepared*: only the coordinator's decision lets it train again.
  Before that it may leave (continue alone in the old generation), and then never sends AtBoundary.
* Outcome (abort or commit) and, after a commit, ending (run, return or dead) are write-once records
  that are durable before any member is notified.
* After Commit a source trains again only in generation e+2 (Return).

A member's hard deadlines are the coordinator's plus one `resume_deadline_s` of slack, so a member exits on
its own only if its coordinator is gone or stalled. That holds after an extension too: while a target
reports arriving state, the coordinator alone moves the deadline, and tells all members. Every attribute
of a machine is immutable: a shallow copy is a snapshot (tests/support/protocol/model.py explores all
interleavings that way).
"""

from gridagent.train.handover.events import (
    Cancel,
    CaptureDone,
    CaptureFailed,
    ContinueNew,
    ContinueOld,
    ContinueReturned,
    CoordinatorEvent,
    Die,
    Discard,
    Effect,
    Finished,
    Freeze,
    GatherDone,
    GatherFailed,
    Lost,
    MemberEvent,
    Phase,
    ReachedBoundary,
    Received,
    Record,
    Recorded,
    Refuse,
    RestoreAdvanced,
    RestoreDone,
    RestoreFailed,
    Send,
    Start,
    StartCapture,
    StartGather,
    StartRestore,
    StopAt,
    Tick,
)
from gridagent.train.handover.messages import (
    SOURCE,
    SURVIVOR,
    TARGET,
    Abort,
    Arm,
    Armed,
    AtBoundary,
    Captured,
    Commit,
    Dead,
    DecisionRecord,
    Extend,
    Failed,
    Go,
    Message,
    NotReady,
    Party,
    Plan,
    Ready,
    Receiving,
    Restored,
    Return,
    Run,
    TooLate,
    TransactionError,
    fold_records,
    sender_roles,
)
from gridagent.wire.deadlines import allowed_s

#: An extension costs a message to every member, so it must add at least this share of the first deadline.
_EXTENSION_SHARE = 1 / 8

# --------------------------------------------------------------------------------------------------
# The coordinator


class Coordinator:
    """The state machine that decides the outcome of one handover.

    A successful handover passes through the phases IDLE, ARMED, GO, PREPARED, DECIDED, COMMITTED, ENDING and
    RUNNING. A failure before the decision ends in ABORTED, and one after a commit in RETURNED or DEAD.

    Only the driver's thread feeds it events. Times are seconds on one monotonic clock, passed with each
    event.
    """

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.phase = Phase.IDLE
        self.boundary = -1
        self.reason = ""  # the first failure, which prevented the commit or the run
        self.found: tuple[str, ...] = ()
        self._armed = self._at_boundary = self._ready = 0  # sets of `Plan.bits`
        self._lost: frozenset[str] = frozenset()
        self._captured: frozenset[tuple[int, str]] = frozenset()  # (rank, digest)
        self._restored: frozenset[tuple[int, str]] = frozenset()
        self._entries: tuple[DecisionRecord, ...] = ()  # the records that are on disk
        self._writing: DecisionRecord | None = None
        self._due_s: float | None = None
        self._cut_due_s: float | None = None  # before any extension
        self._cut_cap_s = plan.cut_cap_s

    def deadline(self) -> float | None:
        """Return when the next Tick is due, or None if there is no deadline."""
        return self._due_s

    def on(self, event: CoordinatorEvent, now_s: float) -> list[Effect]:
        """Handle one event. Raises `TransactionError` for a party that is not in the plan."""
        if isinstance(event, Received | Lost) and event.party not in self.plan.roles:
            raise TransactionError(f"handover {self.plan.handover}: unknown party {event.party!r}")
        if self.phase >= Phase.RUNNING:
            return []
        match event:
            case Start(step_now) if self.phase == Phase.IDLE:
                self.phase = Phase.ARMED
                self.boundary = step_now + self.plan.lead_steps
                self._due_s = now_s + self.plan.arm_deadline_s
                return self._broadcast(Arm(self.plan.handover, self.boundary))
            case Received(msg, party) if msg.handover == self.plan.handover:
                return self._on_message(party, msg, now_s)
            case Lost(party):
                return self._on_lost(party)
            case Recorded(entry) if entry == self._writing:
                return self._recorded(entry, now_s)
            case Cancel(reason) if self.phase < Phase.DECIDED:
                return self._fail(f"cancelled: {reason}")
            case Tick() if self._due_s is not None and now_s >= self._due_s:
                return self._fail(f"deadline passed in phase {self.phase.name}")
        return []

    def _broadcast(self, msg: Message) -> list[Effect]:
        return [Send(msg, party) for party in self.plan.roles if party not in self._lost]

    def _on_message(self, party: str, msg: Message, now_s: float) -> list[Effect]:
        role = self.plan.roles[party]
        if role not in sender_roles(msg):
            return self._fail(f"{party} sent {type(msg).__name__}, which is invalid for a {role}")
        if isinstance(msg, Receiving):
            return self._extend(now_s)
        rank = int(party.partition(":")[2])
        match msg:
            case Armed():
                self._armed |= self.plan.bits[party]
            case AtBoundary(boundary=step) if step != self.boundary:
                return self._fail(f"{party} stopped before step {step} instead of {self.boundary}")
            case AtBoundary():
                self._at_boundary |= self.plan.bits[party]
            case Captured(digest=digest):
                self._captured |= {(rank, digest)}
            case Restored(digest=digest):
                self._restored |= {(rank, digest)}
            case Ready(epoch=epoch) if epoch == self.plan.epoch_from + 1:
                self._ready |= self.plan.bits[party]
            case TooLate(why=why) | NotReady(why=why):
                return self._fail(f"{party}: {why}")
            case Failed(found=found):
                return self._fail(f"{party}: {'; '.join(found[:1])}", found)
        return self._advance(now_s)

    def _extend(self, now_s: float) -> list[Effect]:
        if self.phase != Phase.PREPARED or self._due_s is None or self._cut_due_s is None:
            return []
        first_s = self.plan.cut_deadline_s
        began_s = self._cut_due_s - first_s
        due_s = began_s + min(self._cut_cap_s, allowed_s(first_s, now_s - began_s))
        # Once the deadline has passed, a member may have given up.
        if now_s >= self._due_s or due_s < self._due_s + _EXTENSION_SHARE * first_s:
            return []
        self._due_s = due_s
        return self._broadcast(Extend(self.plan.handover, int(1e3 * (due_s - now_s)) + 1))

    def _advance(self, now_s: float) -> list[Effect]:
        if self.phase == Phase.ARMED and self._armed.bit_count() == len(self.plan.roles):
            self.phase = Phase.GO
            return self._broadcast(Go(self.plan.handover))
        if self.phase == Phase.GO and self._at_boundary:
            self._pause_began(now_s)
        if self.phase == Phase.PREPARED:
            return self._compare()
        if self.phase == Phase.COMMITTED:
            return self._end()
        return []

    def _pause_began(self, now_s: float) -> None:
        if self._cut_due_s is None:
            self._cut_due_s = now_s + self.plan.cut_deadline_s
        if self._at_boundary.bit_count() == len(self.plan.old):
            self.phase = Phase.PREPARED
            self._due_s = self._cut_due_s
        elif self._due_s is not None:
            self._due_s = min(self._due_s, self._cut_due_s)

    def _compare(self) -> list[Effect]:
        captured = self._captured
        restored = self._restored
        ranks = {rank for rank, _ in captured} & {rank for rank, _ in restored}
        mismatched = sorted(ranks & {rank for rank, _ in captured ^ restored})
        if mismatched:
            found = tuple(f"rank {rank}: restored state differs from the captured one" for rank in mismatched)
            return self._fail(found[0], found)
        return self._write("commit") if ranks == self.plan.moved else []

    def _on_lost(self, party: str) -> list[Effect]:
        self._lost |= {party}
        if self.plan.roles[party] == SOURCE and (self.phase >= Phase.DECIDED or self._has_sent_state(party)):
            return []  # the source has given its rank away, so its loss only rules out a rollback
        return self._fail(f"{party} is gone")

    def _has_sent_state(self, party: str) -> bool:
        """Return whether this source has sent all its state. If so, its death does not stop the handover."""
        return any(f"{SOURCE}:{rank}" == party for rank, _ in self._captured)

    def _fail(self, why: str, found: tuple[str, ...] = ()) -> list[Effect]:
        """Handle a failure: abort before the outcome is decided, roll back (Return) after a commit."""
        if self._writing is not None and self._writing.kind != "commit":
            return []
        if not self.reason:
            self.reason = why
            self.found = found
        if self.phase < Phase.DECIDED:
            return self._write("abort")
        return self._end() if self.phase == Phase.COMMITTED else []

    def _end(self) -> list[Effect]:
        lost_roles = {self.plan.roles[party] for party in self._lost}
        if SURVIVOR in lost_roles:
            return self._write("dead")
        if self.reason:
            return self._write("dead" if SOURCE in lost_roles else "return")
        return self._write("run") if self._ready.bit_count() == len(self.plan.new) else []

    def _write(self, kind: str) -> list[Effect]:
        epoch = {"abort": 0, "commit": 1, "run": 1, "return": 2}
        owner = {"abort": SOURCE, "commit": TARGET, "run": TARGET, "return": SOURCE}
        self.phase = Phase.DECIDED if self.phase < Phase.DECIDED else Phase.ENDING
        self._due_s = None
        self._writing = DecisionRecord(
            handover=self.plan.handover,
            kind=kind,
            epoch=self.plan.epoch_from + epoch[kind] if kind in epoch else -1,
            boundary=self.boundary,
            reason=self.reason,
            found=self.found,
            owners=self.plan.owners(owner[kind]) if kind in owner else (),
        )
        return [Record(self._writing)]

    def _recorded(self, entry: DecisionRecord, now_s: float) -> list[Effect]:
        self._entries += (entry,)
        self._writing = None
        handover = self.plan.handover
        msg: Message
        match entry.kind:
            case "commit":
                self.phase = Phase.COMMITTED
                self._due_s = now_s + self.plan.resume_deadline_s
                return self._broadcast(Commit(handover, entry.epoch, entry.owners)) + self._end()
            case "abort":
                self.phase = Phase.ABORTED
                msg = Abort(handover, entry.reason)
            case "run":
                self.phase = Phase.RUNNING
                msg = Run(handover)
            case "return":
                self.phase = Phase.RETURNED
                msg = Return(handover, entry.epoch)
            case _:
                self.phase = Phase.DEAD
                msg = Dead(handover, entry.reason)
        report = fold_records(self._entries, self.plan.epoch_from)
        return [*self._broadcast(msg), Finished(report)]


# --------------------------------------------------------------------------------------------------
# The members


class Member:
    """The state machine of one party of a handover: a survivor, a source or a target.

    In a successful handover it passes through the phases IDLE, ARMED, GO, PREPARED, COMMITTED, READY and
    RUNNING. A source skips READY. A rank that reaches the boundary before Go arrives waits in STANDING.

    Only the driver's thread feeds it events. It ignores all events once its phase is final.
    """

    def __init__(self, plan: Plan, me: Party) -> None:
        if plan.roles.get(me.id) != me.role:
            raise TransactionError(f"handover {plan.handover}: unknown party {me.id!r}")
        self.plan = plan
        self.me = me
        self.phase = Phase.IDLE
        self.boundary = -1
        self._moved = False  # the source's capture or the target's restore has ended, well or not
        self._coordinator_lost = False  # the channel to the coordinator is gone
        self._due_s: float | None = None

    def deadline(self) -> float | None:
        """Return when the next Tick is due, or None if there is no deadline."""
        return self._due_s

    def on(self, event: MemberEvent, now_s: float) -> list[Effect]:
        """Handle one event."""
        if self.phase >= Phase.RUNNING:
            return []
        match event:
            case Received(msg=msg, begun=begun) if msg.handover == self.plan.handover:
                return self._on_message(msg, begun, now_s)
            case ReachedBoundary(step):
                return self._reached(step, now_s)
            case Lost():
                return self._on_coordinator_lost()
            case Refuse(why):
                return self._refuse(why)
            case Tick() if self._due_s is not None and now_s >= self._due_s:
                return self._on_deadline()
            case CaptureDone() | CaptureFailed() | RestoreAdvanced() | RestoreDone() | RestoreFailed():
                return self._state_moved(event)
            case GatherDone() if self.phase == Phase.COMMITTED and self.me.role != SOURCE:
                self.phase = Phase.READY
                return [Send(Ready(self.plan.handover, self.plan.epoch_from + 1))]
            case GatherFailed(why):
                return self._refuse(why) if self.phase >= Phase.COMMITTED else []
        return []

    def _on_message(self, msg: Message, begun: int, now_s: float) -> list[Effect]:
        match msg:
            case Arm(boundary=boundary) if self.phase == Phase.IDLE:
                return self._arm(boundary, begun, now_s)
            case Go() if self.phase in (Phase.ARMED, Phase.STANDING):
                return self._go(now_s)
            case Extend(left_ms=left_ms) if self.phase in (Phase.GO, Phase.PREPARED):
                self._due_s = max(self._due_s or 0.0, now_s + left_ms / 1e3 + self.plan.resume_deadline_s)
            case Abort(reason=reason) if self.phase < Phase.COMMITTED:
                return self._resume_old(Phase.ABORTED, reason)
            case Commit(epoch=epoch) if self.phase == Phase.PREPARED and epoch == self.plan.epoch_from + 1:
                self.phase = Phase.COMMITTED
                self._due_s = now_s + 2 * self.plan.resume_deadline_s
                return [Freeze() if self.me.role == SOURCE else StartGather(epoch)]
        if self.phase in (Phase.COMMITTED, Phase.READY):
            return self._on_ending(msg)
        return []

    def _on_ending(self, msg: Message) -> list[Effect]:
        match msg:
            case Run() if self.me.role == SOURCE:
                self._final(Phase.RUNNING)
                return []
            case Run() if self.phase == Phase.READY:
                self._final(Phase.RUNNING)
                return [ContinueNew(self.plan.epoch_from + 1)]
            case Return(epoch=epoch) if epoch == self.plan.epoch_from + 2:
                self._final(Phase.RETURNED)
                returned = "the old members continue"
                return [Discard(returned) if self.me.role == TARGET else ContinueReturned(epoch)]
            case Dead(reason=reason):
                self._final(Phase.DEAD)
                return [Die(reason)]
        return []

    def _arm(self, boundary: int, begun: int, now_s: float) -> list[Effect]:
        if begun >= boundary:
            self._final(Phase.LEFT)
            return [Send(TooLate(self.plan.handover, f"already began step {begun}, boundary was {boundary}"))]
        self.phase = Phase.ARMED
        self.boundary = boundary
        self._due_s = now_s + self.plan.arm_deadline_s
        armed = Send(Armed(self.plan.handover))
        return [armed] if self.me.role == TARGET else [StopAt(boundary), armed]

    def _go(self, now_s: float) -> list[Effect]:
        blocked = self.phase == Phase.STANDING
        self.phase = Phase.GO
        if self.me.role == TARGET:
            plan = self.plan
            self._due_s = now_s + plan.arm_deadline_s + plan.cut_deadline_s + plan.resume_deadline_s
            return [StartRestore()]
        return self._prepare(now_s) if blocked else []

    def _reached(self, step: int, now_s: float) -> list[Effect]:
        if self.phase not in (Phase.ARMED, Phase.GO) or step < self.boundary:
            return []
        if step > self.boundary:
            return self._leave(f"ran past the boundary to step {step}")
        if self.phase == Phase.GO:
            return self._prepare(now_s)
        self.phase = Phase.STANDING
        return []

    def _prepare(self, now_s: float) -> list[Effect]:
        """Enter PREPARED. From now on only the coordinator's decision lets this process train again."""
        self.phase = Phase.PREPARED
        self._due_s = now_s + self.plan.cut_deadline_s + self.plan.resume_deadline_s
        at_boundary = Send(AtBoundary(self.plan.handover, self.boundary))
        return [at_boundary, StartCapture()] if self.me.role == SOURCE else [at_boundary]

    def _state_moved(self, event: MemberEvent) -> list[Effect]:
        expected = Phase.GO if self.me.role == TARGET else Phase.PREPARED
        if self.phase != expected or self._moved:
            return []
        handover = self.plan.handover
        if isinstance(event, RestoreAdvanced):
            return [Send(Receiving(handover, event.arrived_bytes))]
        self._moved = True
        match self.me.role, event:
            case "source", CaptureDone(digest):
                return [Send(Captured(handover, digest))]
            case "source", CaptureFailed(why):
                return [Send(Failed(handover, (why,)))]
            case "target", RestoreDone(digest):
                self.phase = Phase.PREPARED
                return [Send(Restored(handover, digest))]
            case "target", RestoreFailed(found):
                return [Send(Failed(handover, found))]
        raise TransactionError(f"handover {handover}: unexpected {event!r} at {self.me.id}")

    def _bound(self) -> bool:
        """Return whether only the coordinator can unblock this member. Targets own nothing before Commit."""
        return self.phase >= (Phase.COMMITTED if self.me.role == TARGET else Phase.PREPARED)

    def _on_coordinator_lost(self) -> list[Effect]:
        self._coordinator_lost = True
        return [] if self._bound() else self._leave("lost the channel to the coordinator")

    def _refuse(self, why: str) -> list[Effect]:
        if not self._bound():
            return self._leave(why)
        handover = self.plan.handover
        if self.phase == Phase.PREPARED:
            return [Send(TooLate(handover, why))]
        return [] if self.me.role == SOURCE else [Send(NotReady(handover, why))]

    def _on_deadline(self) -> list[Effect]:
        if not self._bound():
            return self._leave(f"deadline passed in phase {self.phase.name}")
        cause = (
            "lost the channel to the coordinator"
            if self._coordinator_lost
            else "the coordinator did not respond"
        )
        why = f"{cause} and the hard deadline of phase {self.phase.name} passed"
        self._final(Phase.DEAD)
        return [Die(why)]

    def _leave(self, why: str) -> list[Effect]:
        return [Send(TooLate(self.plan.handover, why)), *self._resume_old(Phase.LEFT, why)]

    def _resume_old(self, phase: Phase, why: str) -> list[Effect]:
        stopped = self.phase != Phase.IDLE
        self._final(phase)
        if self.me.role == TARGET:
            return [Discard(why)]
        return [ContinueOld(self.boundary)] if stopped else []

    def _final(self, phase: Phase) -> None:
        self.phase = phase
        self._due_s = None
