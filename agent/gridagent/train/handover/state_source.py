"""Both ends of a moving rank's state transfer, for each value of `wire.Member.state_from`.

""          all state is streamed, by the rank itself or by the donor replica of a dead rank
"shadow"    the target is a hot standby and has the state. If the rank died between its vote and the end of
            its step, the target applies that step and gets the remaining small state from the donor replica
"snapshot"  the target loads it from a file, as does every other rank: all go back to that step
"""

import time
from collections.abc import Callable
from typing import Any

import msgspec

from gridagent import wire
from gridagent.common.host.memory import MemoryClaim
from gridagent.common.local.environment import hold_s
from gridagent.train.data import preview
from gridagent.train.errors import HandoverError
from gridagent.train.handover.parts import SessionParts
from gridagent.train.rank.exit import requeue
from gridagent.train.rank.inventory import RankState, StateEntry, StateError, digests
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rank.saved_files import LostSteps
from gridagent.train.replication.reconstruct import own_state, rebuild_peer_state
from gridagent.train.state.fingerprint import BEGUN
from gridagent.train.state.shares import SHARES, unpack_shares
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.shrink import adopters_in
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
        _check_between(runtime, parts.attempts, order)
        #: The snapshot to go back to, if any. It is read and verified before the pause.
        self._snapshot = self._parts.snapshots.load(order.back_to) if order.back_to else None
        follower = self._parts.standbys.follower
        survivors = {member.session for member in order.members if member.role == "survivor"}
        #: This process is the standby of a dead rank, and may hold the only copy of its state.
        self.may_hold_only_copy = follower is not None and self._sources[runtime.rank].session in survivors
        if follower and (order.standing or self._sources[runtime.rank].state_from != "shadow"):
            follower.stop()

    def offer(self, channels: Channels, rank: int, boundary: int) -> None:
        """As source, open the transport and send a rank's loader preview. In the joining thread."""
        if not self._sources[rank].state_from:
            channel = channels.state(rank, self._ttl_s)
            channels.open_transport(rank, self._planned_transport, self._runtime.registry, sends=True)
            preview.offer(channel, self._parts.feeds, lambda more: self._preview(rank, boundary, more))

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

    def _preview(self, rank: int, boundary: int, with_variables: bool) -> preview.Preview:
        runtime = self._runtime
        buddy = self._parts.attempts.buddy_exchange.store
        if rank == runtime.rank and not self._stalled:
            return preview.rank_preview(runtime, self._parts.feeds, with_variables=with_variables)
        found = preview.Preview(last=True)
        variables = Sent()
        if rank in runtime.absent:
            found = preview.Preview(self._parts.sharing.positions(rank))
        elif buddy and rank == runtime.rank and buddy.ended:
            found = preview.Preview(buddy.ended.loaders, last=True)
            variables = runtime.state.variables.send(buddy.ended.variables) if with_variables else variables
        elif buddy and rank != runtime.rank and (peer := buddy.peer_states.get(boundary)):
            found = preview.Preview(peer.buddy_state.loaders, buddy.probes(boundary), last=True)
            variables = peer.buddy_state.variables
        return msgspec.structs.replace(found, variables=variables) if with_variables else found

    def send(self, transport: Transport, rank: int, boundary: int) -> TransferReport:
        """As source, send the state of our own rank or of a dead one."""
        runtime = self._runtime
        channel = transport.channel
        if not self._sources[rank].state_from:
            entries, rng_entries = self._state(rank, boundary)
            report = send_state(transport, entries, rng_entries, self._damage)
            report.missed = list(map(describe, runtime.state.variables.stuck))
            return report
        partial.send(channel, Head("boundary"))
        reply = partial.receive(channel)
        if reply.digests:
            # A dead rank's state is known only by the digests that it sent to its standby or its snapshot.
            leader = self._parts.standbys.leader if rank == runtime.rank else None
            proof, measured = (leader.last_header, leader.measured()) if leader else (reply, None)
            return TransferReport(proof.digests, 0, key_id=channel.key_id, transferred=measured)
        entries, _ = self._state(rank, boundary)
        sums = partial.checksums(entries, boundary)
        if rank != runtime.rank and self._parts.attempts.buddy_exchange.sharded:
            if reply.kind != "tail":
                raise StateError(
                    f"rank {rank} has no replica, and its hot standby has not reached step {boundary}"
                )
            # Our shard differs from the dead rank's, so only the small state is compared.
            entries = [entry for entry in entries if not partial.is_trained(entry)]
            head = Head("rest", about="small")
        else:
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
        # A dead process may have run the code after its last step, or a part of it.
        lost = LostSteps(time.time() - hold_s(), boundary - 1) if self._stalled else None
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
        mark = self._sources[runtime.rank].mark
        runtime.repeats_effects = mark.startswith(f"{boundary} ") and mark.endswith(BEGUN)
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
        self._snapshot = None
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
        # A standby gets newly adopted shares only at the end of the next step. Until then the buddy has them.
        shares = unpack_shares(follower.parts[SHARES].data if SHARES in follower.parts else None)
        if follower.has_state_at(boundary) and self._adopted <= shares.keys():
            partial.send(channel, Head("whole", digests=follower.last_header.digests))
            proof = partial.digests_from_sums(follower.parts.values(), follower.sums)
            return follower.parts, TransferReport(proof, 0, key_id=channel.key_id, transferred=carried)
        tail = follower.catch_up(boundary)
        live = partial.residents(self._runtime.state)
        sums = partial.checksums(live.values(), boundary)
        partial.send(channel, Head("tail" if tail else "behind", sums=sums))
        head = partial.receive(channel)
        received = partial.receive_into(transport, head, live)
        parts = {name: live[name] for name in head.kept} | received
        proof = partial.digests_from_sums(
            parts.values(), sums | partial.checksums(received.values(), boundary)
        )
        if head.about == "small":
            parts |= {name: entry for name, entry in live.items() if partial.is_trained(entry)}
        partial.check_fit(parts, live)
        nbytes = sum(entry.nbytes for entry in received.values())
        return parts, TransferReport(proof, nbytes, key_id=channel.key_id, transferred=carried)

    def _state(self, rank: int, boundary: int) -> tuple[list[StateEntry], Callable[[], list[StateEntry]]]:
        runtime = self._runtime
        source = self._sources[rank]
        if rank == runtime.rank:
            if self._parts.attempts.is_aborted:
                return own_state(runtime, self._parts.attempts, boundary)
            runtime.state.variables.look_closely()
            fingerprint = runtime.state.fingerprint_entries()  # first: reading a loader may draw numbers
            return [*fingerprint, *runtime.state.inventory(variables=True)], runtime.state.rng_entries
        if rank in runtime.absent:
            return self._parts.sharing.state_of(rank)
        memory = self._parts.attempts.buddy_exchange
        if rank != memory.peer_rank or (memory.sharded and not source.state_from):
            raise StateError(
                f"rank {runtime.rank} does not have the state of rank {rank} before step {boundary}"
            )
        return rebuild_peer_state(runtime, self._parts.attempts, boundary, source.mark)


def _copy_snapshot(loaded: dict[str, StateEntry], state: RankState) -> dict[str, StateEntry]:
    """Copy a snapshot's tensors into the live ones. Raises `TransferError` if it is of another model."""
    state.fit_buffers(loaded)
    live = partial.residents(state)
    partial.check_model(loaded, live)
    return partial.copy_into_live(loaded, live)


def _check_between(runtime: Runtime, attempts: Attempts, order: wire.HandoverJoin) -> None:
    """Raise `HandoverError` if this rank could not repeat the code between two steps with the others."""
    if order.back_to and attempts.blocked_between and not attempts.adapter_repeats_step:
        raise HandoverError(
            f"rank {runtime.rank} is blocked in a collective between two steps and cannot roll back"
            " to a snapshot from there: requeue the job"
        )
    if order.standing and not order.back_to and attempts.is_aborted and attempts.must_go_back:
        raise HandoverError(f"rank {runtime.rank} can only go back to a snapshot: {attempts.must_go_back}")
    new_process = any(member.role == "target" for member in order.members)
    if order.standing and new_process and not order.back_to and (why := attempts.unrepeatable_collectives()):
        raise HandoverError(f"on rank {runtime.rank} {why}")
