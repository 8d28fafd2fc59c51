"""List jobs together with how they ended."""

from collections.abc import Iterable

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridctl.detect.job.dead_jobs import Ending, endings, outcome
from gridctl.detect.job.death_report import describe
from gridctl.model.fleet import ACTIVE_STATES, Job, Node, jobs


def listed_jobs(nodes: Iterable[Node]) -> list[Job]:
    """Return all jobs. One that has ended with lost ranks gets `ended` and `ended_why`, if exits show it."""
    nodes = list(nodes)
    found = jobs(nodes)
    if not any(map(_is_down, found)):
        return found
    runners = (runner for node in nodes if node.status and node.reachable for runner in node.status.runners)
    may_restart = {runner.job for runner in runners if runner.rank >= 0 and not runner.gone}
    ends = {ending.job: ending for ending in endings(nodes) if ending.job not in may_restart}
    return [_with_ending(job, ends[job.name]) if _is_down(job) and job.name in ends else job for job in found]


def _is_down(job: Job) -> bool:
    return job.state == "incomplete" and not any(rank.state in ACTIVE_STATES for rank in job.ranks)


def _with_ending(job: Job, ending: Ending) -> Job:
    how, sessions = outcome(ending), {ended.of.session for ended in ending.exits}
    is_this_run = any(rank.session in sessions or rank.protection.sessionless for rank in job.ranks)
    if not is_this_run or (how == "finished" and ending.unseen):
        return job
    causes = {"died": ("failed", "requeued")}.get(how, (how,))
    first = next((ended for ended in ending.exits if ended.of.how in causes), ending.exits[0])
    why = "" if how == "finished" else f"rank {first.of.rank} on {first.node}: {describe(first.of)}"
    if ending.unseen:
        why += f"; no exit seen of {plural(len(ending.unseen), 'rank')}"
    return replace(job, ended=how, ended_why=why)
