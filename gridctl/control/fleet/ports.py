"""What a controller needs of the world. The simulation passes in its own."""

import secrets
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.common.journal import Journal, Writer
from gridagent.job.ports import Clock
from gridctl.control.fleet.polling.lag import TICK_S
from gridctl.ports.agents import CheckPeer, HttpsTransport, Transport


@dataclass(frozen=True, kw_only=True)
class Ports:
    """By default this machine's. Waits run on the event loop, and a job's folder comes with the `Home`."""

    clock: Clock = SYSTEM_CLOCK
    #: Returns so many random bytes as hex digits.
    token_hex: Callable[[int], str] = secrets.token_hex
    #: Returns the way to the agents, for the arguments of `HttpsTransport`.
    transport: Callable[[ssl.SSLContext, CheckPeer, Callable[[], str]], Transport] = HttpsTransport
    #: Opens the journal in a job's folder, whose records get this wall time.
    open_journal: Callable[[Path, Callable[[], float]], Writer] = Journal
    #: How often the event loop's delay is measured.
    lag_tick_s: float = TICK_S


SYSTEM_PORTS = Ports()
