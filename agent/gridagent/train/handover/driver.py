"""Run one handover in one process: feed events to the machines of `protocol.py` and apply their effects.

The member's state machine runs in every process of the handover, the coordinator's in one of them. Whatever
touches the rank's state runs in the training thread, which is blocked at the boundary meanwhile.
"""

import contextlib
import json
import os
import queue
import threading
import time
from typing import Any, Protocol

from gridagent import wire
from gridagent.common.local import command_progress
from gridagent.train.collectives.keyed_store import new_secret
from gridagent.train.common import trace
from gridagent.train.errors import HandoverError
from gridagent.train.handover.events import (
    Cancel,
    CaptureDone,
    CaptureFailed,
    ContinueNew,
    ContinueOld,
    ContinueReturned,
    Die,
    Discard,
    Effect,
    Finished,
    Freeze,
    GatherDone,
    GatherFailed,
    Lost,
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
from gridagent.train.handover.membership import NextGeneration, make_room_for_handover
from gridagent.train.handover.messages import (
    Armed,
    DecisionRecord,
    HandoverResult,
    Party,
    Plan,
    Receiving,
    TransactionError,
    from_wire,
    to_wire,
)
from gridagent.train.handover.parts import SessionParts
from gridagent.train.handover.protocol import Coordinator, Member
from gridagent.train.handover.records import RecordFile
from gridagent.train.handover.recovery import agree_on_boundary, dead_sources
from gridagent.train.handover.rendezvous import Rendezvous
from gridagent.train.handover.state_source import StateSource
from gridagent.train.handover.timings import CutoverLog
from gridagent.train.rank.exit import end_process, end_soon, requeue
from gridagent.train.step.shrink import adopters_in
from gridagent.train.transport.channels import Channels
from gridagent.train.transport.encrypted import ChannelError, PeerGoneError
from gridagent.train.transport.fault_injection import Damage, damage_from_environment
from gridagent.train.transport.pieces import TransferError
from gridagent.train.transport.transfer import TransferReport
from gridagent.train.variables.variables import MISSED_MAX
from gridagent.wire.parties import COORDINATOR

#: Delay before a closed channel is reported, so that the side that closed it can report the cause first.
_SYMPTOM_S = 0.5


class ExitHandler(Protocol):
    """Ends a process that a handover has left without a rank."""

    def freeze(self) -> None: ...
    def schedule_exit(self, bound_s: float) -> None: ...
    def keep_standby(self) -> None: ...


class _CutoverProgress:
    """What the driver's thread tells the thread that waits in `run_cutover`."""

    def __init__(self) -> None:
        self._arrived_bytes: dict[str, int] = {}  #: by target
        self._done = threading.Event()
        self._result: HandoverResult | None = None

    def arrived(self, target: str, so_far_bytes: int) -> None:
        """Note how much of its state a target has received."""
        self._arrived_bytes[target] = so_far_bytes

    def total_bytes(self) -> int:
        """Return how much all targets have received."""
        return sum(self._arrived_bytes.copy().values())

    def finish(self, result: HandoverResult) -> None:
        """Pass the result to the waiting thread."""
        self._result = result
        self._done.set()

    def wait(self, timeout_s: float) -> HandoverResult | None:
        """Return the result, or None if there is none within `timeout_s`."""
        return self._result if self._done.wait(timeout_s) else None


class Driver:
    """Runs one handover in this process.

    The driver is *idle* from its creation until the cutover begins. An idle driver is dropped if the handover
    is cancelled, or if it has joined and is older than `ttl_s`. During the cutover, its state is the `Phase`
    of its machines. `live` turns False once the driver is dropped or the machines have reached a final phase.

    These threads use it:

    * Threads of the agent link call `open_as_coordinator`, `meet`, `join`, `run_cutover` and `cancel`.
    * The driver's own thread, which `join` starts, feeds queued events to the machines and applies their
      effects. Other threads reach the machines through `post`.
    * The star's thread posts received messages and broken channels.
    * The training thread calls `reached`. It also captures or restores the state, and switches the groups.

    Args:
        parts: The parts of this process's session.
        exit_handler: Ends this process if the handover leaves it without a rank.
        handover: The handover's id.
        epoch_from: The generation that trains before the handover.
        members: The handover's members. The coordinator's list is complete; a survivor's may be shorter.
        ttl_s: How long the prepared handover waits for its cutover.
    """

    def __init__(
        self,
        parts: SessionParts,
        exit_handler: ExitHandler,
        handover: str,
        epoch_from: int,
        members: list[wire.Member],
        ttl_s: float,
    ) -> None:
        self.handover = handover
        self.live = True
        self._parts = parts
        self._runtime = parts.runtime
        self._exit_handler = exit_handler
        self._epoch_from = epoch_from
        self.members = members
        self._expires_s = time.monotonic() + ttl_s
        self._events: queue.Queue[tuple[str, Any]] = queue.Queue()
        self._channels = Channels(handover, members, self._expires_s, self._on_message, self._on_lost)
        self._lost_parties: list[str] = []  #: parties whose channel broke
        self._next = NextGeneration(parts.runtime.registry)
        self._log = CutoverLog()

        # Set by `join`.
        self._order: wire.HandoverJoin | None = None
        self._me = ""
        self._damage = Damage("")
        self._member: Member | None = None
        self._dead_sources: dict[str, Member] = {}  #: party -> the machine of a dead rank that we act for
        self._state_source: StateSource | None = None
        self._groups_made = -1
        self._boundary = -1  #: the furthest step at which a rank is blocked, if the job is stalled

        # Used only in the coordinator's process.
        self._records: RecordFile | None = None
        self._coordinator: Coordinator | None = None
        self._cutover = _CutoverProgress()

    # --------------------------------------------------------------------------------- preparation

    def open_as_coordinator(self) -> wire.ChairOffer:
        """As coordinator, listen for the members and host the next generation's store."""
        self._make_room(len(self.members))
        folder = os.environ.get("GRIDAGENT_HANDOVERS") or "."
        self._records = RecordFile(folder, self.handover)
        self._channels.store_secret = new_secret()
        self._channels.listen()
        return self._next.host(self._channels.store_secret)

    def _make_room(self, coordinated: int) -> None:
        if why := make_room_for_handover(self._runtime, coordinated):
            raise HandoverError(why)

    def meet(self, request: wire.MeetRequest) -> wire.MeetReply:
        """Answer another member's key exchange."""
        return self._channels.meet(request)

    def join(self, order: wire.HandoverJoin) -> wire.Joined:
        """Connect to the coordinator (a source also to its target) and build the next groups. Blocks."""
        members = tuple(Party(m.role, m.rank) for m in order.members)
        plan = Plan(
            self.handover, self._epoch_from, members,
            order.arm_deadline_s, order.cut_deadline_s, order.resume_deadline_s, lead_steps=1,
        )  # fmt: skip
        me = Party(order.me.role, order.me.rank)
        self._me = me.id
        trace.info("handover %s: joining as %s, for generation %s", self.handover, me.id, order.epoch_to)
        self._order = order
        registry = self._runtime.registry
        link = self._runtime.agent
        self._damage = Damage(order.damage or damage_from_environment(link))
        self._member = Member(plan, me)
        self._state_source = StateSource(self._parts, order, self._damage)
        self._groups_made = registry.created
        coordinates = order.me.session == order.chair.session
        if not coordinates:
            self._make_room(0)
            self._channels.expects_secret = True
            self._channels.call(link, order.chair, "star", order.me)
            self._next.connect(order.store, self._channels.store_secret)
        for dead_source in dead_sources(order.me, order.members):
            self._act_for_dead_source(order, plan, dead_source)
        store = self._next.store(order.epoch_to)
        rendezvous = Rendezvous(store, self._runtime.world_size, coordinates, self._join_error)
        if order.standing and me.role != "target":
            self._boundary = agree_on_boundary(rendezvous, order.members, me.rank, self._runtime.step)
        if me.role == "source":
            self._channels.call(link, _target_of(me.rank, order.members), "state", order.me)
        if me.role == "target":
            self._state_source.prepare(self._channels)
        for source in [order.me] if me.role == "source" else dead_sources(order.me, order.members):
            self._state_source.offer(self._channels, source.rank)
        if me.role != "source":
            training = None if order.standing or me.role == "target" else self._runtime
            adopters = adopters_in(self.members)
            self._next.build(rendezvous, self._me, plan.new, adopters, order.join_deadline_s, training)
            secret = self._channels.store_secret
            self._state_source.put_together(self._next.world, secret, order.join_deadline_s)
        if not self.live:
            raise HandoverError("the handover was dropped during the join")
        threading.Thread(target=self._run, name="gridagent-handover", daemon=True).start()
        return self._state_source.found

    @property
    def _terms(self) -> wire.HandoverJoin:
        """The order with which this process joined. No event is handled before the join."""
        assert self._order is not None
        return self._order

    def _act_for_dead_source(self, order: wire.HandoverJoin, plan: Plan, me: wire.Member) -> None:
        """Also act as the source for a dead rank, over separate channels like any other source."""
        party = Party(me.role, me.rank)
        self._dead_sources[party.id] = Member(plan, party)
        if order.me.session != order.chair.session:
            self._channels.call(self._runtime.agent, order.chair, "star", me, party.id)
        self._channels.call(self._runtime.agent, _target_of(me.rank, order.members), "state", me)

    def _join_error(self) -> str:
        """Return why the join cannot complete, or ""."""
        if not self.live or time.monotonic() > self._expires_s:
            return "the handover was dropped during the join"
        return f"{', '.join(self._lost_parties)} left the handover" if self._lost_parties else ""

    # --------------------------------------------------------------------------------------- events

    def post(self, machine: str, event: Any) -> None:
        """Queue an event for "member", "chair" (the coordinator), or a dead party that we act for."""
        self._events.put((machine, event))

    def reached(self, step: int) -> None:
        """Tell the members' machines that the training thread is blocked before `step`."""
        self._log.blocked()
        if self._groups_made != self._runtime.registry.created:
            self.post(
                "member", Refuse("process groups were created or destroyed after the handover was prepared")
            )
        for name in ("member", *self._dead_sources):
            self.post(name, ReachedBoundary(step))

    def run_cutover(self, order: wire.HandoverCut) -> wire.CutReport:
        """As coordinator, run the cutover to its end and return the report. Blocks, within the deadlines."""
        if self._member is None or self._records is None:
            raise HandoverError(
                f"handover {self.handover}: this process is not the coordinator, or has not joined"
            )
        rest_s = order.arm_deadline_s + 2 * order.resume_deadline_s
        command = command_progress.current()
        # The outcome must still reach the agent and the controller before their own caps.
        cap_s = wire.cap_s(command.deadline_s) - rest_s if command.extends else 0.0
        command.watch(lambda: command_progress.moved(self._cutover.total_bytes()))
        if self._coordinator is None:
            old = self._member.plan
            plan = Plan(
                old.handover, old.epoch_from, old.members,
                order.arm_deadline_s, order.cut_deadline_s, order.resume_deadline_s, order.lead_steps, cap_s,
            )  # fmt: skip
            others = len(plan.members) - 1 - len(self._dead_sources)
            if (connected := self._channels.wait_star(others, order.arm_deadline_s)) < others:
                raise HandoverError(f"only {connected} of {others} members connected to the coordinator")
            self._coordinator = Coordinator(plan)
            now = self._boundary - plan.lead_steps if self._boundary >= 0 else self._runtime.step
            self.post("chair", Start(now))
            for party in self._lost_parties:  # lost before the coordinator's machine existed
                self.post("chair", Lost(party))
        bound_s = rest_s + max(order.cut_deadline_s, cap_s)
        result = self._cutover.wait(bound_s)
        if result is None:
            raise HandoverError(f"handover {self.handover} did not finish within {bound_s:.0f} s")
        return self._log.report(self.handover, result, self._session_of)

    def cancel(self, reason: str) -> None:
        """Cancel the handover. Has no effect once the outcome is decided."""
        member = self._member
        if self._coordinator is not None:
            self.post("chair", Cancel(reason))
        elif member is None or member.phase == Phase.IDLE:
            self.drop()

    def _on_message(self, party: str, body: dict[str, Any]) -> None:
        if "metrics" in body:
            self._log.measured(body["metrics"])
            return
        self._log.member_blocked(body.pop("blocked_after_s", {}))
        body.pop("extends", None)
        try:
            message = from_wire(body)
        except TransactionError:
            self._on_lost(party)
            return
        self._log.received(message)
        self.post(self._machine_for(party), Received(message, party))

    def _on_lost(self, party: str) -> None:
        self._lost_parties.append(party)
        if self._idle():
            self._channels.give_up()
        self.post(self._machine_for(party), Lost(party))

    def _machine_for(self, channel: str) -> str:
        """Return the machine that receives from `channel`: the member that opened it, or the coordinator."""
        return "member" if channel == COORDINATOR else channel if channel in self._dead_sources else "chair"

    def _run(self) -> None:
        while self.live:
            try:
                name, event = self._events.get(timeout=max(0.0, self._due_s() - time.monotonic()))
            except queue.Empty:
                if self._idle() and time.monotonic() >= self._expires_s:
                    self.drop()
                    return
                for name in ("member", *self._dead_sources, "chair"):
                    self._feed(name, Tick())
            else:
                self._feed(name, event)
            # Update the flag only now, after whatever ends the training thread's wait was posted to it.
            self._runtime.in_cutover = self._member is not None and self._member.deadline() is not None
            self._end_if_final()

    def _idle(self) -> bool:
        return self._coordinator is None and (self._member is None or self._member.phase == Phase.IDLE)

    def _due_s(self) -> float:
        candidates = (self._member, *self._dead_sources.values(), self._coordinator)
        machines = [machine for machine in candidates if machine is not None]
        dues = [due_s for machine in machines if (due_s := machine.deadline()) is not None]
        return min(dues) if dues else self._expires_s if self._idle() else time.monotonic() + 1.0

    def _end_if_final(self) -> None:
        assert self._member is not None
        if self._member.phase >= Phase.RUNNING and (
            self._coordinator is None or self._coordinator.phase >= Phase.RUNNING
        ):
            self._close()
            if self._member.phase in (Phase.ABORTED, Phase.LEFT):
                self._next.forget()
            elif self._member.phase == Phase.RUNNING and self._member.me.role == "source":
                self._exit_handler.schedule_exit(self._terms.frozen_s)

    def _feed(self, name: str, event: Any) -> None:
        machine = {"chair": self._coordinator, "member": self._member, **self._dead_sources}[name]
        if machine is None:
            return
        phase = machine.phase
        if not isinstance(event, Tick):
            trace.debug("handover %s: %s got %s", self.handover, self._party_of(name), event)
        if isinstance(event, Received) and isinstance(event.msg, Receiving):
            self._cutover.arrived(event.party, event.msg.arrived_bytes)
        if isinstance(machine, Member) and isinstance(event, Received):
            # The order matters: set the flag first, so that a thread that ends its step from now on
            # takes the lock. Then read its step under the lock.
            self._runtime.mailbox.has_requests = True
            with self._runtime.mailbox.lock:
                effects = machine.on(
                    Received(event.msg, COORDINATOR, self._last_begun_step()), time.monotonic()
                )
                for effect in effects:
                    # Only the member's own machine ever lifts a stop.
                    if isinstance(effect, StopAt) and (name == "member" or self._boundary >= 0):
                        self._runtime.mailbox.stop_at = effect.boundary
            if self._is_blocked_at_boundary():
                self.post(name, ReachedBoundary(self._boundary))
        else:
            effects = machine.on(event, time.monotonic())
        if machine.phase != phase:
            self._entered(name, machine.phase, machine.boundary)
        for effect in effects:
            self._apply_effect(name, effect)

    def _is_blocked_at_boundary(self) -> bool:
        """Return whether the job is stalled, and this rank need not take a step to reach the boundary."""
        runtime = self._runtime
        return self._boundary >= 0 and runtime.mailbox.stop_at == self._boundary and runtime.mailbox.blocked

    def _last_begun_step(self) -> int:
        if not self._runtime.is_owner:
            return -1
        return self._runtime.step - 1 if self._boundary >= 0 else self._runtime.step  # aborted: not begun

    def _party_of(self, name: str) -> str:
        return {"chair": COORDINATOR, "member": self._me}.get(name, name)

    def _entered(self, name: str, phase: Phase, boundary: int) -> None:
        """Record a machine's new phase for the report, the log, the agent's spool and the crash matrix."""
        self._log.entered(name, phase)
        party = self._party_of(name)
        trace.info("handover %s: %s is in phase %s (boundary %s)", self.handover, party, phase.name, boundary)
        if (link := self._runtime.link) is not None:
            link.send(
                wire.Phase(
                    handover=self.handover,
                    phase=phase.name.lower(),
                    t_unix_s=time.time(),
                    detail={"party": party, "number": int(phase)},
                )
            )
        self._damage.hold(party, phase.name)

    # -------------------------------------------------------------------------------------- effects

    def _apply_effect(self, name: str, effect: Effect) -> None:
        match effect:
            case Send(msg, party):
                self._send(name, party, msg)
            case Record(entry):
                self._record(entry)
            case Finished(report):
                self._log.finished()
                self._cutover.finish(report)
            case Freeze() | ContinueOld() | ContinueReturned() if name in self._dead_sources:
                pass  # a dead rank has no process; the survivor in this one gets its own effects
            case Freeze():
                self._freeze()
            case Discard():
                end_process(self._runtime, "retired", 0)
            case Die(why):
                requeue(self._runtime, why)
            case _:
                self._post_to_training_thread(name, effect)

    def _post_to_training_thread(self, name: str, effect: Effect) -> None:
        """Pass an effect on to the training thread."""
        runtime = self._runtime
        match effect:
            case StartCapture():
                runtime.mailbox.jobs.put(lambda: self._capture(name))
            case StartRestore():
                runtime.mailbox.jobs.put(self._restore)
                threading.Thread(target=self._report_arrivals, name="gridagent-arrivals", daemon=True).start()
            case StartGather(generation):
                runtime.mailbox.jobs.put(lambda: self._gather(generation))
            case ContinueOld():
                runtime.mailbox.cancel_stop()
            case ContinueNew(generation):
                runtime.admitted_generation = generation
                runtime.mailbox.cancel_stop(lambda: self._enter(generation))
            case ContinueReturned(generation):
                runtime.mailbox.cancel_stop(lambda: self._return(generation))

    def _report_arrivals(self) -> None:
        """As target, report progress to the coordinator while the training thread receives the state."""
        assert self._member is not None
        before_bytes = 0
        while self.live and self._member.phase == Phase.GO:
            time.sleep(wire.REPORT_S)
            if (now_bytes := self._channels.moved_bytes(self._runtime.rank)) > before_bytes:
                before_bytes = now_bytes
                self.post("member", RestoreAdvanced(now_bytes))

    def _record(self, entry: DecisionRecord) -> None:
        assert self._records is not None
        try:
            self._records.append(to_wire(entry))
        except OSError as error:  # a decision must be on disk before it is sent; see `protocol.py`
            requeue(self._runtime, f"cannot write the record of handover {self.handover}: {error}")
        reasons = "; ".join(filter(None, (entry.reason, *entry.found)))
        trace.info(
            "handover %s: the decision is %s (%s)", self.handover, entry.kind, reasons or "no objection"
        )
        self.post("chair", Recorded(entry))

    def _freeze(self) -> None:
        runtime = self._runtime
        self._exit_handler.freeze()
        runtime.is_owner = False
        if (link := self._runtime.link) is not None:
            link.send(runtime.hello())

    def _send(self, name: str, party: str, msg: Any) -> None:
        if name == "chair" and (party == self._me or party in self._dead_sources):
            self.post("member" if party == self._me else party, Received(msg, COORDINATOR))
        elif name != "chair" and self._coordinator is not None:
            self.post("chair", Received(msg, self._me if name == "member" else name))
        else:
            channel = name if name in self._dead_sources else party
            body = to_wire(msg)
            if name == "member":
                body["blocked_after_s"] = self._log.blocked_after_s()
            if isinstance(msg, Armed):  # else a coordinator of 0.4.0 extends no deadline
                body["extends"] = True
            try:
                self._channels.send(channel, body)
            except ChannelError:
                self.post(name, Lost(party))

    def _send_metrics(self, name: str, report: TransferReport) -> None:
        party = self._me if name == "member" else name
        metrics = {
            "rank": party.partition(":")[2],
            "parts_ms": report.parts_ms,
            "bytes": report.nbytes,
            "digests": report.digests,
            "key_id": report.key_id,
            "missed": report.missed[:MISSED_MAX],
            "transferred": report.transferred and wire.plain(report.transferred),
        }
        if self._coordinator is not None:
            self._log.measured(metrics)
            return
        with contextlib.suppress(ChannelError):
            self._channels.send(COORDINATOR, {"metrics": metrics})

    # The following methods run in the training thread.

    def _capture(self, name: str) -> None:
        assert self._member is not None
        assert self._state_source is not None
        source = self._dead_sources.get(name, self._member)
        try:
            transport = self._channels.transport(source.me.rank, source.plan.cut_deadline_s)
            report = self._state_source.send(transport, source.me.rank, source.boundary)
        except ChannelError:
            trace.debug("handover %s: the channel to the target broke", self.handover, exc_info=True)
            # The target closed the channel or died. It reports the cause, or the coordinator notices its
            # loss. This end knows only the symptom, which must not be reported before the cause.
            self._channels.close_state()
            return
        except Exception as error:  # any defect here aborts the swap; training must not notice
            trace.debug("handover %s: the capture failed", self.handover, exc_info=True)
            self.post(name, CaptureFailed(f"capture: {error}"))
            self._channels.close_state()  # only now, or the target would report the closed channel first
            return
        self._send_metrics(name, report)
        self.post(name, CaptureDone(json.dumps(report.digests, sort_keys=True)))

    def _restore(self) -> None:
        assert self._member is not None
        assert self._state_source is not None
        runtime = self._runtime
        plan = self._member.plan
        try:
            # The restore starts before the source has reached the boundary.
            transport = self._channels.transport(runtime.rank, plan.arm_deadline_s + plan.cut_deadline_s)
            report = self._state_source.receive(transport, self._member.boundary)
        except TransferError as error:
            trace.debug("handover %s: the restore failed", self.handover, exc_info=True)
            self._drop_transfer(tuple(error.found))
            return
        except PeerGoneError as error:  # only a symptom: let the cause be reported first
            trace.debug("handover %s: the restore failed", self.handover, exc_info=True)
            threading.Timer(_SYMPTOM_S, self._drop_transfer, ((f"restore: {error}",),)).start()
            return
        except Exception as error:  # also what the script's own loader raises: it aborts the swap
            trace.debug("handover %s: the restore failed", self.handover, exc_info=True)
            self._drop_transfer((f"restore: {error}",))
            return
        self._send_metrics("member", report)
        self.post("member", RestoreDone(json.dumps(report.digests, sort_keys=True)))

    def _drop_transfer(self, found: tuple[str, ...]) -> None:
        self._channels.close_state()
        self.post("member", RestoreFailed(found))

    def _gather(self, generation: int) -> None:
        assert self._member is not None
        assert self._state_source is not None
        timeout_s = self._member.plan.resume_deadline_s
        why = self._next.gather(generation, self._member.boundary, timeout_s)
        stored = self._state_source.stored
        why = why or self._parts.sharing.prepare(self.members, stored, generation, timeout_s)
        self.post("member", GatherFailed(why) if why else GatherDone())

    def _enter(self, generation: int) -> None:
        assert self._state_source is not None
        self._runtime.stores = self._next.enter()
        self._state_source.roll_back()
        self._parts.sharing.enter(self.members)
        if self._terms.slots is not None:
            self._parts.snapshots.default_order = self._terms.slots
        if self._terms.skips is not None:
            self._runtime.skips = self._terms.skips
        self._runtime.enter_generation(generation)

    def _return(self, generation: int) -> None:
        """Continue with the old members and the old groups, as a new generation."""
        self._next.roll_back()
        self._runtime.frozen = False
        self._runtime.enter_generation(generation)

    # ------------------------------------------------------------------------------------ the end

    def drop(self) -> None:
        """Discard what was prepared. Training continues unaffected."""
        trace.info("handover %s: dropping what was prepared", self.handover)
        self._close()
        self._next.forget()
        if self._state_source and self._state_source.may_hold_only_copy and self._idle():
            self._exit_handler.keep_standby()
        elif self._me.startswith("target:"):
            end_soon(self._runtime, "retired")

    def _close(self) -> None:
        self.live = False
        self._channels.close()
        if self._records is not None:
            self._records.close()

    def _session_of(self, party: str) -> str:
        return next((m.session for m in self.members if f"{m.role}:{m.rank}" == party), party)


def _target_of(rank: int, members: list[wire.Member]) -> wire.Member:
    return next(member for member in members if (member.role, member.rank) == ("target", rank))
