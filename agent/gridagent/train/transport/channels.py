"""A process's encrypted channels in one handover: the star around the coordinator, and source to target.

Every other member connects to the coordinator, and each source to its target. Keys come from an exchange
(`meet`) that the two nodes' agents relay over mutual TLS.
"""

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from gridagent import wire
from gridagent.common.local.agent_link import Link
from gridagent.common.network.paths import own_addresses
from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.errors import HandoverError
from gridagent.train.transport import transfer_key
from gridagent.train.transport.encrypted import ChannelError, EncryptedSocket, KeyPair, Listener, connect
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.negotiation import open_transport
from gridagent.train.transport.star import Star
from gridagent.train.transport.streams import Streams
from gridagent.wire.parties import COORDINATOR

MEET_TIMEOUT_S = 60.0
_RETRY_S = 0.01


class Channels:
    """Opens and holds this process's encrypted channels in one handover.

    A *party* is a member's address, such as "source:3". Star channels carry the protocol's messages, and
    transfer channels carry a rank's state. One thread accepts connections, and the thread of `Star` reads the
    messages.

    Args:
        handover: The handover's id.
        members: The members that may connect to this process.
        until_s: When to stop accepting connections, on the monotonic clock.
        on_message: Called with the party and the body of each message on a star channel.
        on_lost: Called with the party when its star channel breaks.
    """

    def __init__(
        self,
        handover: str,
        members: Sequence[wire.Member],
        until_s: float,
        on_message: Callable[[str, dict[str, Any]], None] = lambda *_: None,
        on_lost: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._handover = handover
        self._members = {(member.role, member.rank) for member in members}
        self._until_s = until_s
        self._open = True
        #: If not empty, the coordinator sends this secret to each member as the first frame.
        self.store_secret = b""
        self.expects_secret = False  #: this process is a member, and gets `store_secret`
        self._given_up = False
        self._listener: Listener | None = None
        self._exchanged_keys: dict[bytes, str] = {}  #: public key -> purpose and party
        self._star = Star(on_message, on_lost)  #: by party, or `COORDINATOR`
        self._states: dict[int, EncryptedSocket] = {}  #: by rank: a donor replica may act for several
        self._transports: dict[int, Transport] = {}  #: by rank, over the channels in `_states`
        self._changed = threading.Condition()

    def listen(self) -> Listener:
        """Start accepting peers that have exchanged keys. Idempotent."""
        with self._changed:
            if self._listener is None:
                host, *further = own_addresses()
                self._listener = Listener(host, self._handover, further)
                threading.Thread(target=self._accept, name="gridagent-accept", daemon=True).start()
            return self._listener

    def meet(self, request: wire.MeetRequest) -> wire.MeetReply:
        """Answer a member's key exchange. Raises `HandoverError` if it is not part of this handover."""
        party = f"{request.role}:{request.rank}"
        known = (request.role, request.rank) in self._members
        if not known or request.purpose not in ("star", "state", "shadow", "proof", "startup"):
            raise HandoverError(f"{party} is not a member of handover {self._handover}")
        listener = self.listen()
        self._exchanged_keys[request.public_key] = f"{request.purpose} {party}"
        public = listener.meet(request.public_key, request.purpose, transfer_key.key_for(self._handover))
        # The star gets no further addresses. It carries no state, and it is of no use once the first address
        # fails, because the job's groups use that address.
        further = [] if request.purpose == "star" else listener.addresses
        return wire.MeetReply(
            public_key=public, host=listener.host, port=listener.port, addresses=further, mptcp=listener.mptcp
        )

    def call(
        self, link: Link, peer: wire.Member, purpose: str, me: wire.Member, name: str = COORDINATOR
    ) -> None:
        """Exchange keys with `peer` through the agents, and connect to it.

        Args:
            link: The connection to this node's agent.
            peer: The member to connect to.
            purpose: "star" for the protocol's messages. Any other purpose opens a transfer channel.
            me: The member for which this process connects. That may be a dead source.
            name: Identifies one of several channels to the coordinator in `on_message`, `on_lost` and `send`.

        Raises `LinkError` and `ChannelError`.
        """
        pair = KeyPair()
        request = wire.MeetRequest(
            handover=self._handover,
            role=me.role,
            rank=me.rank,
            purpose=purpose,
            to_session=peer.session,
            public_key=pair.public,
        )
        timeout_s = max(MEET_TIMEOUT_S, self._until_s - time.monotonic())  # the agent has a shorter deadline
        answer = link.request("meet", {"url": peer.url, "node": peer.node, **wire.plain(request)}, timeout_s)
        reply = msgspec.convert(answer, wire.MeetReply)
        channel = connect(
            reply.host,
            reply.port,
            pair,
            reply.public_key,
            self._handover,
            purpose,
            reply.addresses,
            try_mptcp=reply.mptcp,
        )
        if purpose == "star" and self.expects_secret:
            channel.settimeout(MEET_TIMEOUT_S)
            self.store_secret = bytes(channel.receive())
            channel.settimeout(None)
        self._add(purpose, name if purpose == "star" else f"{me.role}:{me.rank}", channel)

    def wait_star(self, count: int, timeout_s: float) -> int:
        """Wait until `count` members have connected, and return how many have."""
        return self._star.wait(count, timeout_s)

    def state(self, rank: int, timeout_s: float) -> EncryptedSocket:
        """Return the channel between source and target, waiting up to `timeout_s`. Raises `ChannelError`."""
        with self._changed:
            self._changed.wait_for(lambda: rank in self._states or self._given_up, timeout=timeout_s)
            if rank not in self._states:
                raise ChannelError("the other end of the transfer never connected")
            self._states[rank].settimeout(timeout_s)
            return self._states[rank]

    def open_transport(self, rank: int, planned: str, registry: GroupRegistry, *, sends: bool) -> Transport:
        """Open the planned transport over the `state` channel, as the peer does. Raises `ChannelError`."""
        transport = self._transports[rank] = open_transport(
            self._states[rank], planned, registry, sends=sends
        )
        if self._given_up:  # given up while it was opening, so `close` may have missed it
            transport.close()
        return transport

    def transport(self, rank: int, timeout_s: float) -> Transport:
        """Like `state`, but return the transport: the channel alone, unless another was opened."""
        return self._transports.setdefault(rank, Streams(self.state(rank, timeout_s)))

    def moved_bytes(self, rank: int) -> int:
        """Return how many bytes of a rank's state this end has sent or received."""
        return transport.moved_bytes if (transport := self._transports.get(rank)) else 0

    def send(self, party: str, body: dict[str, Any]) -> None:
        """Send to a party if it is connected; a member sends to the coordinator. Raises `ChannelError`."""
        self._star.send(party, body)

    def close_state(self) -> None:
        """Close the transfer channels, so that the other end notices at once."""
        for transport in list(self._transports.values()):
            transport.close()
        for channel in list(self._states.values()):
            channel.close()

    def stop_listening(self) -> None:
        """Stop accepting connections."""
        self._open = False
        if self._listener is not None:
            self._listener.close()

    def give_up(self) -> None:
        """Stop waiting for the other end of a transfer."""
        with self._changed:
            self._given_up = True
            self._changed.notify_all()

    def close(self) -> None:
        self.give_up()
        self.stop_listening()
        self._star.close()
        self.close_state()

    def _accept(self) -> None:
        assert self._listener is not None
        while self._open and time.monotonic() < self._until_s:
            try:
                key, channel = self._listener.accept(1.0)
            except ChannelError:
                time.sleep(_RETRY_S)  # without file descriptors, the loop would spin beside training
                continue
            purpose, _, party = self._exchanged_keys.pop(key).partition(" ")
            if purpose == "star" and self.store_secret and not self.expects_secret:
                with suppress(ChannelError):  # the star reports the loss
                    channel.send(self.store_secret)
            self._add(purpose, party, channel)

    def _add(self, purpose: str, party: str, channel: EncryptedSocket) -> None:
        if purpose == "star":
            self._star.add(party, channel)
            return
        if purpose in ("shadow", "proof"):
            channel.use_lane("replication")
        if purpose == "state":
            transfer_key.forget(self._handover)
        with self._changed:
            self._states[int(party.partition(":")[2])] = channel
            self._changed.notify_all()
