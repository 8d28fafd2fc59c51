"""Frame messages on the node's Unix socket: a 4-byte big-endian length, then msgpack."""

from typing import Any

import msgspec

from gridagent.errors import GridagentError
from gridagent.wire import WIRE_VERSION, FromSession, Message, ToSession

#: Training state is never sent over this socket, so frames stay small.
FRAME_BYTES_MAX = 16 << 20

_encode = msgspec.msgpack.Encoder().encode
_decode_from_session = msgspec.msgpack.Decoder(FromSession).decode
_decode_to_session = msgspec.msgpack.Decoder(ToSession).decode


class WireError(GridagentError):
    """The peer sent an invalid message for this wire version. Close the connection."""


def frame(message: Message) -> bytes:
    """Encode one message as a 4-byte big-endian length followed by msgpack."""
    body = _encode(message)
    if len(body) > FRAME_BYTES_MAX:
        raise WireError(f"a {type(message).__name__} of {len(body)} bytes exceeds the frame limit")
    return len(body).to_bytes(4, "big") + body


class Unframer:
    """Incremental decoder from a byte stream to messages."""

    def __init__(self, *, at_agent: bool, bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._decode: Any = _decode_from_session if at_agent else _decode_to_session
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[Any]:
        """Return the messages that `data` completes. Raises `WireError` on garbage or an oversized frame."""
        self._buffer += data
        messages: list[Any] = []
        while len(self._buffer) >= 4:
            size = int.from_bytes(self._buffer[:4], "big")
            if size > self._bytes_max:
                raise WireError(f"a frame of {size} bytes exceeds {self._bytes_max}")
            if len(self._buffer) < 4 + size:
                break
            body = bytes(self._buffer[4 : 4 + size])
            del self._buffer[: 4 + size]
            try:
                messages.append(self._decode(body))
            except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
                raise WireError(f"not a message of wire version {WIRE_VERSION}: {error}") from None
        return messages
