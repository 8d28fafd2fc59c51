"""What a launcher needs of the scheduler that has started it: its place, and a way to be started again.

A scheduler's notice needs no code here: it reaches the launcher as a signal.
"""

import shutil
from collections.abc import Collection, Mapping

from gridagent.runner.placement import requeue
from gridctl.launch.notices import say


class Scheduler:
    """No scheduler: a person has started each launcher. A subclass overrides what it offers."""

    name = ""
    #: It starts a job again only when asked to, and only after all its launchers have ended.
    can_requeue = False
    #: It starts each launcher that has failed again by itself, also after the others have ended.
    replaces_launchers = False

    def has_started(self, environ: Mapping[str, str]) -> bool:
        """Return whether it has started this process."""
        return True

    def allocation(self, environ: Mapping[str, str]) -> str:
        """Return what all launchers of the job share, also after a requeue."""
        return environ.get("POD_JOB_UID", "")

    def requeues(self, environ: Mapping[str, str]) -> str:
        """Return how often it has started the allocation again, as it writes that."""
        return ""

    def prefix(self) -> list[str]:
        """Return the words that start one launcher on each node of an allocation."""
        return []

    def answers_controller(self) -> bool:
        """Return whether the job's controller can ask it about drains and time limits."""
        return False

    def requeue(self, bad_nodes: Collection[str], *, was_terminated: bool) -> None:
        """Have the job started again, on other nodes than those."""

    def outlast_s(self, *, was_terminated: bool) -> float:
        """Return how long the first launcher must stay for a requeue to take effect."""
        return 0.0


class Slurm(Scheduler):
    """Slurm."""

    name = "slurm"
    can_requeue = True

    def has_started(self, environ: Mapping[str, str]) -> bool:
        return "SLURM_JOB_ID" in environ

    def allocation(self, environ: Mapping[str, str]) -> str:
        return environ["SLURM_JOB_ID"]

    def requeues(self, environ: Mapping[str, str]) -> str:
        return environ.get("SLURM_RESTART_COUNT", "")

    def prefix(self) -> list[str]:
        return ["srun", "--no-kill"]

    def answers_controller(self) -> bool:
        return bool(shutil.which("squeue"))

    def requeue(self, bad_nodes: Collection[str], *, was_terminated: bool) -> None:
        requeue.requeue(was_terminated=was_terminated, resumes=True, bad_nodes=set(bad_nodes), say=say)

    def outlast_s(self, *, was_terminated: bool) -> float:
        return requeue.outlast_s(was_terminated=was_terminated)


class Kubernetes(Scheduler):
    """An Indexed Job."""

    name = "kubernetes"
    replaces_launchers = True

    def has_started(self, environ: Mapping[str, str]) -> bool:
        return "JOB_COMPLETION_INDEX" in environ


#: The first that has started the process counts.
BY_NAME = {scheduler.name: scheduler for scheduler in (Slurm(), Kubernetes(), Scheduler())}


def find_scheduler(environ: Mapping[str, str]) -> Scheduler:
    """Return the scheduler of this process."""
    return next(scheduler for scheduler in BY_NAME.values() if scheduler.has_started(environ))
