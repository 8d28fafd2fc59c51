"""A training process tells its pod's launcher which ranks it has, with or without a running agent."""

import atexit
import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable

import msgspec

#: The variable with the name of the launcher's abstract socket for this process.
REPORT_TO = "GRIDAGENT_POD_SOCKET"
_POLL_S = 0.1


class Report(msgspec.Struct, frozen=True):
    """Sent whenever it changes."""

    ranks: list[int] = []  #: its own, then those that the job continues without; []: it has none
    epoch: int = 0
    recoverable: bool = False
    session: str = ""


def keep_reporting(current: Callable[[], Report]) -> None:
    """Report from a thread, and at exit. Does nothing outside `gridagent pod`."""
    if not (name := os.environ.get(REPORT_TO)):
        return
    lock, pid, sent = threading.Lock(), os.getpid(), Report()

    def send() -> None:
        nonlocal sent
        if os.getpid() != pid:  # a forked worker
            return
        with lock, contextlib.suppress(OSError):
            if (report := current()) != sent:
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as launcher:
                    launcher.sendto(msgspec.json.encode(report), f"\0{name}")
                sent = report

    def run() -> None:
        while True:
            send()
            time.sleep(_POLL_S)

    threading.Thread(target=run, name="gridagent-pod", daemon=True).start()
    atexit.register(send)
