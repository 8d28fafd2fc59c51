"""Find the subjects related to a subject, from the fleet state alone. No I/O."""

from collections.abc import Iterable

from gridctl.model.display.live import FleetPicture, IncidentRow, NodeRow
from gridctl.tui.views.base import Subject


def related(picture: FleetPicture, subject: Subject) -> list[Subject]:
    """Return the other related subjects, likeliest cause first, each once. Nodes and jobs must exist."""
    find = {"node": _of_node, "job": _of_job, "incident": _of_incident, "run": _of_run, "plan": _of_plan}
    found = find[subject.kind](picture, subject.name) if subject.kind in find else []
    existing = {"node": picture.nodes.keys(), "job": {job.name for job in picture.jobs}}
    return [
        other
        for other in dict.fromkeys(found)
        if other != subject and other.name in existing.get(other.kind, (other.name,))
    ]


def jobs_of(row: NodeRow) -> list[str]:
    """Return the jobs with active ranks on a node."""
    return list(dict.fromkeys(rank.rpartition("/")[0] for rank in row.ranks))


def _of_node(picture: FleetPicture, name: str) -> list[Subject]:
    row = picture.nodes.get(name)
    found = [Subject("incident", row.incident)] if row and row.incident else []
    found += [Subject("job", job) for job in jobs_of(row)] if row else []
    found += [Subject("job", job.name) for job in picture.jobs if name in job.nodes]
    found += _incidents(incident for incident in picture.incidents if incident.node == name)
    return found + _runs(picture, "node", name)


def _of_job(picture: FleetPicture, name: str) -> list[Subject]:
    """Return a job's incidents, runs and nodes, with unhealthy nodes before healthy ones."""
    job = next((job for job in picture.jobs if job.name == name), None)
    on = set(job.nodes) if job else set()
    found = _incidents(
        incident
        for incident in picture.incidents
        if incident.job == name or (not incident.job and incident.state == "open" and incident.node in on)
    )
    found += _runs(picture, "job", name)
    nodes = [picture.nodes[node] for node in sorted(on) if node in picture.nodes]
    return found + [
        Subject("node", row.name) for row in sorted(nodes, key=lambda row: row.verdict == "healthy")
    ]


def _of_incident(picture: FleetPicture, name: str) -> list[Subject]:
    row = next((incident for incident in picture.incidents if incident.id == name), None)
    if row is None:
        return []
    found = [Subject("plan", row.plan)] if row.plan and row.state == "open" and not row.run else []
    found += [Subject("node", row.node), Subject("job", row.job)]
    found += [Subject("incident", row.part_of)] if row.part_of else []
    found += _incidents(incident for incident in picture.incidents if incident.part_of == name)
    found += _runs(picture, "incident", name)
    found += _incidents(incident for incident in picture.incidents if incident.node == row.node)
    node = picture.nodes.get(row.node)
    return found + [Subject("job", job) for job in (jobs_of(node) if node else [])]


def _of_run(picture: FleetPicture, name: str) -> list[Subject]:
    return [
        Subject(kind, getattr(run, kind))
        for run in picture.runs
        if run.id == name
        for kind in ("incident", "node", "job")
        if getattr(run, kind)
    ]


def _of_plan(picture: FleetPicture, name: str) -> list[Subject]:
    runs = [run for run in picture.runs if run.plan == name]
    found = [Subject("run", run.id) for run in runs]
    found += [subject for run in runs for subject in _of_run(picture, run.id)]
    for row in picture.incidents:
        if row.plan == name:
            found += [Subject("incident", row.id), Subject("node", row.node), Subject("job", row.job)]
    return found


def _incidents(rows: Iterable[IncidentRow]) -> list[Subject]:
    """Return the incidents, open ones first, then newest first."""
    ordered = sorted(rows, key=lambda row: (row.state != "open", -row.opened_unix_s))
    return [Subject("incident", row.id) for row in ordered]


def _runs(picture: FleetPicture, field: str, name: str) -> list[Subject]:
    """Return the runs whose `field` is `name`, newest first."""
    return [Subject("run", run.id) for run in reversed(picture.runs) if getattr(run, field) == name]
