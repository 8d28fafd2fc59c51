"""Ask Slurm about a few jobs, for launchers and for the controller. `squeue --json` lists all jobs. Pure."""

import re
from collections.abc import Iterable
from typing import NamedTuple

#: The environment in which squeue prints times as numbers.
TIMES = {"TZ": "UTC", "SLURM_TIME_FORMAT": "%s"}
#: What squeue says of a single job that it has forgotten.
UNKNOWN_JOB = "Invalid job id"
#: For any other reason than preemption or the time limit. Without --auto-resume each start may be the same.
REQUEUES_MAX, REQUEUES_MAX_RESUMING = 5, 100
_FIELDS = "JobID State RestartCnt StartTime EndTime PreemptTime Requeue BatchFlag BatchHost Partition".split()


class QueuedJob(NamedTuple):
    """A job. Times are 0 where it has none."""

    id: str
    state: str
    requeues: int
    start_unix_s: int
    end_unix_s: int  #: its time limit, or the end of its grace time
    preempted_unix_s: int
    may_requeue: bool
    batch_host: str  #: "": it has no batch script
    partition: str


def command(ids: Iterable[str]) -> list[str]:
    """Return the command that lists these jobs, even if they have ended."""
    form = ",".join(f"{field}:|" for field in _FIELDS)
    return ["squeue", "--all", "--noheader", "--states=all", f"--jobs={','.join(ids)}", f"--Format={form}"]


def parse(output: str) -> dict[str, QueuedJob]:
    """Return the rows by the job's id. Raises `ValueError`."""
    rows = {}
    for line in filter(str.strip, output.splitlines()):
        job, state, requeues, *times, requeue, batch, host, partition, _ = map(str.strip, line.split("|"))
        start, end, preempted = (int(text) if text.isdecimal() else 0 for text in times)
        is_batch = batch not in ("", "0")
        rows[job] = QueuedJob(
            job,
            state,
            int(requeues),
            start,
            end,
            preempted,
            is_batch and requeue == "1",
            host if is_batch else "",
            partition,
        )
    return rows


def requeues_preempted_jobs(config: str) -> bool:
    """Return whether Slurm requeues a job that ends within its grace time, by `scontrol show config`."""
    release = re.search(r"(?m)^SLURM_VERSION\s*= ([0-9]+)", config)
    return release is not None and int(release[1]) >= 24


def preemptions_max(config: str) -> int:
    """Return at which such preemption Slurm holds a job, as after so many failed launches; 0: at none."""
    most = re.search(r"(?m)^MaxBatchRequeue\s*= ([0-9]+)", config)
    preempts = re.search(r"(?m)^PreemptType\s*= preempt/(?!none)", config)
    return int(most[1]) if most and preempts and requeues_preempted_jobs(config) else 0
