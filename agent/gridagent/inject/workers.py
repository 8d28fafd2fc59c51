"""Keep a data loader's workers alive while their rank holds a signal back.

Slurm signals every process of a step, and torchrun the whole process group. A worker that dies of that fails
the step which the rank must still finish.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import signal
import subprocess
import sys
import threading
from typing import Any

NOTICES = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
#: By signal: 1 if the rank does not hold it. Forked workers share this memory. Spawned ones do not, so they
#: stay until torch sees that their parent is gone.
NOT_HELD = mmap.mmap(-1, signal.NSIG)


def install() -> None:
    """Have each worker that starts from now on leave the `NOTICES` to its rank. Idempotent.

    torch has no public way to do so. Where its private one is gone, a signal to the workers fails the step.
    """
    signal_handling: Any = sys.modules.get("torch.utils.data._utils.signal_handling")
    set_handlers = getattr(signal_handling, "_set_worker_signal_handlers", None)
    if set_handlers is None or getattr(set_handlers, "__name__", "") == "set_ours_too":
        return

    def set_ours_too() -> None:
        set_handlers()
        _wait_for([n for n in NOTICES if n == signal.SIGTERM or signal.getsignal(n) == signal.SIG_DFL])

    signal_handling._set_worker_signal_handlers = set_ours_too


def die_of(number: int) -> None:
    """End this process as the signal does by default. Unlike `signal.signal`, any thread may call it."""
    ctypes.CDLL(None).signal(number, None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    signal.raise_signal(number)


def _wait_for(numbers: list[signal.Signals]) -> None:
    """A handler in Python could not tell the rank's own `terminate` from a scheduler's."""
    start_child = vars(subprocess.Popen)["_execute_child"]

    def start_unblocked(*args: Any, **kwargs: Any) -> None:
        before = signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
        try:
            start_child(*args, **kwargs)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def watch() -> None:
        while True:
            arrived = signal.sigwaitinfo(numbers)
            if (arrived.si_signo, arrived.si_pid) == (signal.SIGTERM, os.getppid()):
                os._exit(0)  # as torch's handler does
            if NOT_HELD[arrived.si_signo]:
                die_of(arrived.si_signo)

    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    subprocess.Popen._execute_child = start_unblocked  # type: ignore[attr-defined]
    threading.Thread(target=watch, name="gridagent-signals", daemon=True).start()
