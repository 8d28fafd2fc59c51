"""End a training process before its script has finished."""

import atexit
import contextlib
import os
import sys
import threading
from collections.abc import Callable
from typing import Any

from gridagent import wire
from gridagent.environment import EXIT_REQUEUE, hold_s, release_exit_status
from gridagent.train.context import CONTEXT
from gridagent.train.runtime import Runtime
from gridagent.train.supervisors import REPORTER

__all__ = ["EXIT_REQUEUE", "end_process", "end_soon", "hold_s", "requeue"]


def print_notice(text: str) -> None:
    """Print one line to the job's log. Avoids `logging`, which frameworks silence on most ranks."""
    with contextlib.suppress(OSError, ValueError):  # a closed or full log must not stop a handover
        print(f"gridagent: {text}", file=sys.stderr, flush=True)


def end_process(runtime: Runtime, reason: str, status: int) -> None:
    """Exit at once, skipping the script's own clean-up, which must have no more side effects."""
    if CONTEXT.link is not None:
        CONTEXT.link.close(wire.Farewell(reason=reason, step=runtime.step, epoch=runtime.epoch))
    with contextlib.suppress(Exception):
        sys.stdout.flush()
        sys.stderr.flush()
        if status and CONTEXT.spare is not None:
            REPORTER.finish(status)
    os._exit(status or release_exit_status())


def close_at_exit(close: Callable[[], object]) -> None:
    """Call `close` when the script ends without an error, so that the exit is not mistaken for a crash."""
    if CONTEXT.link is None:
        return
    real_exit, real_excepthook, pid = sys.exit, sys.excepthook, os.getpid()
    failures: list[Any] = []  # atexit is not given the status

    def exit_hook(status: Any = None) -> Any:
        failures.append(status)
        real_exit(status)

    def except_hook(*error: Any) -> None:
        failures.append(error)
        real_excepthook(*error)

    def close_if_clean() -> None:
        if not any(failures) and os.getpid() == pid and CONTEXT.session and CONTEXT.session.is_owner:
            close()

    sys.exit, sys.excepthook = exit_hook, except_hook
    atexit.register(close_if_clean)


def end_soon(runtime: Runtime, reason: str) -> None:
    """Exit with status 0 after a short delay, so that the pending reply is sent first."""
    threading.Timer(0.2, end_process, args=(runtime, reason, 0)).start()


def requeue(runtime: Runtime, why: str) -> None:
    """Print the reason and exit with `EXIT_REQUEUE`."""
    print_notice(
        f"rank {runtime.rank}, step {runtime.step}: {why}; exiting so that the scheduler can requeue the job"
    )
    end_process(runtime, "failed", EXIT_REQUEUE)
