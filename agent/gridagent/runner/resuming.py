"""`--auto-resume`: learn from the controller, before the script starts, whether the job has a checkpoint."""

import os
import platform
import secrets
import signal
import sys
import time
from typing import NoReturn

import msgspec

from gridagent.common.home import Home
from gridagent.common.local.environment import hold_s
from gridagent.common.local.framing import WireError
from gridagent.common.notice import print_notice
from gridagent.errors import AgentError
from gridagent.job.ending import status_for
from gridagent.job.view import Cause
from gridagent.node.users.guest_home import ask_agent
from gridagent.runner.placement.requeue import requeue_if_due
from gridagent.runner.spec import LaunchError
from gridagent.wire.preemption import StartAnswer
from gridagent.wire.runner import LAUNCHED

_POLL_S = 0.2
_QUIET_S = 10.0
_REMIND_S = 60.0


class NoAnswer(LaunchError):
    """No controller has said whether the job has a checkpoint. A later start may get an answer."""


def stop_before_start(job: str) -> None:
    """Handle a SIGTERM that arrives before the rank's parent has installed its own handler.

    Exits with status 75, so that a job that is preempted while it starts is requeued.
    """
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    print_notice(f"{job} has received SIGTERM on {platform.node()} before it could start")
    exit_unstarted(Cause.TOLD_TO_LEAVE)


def exit_unstarted(cause: Cause) -> NoReturn:
    """Exit before the rank has started, and have Slurm requeue the job."""
    status = status_for(cause)
    requeue_if_due(status, lambda: int(cause is Cause.TOLD_TO_LEAVE))
    sys.exit(status)


def has_checkpoint(home: Home, job: str, rank: int) -> bool:
    """Ask the controller whether the job has a checkpoint, and wait until the answer is certain.

    Raises `NoAnswer` if no controller answers in time, and `LaunchError` if the controller cannot tell.
    """
    token = secrets.token_hex(8)
    began_s = time.monotonic()
    remind_s = began_s + _QUIET_S
    while True:
        hint = " yet" if LAUNCHED in os.environ else "; does `gridctl watch` run?"
        answer = None
        why = f"no controller has answered{hint}"
        try:
            said = ask_agent(home.socket, "start", {"job": job, "token": token})
            answer = msgspec.convert(said, StartAnswer | None)
        except (OSError, WireError, AgentError) as error:
            why = f"no current agent runs in {home.root} ({error})"
        if answer and answer.how != "wait":
            if rank == 0:
                print_notice(f"{job} {'resumes' if answer.how == 'resume' else 'starts fresh'}: {answer.why}")
            return answer.how == "resume"
        text = f"it is unknown where {job} must resume: {answer.why if answer else why}"
        if time.monotonic() - began_s > hold_s():
            raise (LaunchError if answer else NoAnswer)(f"gave up after {hold_s():g} s: {text}")
        if time.monotonic() > remind_s:
            remind_s = time.monotonic() + _REMIND_S
            print_notice(f"rank {rank} waits, since {text}")
        time.sleep(_POLL_S)
