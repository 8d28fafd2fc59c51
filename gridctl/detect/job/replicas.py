"""Detect what a quorum job lacks. A replica that is left out is no alarm; a lost quorum is one."""

from collections.abc import Iterable, Iterator

import msgspec

from gridctl.model.fleet import ACTIVE_STATES, Job, Rank, join_names
from gridctl.model.health.actions import RECOVER
from gridctl.model.health.findings import Finding
from gridctl.model.recovery.quorum import LEFT_OUT, NOT_IDENTICAL, QUORUM_LOST, Quorum, name_replicas
from gridctl.model.runs import Incident

_FATES = {"lost": "has exited", "unknown": "is unknown, since the node does not answer"}


class Absence(msgspec.Struct, frozen=True):
    """One replica that is left out or, of `QUORUM_LOST`, all of them."""

    kind: str
    job: Job
    quorum: Quorum
    replicas: list[int]

    @property
    def ranks(self) -> list[Rank]:
        return [rank for rank in self.job.ranks if self.quorum.replica_of(rank.rank) in self.replicas]

    @property
    def key(self) -> tuple[str, str]:
        """The job and `Finding.whose`. A replica's next process is another absence."""
        sessions = " ".join(rank.session for rank in self.ranks[:1]) or name_replicas(self.replicas)
        return self.job.name, sessions if self.kind == LEFT_OUT else ""

    @property
    def title(self) -> str:
        if self.kind == LEFT_OUT:
            return f"{self.job.name} has left out {name_replicas(self.replicas)}"
        return f"{self.job.name} is stalled below its quorum"

    def finding(self, t_unix_s: float, obstacle: str = "") -> Finding:
        """With an `obstacle` to its replacement, it is a warning."""
        job, quorum, lost = self.job, self.quorum, self.kind == QUORUM_LOST
        why = [f"step {job.step}: {quorum.present} of {quorum.replicas} replicas, {quorum.needed} needed"]
        for rank in self.ranks[:8]:
            how = "its script hangs" if quorum.replica_of(rank.rank) in quorum.hung else "cut off or frozen"
            why.append(f"rank {rank.rank} on {rank.node} {_FATES.get(rank.state, f'is alive, but {how}')}")
        if lost:
            hear_enough = quorum.present + len(quorum.hung) >= quorum.needed
            limit = "the process group's timeout" if hear_enough else "a recovery (10 minutes by default)"
            why.append(f"the others wait for {limit}, then exit")
            if len({quorum.replica_of(r.rank) for r in self.ranks if r.state == "unknown"}) >= quorum.needed:
                why.append("the replicas that do not answer may be training on by themselves")
        if obstacle:
            why.append(f"not replaced: {obstacle}")
        return Finding(
            t_unix_s=t_unix_s,
            node="" if lost else next((rank.node for rank in self.ranks), ""),
            device="node",
            kind=self.kind,
            severity="critical" if lost else "warning" if obstacle else "info",
            action=RECOVER,
            why=[*why, NOT_IDENTICAL],
            rule="job.quorum",
            layer="progress",
            fault="unknown",
            job=job.name,
            whose=self.key[1],
        )


def absences(job: Job) -> Iterator[Absence]:
    """Yield nothing for a synchronous job, a replay, or a job that has ended."""
    quorum, states = job.quorum, {rank.state for rank in job.ranks}
    if quorum is None or quorum.replaying or states.isdisjoint(ACTIVE_STATES):
        return
    if quorum.stalled:
        yield Absence(QUORUM_LOST, job, quorum, quorum.left_out)
    for replica in () if "finished" in states else quorum.left_out:
        yield Absence(LEFT_OUT, job, quorum, [replica])


def outcome(job: Job | None, *, all_reported: bool) -> str:
    """Return what has become of a job whose absence is no longer seen; "" if that is unknown."""
    if job and job.state == "training":
        count = f" with {job.quorum.present} of {job.quorum.replicas} replicas" if job.quorum else ""
        return f"it is training{count}"
    may_live = job and any(rank.state in (*ACTIVE_STATES, "unknown") for rank in job.ranks)
    return "it has ended" if (job and job.state == "finished") or (all_reported and not may_live) else ""


def why_not_dead(absence: Absence, for_s: float, silent_s: float) -> str:
    """Return why a replica that has been left out for so long may still come back, or ""."""
    if not absence.ranks:
        return "no agent reports where it ran"
    if alive := {rank.node for rank in absence.ranks if rank.state in ACTIVE_STATES}:
        return f"its process on {join_names(alive)} is alive, and only an operator may have it killed"
    if (silent := {rank.node for rank in absence.ranks if rank.state == "unknown"}) and for_s < silent_s:
        return f"{join_names(silent)} does not answer, and gets {silent_s:g} s to come back"
    return ""


def incident_for(job: Job, ranks: Iterable[int], incidents: Iterable[Incident]) -> Incident | None:
    """Return the open incident that replacing these ranks answers: the stall's, or else their own."""
    moved = set(ranks)
    by_whose = {
        incident.findings[0].get("whose"): incident
        for incident in incidents
        if incident.job == job.name and incident.kind in (LEFT_OUT, QUORUM_LOST) and incident.findings
    }
    keys = (one.key[1] for one in absences(job) if any(rank.rank in moved for rank in one.ranks))
    return next((by_whose[key] for key in keys if key in by_whose), None)
