"""People type a job's name as they gave it, but in the fleet a guest's ends in the uid."""

from collections.abc import Collection

from gridagent.wire import job_of, uid_in
from gridctl.cli.context import Console
from gridctl.cli.output import print_notice
from gridctl.errors import Refused
from gridctl.model.fleet import Job, join_names


def started_as(name: str, known: Collection[str]) -> list[str]:
    """Return the guests' jobs that `--job name` has started; none if a job has exactly this name."""
    return [] if name in known else [job for job in known if job_of(uid_in(job), name) == job]


def full_name(name: str, known: Collection[str], *, yes: bool = False) -> str:
    """Return the one job that `name` is short for, or else `name`. Raises `Refused`.

    Any user can start a job of any name, so a change that nobody reads first (`yes`) needs the full one.
    """
    if not (found := started_as(name, known)):
        return name
    if yes or found[1:]:
        why = (
            f"several users run a job {name!r}" if found[1:] else f"--yes does not guess whose {name!r} it is"
        )
        raise Refused("unknown-job", f"{why}: give its full name ({join_names(found)})")
    return found[0]


def known_jobs(console: Console) -> set[str]:
    """Return the names of the jobs that this person may see."""
    return {job.name for job in console.controller.view("jobs", Job)}


def resolve(console: Console, name: str, *, yes: bool = False) -> str:
    """Return `full_name` among the fleet's jobs, and say so if it differs."""
    if not name or uid_in(name):
        return name
    if (found := full_name(name, known_jobs(console), yes=yes)) != name:
        print_notice(f"{name} is the job {found}")
    return found
