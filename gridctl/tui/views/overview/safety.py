"""Judge whether training is safe. What is unknown is never called safe. Pure."""

import math
from collections import Counter
from typing import NamedTuple

from gridagent.common.plural import plural
from gridctl.model.display import units
from gridctl.model.display.live import LETTERS, FleetPicture, JobRow
from gridctl.model.fleet import NOT_FINITE, loss_text

#: Each verdict's colour, worst first.
TONES = {
    "STALLED": "bad",
    "STOPPED": "bad",
    "AT RISK": "bad",
    "UNKNOWN": "blind",
    "EXPOSED": "warn",
    "SAFE": "good",
    "IDLE": "dim",
    "ENDED": "dim",
}
CHECKPOINT_AGE_S = 3600.0
#: A job may hang if it has been quiet for longer than both of these.
QUIET_S, QUIET_STEPS = 120.0, 10
_USABLE = ("told", "written", "verified")


class Safety(NamedTuple):
    """One of `TONES`, and its reason."""

    word: str
    why: str


def judge_jobs(picture: FleetPicture) -> list[tuple[JobRow, Safety]]:
    """Return the jobs with their verdicts, worst first."""
    judged = [(job, judge(job, picture)) for job in picture.jobs]
    return sorted(judged, key=lambda pair: list(TONES).index(pair[1].word))


def headline(judged: list[tuple[JobRow, Safety]], picture: FleetPicture) -> Safety:
    """Return the fleet's verdict, which is that of its worst job."""
    running = [pair for pair in judged if pair[1].word != "IDLE"]
    if unsafe := [pair for pair in running if pair[1].word != "SAFE"]:
        job, (word, why) = unsafe[0]
        return Safety(
            word, f"{job.name}: {why}" + (f" ({len(unsafe)} jobs not safe)" if len(unsafe) > 1 else "")
        )
    silent = sum(row.state in ("unknown", "unreachable") for row in picture.nodes.values())
    if running:
        why = f"protected; no answer from {plural(silent, 'other node')}" if silent else running[0][1].why
        return Safety("SAFE", f"{plural(len(running), 'job')} {why}")
    if silent:
        return Safety("UNKNOWN", f"no answer from {plural(silent, 'node')}; no known job runs there")
    return Safety("IDLE", "no job is training")


def judge(job: JobRow, picture: FleetPicture) -> Safety:
    """Return a job's verdict, with the gravest reason."""
    if stall := next((stall for stall in picture.stalls if stall.job == job.name), None):
        return Safety("STALLED", stall.fix.line)
    if "finished" in (job.state, job.ended):
        return Safety("IDLE", "finished")
    if job.ended:
        return Safety("STOPPED", f"{job.ended} at step {job.step}; {job.ended_why}")
    if job.state != "training":
        unheard = job.state == "incomplete" and all(rank.endswith(":unknown") for rank in job.missing)
        why = f"{picture.state_of(job)}, {job.ranks} of {job.world_size} ranks active"
        return Safety("UNKNOWN" if unheard else "STOPPED", why)
    if why := _threat(job, picture):
        return Safety("AT RISK", why)
    if why := _doubt(job, picture):
        return Safety("UNKNOWN", why)
    if _is_workstation(picture) and not _gaps(job, picture):
        return Safety("SAFE", "on one healthy machine, with a recent checkpoint; losing the machine stops it")
    if why := _gaps(job, picture) or _unproved(job, picture):
        return Safety("EXPOSED", why)
    proved = _proved(job, picture)
    return Safety(
        "SAFE",
        "on healthy nodes, with spares and a recent checkpoint"
        + (f"; proved: {', '.join(proved)}" if proved else "")
        + ("; it reports no loss" if job.no_loss == "none" else ""),
    )


def _is_workstation(picture: FleetPicture) -> bool:
    """One machine can have neither a spare node nor a proof on one."""
    return len(picture.nodes) == 1


def _proved(job: JobRow, picture: FleetPicture) -> list[str]:
    """Return the rungs that the job both has and is known to survive."""
    guards = job.safeguards
    assert guards is not None
    proved = job.proved.rungs if job.proved else []
    holds = {
        "swap": "swap" in proved,
        "standby": "standby" in proved and _standbys(job, picture) >= job.ranks,
        "slot": "snapshot" in proved and guards.slots,  # one proof covers both
        "snapshot": "snapshot" in proved and guards.has_snapshot(job.step),
    }
    rungs = [rung for rung in holds if holds[rung]]
    return rungs + (["restart"] if guards.restarted and guards.restarts_left > 0 else [])


def _unproved(job: JobRow, picture: FleetPicture) -> str:
    """Return why no recovery of the job is proved. Quorum steps and older agents have no proofs."""
    assert job.safeguards is not None
    if job.quorum or set(_proved(job, picture)) - {"swap"}:
        return ""
    if job.proved:
        return f"no recovery is proved: {job.proved.why_not}"
    return "" if job.safeguards.waits else "no restart has been tried"


def _threat(job: JobRow, picture: FleetPicture) -> str:
    if job.remarks and job.remarks.diverged:
        return f"it has diverged: {job.remarks.diverged}"
    if job.no_loss in NOT_FINITE or not math.isfinite(job.loss or 0):
        return f"its loss is {loss_text(job.loss, job.no_loss, '')}"
    rows = filter(None, map(picture.nodes.get, job.nodes))
    if sick := [row for row in rows if row.verdict in ("faulty", "suspect")]:
        worst = min(sick, key=lambda row: row.verdict != "faulty")
        return f"runs on {worst.name}, which is {worst.verdict}"
    if (quorum := job.quorum) and quorum.left_out:
        return f"trains with {quorum.present} of {quorum.replicas} replicas, {quorum.needed} needed"
    return next((i.title or i.id for i in picture.incidents if i.state == "open" and i.job == job.name), "")


def _doubt(job: JobRow, picture: FleetPicture) -> str:
    for name in job.nodes:
        row = picture.nodes.get(name)
        if row is None or row.verdict != "healthy" or row.unmonitored or LETTERS["blind"] in row.devices:
            return f"{name} is not fully monitored"
    if picture.health and picture.health.lag_s:
        return f"the controller is {picture.health.lag_s:.0f} s behind"
    quiet_s = picture.t_unix_s - job.t_step_unix_s
    if job.t_step_unix_s and quiet_s > max(QUIET_S, QUIET_STEPS * job.step_s):
        return f"no step for {units.elapsed(quiet_s)}"
    if job.loss is None and job.no_loss != "none":  # an older agent sends null for both
        return "its loss is unknown: missing or NaN"
    return "" if job.safeguards else "its protection is not reported"


def _gaps(job: JobRow, picture: FleetPicture) -> str:
    guards, saved, followed = job.safeguards, job.saved, _standbys(job, picture) >= job.ranks
    assert guards is not None
    recent = saved and saved.state in _USABLE and picture.t_unix_s - saved.t_unix_s <= CHECKPOINT_AGE_S
    needed, parked = guards.node_ranks or -(-job.ranks // max(1, len(job.nodes))), _parked(job, picture)
    covered = {
        "a freeze blocks actions": not any(picture.nodes[name].frozen for name in job.nodes),
        "a dead rank ends it": job.quorum.replicas > 1
        if job.quorum
        else guards.restarts_left > 0 or (guards.waits and (guards.slots or guards.has_snapshot(job.step))),
        f"{plural(parked, 'spare')} for a node's {needed} ranks" if parked else "no spare": followed
        or parked >= needed
        or _is_workstation(picture),
        _checkpoint(job, picture): recent,
        guards.trouble: not guards.trouble,
    }
    return ", ".join(gap for gap, is_covered in covered.items() if not is_covered)


def _is_usable(node: str, picture: FleetPicture) -> bool:
    row = picture.nodes.get(node)
    return row is not None and (row.state, row.verdict) == ("ready", "healthy") and not row.frozen


def _parked(job: JobRow, picture: FleetPicture) -> int:
    """Count the usable spares that are left whichever of the job's nodes fails."""
    counts = Counter(spare.node for spare in picture.spares if spare.state == "parked")
    usable = {node: count for node, count in counts.items() if _is_usable(node, picture)}
    return sum(usable.values()) - max((usable[node] for node in usable.keys() & job.nodes), default=0)


def _standbys(job: JobRow, picture: FleetPicture) -> int:
    """Count the ranks with a hot standby on another, usable node."""
    return len(
        {
            f.rank
            for spare in picture.spares
            if spare.state == "standby"
            and (f := spare.following)
            and (f.job, f.state) == (job.name, "hot")
            and _is_usable(spare.node, picture)
            and f"{job.name}/{f.rank}" not in picture.nodes[spare.node].ranks
        }
    )


def _checkpoint(job: JobRow, picture: FleetPicture) -> str:
    if job.saved is None:
        return "no known checkpoint"
    age = f"{units.elapsed(picture.t_unix_s - job.saved.t_unix_s)} old"
    return f"checkpoint {age if job.saved.state in _USABLE else job.saved.state.upper()}"


def protection(job: JobRow, picture: FleetPicture) -> str:
    """Describe a job's standbys, snapshots and checkpoint."""
    if job.quorum:
        return f"quorum {job.quorum.needed} of {job.quorum.replicas}, {_checkpoint(job, picture)}"
    steps = job.safeguards.snapshot_steps if job.safeguards else None
    snapshots = "unknown" if steps is None else f"every {plural(steps, 'step')}" if steps else "off"
    standbys = f"{_standbys(job, picture)}/{job.world_size}"
    return f"standby {standbys}, snapshots {snapshots}, {_checkpoint(job, picture)}"
