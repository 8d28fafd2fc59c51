"""Journal what is wrong with a job's result: each doubtful recovery, and weights that have become NaN.

A remark opens no incident, and stops nothing.
"""

from collections.abc import Iterator

from gridagent.common.plural import plural
from gridagent.wire.proof import DIFFERS
from gridagent.wire.protection import BEGAN_AGAIN
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.journal.run_tables import RunOutline
from gridctl.model import topics
from gridctl.model.fleet import NOT_FINITE, Job
from gridctl.model.plans import Plan
from gridctl.model.records import Note
from gridctl.model.recovery.divergence import SKIPS_STEPS, steps_text
from gridctl.model.recovery.remarks import doubt_text
from gridctl.model.runs import Run

#: A new controller looks at the runs of this long before it, since its predecessor may have had no time to.
_OWED_S = 3600.0
#: Thousands of ranks may each have their own words for one cause.
_DOUBTS_MAX = 50


class Remarker:
    """One per controller. Its methods raise `Refused` on a journal error."""

    def __init__(self, fleet: KnownFleet, monitor: IncidentMonitor) -> None:
        self._fleet = fleet
        self._state = fleet.state
        self._monitor = monitor
        self._since_unix_s = fleet.clock.unix_s() - _OWED_S  #: no run that has ended before this is news
        self._verdicts = 0  #: how many of the journal's verdicts on repeated steps are no news

    async def tick(self) -> None:
        """Journal the remarks that are new."""
        if self._fleet.read_only:
            return
        now_unix_s = self._fleet.clock.unix_s()
        jobs = {job.name: job for job in self._monitor.jobs if not is_rehearsal(job.name)}
        for job in jobs.values():
            self._note_new_job(job)
            self._note_divergence(job)
            self._note_state(job)
        self._note_halts(jobs)
        verdicts = list(self._state.repeats.verdicts)
        judged = set(verdicts[self._verdicts :])
        for one in list(self._state.run_outlines.values()):
            is_news = one.ended_unix_s >= self._since_unix_s or one.id in judged
            if is_news and one.plan.moves_job and not is_rehearsal(one.plan.job):
                self._note_run(self._state.run(one.id))
        self._since_unix_s = now_unix_s - 1.0
        self._verdicts = len(verdicts)

    def _note_run(self, run: Run) -> None:
        for code, doubt in _doubts_of(run, self._state.plan(run.plan)):
            key = ["doubt", run.id, code]
            if tuple(key) not in self._state.journaled_keys:
                self._write(run.job, doubt, run, code=code, key=key)

    def _note_state(self, job: Job) -> None:
        """Journal what the ranks, and the last restore, say of the state with which the job has gone on."""
        doubts = [*job.reported_doubts, *self._state.remarks.restored.get(job.name, ())]
        if job.skips:
            doubts.append(f"it has skipped {steps_text(job.skips)}")
        if not doubts or job.state == "resuming":  # the ranks may yet load another checkpoint
            return
        known = self._state.remarks.of(job.name).doubts
        new = [doubt for doubt in dict.fromkeys(doubts) if doubt not in known]
        for doubt in new[: max(0, _DOUBTS_MAX - len(known))]:
            self._write(
                job.name, doubt, self._last_move(job), topics.BEGAN_AGAIN if doubt == BEGAN_AGAIN else ""
            )

    def _note_halts(self, jobs: dict[str, Job]) -> None:
        """A script that began again, but was ended before it saved, has left its checkpoints as they were."""
        runners = (one for node in self._fleet.nodes.values() if node.status for one in node.status.runners)
        for name in {one.job for one in runners if one.level and one.level.report.needs_person}:
            is_reported = name in jobs and BEGAN_AGAIN in jobs[name].reported_doubts
            if BEGAN_AGAIN in self._state.remarks.of(name).doubts and not is_reported:
                text = f"{name} was ended before it replaced a checkpoint, so it can still continue exactly"
                self._state.write(Note(job=name, text=text, undoes=topics.BEGAN_AGAIN))

    def _last_move(self, job: Job) -> Run | None:
        """Return the run that has given the job's ranks their state, unless they were launched since."""
        moves = [one for one in self._state.runs_of(job.name) if _has_moved(one)]
        if not moves:
            return None
        plan = self._state.plan(moves[-1].plan.id)
        is_current = self._was_restarted(job) if plan.traits.restarts else job.epoch == plan.epoch_to
        return self._state.run(moves[-1].id) if is_current else None

    def _write(
        self, job: str, doubt: str, run: Run | None, code: str = "", key: list[str] | None = None
    ) -> None:
        note = Note(
            incident=run.incident if run else None,
            run=run.id if run else None,
            job=job,
            tenant=self._tenant_of(job),
            text=f"{job} is {doubt_text([doubt])}",
            doubt=doubt,
            code=code or None,
            key=key,
        )
        self._state.write(note)

    def _note_divergence(self, job: Job) -> None:
        known_unix_s = self._state.remarks.diverged_unix_s(job.name)
        found = job.reported_divergence
        if found and not known_unix_s:
            text = f"{job.name} has diverged: {found}"
            self._state.write(Note(job=job.name, tenant=self._tenant_of(job.name), text=text, diverged=found))
        elif known_unix_s and not found and self._trains_soundly(job, known_unix_s):
            text = f"{job.name} trains with finite weights again"
            self._state.write(Note(job=job.name, text=text, diverged=""))

    def _trains_soundly(self, job: Job, since_unix_s: float) -> bool:
        """Return whether all ranks have made a step since then, and the last had no NaN."""
        nodes = self._fleet.nodes
        return job.state in ("training", "finished") and all(
            rank.t_step_unix_s - nodes[rank.node].skew_s > since_unix_s and rank.no_loss not in NOT_FINITE
            for rank in job.ranks
            if rank.node in nodes
        )

    def _note_new_job(self, job: Job) -> None:
        """In a site's fleet, a job may have the name of an earlier one. A launched job never has."""
        if job.epoch or job.state != "training" or not self._state.remarks.of(job.name).doubts:
            return
        is_marked = job.reported_doubts or job.skips
        is_launched = any(rank.seat.is_of_gridctl_launch for rank in job.ranks)
        if not (is_marked or is_launched or self._fleet.home.job or self._was_restarted(job)):
            text = f"a new job has the name {job.name}, and none of the doubts about the last one"
            self._state.write(Note(job=job.name, text=text, is_new_job=True))

    @staticmethod
    def _was_restarted(job: Job) -> bool:
        return any(rank.protection.restarts and rank.protection.restarts.attempt for rank in job.ranks)

    def _tenant_of(self, job: str) -> str | None:
        return self._state.tenants.tenant_of(job, "") or None


def _has_moved(run: RunOutline) -> bool:
    return run.plan.moves_job and run.state in ("running", "done")


def _doubts_of(run: Run, plan: Plan) -> Iterator[tuple[str, str]]:
    """Yield the code and the text of each way in which a run is known to have changed its job."""
    if run.repeats == DIFFERS:
        yield DIFFERS, run.repeats_text
    if plan.resize and run.state == "done":
        yield (
            "resized",
            f"it went on with {plural(plan.resize.ranks_to, 'rank')} for {plan.resize.ranks_from}",
        )
    accepted = [text for text in run.differs if text != run.repeats_text and text not in _skips_of(plan)]
    if accepted:
        yield "accepted", "; ".join(accepted)


def _skips_of(plan: Plan) -> list[str]:
    """The ranks report the steps that they skip."""
    return [blocker.text for blocker in plan.blockers if blocker.code == SKIPS_STEPS]
