"""Every kind of plan opens with the same verdict in the CLI and the console, within 80x24."""

import re
import sys

import pytest
from msgspec.structs import replace

from gridagent.wire import Blocker
from gridctl.assess.costs import Situation, compare, priors
from gridctl.cli.follow import plan_page
from gridctl.cli.page import print_preview
from gridctl.model.display.plan_text import evidence, verdict
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.model.runbooks import REJOIN, RESET, RUNBOOKS
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import select
from gridctl.tui.views.plan import plan_lines
from support.samples.runbook_world import NOW, fleet, launch, report


def swap():
    nodes = fleet()
    selection = select(Request(node="n2"), nodes, Policy())
    return build(selection, [report(1)], [launch(1)], nodes, Policy(), ids=("p1", "h1", "i1"), now_unix_s=NOW)


@pytest.mark.parametrize("runbook", [*RUNBOOKS, RESET, REJOIN])
@pytest.mark.parametrize("blockers", [0, 30])
def test_the_verdict_comes_first_and_fits(runbook, blockers, monkeypatch, capsys):
    accepted = [Blocker(f"b{n}", "the spare differs: " * 5 + "park another", False) for n in range(blockers)]
    plan = replace(swap(), runbook=runbook, blockers=accepted, bit_identical=not blockers)
    monkeypatch.setattr("time.time", lambda: NOW)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    print_preview(plan_page(plan))
    printed = capsys.readouterr().err
    first, *_, last = printed.strip().split("\n\n")
    console = plan_lines(plan, NOW, 76)
    console = console[: console.index("")]
    assert first == last
    assert first.split() == " ".join(console).split()
    assert first.startswith("verdict:       READY")
    assert len(console) <= 17
    assert max(map(len, first.splitlines())) <= 80
    assert "unknown" not in first
    assert ("park another" in " ".join(first.split())) == bool(blockers)
    assert not re.search(r"0\.00\d+ GPU", printed)


def test_a_plan_that_cannot_be_applied_says_so_first():
    assert verdict(swap(), NOW + 301)[0][1] == "EXPIRED: plan again with `gridctl swap plan n2`"
    assert verdict(swap(), NOW, "read-only")[0][1].startswith("Only a preview")


@pytest.mark.parametrize("defer_h", [0, 24])
def test_waiting_costs_a_stalled_job_a_restart_whatever_the_forecast(defer_h):
    healthy = {"p_fault": 0.001, "p_fault_range": (0.0, 0.01), "p_after": 0.001}
    stalled = Situation(job_gpus=8, spare_gpus=0, pause_s=20, defer_h=defer_h, stalled=True, **healthy)
    found = compare(stalled, priors())
    assert (found.cheaper, found.uncertain) == ("now", False)
    assert found.deferred.gpu_h == pytest.approx(8 * priors().recovery.hours)


def test_a_stalled_jobs_comparison_by_an_earlier_version_is_not_shown():
    assert "now or later" in dict(evidence(swap()))
    assert "now or later" not in dict(evidence(replace(swap(), standing=True)))
