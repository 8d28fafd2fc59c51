"""Send a rank's start-up recording to a parked spare, through an encrypted channel between the two."""

import threading
import time
from typing import Any

import msgspec

from gridagent import wire
from gridagent.common.local.agent_link import Link
from gridagent.train.collectives.startup import StartupRecording
from gridagent.train.errors import HandoverError
from gridagent.train.transport.channels import Channels

_FRAME_BYTES = 1 << 20


def send(link: Link, recording: StartupRecording, rank: int, args: dict[str, Any]) -> Any:
    """Send the start-up recording to the spare: the source's end of the command `startup`.

    `rank` is this process's rank. If it acts for a dead peer and holds that peer's recording, it sends that
    one.
    """
    request = msgspec.convert(args, wire.Startup)
    source, target = request.members
    if source.rank == rank or not (data := recording.peers.get(source.rank)):
        data = recording.dump()
    channels = _channels(request)
    try:
        channels.call(link, target, "startup", source)
        channel = channels.state(source.rank, request.ttl_s)
        for start in range(0, len(data), _FRAME_BYTES):
            channel.send(data[start : start + _FRAME_BYTES])
        channel.send(b"", last=True)
    finally:
        channels.close()
    return {}


class Receiver:
    """Receives a rank's start-up recording in a parked spare."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._listening: dict[str, Channels] = {}
        self._received: dict[str, bytes] = {}

    def receive(self, args: dict[str, Any]) -> Any:
        """Carry out the command `startup`. Returns once the recording is here."""
        request = msgspec.convert(args, wire.Startup)
        channels = _channels(request)
        data = bytearray()
        last = False
        with self._changed:
            self._listening[request.handover] = channels
            self._changed.notify_all()
        try:
            channel = channels.state(request.members[0].rank, request.ttl_s)
            while not last:
                frame, last = channel.receive_frame()
                data += frame
        finally:
            channels.close()
            self._listening.pop(request.handover, None)
        self._received = {request.handover: bytes(data)}
        return {}

    def meet(self, args: dict[str, Any]) -> Any:
        """Carry out the command `meet`. Raises `HandoverError` if no recording is expected."""
        request = msgspec.convert(args, wire.MeetRequest)
        with self._changed:
            channels = self._changed.wait_for(lambda: self._listening.get(request.handover), timeout=10.0)
        if channels is None:
            raise HandoverError(f"this spare expects no recording for handover {request.handover}")
        return wire.plain(channels.meet(request))

    def take(self, handover: str) -> bytes:
        """Return the recording for this handover, or b"", and forget what was received.

        A recording left by an aborted run, which may be another job's, is dropped.
        """
        received = self._received
        self._received = {}
        return received.get(handover, b"")


def _channels(order: wire.Startup) -> Channels:
    return Channels(order.handover, order.members, time.monotonic() + order.ttl_s)
