"""A handover among light members: the real machines, channels and records over TCP, but no training.

The coordinator runs in the calling thread. All members share one more, and reach the boundary at once.
"""

import queue
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gridagent import wire
from gridagent.common.host.open_files import make_room
from gridagent.train.handover import events as ev
from gridagent.train.handover.messages import HandoverResult, Party, Plan, from_wire, to_wire
from gridagent.train.handover.protocol import Coordinator, Member
from gridagent.train.handover.records import RecordFile
from gridagent.train.transport.channels import Channels
from gridagent.train.transport.encrypted import ChannelError, EncryptedSocket, KeyPair, connect
from gridagent.train.transport.star import Star

HANDOVER = "ho-crowd"
MOVED = 8  #: the last ranks: one node's
DEADLINE_S = 120.0
Meet = Callable[[wire.MeetRequest], wire.MeetReply]


class Crowd:
    """The coordinator and all members of one handover."""

    def __init__(self, ranks: int, folder: Path) -> None:
        parties = [Party("survivor" if rank < ranks - MOVED else "source", rank) for rank in range(ranks)]
        parties += [Party("target", rank) for rank in range(ranks - MOVED, ranks)]
        shortage = make_room(2 * len(parties))
        assert not shortage, shortage
        self.plan = Plan(HANDOVER, 0, tuple(parties), DEADLINE_S, DEADLINE_S, DEADLINE_S, 3)
        self.members = {party.id: Member(self.plan, party) for party in parties}  #: the live ones
        self.messages = 0
        self.dies: tuple[str, type] | None = None  #: a party, as it receives this message
        self.damaged = ""  #: a target that restores other state
        self.sockets: dict[str, EncryptedSocket] = {}  #: the members' ends
        self._events: queue.SimpleQueue[ev.CoordinatorEvent] = queue.SimpleQueue()
        self.channels = Channels(
            HANDOVER,
            [wire.Member(party.role, party.rank, "", "", party.id) for party in parties],
            time.monotonic() + DEADLINE_S,
            lambda party, body: self._events.put(ev.Received(from_wire(body), party)),
            lambda party: self._events.put(ev.Lost(party)),
        )
        self._star = Star(self._at_member, lambda _: None)
        self._records = RecordFile(folder, HANDOVER)
        self._unfinished, self._finished = set(self.members), threading.Event()

    def join(self, meet: Meet | None = None, each: Callable[..., Any] = map) -> None:
        """Exchange keys, by default without agents, and connect all members."""

        def call(party: Party) -> None:
            pair = KeyPair()
            request = wire.MeetRequest(HANDOVER, party.role, party.rank, "star", "chair", pair.public)
            reply = (meet or self.channels.meet)(request)
            self.sockets[party.id] = connect(reply.host, reply.port, pair, reply.public_key, HANDOVER, "star")
            self._star.add(party.id, self.sockets[party.id])

        list(each(call, self.plan.members))
        assert self.channels.wait_star(len(self.members), DEADLINE_S) == len(self.members)

    def cut(self) -> HandoverResult:
        """Run the cutover until every live member knows how it ended."""
        coordinator = Coordinator(self.plan)
        self._events.put(ev.Start(10))
        while True:
            event = self._events.get(timeout=DEADLINE_S)
            self.messages += isinstance(event, ev.Received)
            for effect in coordinator.on(event, time.monotonic()):
                match effect:
                    case ev.Send(message, party):
                        self._send(party, to_wire(message))
                    case ev.Record(entry):
                        self._records.append(to_wire(entry))
                        self._events.put(ev.Recorded(entry))
                    case ev.Finished(report):
                        assert self._finished.wait(DEADLINE_S), self._unfinished
                        return report

    def close(self) -> None:
        self.channels.close()
        self._star.close()
        self._records.close()

    def _send(self, party: str, body: dict[str, Any]) -> None:
        self.messages += 1
        try:
            self.channels.send(party, body)
        except ChannelError:
            self._events.put(ev.Lost(party))

    def _at_member(self, party: str, body: dict[str, Any]) -> None:
        message = from_wire(body)
        if self.dies == (party, type(message)):
            del self.members[party]
            self.sockets[party]._sock.shutdown(socket.SHUT_RDWR)
        if member := self.members.get(party):
            self._feed(member, ev.Received(message))
        if member is None or member.phase >= ev.Phase.RUNNING:
            self._unfinished.discard(party)
        if not self._unfinished:
            self._finished.set()

    def _feed(self, member: Member, event: ev.MemberEvent) -> None:
        for effect in member.on(event, time.monotonic()):
            match effect:
                case ev.Send(message):
                    self._star.send(member.me.id, to_wire(message))
                case ev.StopAt(boundary):
                    self._feed(member, ev.ReachedBoundary(boundary))
                case ev.StartCapture():
                    self._feed(member, ev.CaptureDone("state"))
                case ev.StartRestore():
                    self._feed(member, ev.RestoreDone("other" if member.me.id == self.damaged else "state"))
                case ev.StartGather():
                    self._feed(member, ev.GatherDone())
