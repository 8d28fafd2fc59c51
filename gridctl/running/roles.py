"""Tell the ranks among a machine's Pythons from launchers and workers, and sort them into jobs. Pure."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence

from gridctl.diagnose.job.frames import own_frames, short
from gridctl.running.processes import Candidate

#: By process. One whose stack could not be read is absent.
Stacks = Mapping[int, Sequence[str]]
_ON_THIS_HOST = ("localhost:", "127.", "::1:", ":")
_OF_HELPER = re.compile(r"/torch/(?:distributed/launcher/|utils/data/_utils/worker)")


def ranks_among(found: Sequence[Candidate], stacks: Stacks) -> list[Candidate]:
    """Return the members of process groups, and of each other tree the outermost leaves that run a script."""
    found = [one for one in found if not 0 < one.world_size <= one.rank]  # those are spares
    members = [one for one in found if one.is_in_group and not one.is_loader_worker]
    inside = {one.pid for one in members}
    above = {pid for one in members for pid in one.ancestors}
    others = [
        one
        for one in found
        if not (one.is_in_group or one.is_loader_worker or one.pid in above)
        and inside.isdisjoint(one.ancestors)
        if not _is_helper(stacks.get(one.pid))
    ]
    taken = {(one.meeting, one.rank) for one in members if one.meeting}
    others = [one for one in others if (one.meeting, one.rank) not in taken]  # those wait to replace a rank
    return [*members, *_trainers_among(others, found, stacks)]


def _trainers_among(
    others: Sequence[Candidate], found: Sequence[Candidate], stacks: Stacks
) -> list[Candidate]:
    """A process whose children run the script is their driver, unless it has a loader of its own."""
    drivers = {one.ancestors[0] for one in others if one.ancestors and _is_started(one, stacks)}
    drivers -= {one.ancestors[0] for one in found if one.is_loader_worker and one.ancestors}
    others = [one for one in others if one.pid not in drivers]
    pids = {one.pid for one in others}
    return [one for one in others if pids.isdisjoint(one.ancestors)]


def _is_helper(frames: Sequence[str] | None) -> bool:
    if frames is None:
        return False
    runs_torch = any("/torch/" in frame and "/_inductor/compile_worker/" not in frame for frame in frames)
    return any(map(_OF_HELPER.search, frames)) or not (own_frames(frames) or runs_torch)


def _is_started(one: Candidate, stacks: Stacks) -> bool:
    """Return whether it was started to train, unlike a process of a pool that prepares data."""
    frames = stacks.get(one.pid)
    if frames is None:
        return one.rank >= 0
    return not any(frame.endswith(" in worker") and "/pool.py" in frame for frame in frames)


def jobs_of(ranks: Sequence[Candidate], stacks: Stacks, host: str, pythons: Sequence[int]) -> dict[int, str]:
    """Return for each rank's process a name that is equal for all ranks of its job, also on other hosts.

    Args:
        ranks: The result of `ranks_among`.
        stacks: As for that.
        host: This machine's name.
        pythons: All candidates.
    """
    by_pid = {one.pid: one for one in ranks}
    # Lightning's rank 0 starts the others, and only they get the variables.
    heads = {one.pid: next((p for p in reversed(one.ancestors) if p in by_pid), one.pid) for one in ranks}
    meetings = {heads[one.pid]: one.meeting for one in ranks if one.meeting}
    sizes = Counter(heads.values())
    jobs: dict[int, str] = {}
    starters: list[int] = []
    for one in ranks:
        head = by_pid[heads[one.pid]]
        parent = head.ancestors[0] if head.ancestors else 0
        if meeting := meetings.get(head.pid):
            jobs[one.pid] = f"{host if meeting.startswith(_ON_THIS_HOST) else ''} {meeting}"
        elif sizes[head.pid] == 1 and (one.is_in_group or parent in pythons):
            starters += [] if parent in starters else [parent]
            jobs[one.pid] = f"{starters.index(parent)}"
        else:
            jobs[one.pid] = f"{host} {head.pid}"
    scripts = {job: _script(stacks.get(pid, ())) for pid, job in jobs.items() if job.isdecimal()}
    return {pid: f"{job} {scripts.get(job, '')}" for pid, job in jobs.items()}


def _script(frames: Sequence[str]) -> str:
    return short(own[-1]).partition(":")[0] if (own := own_frames(frames)) else ""
