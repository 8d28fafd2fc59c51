"""The three states of bit identity: in a plan, at the join, in a run's result, and for automatic action."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from gridagent.wire import Blocker
from gridctl.cli.follow import plan_page, run_page
from gridctl.model.plans import Plan, Request
from gridctl.model.policy import Policy
from gridctl.model.runs import Run
from gridctl.runbook.engine import checks, gates, progress
from gridctl.runbook.engine.events import Started
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import select
from gridctl.tui.views.plan import plan_lines, run_lines
from support.samples.runbook_world import NOW, FakeFleet, fleet, launch, report

EXPECTED = "expected; no shadow steps"
DIFFERS = Blocker(code="next-batch", text="the next batch differs", fatal=False)


def planned(**reported: Any) -> Plan:
    nodes = fleet()
    selection = select(Request(node="n2"), nodes, Policy())
    reports = [report(1, **reported)]
    return build(selection, reports, [launch(1)], nodes, Policy(), ids=("p1", "h1", "i1"), now_unix_s=NOW)


def applied(plan: Plan, joined: Any) -> tuple[FakeFleet, Run]:
    fake = FakeFleet(plan, joined=joined)
    fake.drive(Started("ann"))
    return fake, progress.view("r1", plan, fake.progress(), driven=False)


@pytest.mark.parametrize(
    ("reported", "shown"),
    [
        ({"notes": ["a logged mean restarts"]}, EXPECTED),
        ({"unverified": ["no source"]}, "UNVERIFIED: no source"),
        ({"unverified": ["no source"], "blockers": [DIFFERS]}, "NO, see below"),
    ],
)
def test_a_plan_shows_one_of_three_states(reported: dict[str, Any], shown: str) -> None:
    plan = planned(**reported)
    page, console = plan_page(plan), " ".join(" ".join(plan_lines(plan, NOW, 200)).split())
    assert page.data["bit_identical"] == (shown == EXPECTED)
    assert page.data["unverified"] == reported.get("unverified", [])
    assert ("bit-identical", shown) in page.verdict
    assert f"identical: {shown}".lower() in console.lower()
    assert (
        (("unverified", "no source") in page.facts)
        == ("unverified: no source" in console)
        == (shown != EXPECTED)
    )
    assert ("a logged mean restarts" in plan.notes) == (shown == EXPECTED)


@pytest.mark.parametrize("reported", [{}, {"unverified": ["no source"]}])
def test_an_unconfirmed_difference_aborts_the_run(reported: dict[str, Any]) -> None:
    fake, run = applied(planned(**reported), {"differs": ["the next batch of loader"]})
    assert (run.state, run.identity, fake.committed, fake.cordoned) == ("aborted", "", False, False)
    assert run.text.count("the next batch of loader") == 1
    assert "A new plan (`gridctl swap plan n2`) lists this as not bit-identical" in run.text
    assert "joined" in checks.RESULT_ONLY


@pytest.mark.parametrize(
    ("reported", "joined", "identity", "line"),
    [
        ({}, {}, "yes", ("bit-identical", "expected, not proved by shadow steps")),
        ({}, {"verified": ["the next batch"]}, "yes", ("verified", "the next batch")),
        ({}, {"unverified": ["the next batch"]}, "unverified", ("unverified", "the next batch")),
        ({"unverified": ["no source"]}, None, "unverified", ("unverified", "no source")),
        ({}, {"differs": 7}, "unverified", ("bit-identical", "unverified")),
        ({"blockers": [DIFFERS]}, {"differs": ["the next batch"]}, "no", ("differs", "the next batch")),
    ],
)
def test_a_finished_run_says_what_was_verified(
    reported: dict[str, Any], joined: Any, identity: str, line: tuple[str, str]
) -> None:
    _, run = applied(planned(**reported), joined)
    assert (run.state, run_page(run).data["identity"]) == ("done", identity)
    assert run_page(run).facts.count(line) == 1
    console = " ".join(run_lines(run, NOW, 200))
    assert line[1] in console.lower()
    assert ("Done and verified" in console) == (identity == "yes")


def test_unverified_identity_blocks_an_automatic_swap_but_not_a_recovery() -> None:
    plan = planned(unverified=["no source"])
    assert gates.reasons_against_auto(plan) == ["unverified: no source"]
    assert gates.reasons_against_auto(replace(plan, standing=True)) == []


def test_a_plan_of_an_older_journal_keeps_its_digest() -> None:
    stored = (Path(__file__).parent / "data/plan-without-unverified.json").read_bytes()
    plan = msgspec.json.decode(stored, type=Plan)
    assert (gates.digest(plan), plan.identity) == (plan.digest, "yes")
    assert gates.digest(replace(plan, unverified=["no source"])) != plan.digest


@pytest.mark.parametrize("reported", [{"blockers": [DIFFERS]}, {"unverified": ["no source"]}])
def test_a_finding_since_the_plan_was_made_makes_it_stale(reported: dict[str, Any]) -> None:
    values = [msgspec.to_builtins(report(1, **reported))]
    for plan, code in ((planned(), "stale-plan"), (planned(**reported), None)):
        problem = checks.CHECKS["reports-hold"](checks.Context(plan, plan.steps[0], values, {}))
        assert (problem and problem.code) == code
