"""The channels between the coordinator and its members. One thread reads them all."""

import selectors
import socket
import threading
from collections.abc import Callable
from typing import Any

import msgspec

from gridagent.train.transport.encrypted import ChannelError, EncryptedSocket

_decode = msgspec.msgpack.Decoder(dict[str, Any]).decode


class Star:
    """Holds the channels between the coordinator and its members, and reads them in one thread.

    A peer that stops in the middle of a message delays no other.

    Args:
        on_message: Called with the party and the body of each message. Must not block.
        on_lost: Called with the party when its channel ends. Must not block.
    """

    def __init__(
        self, on_message: Callable[[str, dict[str, Any]], None], on_lost: Callable[[str], None]
    ) -> None:
        self._on_message = on_message
        self._on_lost = on_lost
        self._channels: dict[str, EncryptedSocket] = {}
        self._selector: selectors.BaseSelector | None = None
        self._waker: socket.socket | None = None
        self._closed = False
        self._changed = threading.Condition()

    def add(self, party: str, channel: EncryptedSocket) -> None:
        """Start reading a party's channel."""
        with self._changed:
            if self._closed:
                channel.close()
                return
            if self._selector is None:
                self._selector = selectors.DefaultSelector()
                self._waker, woken = socket.socketpair()
                self._selector.register(woken, selectors.EVENT_READ)
                arguments = (self._selector, woken)
                threading.Thread(target=self._run, args=arguments, name="gridagent-star", daemon=True).start()
            self._channels[party] = channel
            self._selector.register(channel.fileno(), selectors.EVENT_READ, (party, channel))
            self._changed.notify_all()

    def wait(self, count: int, timeout_s: float) -> int:
        """Wait until `count` parties have connected, and return how many have."""
        with self._changed:
            self._changed.wait_for(lambda: len(self._channels) >= count, timeout=timeout_s)
            return len(self._channels)

    def send(self, party: str, body: dict[str, Any]) -> None:
        """Send to a party if it has connected. Raises `ChannelError`."""
        if (channel := self._channels.get(party)) is not None:
            channel.send_value(body)

    def close(self) -> None:
        """Have the thread close all channels and end. Idempotent."""
        with self._changed:
            if self._waker is not None and not self._closed:
                self._waker.shutdown(socket.SHUT_RDWR)  # a forked child may hold a copy
                self._waker.close()
            self._closed = True

    def _run(self, selector: selectors.BaseSelector, woken: socket.socket) -> None:
        with selector, woken:
            try:
                while not self._closed:
                    for key, _ in selector.select():
                        if key.data and not self._read(*key.data):
                            with self._changed:
                                selector.unregister(key.fd)
                            self._on_lost(key.data[0])
            finally:
                self.close()
                for channel in self._channels.values():
                    channel.close()
                for key in selector.get_map().values():
                    if key.data:
                        self._on_lost(key.data[0])

    def _read(self, party: str, channel: EncryptedSocket) -> bool:
        try:
            for message in channel.receive_ready():
                self._on_message(party, _decode(message))
        except (ChannelError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return False
        return True
