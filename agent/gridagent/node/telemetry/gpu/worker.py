"""The vendor-independent main loop of a GPU reader process, and its messages to the parent.

The process may hang, even in the kernel; its parent then abandons it. Its stdin is a connected socket. The
parent writes "INDEX fast" or "INDEX slow" and gets an `Answer`; `XidEvent` and `Notice` are unsolicited. The
process ends when the parent does.
"""

import contextlib
import ctypes
import signal
import socket
import threading
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from gridagent.common.log_level import set_up_agent_log, trace_log
from gridagent.errors import GridagentError

Value = int | float | None
#: The pid and the MiB of GPU memory of each.
Processes = list[tuple[int, int | None]]
PROCESSES_MAX = 64
PR_SET_PDEATHSIG = 1


class Identity(msgspec.Struct, omit_defaults=True):
    """A GPU's identity; "" where the driver reports none. `pci` is "dddd:bb:dd.f", lower case."""

    pci: str = ""
    uuid: str = ""
    serial: str = ""
    model: str = ""


class Answer(msgspec.Struct, tag="answer"):
    """The result of one read of a GPU: metric -> value, and metric -> error for failed queries."""

    gpu: int  #: the library's index
    identity: Identity
    v: dict[str, Value]
    errors: dict[str, str] = {}
    lost: bool | None = False  #: None: unknown
    processes: Processes = []  #: valid if `v` has their count


class Ready(msgspec.Struct, tag="ready"):
    """The library has started and lists `gpus` GPUs. `driver` is the driver's version, or ""."""

    gpus: int
    driver: str = ""


class Failed(msgspec.Struct, tag="failed"):
    """The library cannot be used, and why. The child then exits."""

    text: str
    lacks_package: bool = False


class Notice(msgspec.Struct, tag="said"):
    """A notice about this source for the operator."""

    text: str


class XidEvent(msgspec.Struct, tag="xid"):
    """An Xid reported by NVML. `mig`: the affected instances in the kernel's notation, or ""."""

    pci: str
    xid: int
    mig: str = ""


Message = Ready | Failed | Notice | XidEvent | Answer


class Reader(Protocol):
    """Reads one GPU."""

    def read(self, *, slow: bool) -> Answer:
        """Read the GPU's metrics; with `slow`, also those that firmware keeps."""
        ...


class Unusable(GridagentError):
    """The vendor's library cannot be used; the text says why."""


class PackageMissing(Unusable):
    """The Python package for the vendor's library is not installed; the text says how to install it."""


class ParentSocket:
    """The socket to the parent, shared by threads; each write is a whole line."""

    def __init__(self, link: socket.socket) -> None:
        self._link = link
        self._lock = threading.Lock()

    def send(self, message: Message) -> None:
        with self._lock:
            self._link.sendall(msgspec.json.encode(message) + b"\n")


def serve(start: Callable[[ParentSocket], tuple[str, Sequence[Reader]]]) -> None:
    """Serve the parent until it closes the socket.

    `start` initializes the library and returns the driver's version and all GPUs; it may raise `Unusable`.
    """
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    set_up_agent_log()
    with socket.socket(fileno=0) as link, contextlib.suppress(OSError):
        out = ParentSocket(link)
        try:
            driver, readers = start(out)
        except Unusable as error:
            trace_log.debug("the GPU's library cannot be used", exc_info=True)
            out.send(Failed(str(error), lacks_package=isinstance(error, PackageMissing)))
            return
        out.send(Ready(len(readers), driver))
        with link.makefile("rb") as requests:
            for request in requests:
                index, pace = request.split()
                out.send(readers[int(index)].read(slow=pace == b"slow"))
