"""Build the console's rows (`gridctl.model.display.live`) from nodes, jobs and incidents."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from gridctl.model.cluster.hostlist import compress
from gridctl.model.display.live import (
    LETTERS,
    IncidentRow,
    JobRow,
    MaintenanceRow,
    NodeRow,
    Safeguards,
    Saved,
)
from gridctl.model.fleet import (
    ACTIVE_STATES,
    NOT_FINITE,
    Job,
    Node,
    Rank,
    Sample,
    active_ranks,
    state_of,
    unmonitored,
)
from gridctl.model.health.actions import strength
from gridctl.model.health.findings import SEVERITIES, Finding, worse
from gridctl.model.maintenance import ACTIVE, Maintenance
from gridctl.model.recovery.proofs import Proved
from gridctl.model.runs import Incident

#: Samples arrive between once a second and once a minute; an older one than this is stale.
STALE_S = 90.0
_WHY_CHARS_MAX = 200
_NUMBERS = (float, int)  #: excludes bool


def node_row(
    node: Node,
    *,
    verdict: str,
    findings: Sequence[Finding],
    samples: Mapping[str, Sample],
    incident: str,
    spare: str,
    risk: tuple[int, float | None, str] | None,
    now_unix_s: float,
    tested: str = "",
) -> NodeRow:
    """Return a node's row.

    `risk` is (index, P(fault within 24 h), basis). `now_unix_s` is by the controller's clock.
    """
    status, state = node.status, state_of(node)
    if status is None:
        return NodeRow(
            name=node.name, rack=node.rack, state=state, verdict=verdict, why=node.error[:_WHY_CHARS_MAX]
        )
    readings = _fresh_readings(status.gpus, samples, now_unix_s + node.skew_s)
    no_readings = all(values is None for values in readings)
    index, p_24h, basis = risk or (None, None, "")
    ranks = active_ranks(node)
    is_unmonitored = verdict == "blind" or not node.reachable or bool(status.unmonitored)
    return NodeRow(
        name=node.name,
        rack=status.rack or node.rack,
        state=state,
        verdict=verdict,
        why=_why(node, state, findings)[:_WHY_CHARS_MAX],
        incident=incident,
        gpus=status.gpus,
        devices=_letters(readings, findings, is_unmonitored=is_unmonitored),
        temp_c=_values(readings, "temp_c"),
        power_w=_values(readings, "power_w"),
        util_pct=_values(readings, "util_pct"),
        ranks=[f"{rank.job}/{rank.rank}" for rank in ranks],
        spare=spare,
        risk=index,
        p_24h=p_24h,
        basis=basis,
        step_s=round(max((rank.step_s_median for rank in ranks), default=0.0), 3),
        frozen=status.frozen,
        driver=status.driver,
        skew_s=round(node.skew_s, 1),
        silent_since_unix_s=0.0 if node.reachable else node.seen_unix_s,
        stale_since_unix_s=_stale_since_unix_s(samples, node.skew_s, now_unix_s) if no_readings else 0.0,
        unmonitored=status.unmonitored if node.reachable else "",
        gpu_model=status.gpu_model,
        sources=[source.name for source in status.sources or () if source.state == "working"],
        tested=tested[:_WHY_CHARS_MAX],
        pacing=str(status.pacing or ""),
        failed_sources=[source.why for source in status.sources or () if source.state == "failed"],
    )


def node_why(node: Node, findings: Sequence[Finding]) -> str:
    """Return the main reason for a node's state or verdict."""
    return _why(node, state_of(node), findings)[:_WHY_CHARS_MAX]


def _why(node: Node, state: str, findings: Sequence[Finding]) -> str:
    if state == "unreachable":
        return node.error
    serious = [finding for finding in findings if finding.severity != "info"]
    if serious:
        first = max(serious, key=lambda finding: SEVERITIES.index(finding.severity))
        return f"{first.device}: {first.kind}: {'; '.join(first.why)}"
    return "; ".join(filter(None, (node.status.cordon_reason if node.status else "", unmonitored(node))))


@lru_cache(maxsize=16)
def _gpus(count: int) -> tuple[str, ...]:
    return tuple(f"gpu:{number}" for number in range(count))


def _fresh_readings(
    gpus: int, samples: Mapping[str, Sample], now_node_s: float
) -> list[dict[str, Any] | None]:
    """Return each GPU's current values, or None if it has no fresh sample by the node's clock."""
    found = map(samples.get, _gpus(gpus))
    return [
        sample.values if sample is not None and now_node_s - sample.t_unix_s <= STALE_S else None
        for sample in found
    ]


def _stale_since_unix_s(samples: Mapping[str, Sample], skew_s: float, now_unix_s: float) -> float:
    times_unix_s = [sample.t_unix_s - skew_s for device, sample in samples.items() if device[:4] == "gpu:"]
    newest_unix_s = max(times_unix_s, default=now_unix_s)
    return newest_unix_s if now_unix_s - newest_unix_s > STALE_S else 0.0


def _letters(readings: Sequence[object], findings: Sequence[Finding], *, is_unmonitored: bool) -> str:
    """Return a letter for each GPU. A known fault stays visible when the GPU stops reporting."""
    fine, unmonitored = LETTERS[""], LETTERS["blind"]
    letters = [unmonitored if is_unmonitored or values is None else fine for values in readings]
    worst: dict[str, str] = {}
    for finding in findings:
        worst[finding.device] = worse(finding.severity, worst.get(finding.device, "info"))
    for at, device in enumerate(_gpus(len(readings)) if worst else ()):
        if device in worst:
            letters[at] = LETTERS[worst[device]]
    return "".join(letters)


def _values(readings: Sequence[dict[str, Any] | None], name: str) -> list[int | None]:
    """Return each GPU's value, rounded: fractions are noise and would cause an update every second."""
    found: list[int | None] = []
    for values in readings:
        value: Any = None if values is None else values.get(name)
        found.append(round(value) if type(value) in _NUMBERS and abs(value) < 1e6 else None)
    return found


def job_row(job: Job, saved: Saved | None = None, proved: Proved | None = None) -> JobRow:
    """Return a job's row."""
    working = [rank for rank in job.ranks if rank.state in ACTIVE_STATES]
    newest = max(working, key=lambda rank: rank.step, default=None)
    loss, no_loss = _loss(working)
    return JobRow(
        name=job.name,
        tenant=job.tenant if job.ranks and job.ranks[0].protection.tenant_by else "",
        state=job.state,
        world_size=job.world_size,
        ranks=len(working),
        epoch=job.epoch,
        step=job.step,
        step_s=round(max((rank.step_s_median for rank in working), default=0.0), 3),
        loss=loss,
        no_loss=no_loss,
        ended=job.ended,
        ended_why=job.ended_why,
        nodes=sorted({rank.node for rank in job.ranks}),
        missing=[f"{r.rank}:{r.state}" for r in job.ranks if r.state not in (*ACTIVE_STATES, "finished")]
        + [f"{rank}:absent" for rank in job.absent],
        adoptions=job.adoptions,
        saved=saved,
        proved=proved,
        quorum=job.quorum,
        remarks=job.remarks or None,
        safeguards=_safeguards(working) if working else None,
        t_step_unix_s=newest.t_step_unix_s if newest else 0.0,
    )


def _loss(ranks: Sequence[Rank]) -> tuple[float | None, str]:
    """Return a job's `loss` and `no_loss`. In a pipeline, only the last stage has a loss."""
    if diverged := next((rank for rank in ranks if rank.no_loss in NOT_FINITE), None):
        return None, diverged.no_loss
    newest = max((rank for rank in ranks if rank.no_loss != "none"), key=lambda rank: rank.step, default=None)
    return (newest.loss, "") if newest else (None, "none" if ranks else "")


def _safeguards(ranks: Sequence[Rank]) -> Safeguards:
    """Return what holds for all of these ranks: a job is as safe as its least protected one."""
    reports = [rank.protection for rank in ranks]
    cadences = {report.replication.cadence.memory_steps if report.replication else 0 for report in reports}
    troubles = (report.trouble or (report.saving.trouble if report.saving else "") for report in reports)
    return Safeguards(
        waits=any(report.attempts for report in reports),
        slots=all(report.slot_steps for report in reports),
        snapshot_steps=max(cadences) if all(cadences) else 0,
        took_snapshot=all(report.costs and report.costs.snapshot_s for report in reports),
        restarts_left=min(r.restarts.most - r.restarts.used if r.restarts else 0 for r in reports),
        restarted=any(r.restarts and r.restarts.used for r in reports),
        node_ranks=max(Counter(rank.node for rank in ranks).values()),
        trouble=next(filter(None, troubles), "")[:_WHY_CHARS_MAX],
    )


def maintenance_rows(maintenances: Iterable[Maintenance]) -> list[MaintenanceRow]:
    """Return the rows of those that are confirmed and have not ended, earliest first."""
    return [
        MaintenanceRow(
            id=active.id,
            state=active.state,
            nodes=active.terms.nodes or compress([entry.node for entry in active.entries]),
            work=active.terms.work,
            start_unix_s=active.start_unix_s,
            end_unix_s=active.end_unix_s,
            phases=dict(Counter(entry.phase for entry in active.entries)),
            why=active.why[:_WHY_CHARS_MAX],
        )
        for active in sorted((m for m in maintenances if m.state in ACTIVE), key=lambda m: m.start_unix_s)
    ]


def incident_row(incident: Incident) -> IncidentRow:
    """Return an incident's row."""
    severities = [f["severity"] for f in incident.findings if f.get("severity") in SEVERITIES]
    return IncidentRow(
        id=incident.id,
        state=incident.state,
        kind=incident.kind,
        node=incident.node,
        title=incident.title[:_WHY_CHARS_MAX],
        severity=max(severities, key=SEVERITIES.index, default=""),
        job=incident.job,
        opened_unix_s=incident.opened_unix_s,
        closed_unix_s=incident.closed_unix_s,
        acked_by=incident.acked_by,
        assigned_to=incident.assigned_to,
        decision=str(incident.decision.get("decision", "")),
        plan=incident.plans[-1] if incident.plans else "",
        run=incident.runs[-1] if incident.runs else "",
        part_of=incident.part_of,
        nodes="" if incident.node else compress(incident.nodes),
        fix=incident.fix,
        choice=str(incident.choice.get("action", "")),
        remedy=max((str(f["action"]) for f in incident.findings if "action" in f), key=strength, default=""),
    )
