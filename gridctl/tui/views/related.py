"""What belongs to a thing of the fleet, as far as the picture tells. Pure."""

from collections.abc import Iterable

from gridctl.model.live import IncidentRow, NodeRow
from gridctl.model.live_state import Picture
from gridctl.tui.views.base import Subject


def related(picture: Picture, subject: Subject) -> list[Subject]:
    """What most likely explains it first; each once, never itself. Nodes and jobs only if they are there."""
    find = {"node": _of_node, "job": _of_job, "incident": _of_incident, "run": _of_run, "plan": _of_plan}
    found = find[subject.kind](picture, subject.name) if subject.kind in find else []
    there = {"node": picture.nodes.keys(), "job": {job.name for job in picture.jobs}}
    return [
        its for its in dict.fromkeys(found) if its != subject and its.name in there.get(its.kind, (its.name,))
    ]


def jobs_of(row: NodeRow) -> list[str]:
    """The jobs whose ranks are at work there."""
    return list(dict.fromkeys(rank.rpartition("/")[0] for rank in row.ranks))


def _of_node(picture: Picture, name: str) -> list[Subject]:
    row = picture.nodes.get(name)
    found = [Subject("incident", row.incident)] if row and row.incident else []
    found += [Subject("job", job) for job in jobs_of(row)] if row else []
    found += [Subject("job", job.name) for job in picture.jobs if name in job.nodes]
    found += _incidents(its for its in picture.incidents if its.node == name)
    return found + _runs(picture, "node", name)


def _of_job(picture: Picture, name: str) -> list[Subject]:
    """Of its nodes those that are not well before the others."""
    job = next((job for job in picture.jobs if job.name == name), None)
    on = set(job.nodes) if job else set()
    found = _incidents(
        its
        for its in picture.incidents
        if its.job == name or (not its.job and its.state == "open" and its.node in on)
    )
    found += _runs(picture, "job", name)
    nodes = [picture.nodes[node] for node in sorted(on) if node in picture.nodes]
    return found + [
        Subject("node", row.name) for row in sorted(nodes, key=lambda row: row.verdict == "healthy")
    ]


def _of_incident(picture: Picture, name: str) -> list[Subject]:
    row = next((its for its in picture.incidents if its.id == name), None)
    if row is None:
        return []
    found = [Subject("plan", row.plan)] if row.plan and row.state == "open" and not row.run else []
    found += [Subject("node", row.node), Subject("job", row.job)]
    found += _runs(picture, "incident", name)
    found += _incidents(its for its in picture.incidents if its.node == row.node)
    node = picture.nodes.get(row.node)
    return found + [Subject("job", job) for job in (jobs_of(node) if node else [])]


def _of_run(picture: Picture, name: str) -> list[Subject]:
    return [
        Subject(kind, getattr(run, kind))
        for run in picture.runs
        if run.id == name
        for kind in ("incident", "node", "job")
        if getattr(run, kind)
    ]


def _of_plan(picture: Picture, name: str) -> list[Subject]:
    runs = [run for run in picture.runs if run.plan == name]
    found = [Subject("run", run.id) for run in runs]
    found += [its for run in runs for its in _of_run(picture, run.id)]
    for row in picture.incidents:
        if row.plan == name:
            found += [Subject("incident", row.id), Subject("node", row.node), Subject("job", row.job)]
    return found


def _incidents(rows: Iterable[IncidentRow]) -> list[Subject]:
    """Open ones first, then the newest."""
    ordered = sorted(rows, key=lambda its: (its.state != "open", -its.opened_unix_s))
    return [Subject("incident", its.id) for its in ordered]


def _runs(picture: Picture, field: str, name: str) -> list[Subject]:
    """The newest first."""
    return [Subject("run", run.id) for run in reversed(picture.runs) if getattr(run, field) == name]
