"""Related items of nodes, jobs, incidents, plans and runs."""

import pytest

from gridctl.model.display.live import FleetPicture, IncidentRow, JobRow, NodeRow
from gridctl.model.runs import Run
from gridctl.tui.views.base import Subject
from gridctl.tui.views.related import related


def incident(name: str, node: str, state: str = "closed", **more: object) -> IncidentRow:
    return IncidentRow(id=name, state=state, kind="ecc", node=node, title="", **more)  # type: ignore[arg-type]


def run(name: str, node: str, job: str, item: str) -> Run:
    return Run(id=name, plan=f"p{name}", incident=item, node=node, job=job, who="ann", state="done")


PICTURE = FleetPicture(
    nodes={
        row.name: row
        for row in (
            NodeRow(name="n1", verdict="healthy", ranks=["a/b/0", "a/b/1"]),
            NodeRow(name="n2", verdict="faulty", incident="i2", ranks=["a/b/2", "c/0"]),
            NodeRow(name="n3"),
        )
    },
    jobs=[
        JobRow(name="a/b", state="training", world_size=3, ranks=3, epoch=0, step=0, nodes=["n1", "n2"]),
        JobRow(name="c", state="training", world_size=1, ranks=1, epoch=0, step=0, nodes=["n2"]),
    ],
    incidents=[
        incident("i1", "n2", opened_unix_s=1.0),
        incident("i2", "n2", "open", job="c", opened_unix_s=2.0, plan="p9"),
        incident("i3", "n2", opened_unix_s=3.0),
        incident("i4", "gone", job="over"),
    ],
    runs=[run("r1", "n2", "c", "i1"), run("r2", "n2", "c", "i2"), run("r3", "n1", "x", "i9")],
)


@pytest.mark.parametrize(
    ("kind", "name", "expected"),
    [
        ("node", "n2", "incident i2, job a/b, job c, incident i3, incident i1, run r2, run r1"),
        ("node", "n1", "job a/b, run r3"),
        ("node", "n3", ""),
        ("node", "gone", "incident i4"),
        ("job", "c", "incident i2, run r2, run r1, node n2"),
        ("job", "a/b", "node n2, node n1"),
        ("job", "over", "incident i4"),
        ("incident", "i2", "plan p9, node n2, job c, run r2, incident i3, incident i1, job a/b"),
        ("incident", "i4", ""),
        ("incident", "none", ""),
        ("run", "r2", "incident i2, node n2, job c"),
        ("run", "r3", "incident i9, node n1"),
        ("plan", "pr1", "run r1, incident i1, node n2, job c"),
        ("plan", "p9", "incident i2, node n2, job c"),
        ("fleet", "", ""),
    ],
)
def test_related(kind: str, name: str, expected: str) -> None:
    found = related(PICTURE, Subject(kind, name))
    assert ", ".join(f"{item.kind} {item.name}" for item in found) == expected


def test_related_items_are_unique_and_exclude_the_subject() -> None:
    for item in ("node n1", "node n2", "job c", "incident i1", "incident i2", "run r1"):
        subject = Subject(*item.split())
        found = related(PICTURE, subject)
        assert subject not in found
        assert len(set(found)) == len(found)
