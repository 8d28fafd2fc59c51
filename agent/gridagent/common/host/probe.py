"""Measure whether another machine is reachable from this node, and its round-trip time."""

import asyncio
import errno
import socket
import struct
import time

from gridagent.errors import Refused

#: Long enough for TCP to retransmit its SYN once (after 1 s, RFC 6298).
TIMEOUT_S = 1.5
#: tcpi_rtt of struct tcp_info: the kernel's timing of the handshake, free of interpreter overhead.
_RTT = struct.Struct("68xI")
_HOST_DOWN_ERRNOS = (errno.EHOSTUNREACH, errno.EHOSTDOWN)


async def round_trip_us(host: str, port: int) -> float | None:
    """Return how long the host took to accept or refuse a TCP connection; None if it did neither.

    A refusal counts: the agent there is down, but the machine is up. Raises `Refused` for a local problem
    (name resolution, no route, no socket), which says nothing about the other machine.
    """
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(TIMEOUT_S):
            address = str((await loop.getaddrinfo(host, port))[0][4][0])
    except (OSError, ValueError) as error:
        raise Refused("failed", f"cannot resolve {host[:100]!a} from this node: {error!r}") from error
    start_s = time.perf_counter()
    try:
        async with asyncio.timeout(TIMEOUT_S):
            transport, _ = await loop.create_connection(asyncio.Protocol, address, port)
        info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RTT.size)
        transport.abort()
        if len(info) == _RTT.size and (rtt_us := _RTT.unpack(info)[0]):
            return float(rtt_us)
    except ConnectionError:
        pass
    except OSError as error:
        if isinstance(error, TimeoutError) or error.errno in _HOST_DOWN_ERRNOS:
            return None
        raise Refused("failed", f"cannot probe {address} from this node: {error}") from error
    return round((time.perf_counter() - start_s) * 1e6, 1)
