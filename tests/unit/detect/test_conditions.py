"""What an agent's status says overrules a `healthy` for lack of findings, and nothing else."""

from typing import Any

import pytest

from gridagent.wire import DiskStatus, NodeStatus, SourceStatus
from gridctl.detect.liveness.conditions import Conditions, has_broken_driver
from gridctl.model.display.live import FleetPicture
from gridctl.model.display.rows import node_row
from gridctl.model.fleet import Node
from gridctl.model.health.findings import Verdict
from gridctl.model.policy import Policy
from gridctl.runbook.swap.preflight import _mismatch_blockers, uncompared
from gridctl.tui.frame.header import fleet_summary
from gridctl.tui.views.fleet_colours import MODES, colours

LOW = DiskStatus(free_bytes=1, total_bytes=99, reserve_bytes=0, state="low", warning="low", since_unix_s=5.0)


def status(node: str = "n1", at_s: float = 9.0, **fields: Any) -> NodeStatus:
    return NodeStatus(node=node, url="", serial="", boot_id="b", version="1", now_unix_s=at_s, **fields)


def kinds(conditions: Conditions, **fields: Any) -> list[str]:
    return [output.kind for output in conditions.update("n1", status(**fields), "healthy")]


def test_each_change_is_reported_once() -> None:
    conditions = Conditions()
    assert kinds(conditions) == []
    assert (kinds(conditions, unmonitored="a"), kinds(conditions, unmonitored="b")) == (["blind"], [])
    assert (kinds(conditions, disk=LOW), kinds(conditions, disk=LOW)) == (["disk_full", "suspect"], [])
    assert (kinds(conditions), conditions.findings("n1")) == (["healthy"], [])


@pytest.mark.parametrize(("watched", "shown"), [("healthy", "blind"), ("suspect",) * 2, ("faulty",) * 2])
def test_an_unmonitored_node_is_never_healthy_and_keeps_its_faults(watched: str, shown: str) -> None:
    conditions = Conditions()
    kinds(conditions, unmonitored="no source works")
    told = conditions.correct(Verdict(t_unix_s=1.0, node="n1", device="node", kind=watched))
    assert (conditions.verdict("n1", watched), told.kind) == (shown, shown)


@pytest.mark.parametrize("gpus", [0, 2])
def test_the_console_shows_it_in_the_header_the_list_and_the_heat_map(gpus: int) -> None:
    node = Node(name="n1", url="", reachable=True, status=status(gpus=gpus, unmonitored="no source works"))
    row = node_row(
        node,
        verdict="blind",
        findings=[],
        samples={},
        incident="",
        spare="",
        risk=(10, 0.01, ""),
        now_unix_s=9.0,
    )
    picture = FleetPicture(nodes={"n1": row})
    assert [item.text for item in fleet_summary(picture)][:2] == ["1 node:", "1 UNMONITORED"]
    assert row.why == "unmonitored: no source works"
    for mode in MODES.keys() - {"job", "step time"}:
        assert {letter for _, letter in colours(picture, mode)("n1")} == {"?"}, mode


def test_what_an_unmonitored_node_cannot_know_is_unverified_and_blocks_no_swap() -> None:
    known = status("n1", gpu_model="H100", driver="580")
    unknown = status("n2", unmonitored="NVML hangs")
    for pair in ((known, unknown), (unknown, known)):
        assert list(_mismatch_blockers(*pair, Policy())) == []
        assert [text.partition(" is ")[0] for text in uncompared(*pair)] == [
            "the GPU model of n2",
            "the driver of n2",
        ]
    other = status("n2", unmonitored="NVML hangs", gpu_model="A100", driver="580")
    assert [blocker.code for blocker in _mismatch_blockers(known, other, Policy())] == ["spare-size"]


def unread(why: str = "Driver Not Loaded", name: str = "nvml", code: str = "") -> dict[str, Any]:
    return {
        "gpus": 8,
        "unmonitored": why,
        "sources": [SourceStatus(name=name, state="failed", why=why, code=code)],
    }


@pytest.mark.parametrize("name", ["nvml", "amdsmi"])
def test_a_driver_that_has_never_worked_is_reported_once_it_had_time_to_load(name: str) -> None:
    conditions = Conditions()
    told = [kinds(conditions, at_s=at_s, **unread(name=name)) for at_s in (0, 59, 60, 900)]
    assert told == [["blind"], [], ["driver_unresponsive"], []]
    assert not conditions.findings("n1")[0].preempt_job
    assert (kinds(conditions, at_s=901), conditions.findings("n1")) == (["healthy"], [])
    assert kinds(conditions, at_s=902, **unread(name=name)) == ["blind"]


@pytest.mark.parametrize(
    "fields",
    [
        unread("missing: pip install it", code="no-package"),
        unread(name="kmsg"),
        unread() | {"gpus": 0},
        unread() | {"cordoned": True},
    ],
)
def test_an_agents_set_up_and_a_node_under_repair_page_nobody(fields: dict[str, Any]) -> None:
    conditions = Conditions()
    assert [kinds(conditions, at_s=at_s, **fields) for at_s in (0, 900)] == [["blind"], []]


@pytest.mark.parametrize(
    ("why", "code", "is_broken"),
    [
        ("get the package", "no-package", False),
        ("the driver fails, and pip install will not help", "no-reading", True),
        ("Driver Not Loaded", "", True),
    ],
)
def test_a_sources_code_says_if_the_driver_is_broken(why: str, code: str, is_broken: bool) -> None:
    source = SourceStatus(name="nvml", state="failed", why=why, code=code)
    assert has_broken_driver(status("n1", gpus=8, unmonitored=why, sources=[source])) == is_broken
