"""Does another machine answer from here? Asked by a controller that hears nothing of it."""

import asyncio
import errno
import time

from gridagent.errors import Refused

#: Long enough for TCP to send its first packet a second time (after 1 s, RFC 6298).
TIMEOUT_S = 1.5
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
        transport.abort()
    except ConnectionError:
        pass
    except OSError as error:
        if isinstance(error, TimeoutError) or error.errno in _NOBODY_THERE:
            return None
        raise Refused("failed", f"{address} cannot be probed from here: {error}") from None
    return round((time.perf_counter() - begun_s) * 1e6, 1)
