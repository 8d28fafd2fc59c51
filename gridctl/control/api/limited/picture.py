"""The console's picture of the fleet, for one tenant."""

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from gridctl.control.api.limited.tenant_view import TenantView
from gridctl.detect.job.ended_jobs import listed_jobs
from gridctl.model.display.live import NodeRow, Picture
from gridctl.model.display.rows import incident_row, job_row, node_why
from gridctl.model.fleet import WAITING, active_ranks, spares
from gridctl.model.health.findings import Finding
from gridctl.runbook.fixes import Scene


def limited_picture(
    whole: Picture, view: TenantView, findings: Callable[[str], list[Finding]], scene: Scene
) -> Picture:
    """Return a picture that takes only the machines' readings from `whole`."""
    nodes, share = [node for node in view.nodes() if node.name in whole.nodes], view.share
    saved = {
        job.name: job.saved
        for job in whole.jobs
        if job.saved and share.owns_job(job.name) and job.saved.t_unix_s > share.since_unix_s.get(job.name, 0)
    }
    proved = {job.name: job.proved for job in whole.jobs if share.owns_job(job.name)}
    health = whole.health
    picture = Picture(
        t_unix_s=whole.t_unix_s,
        health=health
        and replace(health, journal_seq=view.seq, rollout=health.rollout and view.rollout(health.rollout)),
        jobs=[job_row(job, saved.get(job.name), proved.get(job.name)) for job in listed_jobs(nodes)],
        stalls=list(scene.stalls.values()),
        spares=spares(nodes),
        incidents=[
            incident_row(scene.with_fix(incident)) for incident in view.incidents.recent(whole.t_unix_s)
        ],
        runs=[run for run in whole.runs if run.id in share.runs],
    )
    whys = [node_why(node, view.findings(findings(node.name))) for node in nodes]
    shown, whys = view.masked((picture, whys))
    waiting = {spare.node: spare.state for spare in picture.spares if spare.state in WAITING}
    incidents = {incident.node: incident.id for incident in view.incidents.open()}
    rows: dict[str, NodeRow] = {}
    for node, why in zip(nodes, whys, strict=True):
        ranks = active_ranks(node)
        rows[node.name] = replace(
            whole.nodes[node.name],
            why=why,
            incident=incidents.get(node.name, ""),
            ranks=[f"{rank.job}/{rank.rank}" for rank in ranks],
            spare=waiting.get(node.name, ""),
            step_s=round(max((rank.step_s_median for rank in ranks), default=0.0), 3),
            frozen=node.status.frozen if node.status else [],
        )
    return replace(msgspec.convert(shown, Picture), nodes=rows)
