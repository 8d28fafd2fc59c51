"""A plan's transport and predictions, and the outcome of its run."""

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.wire import OPERATION_S_MAX, CutReport, Transferred, plain
from gridctl.errors import Refused
from gridctl.model.plans import Plan, Request
from gridctl.model.policy import Policy
from gridctl.model.recovery.transfers import TransferOutcome
from gridctl.runbook.engine.outcome import outcome_of
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import select
from gridctl.tui.views.plan import plan_lines
from support.samples.runbook_world import NOW, fleet, launch, report


def planned(
    outcomes: Sequence[TransferOutcome] = (),
    size: int = 10**9,
    *,
    allowed: bool = True,
    transport: Any = "",
    shadow: bool = False,
    **reported: Any,
) -> Plan:
    nodes, policy = fleet(), Policy(allow_unencrypted_transport=allowed)
    selection = select(Request(node="n2", transport=transport, shadow=shadow), nodes, policy)
    reports = [report(1, **{"backend": "nccl", "state_bytes": {"parameters": size}, **reported})]
    return build(
        selection, reports, [launch(1)], nodes, policy, ids=("p", "h", "i"), now_unix_s=NOW, outcomes=outcomes
    )


def ran(transport: str, bytes_per_s: float, size: int = 10**9, fixed_s: float = 0.05) -> TransferOutcome:
    sent = Transferred(transport, sent_bytes=size, sent_s=size / bytes_per_s)
    cut = CutReport("h", "commit", 1, 9, cut_ms=(fixed_s + sent.sent_s) * 1e3, transfers={"1": sent})
    return outcome_of(planned(size=size), {"cut": [plain(cut)]})


@pytest.mark.parametrize(
    ("given_that", "transport", "why"),
    [
        ({"allowed": False, "outcomes": [ran("backend", 9e9)]}, "tcp", "allow_unencrypted_transport"),
        ({"backend": ""}, "tcp", "cannot send state point to point"),
        ({"device_free_bytes": 0}, "tcp", "0 B of free device memory"),
        ({"outcomes": [ran("tcp", 8e9)]}, "backend", "this run will measure it"),
        ({"outcomes": [ran("tcp", 2e9), ran("backend", 1e9)]}, "tcp", "no faster (1.0 GB/s measured)"),
        ({"outcomes": [ran("tcp", 2e9), ran("backend", 3e9)]}, "backend", "TCP (2.0 GB/s measured)"),
        ({"outcomes": [ran("backend", 1e6, size=10_000)]}, "backend", "assumed"),
        ({"outcomes": [ran("backend", 1e6)], "backend": "gloo"}, "backend", "assumed"),
        ({"transport": "tcp"}, "tcp", "as requested"),
    ],
)
@pytest.mark.parametrize("shadow", [False, True])
def test_the_plan_states_and_orders_its_choice(
    given_that: Any, transport: str, why: str, shadow: bool
) -> None:
    plan = planned(**given_that, shadow=shadow)
    calls = [call for step in plan.steps if step.name in ("join", "shadow") for call in step.calls]
    assert {call.args.get("transport", "tcp") for call in calls} == {transport}
    shown = "\n".join(plan_lines(plan, NOW, 300))
    assert why in shown
    assert ("NOT encrypted" in shown) == (transport == "backend")
    assert ("to each step" in shown) == shadow


def test_a_request_does_not_override_the_policy() -> None:
    with pytest.raises(Refused, match="allow_unencrypted_transport = true"):
        planned(allowed=False, transport="backend")


SIZES = st.integers(2 * 10**7, 10**12)


@given(st.lists(SIZES, min_size=1, max_size=4), SIZES, st.floats(1e7, 1e11), st.floats(0.01, 2))
def test_a_steady_link_is_predicted_exactly(sizes: list[int], size: int, rate: float, fixed_s: float) -> None:
    plan = planned([ran("tcp", rate, earlier, fixed_s) for earlier in sizes], size, allowed=False)
    assert plan.cost.pause_s == pytest.approx(fixed_s + size / rate)
    assert all(call.deadline_s <= OPERATION_S_MAX for step in plan.steps for call in step.calls)


def test_one_disturbed_run_does_not_spoil_the_prediction() -> None:
    outcomes = [ran("tcp", 1e9), ran("tcp", 1e9), ran("tcp", 1e7, fixed_s=9)]
    assert planned(outcomes, allowed=False).cost.pause_s == pytest.approx(1.05)


def test_a_standby_that_fell_back_counts_for_tcp() -> None:
    sent = Transferred("tcp", fallback="no fabric", sent_bytes=10**9, sent_s=1, standby_step_s=0.4)
    outcome = outcome_of(planned(shadow=True), {"shadow": [plain(sent), {"state": "hot"}]})
    assert {("transport", "encrypted TCP"), ("fell back", "no fabric")} <= set(outcome.facts())
    assert planned([outcome], shadow=True, allowed=False).cost.transfer.standby_step_s == pytest.approx(0.4)
    assert not planned([outcome], shadow=True).cost.transfer.measured_runs


def test_a_cutover_of_older_sessions_is_a_measurement_too() -> None:
    cut = CutReport("h", "commit", 1, 9, cut_ms=2100, state_bytes=10**9, parts_ms={"send_total": 2000})
    outcome = outcome_of(planned(backend=""), {"cut": [plain(cut)]})
    assert planned([outcome], 2 * 10**9, backend="").cost.pause_s == pytest.approx(4.1)
