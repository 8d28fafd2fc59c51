"""Stop or remove a job of `gridctl launch`. Both work on its folder, and need no controller."""

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from gridagent.wire.levels import CHECKPOINT, LIVE
from gridctl.actions.verb import DISRUPTIVE, Verb
from gridctl.common.job_folder import JobFolder, StopRequest
from gridctl.errors import Refused
from gridctl.model.display.job_summary import JobSummary, size_text
from gridctl.model.plans import Gate

if TYPE_CHECKING:
    from gridctl.client.api import Client

T = TypeVar("T")
LAUNCHED_JOB = "launched job"
NO_FOLDER = "this works on the jobs of `gridctl launch`: run it in their directory, or set GRIDCTL_HOME"


def _on_job(client: "Client", name: str, call: Callable[[JobFolder], T]) -> T:
    from gridctl.client import folder_jobs

    if client.home.job is None:
        raise Refused("unknown-job", NO_FOLDER)
    try:
        return call(folder_jobs.find(client.home.job.top, name))
    except OSError as error:
        raise Refused("not-possible", f"{error.filename or name}: {error.strerror}") from error


def _at_step(summary: JobSummary) -> str:
    return "" if summary.step is None else f" at step {summary.step}"


def _stop_plan(client: "Client", name: str, _gate: Gate) -> list[str]:
    from gridctl.client import folder_jobs

    summary = _on_job(client, name, folder_jobs.check_can_stop)
    if summary.level in (LIVE, CHECKPOINT):
        how = "its ranks write a checkpoint, and then exit"
    else:
        how = "gridctl CANNOT SAVE IT: its ranks get SIGTERM, and only the script's own checkpoints are left"
    return [f"{name} is {summary.state}{_at_step(summary)}", how, "it is not requeued, and can be continued"]


def _stop(client: "Client", name: str, gate: Gate) -> JobSummary:
    from gridctl.client import folder_jobs

    return _on_job(client, name, lambda job: folder_jobs.stop(job, StopRequest(gate.who, gate.reason)))


def _stopped(name: str, summary: JobSummary) -> str:
    more = f". To continue it: {summary.continue_line}" if summary.continue_line else ""
    # The nodes copy their last lines into the folder only after the job's end.
    step = "" if summary.is_printed else _at_step(summary)
    why = f": {summary.why}" if summary.why else ""
    return f"{name} is {summary.state}{step}{why}{more}"


def _remove_plan(client: "Client", name: str, _gate: Gate) -> list[str]:
    from gridctl.client import folder_jobs

    summary = _on_job(client, name, folder_jobs.check_can_remove)
    loss = "; it can then NOT BE CONTINUED" if summary.continue_line else ""
    return [f"{name}: {summary.state}{_at_step(summary)}, {size_text(summary.size_bytes)}{loss}"]


def _remove(client: "Client", name: str, _gate: Gate) -> JobSummary:
    from gridctl.client import folder_jobs

    return _on_job(client, name, folder_jobs.remove)


STOP = Verb(
    "stop",
    "s",
    LAUNCHED_JOB,
    "save the job, and stop it",
    DISRUPTIVE,
    "jobs stop {name}",
    _stop,
    _stopped,
    preview=_stop_plan,
    needs_controller=False,
)
REMOVE = Verb(
    "remove",
    "d",
    LAUNCHED_JOB,
    "delete gridctl's checkpoints, history and log of the job; the script's own output stays",
    DISRUPTIVE,
    "jobs remove {name}",
    _remove,
    lambda name, summary: f"removed {name}, which took {size_text(summary.size_bytes)}",
    preview=_remove_plan,
    needs_controller=False,
)

VERBS = (STOP, REMOVE)
