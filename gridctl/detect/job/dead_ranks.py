"""Detect jobs that are stalled by a dead rank: the other ranks hold the step and wait, for a limited time.

The `fault` of such a finding is "unknown"; "app" if an operator should inspect the job first; "monitor" if
the rank's node does not respond, so that its process may still be alive.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import groupby
from operator import attrgetter

import msgspec

from gridctl.model import topics
from gridctl.model.fleet import GIVEN_UP, Job, Rank
from gridctl.model.health.actions import RECOVER
from gridctl.model.health.findings import Decision, Finding

RANK_DIED = "rank_died"
#: The rank's node does not respond: unknown, not failed. No decision follows.
RANK_SILENT = "rank_silent"
KINDS = (RANK_DIED, RANK_SILENT)
RULE = "job.stands"
#: Begins the note that gives a dead rank's signal or exception.
EXIT = "how it ended: "
#: Outcomes of a stalled job.
RESUMED = "the job is training again"
WAIT = "wait for a recovery (10 minutes by default), then exit"
ENDED = "the processes of that job run have exited"
REPLACED = "all ranks from this node have a process again; the job is stalled waiting for other ranks"
#: An outcome -> the topic of the record that reports it.
OUTCOME_TOPICS = {RESUMED: topics.JOB_RESUMED, ENDED: topics.JOB_ENDED, REPLACED: topics.RANKS_REPLACED}
#: Rank states in which the process may be alive.
_ALIVE = ("training", "standing", "unknown")


class Death(msgspec.Struct, frozen=True, kw_only=True):
    """The last rank death in a job's run.

    A scheduler starts the next run under the same name, possibly from the same step. A new run is recognized
    by its sessions, none of which is in `others`.
    """

    epoch: int
    step: int
    again: bool  #: a rank had already died in this step
    others: frozenset[str]  #: sessions of the ranks that were alive then, or when the job last trained
    told: dict[str, Finding] = {}  #: session -> reported finding, for every rank that died in this run


class StalledJobs:
    """Report each rank death once, and decide on a new process unless a rank died in the same step before.

    If a rank dies again in the step that it was recovered for, the job itself is the cause (a bad batch,
    too little memory), and an operator decides.
    """

    def __init__(self, deaths: Mapping[str, Death] | None = None) -> None:
        """`deaths`: job -> state saved by an earlier instance, see `death`."""
        self._deaths = dict(deaths or {})
        self._restored = set(self._deaths)  #: restored jobs of whose run no rank has been seen yet
        self._waiting: list[Finding] = []
        self._outcomes: dict[str, str] = {}  #: job -> outcome
        self._stalled: set[str] = set()  #: stalled jobs
        self._seen: set[str] | None = None  #: all existing jobs; None if some may be missing

    def update(
        self,
        jobs: Iterable[Job],
        now_unix_s: float,
        *,
        all_reported: bool = True,
        covered: Collection[str] = (),
    ) -> list[Finding | Decision]:
        """Process the current state of all jobs, and update what `outcome` and `findings` return.

        Args:
            all_reported: Every node has reported, so a job that no node reports does not exist.
            covered: Jobs whose missing ranks all have standbys; for these, silence is enough to decide.
        """
        known = {job.name: job for job in jobs}
        self._waiting, self._outcomes, self._seen = [], {}, set(known) if all_reported else None
        self._stalled = {job.name for job in known.values() if job.state == "standing"}
        if all_reported:
            self._restored.clear()
        for name in self._deaths.keys() - known.keys() - self._restored:
            del self._deaths[name]
            self._outcomes[name] = ENDED
        return [
            output
            for job in known.values()
            for output in self._update_job(job, now_unix_s, job.name in covered)
        ]

    def death(self, job: str) -> Death:
        """Return the job's last death, to restore later; omit findings, which a stall reports again."""
        return msgspec.structs.replace(self._deaths[job], told={})

    def is_pending(self, decision: Decision) -> bool:
        """Return whether the decision still has to be carried out."""
        return any((found.job, found.node) == (decision.job, decision.node) for found in self._waiting)

    def findings(self, node: str) -> list[Finding]:
        """Return the findings about a node's dead ranks whose jobs are still stalled."""
        return [found for found in self._waiting if found.node == node]

    def warnings(self, job: str) -> list[str]:
        """Return the reasons not to recover a stalled job."""
        death = self._deaths.get(job)
        waits = any(found.job == job for found in self._waiting)
        return [_killed_before(death.step)] if death and death.again and waits else []

    def outcome(self, job: str, node: str) -> str:
        """Return the outcome of a job that was stalled by ranks on `node`; "" if still so, or unknown."""
        if self._seen is not None and job not in self._seen:
            return ENDED
        waits = any((found.job, found.node) == (job, node) for found in self._waiting)
        replaced = REPLACED if job in self._stalled and not waits else ""
        return self._outcomes.get(job, replaced)

    def _update_job(self, job: Job, now_unix_s: float, covered: bool) -> Iterator[Finding | Decision]:
        before = self._death_in_current_run(job)
        if job.state != "standing":
            return
        reported = dict(before.told) if before else {}
        dead = [rank for rank in job.ranks if rank.state in GIVEN_UP]
        silent = [rank for rank in job.ranks if rank.state == "unknown"]
        fresh = [rank for rank in dead if not _has_died(reported.get(rank.session))]
        newly_silent = [rank for rank in silent if rank.session not in reported]
        again = before is not None and before.step == job.step and (before.again or before.epoch < job.epoch)
        found = {rank.session: _death_finding(job, rank, now_unix_s, again) for rank in fresh}
        found |= {rank.session: _silence_finding(job, rank, now_unix_s) for rank in newly_silent}
        reported |= found
        if fresh:
            before = Death(epoch=job.epoch, step=job.step, again=again, told=reported, others=_alive(job))
        elif newly_silent:
            before = before or Death(epoch=-1, step=-1, again=False, told={}, others=_alive(job))
            before = msgspec.structs.replace(before, told=reported)
        if before is not None:
            self._deaths[job.name] = before
        self._waiting += [reported[rank.session] for rank in dead]
        for rank in silent:
            told = reported[rank.session]
            self._waiting.append(_silence_finding(job, rank, now_unix_s) if _has_died(told) else told)
        yield from found.values()
        if not again:
            lost = fresh + newly_silent if covered else fresh
            yield from _swap_decisions(job, lost, now_unix_s)

    def _death_in_current_run(self, job: Job) -> Death | None:
        """Return the last death in the job's current run, and record the job's outcome."""
        alive, sessions = _alive(job), {rank.session for rank in job.ranks}
        death = self._deaths.get(job.name)
        if death and death.others & sessions:
            self._restored.discard(job.name)
        elif job.name in self._restored:  # its ranks may be on nodes that have not reported yet
            death = None
        over = not death.others & alive if death else self._seen is not None and not alive
        if death and alive and job.epoch > death.epoch >= 0:  # its survivors were replaced too, one by one
            over = False
        if over:
            self._outcomes[job.name] = ENDED
        elif job.state == "training":
            self._outcomes[job.name] = RESUMED
        if death is None or not death.others & sessions:
            if job.name not in self._restored:
                self._deaths.pop(job.name, None)
            return None
        # A process that was given up for its silence and has come back did not die.
        back = {rank.session for rank in job.ranks if rank.state in ("training", "standing")}
        reported = {session: found for session, found in death.told.items() if session not in back}
        others = alive if job.state == "training" and not over else death.others
        death = self._deaths[job.name] = msgspec.structs.replace(death, told=reported, others=others)
        return death


def _alive(job: Job) -> frozenset[str]:
    return frozenset(rank.session for rank in job.ranks if rank.state in _ALIVE)


def _has_died(finding: Finding | None) -> bool:
    return finding is not None and finding.kind == RANK_DIED


def _silence_finding(job: Job, rank: Rank, now_unix_s: float) -> Finding:
    why = [
        f"{rank.node} is not responding (or has only just reconnected), which does not mean that it failed."
        f" {job.name} is stalled at step {job.step}, waiting for rank {rank.rank} on that node. The other"
        f" ranks {WAIT}",
    ]
    found = _death_finding(job, rank, now_unix_s, again=False)
    return msgspec.structs.replace(found, kind=RANK_SILENT, why=why, fault="monitor")


def _killed_before(step: int) -> str:
    return f"a process already died at step {step}: check the job's own log first"


def _death_finding(job: Job, rank: Rank, now_unix_s: float, again: bool) -> Finding:
    waiting = ", ".join(str(other.rank) for other in job.ranks if other.state == "standing")
    why = [
        f"the process of rank {rank.rank} of {job.name} has exited; stalled at step {job.step}: ranks"
        f" {waiting}. They {WAIT}",
    ]
    if again:
        why.append(_killed_before(job.step))
    return Finding(
        t_unix_s=now_unix_s,
        node=rank.node,
        device="node",
        kind=RANK_DIED,
        severity="critical",
        action=RECOVER,
        why=why,
        rule=RULE,
        layer="progress",
        fault="app" if again else "unknown",
        job=job.name,
        whose=_session_ids([rank]),
    )


def _session_ids(ranks: Iterable[Rank]) -> str:
    return " ".join(sorted(f"{rank.session}@{rank.epoch}" for rank in ranks))


def _swap_decisions(job: Job, lost: list[Rank], now_unix_s: float) -> Iterator[Decision]:
    """Yield one decision for each node of these ranks."""
    for _, on_node in groupby(sorted(lost, key=attrgetter("node")), attrgetter("node")):
        yield _swap_decision(job, list(on_node), now_unix_s)


def _swap_decision(job: Job, dead: list[Rank], now_unix_s: float) -> Decision:
    ranks = ", ".join(str(rank.rank) for rank in dead)
    return Decision(
        t_unix_s=now_unix_s,
        node=dead[0].node,
        device="node",
        kind=RANK_DIED,
        severity="critical",
        action=RECOVER,
        when="now",
        why=[
            f"{job.name} is stalled at step {job.step}, waiting for {'ranks' if dead[1:] else 'rank'} {ranks}"
        ],
        rule=RULE,
        decision="swap_now",
        rules=[RULE],
        job=job.name,
        whose=_session_ids(dead),
    )
