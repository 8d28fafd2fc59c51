"""Risk assessment in the controller: from journal, monitor and polls to an incident's recommendation."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent.wire import Blocker, StreamRecord
from gridctl.assess.forecast import NodeHistory, forecast
from gridctl.assess.outlook import NodeRisk
from gridctl.cli.commands.incidents import _page as incident_page
from gridctl.cli.commands.risk import NODES
from gridctl.cli.commands.risk import _page as risk_page
from gridctl.control.fleet.polling.step_cache import StepLog
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.risk import Assessor
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.fleet import Node
from gridctl.model.plans import PROPOSER, Request
from gridctl.model.policy import Caps, Policy, Rollout
from gridctl.model.records import parse
from gridctl.runbook.swap.cost import estimate_cost
from gridctl.runbook.swap.selection import select
from support.samples.findings import BASE, finding
from support.samples.reset_plans import plan as reset_plan
from support.samples.runbook_world import JOB, NOW, fleet, plan_for, rank, spare
from support.samples.runbook_world import report as session_report
from support.set_clock import SetClock

ONE_GPU = {"gpus": 1, "ranks": [rank(1, gpus=[0])]}


class FakeController:
    """A controller's state: a real journal and monitor, and nodes as a poll would find them."""

    def __init__(self, folder: Path, nodes: dict[str, Node]) -> None:
        async def propose(*_: object) -> bool:
            return True

        self._loop = asyncio.new_event_loop()
        self.home = Home.at(folder)
        self.state = JournalState(self.home, "ann-1")
        self.clock = SetClock(unix_s=lambda: NOW + 60)
        self.monitor = IncidentMonitor(self.state, StepLog(), propose)
        self.policy, self.read_only = Policy(), ""
        self.nodes = nodes
        self.assessor = Assessor(self, self.monitor)
        self.monitor.nodes_changed(nodes.values())

    def feed_sample(
        self, node: str, metrics: dict[str, float], t_unix_s: float = NOW, device: str = "gpu:0"
    ) -> None:
        v = {"device": device, "v": metrics}
        record = StreamRecord(seq=1, boot="b", t_unix_s=t_unix_s, node=node, kind="sample", v=v)

        async def feed() -> None:
            self.monitor.feed(record)

        self._loop.run_until_complete(feed())

    def close(self) -> None:
        self._loop.run_until_complete(self.monitor.close())
        self._loop.close()
        self.state.close()


@pytest.fixture
def world(tmp_path: Path) -> Iterator[FakeController]:
    made = FakeController(tmp_path, fleet(n2=ONE_GPU, n4={"gpus": 1, "spares": [spare(gpus=[0])]}))
    yield made
    made.close()


def test_a_quiet_node_has_the_base_rate_and_needs_no_action(world: FakeController) -> None:
    world.feed_sample("n2", {"temp_c": 40.0})
    found = {risk.node: risk for risk in world.assessor.all_risks()}
    glanced = world.assessor.summaries(found)
    assert {name: index for name, (index, _, _) in glanced.items()} == {
        name: risk.indices[0].index for name, risk in found.items()
    }
    assert all(glanced[n][2] == risk.forecast.basis for n, risk in found.items())
    assert set(found) == {"n1", "n2", "n3", "n4"}
    quiet = found["n2"]
    assert (quiet.verdict, quiet.indices[0].index, quiet.choice.action) == ("healthy", 0, "none")
    assert quiet.forecast.basis == "base rate"
    assert quiet.forecast.base_24h == pytest.approx(0.0039 / 8, rel=0.02)  # one GPU, not eight
    assert found["n1"].verdict == "blind"
    assert world.assessor.risk_for("n2") == quiet
    with pytest.raises(Refused, match="has no node"):
        world.assessor.risk_for("n9")
    world.assessor.tick()
    assert not world.state.incidents.all()


def test_the_choice_is_journaled_once_and_again_only_when_it_changes(world: FakeController) -> None:
    world.feed_sample("n2", {"remap_pending": 1.0})
    seq = world.state.seq
    world.assessor.tick()
    world.assessor.tick()
    assert world.state.seq == seq + 1
    (incident,) = world.state.incidents.all()
    assert incident.choice["wanted"] in ("reset_after_job", "swap_now")
    assert incident.choice["automatic"] is False
    assert "row_remap_pending" in incident.choice["basis"]
    assert [a["action"] for a in incident.choice["alternatives"]] == [
        "watch", "reset_after_job", "swap_in_window", "swap_now",
    ]  # fmt: skip
    world.feed_sample("n2", {"remap_failed": 1.0}, NOW + 1)
    world.assessor.tick()
    (incident,) = world.state.incidents.all()
    assert (incident.choice["wanted"], incident.choice["action"]) == ("swap_now", "swap_now")
    assert incident.choice["p_24h"] == 1.0
    told = [moment.what for moment in incident.timeline if "recommended action" in moment.what]
    assert len(told) == 2
    shown = incident_page(incident).text(None, False)
    assert "Alternatives, expected cost over 24 h" in shown
    assert "swap_in_window" in shown
    assert "fault present: row_remap_failure" in shown


@pytest.fixture
def _failed(world: FakeController) -> None:
    world.feed_sample("n2", {"remap_failed": 1.0})


@pytest.mark.usefixtures("_failed")
def test_automatic_action_requires_auto_and_respects_the_caps(world: FakeController) -> None:
    (incident,) = world.state.incidents.all()
    assert not world.assessor.choice_for(incident).automatic
    world.policy = Policy(auto=True)
    assert world.assessor.choice_for(incident).automatic
    world.policy = Policy(auto=True, rollout=Rollout(stage="canary", canary_jobs="other"))
    outside = world.assessor.choice_for(incident)
    assert (outside.action, outside.automatic) == ("swap_now", False)
    assert "lm is not a canary job" in outside.why[0]
    world.policy = Policy(auto=True, caps=Caps(node_day=0))
    held_back = world.assessor.choice_for(incident)
    assert (held_back.action, held_back.automatic) == ("ask", False)
    assert "node n2: 0 handovers within 24 hours, limit is 0" in held_back.why[0]


@pytest.mark.usefixtures("_failed")
def test_a_reset_does_not_count_against_the_caps(world: FakeController) -> None:
    world.clock = world.state.clock  # that of the journal's records
    (incident,) = world.state.incidents.all()
    world.policy = Policy(auto=True)
    made = reset_plan("gpu:1", waiver="it burns")
    for plan in (made, plan_for(fleet())):
        run = f"r-{plan.runbook}"
        about = {"incident": incident.id, "run": run, "plan": plan.id, "node": plan.node, "job": plan.job}
        plan = msgspec.structs.replace(plan, id=run, node="n2")
        world.state.write(parse("plan", {"incident": incident.id, "plan": msgspec.to_builtins(plan)}))
        world.state.write(parse("run", {**about, "plan": run, "state": "running"}))
        automatic = world.assessor.choice_for(incident).automatic
        assert automatic == (plan.runbook == "reset"), "a handover counts"
    shown = world.state.incident(incident.id)
    assert "plan r-reset: reset gpu:1, without evidence: it burns" in [m.what for m in shown.timeline]
    late = made.created_unix_s - 1e9
    assert world.state.open_plan(incident.id, late) is None, "no rank leaves by a reset, and one was used"


@pytest.mark.usefixtures("_failed")
@pytest.mark.parametrize(
    ("status", "action", "why"),
    [
        (
            {"cordoned": True, "cordon_owner": "bob", "cordon_reason": "dimm"},
            "watch",
            "cordoned by bob: dimm",
        ),
        ({"frozen": [JOB]}, "watch", f"frozen: {JOB}"),
        ({"frozen": ["another"]}, "swap_now", "remap_failed"),
        ({"cordoned": True, "cordon_owner": "gridctl"}, "swap_now", "remap_failed"),
    ],
)
def test_a_cordon_or_freeze_by_others_blocks_the_swap(
    world: FakeController, status: dict[str, Any], action: str, why: str
) -> None:
    world.policy = Policy(auto=True)
    before = world.nodes["n2"]
    assert before.status is not None
    changed = msgspec.structs.replace(before.status, **status)
    world.nodes["n2"] = msgspec.structs.replace(before, status=changed)
    found = world.assessor.risk_for("n2").choice
    assert (found.wanted, found.action) == ("swap_now", action)
    assert why in found.why[0]


@pytest.mark.usefixtures("_failed")
def test_without_a_spare_a_person_is_asked(world: FakeController) -> None:
    world.nodes.update(fleet(n4={"spares": []}, n2=ONE_GPU))
    found = world.assessor.risk_for("n2").choice
    assert found.action == "ask"
    assert "needs 1 spare, none available" in found.why[0]


@pytest.mark.usefixtures("_failed")
def test_a_node_without_ranks_is_quarantined(world: FakeController) -> None:
    world.nodes.update(fleet(n2={"ranks": []}))
    assert world.assessor.risk_for("n2").choice.action == "quarantine"


def test_history_outlives_the_controller(world: FakeController, tmp_path: Path) -> None:
    world.feed_sample("n2", {"remap_failed": 1.0}, NOW - 7200)
    world.state.write(parse("audit", {"what": "uncordon", "node": "n2", "who": "ann", "reason": "new GPU"}))
    world.state.close()
    again = JournalState(Home.at(tmp_path), "ann-1")
    later = again.record.node("n2", NOW)
    assert (later.faults, round(later.watched_h)) == (1, 2)
    assert later.repaired_h_ago is not None
    again.close()
    world.state = JournalState(Home.at(tmp_path), "ann-1")


def test_every_answer_goes_through_json(world: FakeController) -> None:
    world.feed_sample("n2", {"remap_failed": 1.0})
    found = world.assessor.all_risks()
    assert msgspec.json.decode(msgspec.json.encode(found), type=list[NodeRisk]) == found
    page = risk_page(next(risk for risk in found if risk.node == "n2"))
    shown = page.text(None, False)
    for word in ("risk index: ", "By class", "gpu_memory", "row_remap_failure (fatal, decisive)", "swap_now"):
        assert word in shown


def journaled_pause(world: FakeController) -> dict[str, Any]:
    world.assessor.tick()
    (incident,) = world.state.incidents.all()
    (swap,) = (one for one in incident.choice["alternatives"] if one["action"] == "swap_now")
    return next(part for part in swap["cost"]["parts"] if part["name"] == "pause")


@pytest.mark.parametrize("policy", [Policy(), Policy(shadow_above_bytes=1)])
def test_a_swap_has_the_price_of_its_plan_before_that_is_made(world: FakeController, policy: Policy) -> None:
    world.policy = policy
    world.feed_sample("n2", {"remap_failed": 1.0})
    assert "a lower bound" in journaled_pause(world)["basis"]
    world.assessor.described_bytes = lambda _: sum(session_report(1).state_bytes.values())
    assert journaled_pause(world)["gpu_h"] == pytest.approx(plan_for(world.nodes, policy).cost.pause_gpu_h)


def test_a_choice_takes_the_price_of_its_plan_and_of_no_other_kind_of_plan(world: FakeController) -> None:
    world.feed_sample("n2", {"remap_failed": 1.0})
    world.assessor.tick()
    swap = msgspec.to_builtins(plan_for(world.nodes))
    swap["cost"]["pause_s"] = 12.0
    restart = swap | {
        "id": "p2",
        "runbook": "restart",
        "cost": swap["cost"] | {"pause_s": 99, "state_bytes": 0},
    }
    for plan in (swap, restart):
        world.state.write(parse("plan", {"incident": world.state.incidents.all()[0].id, "plan": plan}))
        assert journaled_pause(world)["how"] == "1 GPU x 12 s"


def test_a_plan_weighs_the_forecast_of_both_nodes() -> None:
    nodes = fleet(n4={"spares": [spare()]})
    policy = Policy(window_h=12.0, recovery_h=2.0)
    selection = select(Request(node="n2", who="ann"), nodes, policy)
    reports = [session_report(1)]
    leaves = forecast(BASE, [finding("row_remap_pending")])
    takes = forecast(BASE, node=NodeHistory(repaired_h_ago=1.0))
    found = estimate_cost(selection, reports, policy, (), {"n2": leaves, "n4": takes})
    assert (found.defer_h, found.p_fault) == (12.0, pytest.approx(leaves.p(12)))
    assert "row_remap_pending" in found.p_fault_basis
    pause_gpu_h = 3 * found.pause_s / 3600
    assert found.now_gpu_h == pytest.approx(pause_gpu_h + takes.p(12) * 2 * 3)
    assert found.deferred_gpu_h == pytest.approx(leaves.p(12) * 2 * 3 + (1 - leaves.p(12)) * pause_gpu_h)
    assert any(
        "recovery if the spare fails" in line and "repaired 1 h ago" in line for line in found.comparison
    )
    bare = estimate_cost(selection, reports, Policy(), (), {})
    assert bare.p_fault_basis.startswith("base rate")
    assert bare.defer_h == 24.0


STALLED = {"n1": {"ranks": [rank(0, state="standing")]}, "n3": {"ranks": [rank(2, state="standing", ward=1)]}}


def stall(world: FakeController, **more: Any) -> None:
    """Rank 1 on n2 has died and the other ranks are stalled."""
    world.nodes.update(fleet(**{**STALLED, "n2": {"ranks": [rank(1, state="lost")], **more}}))

    async def told() -> None:
        world.monitor.nodes_changed(world.nodes.values())

    world._loop.run_until_complete(told())


def test_a_stalled_job_is_recovered_even_if_its_node_is_unmonitored(world: FakeController) -> None:
    world.policy = Policy(auto=True, caps=Caps(node_day=0, fleet_hour_min=0))
    stall(world)
    world.assessor.tick()
    (incident,) = world.state.incidents.all()
    assert (incident.kind, incident.job) == ("rank_died", "lm")
    assert (incident.choice["action"], incident.choice["automatic"]) == ("swap_now", True)
    assert incident.choice["basis"] == "base rate", "the death says nothing of the node"
    shown = incident_page(incident).text(None, False)
    assert "assessment: swap_now, automatic" in " ".join(shown.split())
    assert "no significant findings" not in shown
    (told,) = [line for line in shown.splitlines() if "finding rank_died" in line]
    assert "10 minutes by default" in told
    assert world.assessor.risk_for("n2").verdict == "blind"
    world.nodes.update(fleet(n4={"spares": []}, **STALLED, n2={"ranks": [rank(1, state="lost")]}))
    held = world.assessor.risk_for("n2").choice
    assert (held.action, held.automatic) == ("ask", False)
    assert "park one" in held.why[0]
    stepped = {f"n{number + 1}": {"ranks": [rank(number, t_step_unix_s=time.time())]} for number in range(3)}
    world.nodes.update(fleet(**stepped))
    world.monitor.nodes_changed(world.nodes.values())
    assert world.assessor.risk_for("n2").choice.action != "swap_now"
    assert world.state.incidents.all()[0].state == "closed"


def test_a_plan_that_needs_an_operator_is_not_shown_as_automatic(world: FakeController) -> None:
    world.policy = Policy(auto=True)
    stall(world)
    (incident,) = world.state.incidents.all()
    world.assessor.tick()
    assert world.state.incident(incident.id).choice["automatic"]
    differs = Blocker(code="torch-differs", text="the spare has another torch", fatal=False)
    spoken = {"who": PROPOSER, "blockers": [differs], "standing": True}
    nodes = fleet(**STALLED, n2={"ranks": [rank(1, state="lost")]})
    plan = msgspec.structs.replace(plan_for(nodes), incident=incident.id, **spoken)
    world.state.write(parse("plan", {"incident": incident.id, "plan": msgspec.to_builtins(plan)}))
    world.assessor.tick()
    choice = world.state.incident(incident.id).choice
    assert (choice["action"], choice["automatic"]) == ("swap_now", False)
    assert choice["why"][0] == "an operator must apply the plan: the spare has another torch"
    shown = " ".join(incident_page(world.state.incident(incident.id)).text(None, False).split())
    assert "assessment: swap_now because: an operator must apply" in shown
    world.read_only = "it is read-only"
    assert not world.assessor.risk_for("n2").choice.automatic


def test_a_person_s_cordon_holds_a_recovery_as_well(world: FakeController) -> None:
    world.policy = Policy(auto=True)
    stall(world, cordoned=True, cordon_owner="bob", cordon_reason="dimm")
    found = world.assessor.risk_for("n2").choice
    assert (found.action, found.automatic) == ("watch", False)
    assert "cordoned by bob: dimm" in found.why[0]


RUN = ("run", {"node": "n2", "state": "running"})
FAULT = ("decision", {"type": "decision", "node": "n2", "kind": "gpu_lost"})
HEALTHY = ("finding", {"type": "verdict", "node": "n2", "kind": "healthy"})
UNCORDON = ("audit", {"what": "uncordon", "node": "n2", "repaired": True})


@pytest.mark.parametrize(
    ("story", "repaired_h_ago"),
    [
        ([RUN, UNCORDON], None),
        ([FAULT, HEALTHY, RUN, UNCORDON], None),
        ([FAULT, RUN, HEALTHY, RUN, UNCORDON], 1),
        ([FAULT, HEALTHY, UNCORDON], 1),
        ([FAULT, RUN, UNCORDON, RUN, UNCORDON], 3),
    ],
)
def test_only_the_uncordon_after_a_fault_is_a_repair(
    world: FakeController, story: list[tuple[str, dict[str, Any]]], repaired_h_ago: int | None
) -> None:
    world.feed_sample("n2", {"temp_c": 40.0})
    for hours_ago, (kind, data) in zip(range(len(story), 0, -1), story, strict=True):
        world.state.record.take(kind, data, NOW + 60 - hours_ago * 3600)
    found = world.assessor.risk_for("n2")
    assert found.history.repaired_h_ago == repaired_h_ago
    if repaired_h_ago is None:
        assert found.forecast.p_24h < 3 * found.forecast.base_24h
    else:
        reason = f"repaired {repaired_h_ago} h ago"
        assert any(reason in line for line in found.choice.why)
        assert NODES[-1].value(found).endswith(f"; index: {reason}, 1 fault in 30 days")


@pytest.mark.parametrize(
    ("changes", "refused"),
    [
        ({}, ""),
        ({"n4": {"spares": []}}, "needs 1 spare, none available"),
        ({"n4": {"spares": [spare()], "cordoned": True}}, "n4 is cordoned"),
        ({"n4": {"spares": [spare()], "gpu_model": "other"}}, "use a spare of the same model"),
        ({"n4": {"spares": []}, "n2": {"spares": [spare()]}}, "on the same machine"),
        ({"n2": {"frozen": ["fleet"]}}, "frozen: fleet"),
        ({"n1": {"frozen": [JOB]}}, "is frozen on n1"),
        ({"n1": {"ranks": []}}, "no agent reports rank 0"),
    ],
)
def test_a_swap_that_the_planner_would_refuse_is_marked_and_never_the_cheapest(
    world: FakeController, changes: dict[str, Any], refused: str
) -> None:
    world.nodes.update(fleet(**changes))
    for kind, data in (FAULT, UNCORDON):
        world.state.record.take(kind, data, NOW)
    choice = world.assessor.risk_for("n2").choice
    swaps = [option.refused for option in choice.alternatives if option.action.startswith("swap")]
    assert [refused in text and bool(text) == bool(refused) for text in swaps] == [True, True]
    assert choice.cheapest == ("watch" if refused else "swap_now")
    listed = next(risk for risk in world.assessor.all_risks() if risk.node == "n2")
    assert listed.choice.cheapest == choice.cheapest
