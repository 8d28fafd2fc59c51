"""Does another machine answer from here? And how soon?"""

import asyncio
import errno
import socket
import struct
import time

from gridagent.errors import Refused

#: Long enough for TCP to send its first packet a second time (after 1 s, RFC 6298).
TIMEOUT_S = 1.5
#: tcpi_rtt of struct tcp_info: the handshake as the kernel has timed it, without this interpreter's share.
_RTT = struct.Struct("68xI")
_NOBODY_THERE = (errno.EHOSTUNREACH, errno.EHOSTDOWN)


async def round_trip_us(host: str, port: int) -> float | None:
    """How long its kernel took to accept or refuse a connection; None: it did neither.

    A refusal is an answer: the agent is gone there, and the machine is not. Raises `Refused` where the
    trouble is this node's own (no name, no route, no socket), which says nothing of the other.
    """
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(TIMEOUT_S):
            address = str((await loop.getaddrinfo(host, port))[0][4][0])
    except (OSError, ValueError) as error:
        raise Refused("failed", f"{host[:100]!a} has no address from here: {error!r}") from None
    begun_s = time.perf_counter()
    try:
        async with asyncio.timeout(TIMEOUT_S):
            transport, _ = await loop.create_connection(asyncio.Protocol, address, port)
        told = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RTT.size)
        transport.abort()
        if len(told) == _RTT.size and (rtt_us := _RTT.unpack(told)[0]):
            return float(rtt_us)
    except ConnectionError:
        pass
    except OSError as error:
        if isinstance(error, TimeoutError) or error.errno in _NOBODY_THERE:
            return None
        raise Refused("failed", f"{address} cannot be probed from here: {error}") from None
    return round((time.perf_counter() - begun_s) * 1e6, 1)
