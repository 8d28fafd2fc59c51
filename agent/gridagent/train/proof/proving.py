"""The command `prove` at the rank and at the spare.

The spare first follows the rank like a hot standby, which spreads the copy of its state over several steps.
Once it has all of it at one boundary, the rank records its next steps, and the spare computes them.
"""

import contextlib
import functools
import queue
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import msgspec

from gridagent import wire
from gridagent.common.local import command_progress
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.data import preview
from gridagent.train.data.feeds import Feeds
from gridagent.train.errors import HandoverError
from gridagent.train.proof.recorder import Recorder
from gridagent.train.proof.replaying import ShadowStepRunner
from gridagent.train.rank.runtime import Runtime
from gridagent.train.replication.leader import Leader
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.eligibility import wrapper_optimizer
from gridagent.train.transport.channels import MEET_TIMEOUT_S, Channels
from gridagent.train.transport.encrypted import ChannelError
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.pieces import TransferError
from gridagent.wire.proof import Proof, Prove, delay_steps

PURPOSE = "proof"
_POLL_S = 0.01
#: This much of the command's time is for its reply.
_REPLY_SHARE = 0.1


@dataclass
class _RankSide:
    """The rank's part in one try."""

    order: Prove
    transport: Transport
    leader: Leader
    delay_steps: int  #: between the copy's end and the recording
    recorder: Recorder | None = None


class Proofs:
    """This process's part in shadow steps. At most one proof runs at a time."""

    def __init__(
        self,
        runtime: Runtime,
        feeds: Feeds,
        attempts: Attempts,
        check_loaders: Callable[[preview.Preview], wire.Joined],
        has_finished: Callable[[], bool],
    ) -> None:
        self.replaying = ShadowStepRunner(runtime, feeds, attempts)
        self.structure = ""  #: see `wire.Protection.structure`
        self.late_groups: list[str] = []  #: likewise
        self._runtime, self._feeds, self._attempts = runtime, feeds, attempts
        self._check_loaders, self._has_finished = check_loaders, has_finished
        self._leading: _RankSide | None = None
        self._channels: dict[str, Channels] = {}
        self._expecting = threading.Condition()
        self.guard = ErrorBoundary("proof", self._stop_leading)

    # ------------------------------------------------------------------------------ the training thread

    @property
    def is_replaying(self) -> bool:
        """Whether this is a spare that computes a rank's steps."""
        return self.replaying.is_playing

    @property
    def is_leading(self) -> bool:
        """Whether this is a rank that needs to take more steps for a proof."""
        leading = self._leading
        return leading is not None and (leading.recorder is None or leading.recorder.is_recording)

    def step_ended(self, loss: float | None) -> None:
        """In a rank: go on with the copy or the recording."""
        if (leading := self._leading) is None:
            return
        if leading.recorder is not None:
            leading.recorder.step_ended(self._runtime.step - 1, loss)
            if not leading.recorder.is_recording:
                self._runtime.registry.tape = self._leading = None
            return
        leading.leader.step_ended()
        if leading.leader.settled.is_set() and leading.delay_steps and not leading.leader.drop_reason:
            leading.delay_steps -= 1
        elif leading.leader.settled.is_set():
            leading.leader.detach(about="attempts" if self._attempts.enabled else "")
            state, skipped = self._runtime.state, self.replaying.skipped_files
            if not leading.leader.drop_reason:
                self._runtime.registry.tape = leading.recorder = Recorder(
                    state, leading.transport, leading.order.steps, skipped
                )
            else:
                self._leading = None

    def interrupt(self, why: str) -> None:
        """Note that the rank does something that a spare leaves out, and that may change the next step."""
        self.replaying.stop(why)
        if (leading := self._leading) and leading.recorder:
            leading.recorder.end(why, may_retry=True)

    @contextlib.contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Enclose what a spare leaves out, and what does not change the next step."""
        recorder = self._leading and self._leading.recorder
        if recorder:
            recorder.is_paused = True
        try:
            yield
        finally:
            if recorder:
                recorder.is_paused = False

    def close(self) -> None:
        """End the proof, since training has ended."""
        self.replaying.close()
        self._stop_leading("training has finished")

    def _stop_leading(self, why: str) -> None:
        leading = self._leading
        self._runtime.registry.tape = self._leading = None
        if leading is None:
            return
        if leading.recorder:
            leading.recorder.end(why)
        else:
            leading.leader.close()

    # ------------------------------------------------------------------------------ threads of the link

    def prove(self, args: dict[str, Any]) -> Any:
        """Handle the command, and return a `Proof`. Raises `HandoverError`."""
        order = msgspec.convert(args, Prove)
        source, target = order.members
        until_s = time.monotonic() + _left_s(order)
        channels = Channels(order.handover, order.members, until_s)
        command_progress.current().watch(lambda: command_progress.moved(channels.moved_bytes(source.rank)))
        is_target = self._runtime.identity.session_id == target.session
        try:
            if is_target:
                with self._expecting:
                    self._channels = {order.handover: channels}
                    self._expecting.notify_all()
            else:
                channels.call(self._runtime.agent, target, PURPOSE, source)
            channels.state(source.rank, MEET_TIMEOUT_S)
            transport = channels.open_transport(
                source.rank, "tcp", self._runtime.registry, sends=not is_target
            )
            proof = self._run(order, transport, is_target=is_target)
            return wire.plain(msgspec.structs.replace(proof, rank=source.rank))
        except (ChannelError, TransferError) as error:
            raise HandoverError(f"the shadow steps broke off: {error}") from error
        finally:
            self._channels = {}
            channels.close()

    def meet(self, request: wire.MeetRequest) -> wire.MeetReply:
        """Answer the other end's key exchange. Raises `HandoverError`."""
        with self._expecting:
            channels = self._expecting.wait_for(lambda: self._channels.get(request.handover), MEET_TIMEOUT_S)
        if channels is None:
            raise HandoverError("this process was not asked to compute a rank's steps")
        return channels.meet(request)

    def _run(self, order: Prove, transport: Transport, *, is_target: bool) -> Proof:
        if is_target == self._runtime.is_owner and not (order.referee and not is_target):
            raise HandoverError("shadow steps go from a rank to a warm spare")
        if order.referee:
            return (
                self.replaying.referee(order, transport) if is_target else self.replaying.pass_on(transport)
            )
        channel = transport.channel
        if not is_target:
            return self._lead(order, transport)
        if why := channel.receive_value(str):
            return self.replaying.not_checked(why)
        preview.follow(channel, self._check_loaders)
        return self.replaying.follow(order, transport)

    def _lead(self, order: Prove, transport: Transport) -> Proof:
        runtime, attempts, channel = self._runtime, self._attempts, transport.channel
        channel.send_value(why := self._obstacle())
        recorded_bytes, tries, is_wanted = 0, 0, not why
        if order.recovery:
            runtime.at_boundary(attempts.check_next_steps, order.ttl_s)
        if is_wanted:
            read = functools.partial(preview.rank_preview, runtime, self._feeds)
            preview.offer(channel, self._feeds, lambda more: read(with_variables=more))
        while is_wanted:
            recorded_bytes += self._record(order, transport, delay_steps(order.steps, tries))
            tries += 1
            channel.settimeout(max(1.0, _left_s(order)))
            is_wanted = channel.receive_value(bool)
        proof = Proof(recorded_bytes=recorded_bytes, structure=self.structure)
        if not order.recovery:
            return proof
        return msgspec.structs.replace(proof, no_recovery=why_no_recovery(attempts))

    def _obstacle(self) -> str:
        if hidden := wrapper_optimizer(self._runtime.state):
            return f"{hidden} is a wrapper around another optimizer: register the inner one"
        return "the job has shrunk" if self._runtime.absent else ""

    def _record(self, order: Prove, transport: Transport, delay: int) -> int:
        """Copy the state, record some steps, and return the recording's size."""
        made: queue.SimpleQueue[_RankSide] = queue.SimpleQueue()

        def begin() -> None:
            if self._leading is not None and self.is_leading:
                raise HandoverError("another proof of this rank is under way")
            self._runtime.state.variables.look_closely()
            leader = Leader(self._runtime, transport, lambda: self._attempts.broken)
            self._leading = _RankSide(order, transport, leader, delay)
            made.put(self._leading)

        self._runtime.at_boundary(begin, max(1.0, _left_s(order)))
        leading = made.get()
        self._runtime.send_hello()  # a rehearsal's job takes steps only when they are needed
        try:
            self._wait(
                lambda: leading.leader.drop_reason or (leading.recorder and leading.recorder.done.is_set()),
                order,
            )
        finally:
            if leading.recorder is not None:
                leading.recorder.end("too few steps ran in time")
        if leading.recorder is None or leading.recorder.error:
            why = leading.recorder.error if leading.recorder else leading.leader.drop_reason
            raise HandoverError(f"the shadow steps broke off: {why or 'too few steps ran'}")
        leading.recorder.done.wait(MEET_TIMEOUT_S)
        return leading.recorder.sent_bytes

    def _wait(self, is_done: Callable[[], object], order: Prove) -> None:
        while not is_done() and _left_s(order) > 0:
            if self._attempts.broken:  # the recovery waits for this run's end
                raise HandoverError("the job stalled during the shadow steps")
            if self._has_finished():
                raise HandoverError("training has finished")
            time.sleep(_POLL_S)


def _left_s(order: Prove) -> float:
    return command_progress.current().left_s(order.ttl_s) - _REPLY_SHARE * order.ttl_s


def why_no_recovery(attempts: Attempts) -> str:
    """Return why this rank could not go on after a peer's death; "" if it could."""
    return attempts.why_not_enabled or attempts.loop_blocker
