"""The far end of a probe: discard what arrives, and say how it was marked."""

import socket
import struct

from aiohttp import web

from gridagent.errors import Refused
from gridagent.wire.fabric import LOAD_BYTES_MAX, Arrival

#: Linux's level, option that asks for the mark, and option that returns it as a control message.
_OPTIONS = {socket.AF_INET: (socket.IPPROTO_IP, 13, 9), socket.AF_INET6: (socket.IPPROTO_IPV6, 66, 6)}
_CONTROL_MESSAGE = struct.Struct("Niii")


async def absorb(request: web.Request) -> Arrival:
    """Read the body to its end. Raises `Refused` if it is longer than a probe's, or breaks off."""
    sock = request.get_extra_info("socket")
    arrival, size_bytes = Arrival(arrived_dscp(sock) if sock else None), 0
    try:
        async for piece in request.content.iter_any():
            if (size_bytes := size_bytes + len(piece)) > LOAD_BYTES_MAX:
                raise Refused("bad-request", f"a probe sends at most {LOAD_BYTES_MAX} bytes")
    except (ConnectionError, web.RequestPayloadError) as error:
        raise Refused("bad-request", f"the probe broke off: {error}") from None
    return arrival


def arrived_dscp(sock: socket.socket) -> int | None:
    """Return the DSCP that the kernel saw in an accepted connection's handshake, or None."""
    level, ask, read = _OPTIONS[sock.family]
    try:
        sock.setsockopt(level, ask, 1)
        return int(_CONTROL_MESSAGE.unpack_from(sock.getsockopt(level, read, 64))[-1]) >> 2
    except (OSError, struct.error):
        return None
