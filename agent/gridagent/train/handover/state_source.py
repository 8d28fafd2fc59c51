"""Both ends of a moving rank's state transfer, for each value of `wire.Member.state_from`.

""          all state is streamed, by the rank itself or by the adopter of an absent rank
"shadow"    the target is a hot standby. It has the state of a live rank, and the last slots of a dead one
"snapshot"  the target loads it from a file

In a stalled job, and in a rollback, all other ranks load their slot or snapshot of the same step too.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from gridagent import wire
from gridagent.common.host.memory import MemoryClaim
from gridagent.train.data import preview
from gridagent.train.errors import HandoverError
from gridagent.train.handover.parts import SessionParts
from gridagent.train.rank.exit import requeue
from gridagent.train.rank.inventory import RankState, StateEntry, StateError, digests
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rank.saved_files import LostSteps
from gridagent.train.state.shares import SHARES, unpack_shares
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.shrink import StoredStates, adopters_in
from gridagent.train.transport import partial, splitting
from gridagent.train.transport.channels import Channels
from gridagent.train.transport.fault_injection import Damage
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.partial import Head
from gridagent.train.transport.pieces import TransferError
from gridagent.train.transport.transfer import TransferReport, receive_state, send_state
from gridagent.train.variables.variables import Sent, describe


class StateSource:
    """Sends or receives the state of the ranks that one handover moves.

    It is created at the join. `offer`, `prepare` and `put_together` run in the joining thread, before the
    pause. `send`, `receive` and `roll_back` run in the training thread.

    Its methods raise `StateError`, `TransferError` and `ChannelError`.
    """

    def __init__(self, parts: SessionParts, order: wire.HandoverJoin, damage: Damage) -> None:
        runtime = parts.runtime
        self._parts = parts
        self._runtime = runtime
        self._damage = damage
        self._sources = {member.rank: member for member in order.members if member.role == "source"}
        self._adopted = {rank for rank, by in adopters_in(order.members).items() if by == runtime.rank}
        self._stalled = order.standing
        self._planned_transport = order.transport
        self._ttl_s = order.ttl_s
        self.found = wire.Joined()  #: the result of checking a target's loaders against its source's
        _check_stall(runtime, parts.attempts, order)
        follower = parts.standbys.follower
        if follower and (order.standing or self._sources[runtime.rank].state_from != "shadow"):
            follower.stop()
        #: The slot or snapshot to go back to, if any. It is read and verified before the pause.
        self._snapshot: tuple[Head, dict[str, StateEntry]] | None = None
        if back_to := order.back_to:
            self._snapshot = (follower and follower.slot(back_to)) or parts.snapshots.load(back_to)
        self._dead_state = parts.snapshots.load(order.adopts_from)[1] if order.adopts_from else None
        survivors = {member.session for member in order.members if member.role == "survivor"}
        #: This process is the standby of a dead rank, and may hold the only copy of its state.
        self.may_hold_only_copy = follower is not None and self._sources[runtime.rank].session in survivors

    @property
    def stored(self) -> StoredStates:
        """What this process has loaded, and not installed yet."""
        return StoredStates(self._snapshot[1] if self._snapshot else None, self._dead_state)

    def offer(self, channels: Channels, rank: int) -> None:
        """As source, open the transport and send a rank's loader preview. In the joining thread."""
        if not self._sources[rank].state_from:
            channel = channels.state(rank, self._ttl_s)
            channels.open_transport(rank, self._planned_transport, self._runtime.registry, sends=True)
            preview.offer(channel, self._parts.feeds, lambda more: self._preview(rank, more))

    def prepare(self, channels: Channels) -> None:
        """As target, open the transport, and position and check the loaders. In the joining thread."""
        runtime = self._runtime
        if not self._sources[runtime.rank].state_from:
            channel = channels.state(runtime.rank, self._ttl_s)
            channels.open_transport(runtime.rank, self._planned_transport, runtime.registry, sends=False)
            self.found = preview.follow(channel, self._parts.standbys.check_loaders)
        elif snapshot := self._snapshot:
            runtime.at_boundary(lambda: self._parts.feeds.follow(snapshot[1]), preview.SKIP_S)
            self.found = self._parts.feeds.findings()
        else:
            first = self._parts.standbys.found
            now = self._parts.feeds.findings()
            pairs = zip(*map(msgspec.structs.astuple, (first, now)), strict=True)
            self.found = wire.Joined(*(list(dict.fromkeys([*earlier, *later])) for earlier, later in pairs))

    def put_together(self, world: Any, secret: bytes, timeout_s: float) -> None:
        """Complete the snapshot; if it is split, over the next world group. In the joining thread."""
        if self._snapshot is None:
            return
        head, entries = self._snapshot
        if head.sharers:
            others = max(map(len, head.sharers.values())) - 1
            rest_bytes = head.rest_bytes or others * sum(entry.nbytes for entry in entries.values())
            MemoryClaim(rest_bytes, "the rest of the snapshot")
            entries = splitting.put_together(head, entries, world, secret, timeout_s)
        # A target compares SHA-256 digests of its whole state with what it has installed.
        if not self._runtime.is_owner and (head.sharers or head.hash != "sha256" or not head.digests):
            head = msgspec.structs.replace(head, digests=digests(list(entries.values())), hash="sha256")
        self._snapshot = head, entries

    def _preview(self, rank: int, with_variables: bool) -> preview.Preview:
        if rank == self._runtime.rank:
            return preview.rank_preview(self._runtime, self._parts.feeds, with_variables=with_variables)
        return preview.Preview(
            self._parts.sharing.positions(rank), variables=Sent() if with_variables else None
        )

    def send(self, transport: Transport, rank: int, boundary: int) -> TransferReport:
        """As source, send the state of our own rank or of a dead one."""
        runtime = self._runtime
        channel = transport.channel
        if not self._sources[rank].state_from:
            entries, rng_entries = self._state(rank)
            report = send_state(transport, entries, rng_entries, self._damage)
            report.missed = list(map(describe, runtime.state.variables.stuck))
            return report
        partial.send(channel, Head("boundary"))
        reply = partial.receive(channel)
        if reply.digests:
            # A stored state is known only by the digests of the process that has loaded it.
            leader = self._parts.standbys.leader if self._snapshot is None else None
            proof, measured = (leader.last_header, leader.measured()) if leader else (reply, None)
            return TransferReport(proof.digests, 0, key_id=channel.key_id, transferred=measured)
        entries, _ = self._state(rank)
        sums = partial.checksums(entries, boundary)
        head = Head("rest", kept=[name for name in sums if sums[name] == reply.sums.get(name)])
        kept = set(head.kept)
        sent_bytes = partial.send_over(
            transport, head, [entry for entry in entries if entry.name not in kept]
        )
        return TransferReport(partial.digests_from_sums(entries, sums), sent_bytes, key_id=channel.key_id)

    def receive(self, transport: Transport, boundary: int) -> TransferReport:
        """As target, receive the state. Afterwards this process is the rank."""
        runtime = self._runtime
        channel = transport.channel
        runtime.written_files.loaded(None)
        lost: LostSteps | None = None
        if not self._sources[runtime.rank].state_from:
            report = receive_state(transport, runtime.state, self._parts.feeds.reopen, self._damage)
        else:
            partial.receive(channel)  # the source has reached the boundary
            if self._snapshot:
                head, loaded = self._snapshot
                partial.send(channel, Head("whole", digests=head.digests))
                parts = _copy_snapshot(loaded, runtime.state)
                lost = LostSteps(head.t_unix_s, boundary)
                runtime.written_files.loaded(loaded, head.t_unix_s)
                boundary = head.step
                report = TransferReport(digests(list(parts.values())), 0, key_id=channel.key_id)
            else:
                parts, report = self._state_from_standby(transport, boundary)
            partial.install(runtime.state, parts, self._parts.feeds.reopen)
            self._snapshot = None
        if (differs := self._parts.feeds.findings().differs) and not (self._stalled or self.found.differs):
            raise TransferError(differs)
        if lost:
            runtime.saved_files.repeat(lost)
        runtime.take_over(boundary)
        report.missed = list(map(describe, runtime.state.variables.missed))
        return report

    def roll_back(self) -> None:
        """As survivor, go back to the snapshot. Irreversible, so call it once the new generation runs."""
        if self._snapshot is None:
            return
        runtime = self._runtime
        head, loaded = self._snapshot
        self._snapshot = self._dead_state = None
        if self._parts.attempts.is_held:  # it has not left that boundary
            return
        if not self._stalled:  # after a fault, the repeated steps write the same files again
            runtime.saved_files.put_aside_after(head.step)
        runtime.saved_files.repeat(LostSteps(head.t_unix_s, runtime.step))
        runtime.written_files.loaded(loaded, head.t_unix_s)
        try:
            self._parts.saver.wait_for_staging()
            self._parts.snapshots.wait_for_host_copy()
            self._parts.attempts.abandon()
            self._parts.feeds.rehearse_now()
            parts = _copy_snapshot(loaded, runtime.state)
            partial.install(runtime.state, parts, self._parts.feeds.reopen)
        except Exception as error:  # from the script's own load_state_dict
            requeue(runtime, f"cannot roll back to step {head.step}: {error}")
        runtime.take_over(head.step)
        if self._parts.standbys.leader:
            self._parts.standbys.step_ended()

    def _state_from_standby(
        self, transport: Transport, boundary: int
    ) -> tuple[dict[str, StateEntry], TransferReport]:
        follower = self._parts.standbys.follower
        if follower is None:
            raise StateError("this spare has not followed any rank")
        follower.stop()
        channel = transport.channel
        carried = follower.transport.describe()
        # A standby gets newly adopted shares only at the end of the next step.
        shares = unpack_shares(follower.parts[SHARES].data if SHARES in follower.parts else None)
        if follower.has_state_at(boundary) and self._adopted <= shares.keys():
            partial.send(channel, Head("whole", digests=follower.last_header.digests))
            proof = partial.digests_from_sums(follower.parts.values(), follower.sums)
            return follower.parts, TransferReport(proof, 0, key_id=channel.key_id, transferred=carried)
        live = partial.residents(self._runtime.state)
        sums = partial.checksums(live.values(), boundary)
        partial.send(channel, Head("behind", sums=sums))
        head = partial.receive(channel)
        received = partial.receive_into(transport, head, live)
        parts = {name: live[name] for name in head.kept} | received
        proof = partial.digests_from_sums(
            parts.values(), sums | partial.checksums(received.values(), boundary)
        )
        partial.check_fit(parts, live)
        nbytes = sum(entry.nbytes for entry in received.values())
        return parts, TransferReport(proof, nbytes, key_id=channel.key_id, transferred=carried)

    def _state(self, rank: int) -> tuple[list[StateEntry], Callable[[], list[StateEntry]]]:
        state = self._runtime.state
        if rank != self._runtime.rank:
            return self._parts.sharing.state_of(rank)
        state.variables.look_closely()
        fingerprint = state.fingerprint_entries()  # first: reading a loader may draw numbers
        return [*fingerprint, *state.inventory(variables=True)], state.rng_entries


def _copy_snapshot(loaded: dict[str, StateEntry], state: RankState) -> dict[str, StateEntry]:
    """Copy a snapshot's tensors into the live ones. Raises `TransferError` if it is of another model."""
    state.fit_buffers(loaded)
    live = partial.residents(state)
    partial.check_model(loaded, live)
    return partial.copy_into_live(loaded, live)


def _check_stall(runtime: Runtime, attempts: Attempts, order: wire.HandoverJoin) -> None:
    """Raise `HandoverError` if this rank of a stalled job could not go on with the others."""
    if not order.standing or order.me.role == "target":
        return
    if not (attempts.is_aborted or runtime.mailbox.blocked):
        raise HandoverError(f"rank {runtime.rank} is not blocked: nothing to recover")
    if order.back_to is None:
        raise HandoverError(f"rank {runtime.rank} can only go back to a slot or a snapshot")
    if attempts.is_held and order.back_to.step != runtime.step:
        raise HandoverError(
            f"rank {runtime.rank} is blocked in a collective before step {runtime.step}, and cannot go back"
            f" to step {order.back_to.step} from there: requeue the job"
        )
