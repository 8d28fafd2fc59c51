"""End a training process before its script has finished."""

import atexit
import contextlib
import functools
import os
import signal
import sys
import threading
import time
from typing import Any

from gridagent import wire
from gridagent.common.local.environment import release_exit_status
from gridagent.common.local.program import end_wrapper
from gridagent.common.network.bundle import finish_sending
from gridagent.common.notice import print_notice
from gridagent.common.redact import redacted_text
from gridagent.job.status import EXIT_REQUEUE
from gridagent.node.exits import notes
from gridagent.runner.reports import report_now
from gridagent.train.common import trace
from gridagent.train.injected import EFFECT_GUARD, flush_files
from gridagent.train.rank import script_line
from gridagent.train.rank.context import CONTEXT
from gridagent.train.rank.runtime import Runtime
from gridagent.train.supervisors import REPORTER
from gridagent.wire.runner import TELLS_FAULTS


def note_end(what: str, detail: str = "", status: int | None = None) -> None:
    """Leave the agent a `Note` on how this process ends."""
    if socket := os.environ.get("GRIDAGENT_SOCKET"):
        note = notes.Note(what, time.time(), detail, status)
        notes.write(notes.folder_of(socket), CONTEXT.identity.session_id, note)


def end_process(runtime: Runtime, reason: str, status: int, why: str = "") -> None:
    """Exit at once, skipping the script's own clean-up, which must have no more side effects."""
    trace.info("this process ends (%s) with status %s", reason, status)
    if CONTEXT.link is not None:
        note_end(reason, why, status)
        CONTEXT.link.close(wire.Farewell(reason=reason, step=runtime.step, epoch=runtime.generation))
    try:
        EFFECT_GUARD.flush()
        sys.stdout.flush()
        sys.stderr.flush()
        report_now()
        if status and CONTEXT.spare is not None:
            REPORTER.finish(status)
    except Exception:
        trace.debug("skipped flushing the output or reporting the exit", exc_info=True)
    finish_sending()
    if not status:
        end_wrapper()
    os._exit(status or release_exit_status())


def close_at_exit() -> None:
    """Close the session when the script ends without an error, and note the error or the signal if not."""
    if CONTEXT.link is None:
        return
    if socket := os.environ.get("GRIDAGENT_SOCKET"):
        notes.retract(notes.folder_of(socket), CONTEXT.identity.session_id)
        notes.watch_stop_signals(notes.folder_of(socket), CONTEXT.identity.session_id)
    _watch_exit()


@functools.cache
def _watch_exit() -> None:
    real_exit, real_excepthook, pid = sys.exit, sys.excepthook, os.getpid()
    failures: list[Any] = []  # atexit is not given the status

    def exit_hook(status: Any = None) -> Any:
        failures.append(status)
        real_exit(status)

    def except_hook(*error: Any) -> None:
        failures.append(error)
        if os.getpid() == pid:
            _note_exception(error[1])
        real_excepthook(*error)

    def close_if_clean() -> None:
        if os.getpid() != pid:
            return
        # Our threads keep the script's objects alive, so Python would never close these.
        flush_files()
        if not any(failures):
            if CONTEXT.session and CONTEXT.session.is_owner:
                CONTEXT.session.finish()
            elif CONTEXT.is_catching_up and CONTEXT.waits_for_checkpoint:
                print_notice("the script has ended before the training run of its checkpoint")
                note_end("raised", "the script has fewer training runs than its checkpoint", 1)
                os._exit(1)
            CONTEXT.registry.leave()
        elif failures and failures[-1] and not isinstance(failures[-1], tuple):
            note_end("raised", status=failures[-1] % 256 if isinstance(failures[-1], int) else 1)

    sys.exit, sys.excepthook = exit_hook, except_hook
    atexit.register(close_if_clean)


def _note_exception(error: BaseException) -> None:
    text = type(error).__name__
    with contextlib.suppress(Exception):  # the script's own __str__
        text += f": {redacted_text(str(error).strip().splitlines()[0])}"
    note_end("raised", text, -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1)


def end_soon(runtime: Runtime, reason: str) -> None:
    """Exit with status 0 after a short delay, so that the pending reply is sent first."""
    threading.Timer(0.2, end_process, args=(runtime, reason, 0)).start()


def requeue(runtime: Runtime, why: str) -> None:
    """Print the reason and exit with `EXIT_REQUEUE`."""
    if not (runtime.leaving and TELLS_FAULTS in os.environ):
        unless = ", unless it was cancelled" if runtime.leaving else ""
        print_notice(
            f"rank {runtime.rank}, step {runtime.step}{'' if runtime.leaving else script_line.of_training()}:"
            f" {why}; exiting so that the scheduler can requeue the job{unless}"
        )
    elif os.environ.get("LOCAL_RANK", "0") == "0":  # the ranks stop together, and the launcher says the rest
        print_notice(f"rank {runtime.rank}, step {runtime.step}: {why}")
    end_process(runtime, "failed", EXIT_REQUEUE, why)
