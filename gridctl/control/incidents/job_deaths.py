"""Open one incident for a job that has died, and close it when the job trains again."""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.checkpoint_catalog import Catalogs
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.job_notices import last_death
from gridctl.detect.fleet.grouping import SILENT_HANG
from gridctl.detect.job import dead_jobs, death_report
from gridctl.detect.job.dead_jobs import FOLLOWS_S, JOB_DIED, Ending
from gridctl.detect.job.dead_ranks import KINDS, RESUMED
from gridctl.errors import GridctlError
from gridctl.journal.incidents import incident_record
from gridctl.journal.state import JournalState, close_incident, open_incident
from gridctl.model import topics
from gridctl.model.cluster.scheduler import Allocation
from gridctl.model.fleet import Node, join_names, ranks_of
from gridctl.model.records import FindingRecord, IncidentRecord, Note
from gridctl.model.recovery.checkpoints import Catalog
from gridctl.model.recovery.launches import launches
from gridctl.model.runs import Incident
from gridctl.model.titles import title_of
from gridctl.ports.slurm import Slurm
from gridctl.runbook.kubernetes_nodes import allocation

#: A fault may come this long before the job's last step. Its exit is no guide: ranks can hang for an hour.
BEFORE_S = 600.0
#: A fault that shows only in polled values or in silence may be found this long after the last exit.
AFTER_S = 60.0
#: How long to wait for the exits of ranks that no agent reports: one may be restarting.
UNSEEN_S = 30.0
#: The longest wait for each of Slurm, Kubernetes, the nodes' streams and the list of checkpoints.
LOOKUP_S = 10.0
_STREAM_POLL_S = 0.1
#: The pause before Kubernetes is asked again, if it has not answered.
RETRY_S = 2.0
#: Slurm ends such a job with SIGTERM, which nobody wanted.
_SLURM_FAILURES = ("NODE_FAIL", "OUT_OF_MEMORY")

log = logging.getLogger("gridctl.control")


class JobDeaths:
    """Judges each job's end, and reports those that nobody wanted. There is one per controller.

    `followed` has the last record that was read from each node's stream.
    """

    def __init__(self, fleet: FleetState, catalogs: Catalogs, followed: Mapping[str, int]) -> None:
        self._fleet = fleet
        self._catalogs = catalogs
        self._state = fleet.state
        self._followed = followed
        self._noticed_s: dict[str, float] = {}  #: job -> since when its end has been awaiting a verdict
        self._tasks: dict[str, asyncio.Task[None]] = {}
        #: incident -> a death that was reported while Kubernetes did not answer, and when to ask again
        self._unconfirmed: dict[str, tuple[Ending, float]] = {}

    async def tick(self) -> None:
        """Start to judge the jobs that have ended. Raises `Refused` if the journal cannot be written."""
        nodes = self._fleet.nodes.values()
        now_s = self._fleet.clock.monotonic_s()
        new = [ending for ending in self._endings() if not self._state.job_ends.is_known(ending)]
        launched = launches(nodes) if new else {}
        new = [ending for ending in new if ending.job not in launched]  # its runners may start it again
        finished = {ending.job for ending in new if dead_jobs.outcome(ending) == "finished"}
        self._close_resolved(finished)
        self._noticed_s = {e.job: self._noticed_s.get(e.job, now_s) for e in new if e.job not in finished}
        self._tasks = {job: task for job, task in self._tasks.items() if not task.done()}
        for ending in new:
            if ending.job in finished or ending.job in self._tasks:
                continue
            if not ending.unseen or now_s - self._noticed_s[ending.job] >= UNSEEN_S:
                self._tasks[ending.job] = asyncio.create_task(self._judge(ending))
        self._ask_again(now_s)

    def is_undecided(self, job: str) -> bool:
        """Return whether the job's processes have exited, and it is not yet known if it has died."""
        nodes = self._fleet.nodes.values()
        if any(job in node.status.exiting for node in nodes if node.reachable and node.status):
            return True
        return any(
            ending.job == job
            and job not in launches(nodes)
            and not self._state.job_ends.is_known(ending)
            and dead_jobs.outcome(ending) != "finished"
            for ending in self._endings()
        )

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    def _endings(self) -> list[Ending]:
        return dead_jobs.endings(self._fleet.nodes.values(), self._state.recoveries.restarted_unix_s)

    def _close_resolved(self, finished: set[str]) -> None:
        for incident in self._state.incidents.open():
            if incident.kind != JOB_DIED or incident.reopened_by or not (deaths := last_death(incident)):
                continue
            if dead_jobs.trains_again(incident.job, deaths[0]["t_unix_s"], self._fleet.nodes.values()):
                close_incident(self._state, incident.id, f"{incident.job}: {RESUMED}", topics.JOB_RESUMED)
            elif incident.job in finished:
                close_incident(self._state, incident.id, f"{incident.job}: a later run has finished")

    async def _judge(self, ending: Ending) -> None:
        """Journal the end. After an error the next tick tries again."""
        try:
            in_slurm = await self._slurm_state(ending)
            why = self._why_wanted(ending, in_slurm) or await self._why_stopped_in_kubernetes(ending)
            if why:
                text = f"job {ending.job} has ended and nobody is notified: {why}"
                self._state.write(Note(job=ending.job, text=text, job_end=_facts(ending)))
            else:
                catalog, _ = await asyncio.gather(self._catalog(ending.job), self._read_streams(ending))
                resume = death_report.resume_point(ending, catalog, self._state.saved.get(ending.job))
                has_died_before = bool(self._incidents(ending.job, (JOB_DIED,)))
                incident = self._report(ending, resume, in_slurm)
                if why is None and not has_died_before:
                    self._unconfirmed[incident] = (ending, self._fleet.clock.monotonic_s() + RETRY_S)
                else:  # the incident now holds a death that no answer would explain
                    self._unconfirmed.pop(incident, None)
        except Exception as error:
            log.warning("the end of %s: %s", ending.job, error, exc_info=not isinstance(error, GridctlError))

    def _ask_again(self, now_s: float) -> None:
        for incident, (ending, due_s) in self._unconfirmed.items():
            if now_s >= due_s and ending.job not in self._tasks:
                self._tasks[ending.job] = asyncio.create_task(self._close_if_stopped(incident, ending))

    async def _close_if_stopped(self, incident: str, ending: Ending) -> None:
        """Close the incident of a death if it turns out that the Job was deleted or suspended."""
        why = await self._why_stopped_in_kubernetes(ending)
        if why is None:
            self._unconfirmed[incident] = (ending, self._fleet.clock.monotonic_s() + RETRY_S)
            return
        with skip_if_refused(f"closing incident {incident}", repeats=True):
            if why and not self._state.incident(incident).reopened_by:
                close_incident(self._state, incident, f"{ending.job} is over: {why}", topics.JOB_ENDED)
            del self._unconfirmed[incident]

    async def _why_stopped_in_kubernetes(self, ending: Ending) -> str | None:
        """Return how somebody has ended the job through Kubernetes, or ""; None if that does not answer."""
        try:
            return await asyncio.wait_for(_ask_kubernetes(self._fleet, ending), LOOKUP_S)
        except (GridctlError, TimeoutError) as error:
            log.debug("cannot ask Kubernetes about the end of %s: %r", ending.job, error)
            return None

    def _why_wanted(self, ending: Ending, in_slurm: str) -> str:
        """Return why the end is no death, or ""."""
        if self._state.job_ends.predates_journal(ending, self._fleet.clock.unix_s()):
            return "that was over a day before this journal began"
        if who := self._state.job_ends.ordered_by(ending):
            return f"{who} ended it with `gridctl slurm`"
        if (recovery := self._state.recoveries.open.get(ending.job)) and recovery.gave_up:
            return f"incident {recovery.incident} has reported it"
        if in_slurm == "CANCELLED":
            return "it was cancelled in Slurm"
        if in_slurm in _SLURM_FAILURES:
            return ""
        if why := self._state.job_ends.ended_on_purpose(ending):
            return why
        outcome = dead_jobs.outcome(ending)
        stalled = bool(self._incidents(ending.job, KINDS))
        if outcome == "stopped":
            stop = next(ended.of for ended in ending.exits if ended.of.how == "stopped")
            return f"rank {stop.rank} was {stop.detail or death_report.describe(stop)}"
        if outcome == "requeued" and not stalled:
            return f"its ranks exited to be requeued: {ending.exits[0].of.detail or 'no reason given'}"
        return "it was stopped while it was stalled" if stalled and dead_jobs.given_up(ending) else ""

    def _report(self, ending: Ending, resume: death_report.ResumePoint, in_slurm: str) -> str:
        """Journal the death, and return its incident.

        An open incident of the job's stall or last death is continued, so that nobody is paged twice.
        """
        fault = self._fault(ending)
        told = {name for _, name in self._state.notifications.known}
        earlier = sorted(self._incidents(ending.job, (JOB_DIED, *KINDS)), key=lambda i: i.id not in told)
        first = next(iter(earlier), None)
        causes = {incident.part_of for incident in earlier}
        others = [*earlier[1:], *(i for i in self._state.incidents.open() if i.id in causes)]
        others += self._incidents(ending.job, (SILENT_HANG,))  # left open, it would hide the next run's hang
        name = first.id if first else self._state.new_id("i")
        opening = IncidentRecord(incident=name, state="open", kind=JOB_DIED, title=death_report.title(ending))
        node = first.node if first else ""
        follows = fault.id if fault else None
        self._state.write(replace(opening, node=node, job=ending.job, follows=follows))
        nodes = {ended.node for ended in ending.exits} | set(ending.unseen.values())
        hints = [f"Slurm reports the job as {in_slurm}"] if in_slurm in _SLURM_FAILURES else []
        faults = [i for i in self._state.incidents.open() if i.node in nodes - {""} and i.findings]
        if fault:
            hints.append(f"probably caused by {fault.id} ({fault.title})")
            faults.remove(fault)
        if related := [f"{i.id} ({i.title})" for i in faults if i.kind not in (JOB_DIED, *KINDS)]:
            hints.append(f"open incidents of its nodes: {join_names(related)}")
        found = death_report.finding(ending, resume, hints)
        checkpoint = {"path": resume.path, "step": resume.step} if resume.path else None
        facts = {**_facts(ending), "checkpoint": checkpoint}
        if fault:
            self._show_in(fault, ending.job, f"{'. '.join(found.why[:3])}. See {name}")
        self._state.write(FindingRecord.of(found, incident=name, job_end=facts))
        for other in others:
            title = f"the whole job has died: see {name}"
            closing = incident_record(other, "closed")
            self._state.write(
                replace(closing, job=None, title=title, topic=topics.JOB_DIED, merged_into=name)
            )
        return name

    def _fault(self, ending: Ending) -> Incident | None:
        """Return the incident of the fault that killed the job, unless the job's last death is still open."""
        cause = fatal_fault(ending, self._state.incidents.open(), self._fleet.nodes)
        if cause is None or any(map(last_death, self._incidents(ending.job, (JOB_DIED,)))):
            return None
        fault, found = cause
        if fault.kind in KINDS:  # the stall was seen first; as a stall it would close when the job restarts
            self._rename(
                fault, found["kind"], title_of(found["kind"], fault.node, found.get("device", "node"))
            )
        return self._state.incidents.get(fault.id)

    def _show_in(self, fault: Incident, job: str, text: str) -> None:
        """Put the death into the incidents that are listed in its place."""
        for incident in filter(None, (fault, self._state.incidents.get(fault.part_of))):
            self._state.write(Note(incident=incident.id, job=job, text=text))
        if (died := f"; job {job} died") not in fault.title:
            renaming = incident_record(fault, "open")
            self._state.write(replace(renaming, title=fault.title + died, topic=topics.JOB_DIED))

    def _rename(self, incident: Incident, kind: str, title: str) -> None:
        open_incident(self._state, incident.id, kind, incident.node, incident.job, title)

    def _incidents(self, job: str, kinds: tuple[str, ...]) -> list[Incident]:
        return [i for i in self._state.incidents.open() if i.job == job and i.kind in kinds]

    async def _slurm_state(self, ending: Ending) -> str:
        """Return the state of the job's allocation; "" if it has none or several, or Slurm does not say."""
        allocations = {ended.of.allocation for ended in ending.exits}
        access = self._fleet.config.slurm
        if access is None or len(allocations) > 1 or "" in allocations:
            return ""
        try:
            known = await asyncio.wait_for(Slurm(access).jobs(), LOOKUP_S)
        except (GridctlError, TimeoutError):
            return ""
        return next((job.state.partition("+")[0] for job in known if str(job.id) in allocations), "")

    async def _catalog(self, job: str) -> Catalog:
        try:
            return await asyncio.wait_for(self._catalogs.of(job), LOOKUP_S)
        except (GridctlError, TimeoutError) as error:
            return Catalog([], blind=[str(error) or f"no list within {LOOKUP_S:.0f} s"])

    async def _read_streams(self, ending: Ending) -> None:
        """Wait for the checkpoints that the script reported: a controller that has just started lags."""
        nodes = (self._fleet.nodes.get(name) for name in {ended.node for ended in ending.exits})
        seqs = {node.name: node.status.stream_seq for node in nodes if node and node.status}
        until_s = self._fleet.clock.monotonic_s() + LOOKUP_S
        while self._fleet.clock.monotonic_s() < until_s and any(
            self._followed.get(n, 0) < seq for n, seq in seqs.items()
        ):
            await asyncio.sleep(_STREAM_POLL_S)


async def _ask_kubernetes(fleet: FleetState, ending: Ending) -> str:
    """Return which Job's deletion or suspension has ended the ranks, or "". Raises like `Kube`.

    The exits cannot tell: if a Job is deleted just after it has lost a rank, the other ranks get the same
    SIGTERM as from a launcher that gives up. Kubernetes records a deletion before it signals the pods, so the
    first answer after the exits settles it. A later deletion is only a cleanup.
    """
    was_signalled = any(ended.of.how == "stopped" for ended in ending.exits)
    is_recent = fleet.clock.unix_s() - ending.ended_unix_s <= FOLLOWS_S
    if not (was_signalled and is_recent):
        return ""
    known = _kubernetes_job(fleet, ending)
    if known is None or (known.state == "ended" and not known.on_purpose):
        return ""
    job = await fleet.kubernetes.client.job(*known.name.split("/"))
    if job and job.uid == known.id:
        may_have_failed = job.state in ("Failing", "Failed")
    else:  # a JobSet, or ttlSecondsAfterFinished, may remove a failed Job at once
        may_have_failed = not _was_moving(fleet.state, ending)
    now = allocation(known.id, known.name, job)
    if may_have_failed or not now.on_purpose:
        return ""
    return f"{now.title} {now.why}"


def _kubernetes_job(fleet: FleetState, ending: Ending) -> Allocation | None:
    """Return the Job in which the ranks ran, as Kubernetes last reported it; None without exactly one."""
    sessions = {ended.of.session for ended in ending.exits}
    ranks = (rank for node in fleet.nodes.values() for rank in ranks_of(node))
    uids = {rank.seat.home for rank in ranks if rank.session in sessions and rank.seat.pod}
    return fleet.allocations.get(uids.pop()) if len(uids) == 1 else None


def _was_moving(state: JournalState, ending: Ending) -> bool:
    """Return whether a run was moving ranks to spares after the first exit: the job had survived that."""
    first_unix_s = ending.exits[0].of.t_unix_s
    runs = (
        state.run(name) for incident in state.incidents.recent(state.clock.unix_s()) for name in incident.runs
    )
    moves = (run for run in runs if run.job == ending.job and run.targets and not run.gives_way)
    return any(not run.ended_unix_s or run.ended_unix_s >= first_unix_s for run in moves)


def _facts(ending: Ending) -> dict[str, Any]:
    """Return the `job_end` of a journal record."""
    return {
        "session": ending.session,
        "ended_unix_s": ending.ended_unix_s,
        "last_step": ending.step if ending.step >= 0 else None,
        "exits": msgspec.to_builtins(death_report.exit_groups(ending)),
    }


def fatal_fault(
    ending: Ending, incidents: Iterable[Incident], nodes: Mapping[str, Node]
) -> tuple[Incident, dict[str, Any]] | None:
    """Return the incident and the finding of the first fatal fault on the job's nodes as it stopped."""
    names = ({ended.node for ended in ending.exits} | set(ending.unseen.values())) & nodes.keys()
    stopped_unix_s = max(ended.of.t_step_unix_s for ended in ending.exits) or ending.exits[0].of.t_unix_s
    faults = [
        (t_unix_s, incident, found)
        for incident in incidents
        if incident.node in names and incident.kind != JOB_DIED and incident.job in ("", ending.job)
        for found in incident.findings
        if _is_fatal(found)
        and stopped_unix_s - BEFORE_S
        <= (t_unix_s := found["t_unix_s"] - nodes[incident.node].skew_s)
        <= ending.ended_unix_s + AFTER_S
    ]
    return min(faults, key=lambda fault: fault[0])[1:] if faults else None


def _is_fatal(found: Mapping[str, Any]) -> bool:
    of_hardware = (
        found.get("type") == "finding" and found["kind"] not in KINDS and found.get("fault") != "app"
    )
    return of_hardware and bool(found.get("severity") == "fatal" or found.get("preempt_job"))
