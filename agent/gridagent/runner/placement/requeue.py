"""Have Slurm requeue a job whose ranks exit with status 75.

Slurm does that by itself only with RequeueExit in slurm.conf. Before 24.05 it does not even requeue a
preempted job that ends within its grace time.
"""

import contextlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from gridagent.common import squeue
from gridagent.common.home import DEFAULT_HOME, Home
from gridagent.common.local.environment import resumes_by_itself
from gridagent.common.local.framing import WireError
from gridagent.common.notice import print_notice
from gridagent.common.squeue import REQUEUES_MAX, REQUEUES_MAX_RESUMING
from gridagent.errors import AgentError
from gridagent.job.status import EXIT_REQUEUE
from gridagent.node.users.guest_home import ask_agent
from gridagent.wire.runner import LAUNCHED

#: On this many nodes, the first task asks for the requeue, one after the other, since some may be dead.
_NODES_ASKING = 4
#: A task that exits may make srun end the job, so each waits this long for the requeue to end it.
_WAIT_S = 10.0
_POLL_S = 0.1
_COMMAND_S = 8.0
_NEAR_LIMIT_S = 3600.0
_GRACE_S_MAX = 900.0
_NOT_FOUND = 127
_WITHOUT_COMMANDS = (
    "Slurm's commands are not installed here. Slurm requeues a preempted job by itself; for other stops, end"
    " the batch script's srun line with `|| { [ $? = 75 ] && scontrol requeue $SLURM_JOB_ID; }`"
)
#: A requeue makes Slurm signal all of the job's processes, and so the commands that follow it too.
_IGNORING_SIGNALS = ("/bin/sh", "-c", 'trap "" TERM; exec "$@"', "sh")


def why_not_requeue(job: squeue.QueuedJob, now_unix_s: float, *, resumes: bool, was_terminated: bool) -> str:
    """Return why a running job is left to end; "" if it is requeued. Pure."""
    if not job.may_requeue:
        return "it was not submitted with `sbatch --requeue`"
    if job.preempted_unix_s:
        return ""
    if job.end_unix_s and job.end_unix_s - now_unix_s < min(_NEAR_LIMIT_S, now_unix_s - job.start_unix_s):
        return "" if resumes else "it has reached its time limit, and has no --auto-resume"
    if was_terminated:
        return "somebody has ended it"
    most = REQUEUES_MAX_RESUMING if resumes else REQUEUES_MAX
    return f"it has been requeued {job.requeues} times" if job.requeues >= most else ""


def is_preempted() -> bool:
    """Return whether this task's Slurm job runs on in its grace time."""
    job = _own_job()
    return job is not None and bool(job.preempted_unix_s)


def requeue_if_due(status: int, signals: Callable[[], int]) -> None:
    """Have Slurm requeue the job if `status` asks for that, and wait for the requeue to end this task.

    Call it before a task exits with `status`. `signals` returns how many terminating signals the task has
    received.
    """
    if status != EXIT_REQUEUE or "SLURM_JOB_ID" not in os.environ:
        return
    if LAUNCHED in os.environ:  # `gridctl launch` does it, once the controller has finished too
        return
    before = signals()
    node = os.environ.get("SLURM_NODEID", "0")
    is_first = os.environ.get("LOCAL_RANK", "0") == os.environ.get("SLURM_LOCALID", "0") == "0"

    def wait(wait_s: float) -> None:
        until_s = time.monotonic() + wait_s
        while signals() == before and time.monotonic() < until_s:
            time.sleep(_POLL_S)

    if is_first and node.isdecimal() and int(node) < _NODES_ASKING:
        wait(int(node))
        if not requeue(was_terminated=bool(before), resumes=resumes_by_itself()):
            wait(outlast_s(was_terminated=bool(before)))
            return
    wait(_WAIT_S)


def can_ask_slurm() -> bool:
    """Return whether this process, or its node's agent, has Slurm's commands."""
    return bool(shutil.which("scontrol")) or _run("scontrol", "show", "hostnames", "n")[0] != _NOT_FOUND


def outlast_s(*, was_terminated: bool) -> float:
    """Return how long a task that has not requeued its job waits for Slurm to end it.

    Slurm requeues a preempted job that outlasts its grace time, and needs no command for that.
    """
    return _GRACE_S_MAX if was_terminated and not can_ask_slurm() else 0.0


def requeue(
    *,
    was_terminated: bool,
    resumes: bool,
    bad_nodes: Collection[str] = (),
    say: Callable[[str], None] = print_notice,
) -> bool:
    """Requeue this task's Slurm job if that is due, and return whether it was requeued.

    Args:
        was_terminated: This task has received a terminating signal.
        resumes: The job has --auto-resume.
        bad_nodes: Nodes that the job's next start should avoid.
        say: Prints a notice for the user.
    """
    if (job := _own_job()) is None:
        if not can_ask_slurm():
            say(_WITHOUT_COMMANDS)
        return False
    why = why_not_requeue(job, time.time(), resumes=resumes, was_terminated=was_terminated)
    if not why and job.preempted_unix_s:
        config = _run("scontrol", "show", "config")[1]
        # If we requeued the job too, Slurm would requeue it a second time at its end.
        if squeue.requeues_preempted_jobs(config):
            if 0 < (most := squeue.preemptions_max(config)) <= job.requeues + 1:
                say(
                    f"Slurm may hold job {job.id} now, as after {most} failed launches (MaxBatchRequeue):"
                    f" `scontrol release {job.id}` lets it start"
                )
            return False
        mode = re.search(
            r"\bPreemptMode=(\S+)", _run("scontrol", "-o", "show", "partition", job.partition)[1]
        )
        why = "its partition cancels preempted jobs" if mode and "CANCEL" in mode[1] else ""
    if not why:
        say(f"requeueing Slurm job {job.id}")
        failed, said = _run("scontrol", "requeue", job.id)
        why = said.strip() if failed > 0 else ""  # the requeue may have ended scontrol too
    if why:
        say(f"Slurm job {job.id} is not requeued: {why}")
    elif bad_nodes:
        say(_exclude(job, bad_nodes))
    return not why


def _exclude(job: squeue.QueuedJob, bad_nodes: Collection[str]) -> str:
    """Exclude `bad_nodes` from the job's next start, and return a line that says whether that worked.

    Slurm allows this only for a pending job. A requeued job cannot start before this task has ended.
    """
    fields = dict(re.findall(r"(?:^|\s)(\w+)=(\S*)", _run("scontrol", "-o", "show", "job", job.id)[1]))
    excluded = _expanded(fields.get("ExcNodeList", "")) | set(bad_nodes)
    failed, listed = _run("sinfo", "--noheader", "--Node", f"--partition={job.partition}", "--format=%N")
    needed = int(count[0]) if (count := re.match("[0-9]+", fields.get("NumNodes", ""))) else 0
    if _expanded(fields.get("ReqNodeList", "")) & excluded:
        why = "the job asks for them by name"
    elif failed or not needed:
        why = "Slurm does not say how many nodes would be left"
    elif len(set(listed.split()) - excluded) < needed:
        why = "the job could never start without them"
    else:
        change = f"ExcNodeList={','.join(sorted(excluded))}"
        failed, said = _run("scontrol", "update", f"JobId={job.id}", change)
        why = said.strip() if failed else ""
    names = ", ".join(sorted(bad_nodes))
    return f"its next start may use {names} again: {why}" if why else f"its next start avoids {names}"


def _expanded(hostlist: str) -> set[str]:
    if hostlist in ("", "(null)"):
        return set()
    failed, said = _run("scontrol", "show", "hostnames", hostlist)
    return {hostlist} if failed else set(said.split())


def batch_host() -> str:
    """Return the node that runs the batch script of this task's Slurm job; "" if there is none."""
    job = _own_job()
    return job.batch_host if job else ""


def _own_job() -> squeue.QueuedJob | None:
    """Return this task's Slurm job while this start of it runs, else None.

    A job that was cancelled is thus never requeued.
    """
    if not (number := os.environ.get("SLURM_JOB_ID", "")).isdecimal():
        return None
    failed, said = _run(*squeue.command([number]))
    with contextlib.suppress(ValueError):
        job = None if failed else squeue.parse(said).get(number)
        if job and (job.state, str(job.requeues)) == ("RUNNING", os.environ.get("SLURM_RESTART_COUNT", "0")):
            return job
    if failed > 0 and failed != _NOT_FOUND:
        print_notice(
            f"cannot ask Slurm about job {number} ({said.strip()}); see RequeueExit in docs/deploy/slurm.md"
        )
    return None


def _run(*words: str) -> tuple[int, str]:
    """Run a Slurm command, and return its status with its output or, after a failure, its error.

    In an image without Slurm's commands, the node's agent runs it.
    """
    if not shutil.which(words[0]):
        with contextlib.suppress(OSError, WireError, AgentError, ValueError, TypeError):
            socket = Home(os.environ.get("GRIDAGENT_HOME", DEFAULT_HOME)).socket
            status, said = ask_agent(socket, "slurm", {"words": list(words)})
            return int(status), str(said)
        return _NOT_FOUND, f"{words[0]} is not installed here"
    return run_here(words, os.environ)


def run_here(words: Sequence[str], environ: Mapping[str, str], **options: Any) -> tuple[int, str]:
    """Run one of Slurm's commands, as `_run` does. `options` are those of `Popen`."""
    environment = {name: value for name, value in environ.items() if not name.startswith("SQUEUE_")}
    try:
        done = subprocess.run(
            [*_IGNORING_SIGNALS, *words],
            env=environment | squeue.TIMES,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_COMMAND_S,
            check=False,
            **options,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return 1, str(error)
    return done.returncode, done.stderr if done.returncode else done.stdout
