"""Set up a hot standby: a rank (the leader) and a warm spare (the follower) connect."""

import functools
import threading
import time
from typing import Any

import msgspec

from gridagent import wire
from gridagent.common.local import command_progress
from gridagent.train.common import device
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.data import preview
from gridagent.train.data.feeds import Feeds
from gridagent.train.errors import HandoverError
from gridagent.train.rank.runtime import Runtime
from gridagent.train.replication.follower import Follower
from gridagent.train.replication.leader import Leader
from gridagent.train.slots.taking import Slots
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.eligibility import wrapper_optimizer
from gridagent.train.transport.channels import MEET_TIMEOUT_S, Channels
from gridagent.train.transport.interface import Transport

_POLL_S = 0.1
#: The wait for a standby's cost per step lasts at most as long as its first copy took, or this.
_MEASURE_S = 1.0


class Standbys:
    """This process's side of a hot standby: it leads at most one spare, or follows one rank.

    `leader` is set in a rank that has a standby, and `follower` in a spare that is one. `begin` and `meet`
    handle the agent's commands, and `step_ended` runs in the training thread.
    """

    def __init__(self, runtime: Runtime, feeds: Feeds, attempts: Attempts, slots: Slots) -> None:
        self.leader: Leader | None = None
        self.follower: Follower | None = None
        #: Sessions of the standbys that this rank has dropped. A frozen standby cannot report that itself.
        self.dropped_sessions: list[str] = []
        self.lost_paths: list[str] = []  #: the network paths to the standby that failed at some time
        self.found = wire.Joined()  #: the result of checking this standby's loaders against its rank's
        self._standby_session = ""
        self._runtime = runtime
        self._feeds = feeds
        self._attempts = attempts
        self._slots = slots
        self.stays = False  #: the standby of `leader` is to take over if this rank dies
        self._channels: Channels | None = None
        self._expecting_leader = threading.Event()
        self.guard = ErrorBoundary("hot standby", lambda _why: self._drop())

    def begin(self, args: dict[str, Any]) -> Any:
        """Handle the command `shadow` at either end; block until the standby is hot.

        Raises `HandoverError`.
        """
        request = msgspec.convert(args, wire.Shadow)
        source, target = request.members
        until_s = time.monotonic() + request.ttl_s
        command = command_progress.current()
        channels = Channels(request.handover, request.members, until_s)
        command.watch(lambda: command_progress.moved(channels.moved_bytes(source.rank)))
        if self._runtime.identity.session_id == target.session:
            return wire.plain(self._follow(request, channels))
        channels.call(self._runtime.agent, target, "shadow", source)
        channel = channels.state(source.rank, MEET_TIMEOUT_S)
        try:
            feeds = self._feeds
            transport = channels.open_transport(
                source.rank, request.transport, self._runtime.registry, sends=True
            )
            read = functools.partial(preview.rank_preview, self._runtime, feeds)
            if differs := preview.offer(channel, feeds, lambda more: read(with_variables=more)):
                raise HandoverError(f"{'; '.join(differs)}. A new plan will report this and can be applied")
            leader: Leader = self._runtime.at_boundary(
                lambda: self._lead(transport, target.session, stays=request.standby), request.ttl_s
            )
            began_s = time.monotonic()
            while not leader.settled.wait(_POLL_S) and command.left_s(request.ttl_s) > 0:
                if self._attempts.broken:  # the recovery waits for this run's end
                    raise HandoverError("the job stalled before the hot standby was in sync")
            if not leader.settled.is_set() or leader.drop_reason:
                raise HandoverError(
                    f"the hot standby did not sync: {leader.drop_reason or 'too few steps ran'}"
                )
        except Exception:
            channels.close_state()
            raise
        if request.standby:  # a swap reports the cost with its cutover
            now_s = time.monotonic()
            wait_s = min(max(_MEASURE_S, now_s - began_s), command.left_s(request.ttl_s) / 2)
            self._await_measurement(leader, now_s + wait_s)
        return wire.plain(leader.measured())

    def _await_measurement(self, leader: Leader, until_s: float) -> None:
        while time.monotonic() < until_s and not (self._attempts.broken or leader.drop_reason):
            if leader.timed.wait(_POLL_S):
                return

    def meet(self, request: wire.MeetRequest) -> wire.MeetReply:
        """Answer the rank's key exchange. Raises `HandoverError`."""
        if not self._expecting_leader.wait(MEET_TIMEOUT_S) or self._channels is None:
            raise HandoverError("this process was not asked to follow a rank")
        return self._channels.meet(request)

    def step_ended(self) -> None:
        """Pass the end of a step on to the standby. Runs in the training thread."""
        assert self.leader is not None
        self.leader.step_ended()
        if self.leader.drop_reason:
            self._drop()
        elif (lost := self.leader.measured().lost_paths) != self.lost_paths:
            self.lost_paths = lost
            self._runtime.send_hello()

    def close(self) -> None:
        """Stop leading the standby, if there is one."""
        if (leader := self.leader) is not None:
            self.leader = None
            self.stays = False
            self.lost_paths = []
            leader.close()

    def _drop(self) -> None:
        self.dropped_sessions.append(self._standby_session)
        try:
            self.close()
        finally:
            self._runtime.send_hello()

    def _lead(self, transport: Transport, spare: str, *, stays: bool) -> Leader:
        if self.leader is not None:
            raise HandoverError(f"rank {self._runtime.rank} already has a hot standby")
        if hidden := wrapper_optimizer(self._runtime.state):
            raise HandoverError(f"{hidden} is a wrapper around another optimizer: register the inner one")
        if stays and self._slots.why_not:
            raise HandoverError(f"a standby needs slots, and the rank has none: {self._slots.why_not}")
        slot_split = self._slots.split_of_each_step if stays else None
        self.leader = Leader(self._runtime, transport, lambda: self._attempts.broken, slot_split)
        self.stays = stays
        self._standby_session = spare
        return self.leader

    def _follow(self, order: wire.Shadow, channels: Channels) -> wire.Following:
        runtime = self._runtime
        source = order.members[0]
        if runtime.is_owner or self._channels is not None:
            raise HandoverError("this process already holds or follows a rank")
        self._channels = channels
        self._expecting_leader.set()
        status = wire.Following(
            handover=order.handover,
            job=runtime.job,
            rank=source.rank,
            leader=source.session,
            standby=order.standby,
        )
        try:
            channel = channels.state(source.rank, MEET_TIMEOUT_S)
            transport = channels.open_transport(source.rank, order.transport, runtime.registry, sends=False)
            self.found = preview.follow(channel, self.check_loaders)
            runtime.at_boundary(device.synchronize)  # the follower's thread has another stream
            self.follower = Follower(runtime, self._feeds, transport, status)
        except Exception:
            channels.close_state()
            raise
        finally:
            channels.stop_listening()
        self.follower.start()
        command_progress.current().wait(self.follower.settled, order.ttl_s)
        if (status := self.follower.status).state != "hot":
            raise HandoverError(f"the hot standby did not sync: {status.why or 'too few steps ran'}")
        return status

    def check_loaders(self, offered: preview.Preview) -> wire.Joined:
        """Run `Feeds.check` in the training thread of a warm spare."""

        def check() -> wire.Joined:
            self._runtime.step = min(
                (probe.step for probe in offered.probes.values()), default=self._runtime.step
            )
            if offered.variables is not None:
                self._runtime.state.variables.load(offered.variables, {})
            return self._feeds.check(offered.positions, offered.probes)

        found: wire.Joined = self._runtime.at_boundary(check, preview.SKIP_S)
        return found
