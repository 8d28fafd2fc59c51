"""What a run's transfer took, from the replies of its steps."""

import msgspec
from msgspec.structs import replace

from gridagent.wire import CutReport, Transferred
from gridctl.model.recovery.transfers import Figures
from gridctl.runbook.engine.outcome import outcome_of
from support.samples.runbook_world import fleet, plan_for

PLAN = plan_for(fleet())
TCP = Transferred(transport="tcp", sent_bytes=600, sent_s=2.0)


def outcome(plan=PLAN, **transfers):
    cut = CutReport(handover="h1", outcome="commit", epoch=1, boundary_step=6, cut_ms=4000, state_bytes=800)
    return outcome_of(plan, {"cut": [None, msgspec.to_builtins(replace(cut, transfers=transfers))]})


def test_there_is_none_before_state_has_moved():
    assert outcome_of(PLAN, {}) is None
    assert outcome(replace(PLAN, moves=[])) is None


def test_ranks_send_at_once_so_the_slowest_sets_the_rate():
    found = outcome(a=TCP, b=replace(TCP, transport="backend", sent_s=3.0))
    assert (found.transport, found.in_pause) == ("mixed", True)
    assert found.measured == Figures(pause_s=4.0, bytes_per_s=400.0, standby_step_s=None)
    assert found.predicted == Figures(
        pause_s=PLAN.cost.pause_s, bytes_per_s=PLAN.cost.transfer.bytes_per_s, standby_step_s=None
    )
    assert outcome(a=replace(TCP, sent_s=0.0)).measured.bytes_per_s is None


def test_an_older_session_sent_over_tcp_during_the_whole_pause():
    found = outcome(replace(PLAN, cost=replace(PLAN.cost, transfer=None)))
    assert (found.transport, found.measured.bytes_per_s, found.predicted.bytes_per_s) == ("tcp", 200.0, None)


def test_a_hot_standby_has_a_rate_but_no_pause():
    found = outcome_of(PLAN, {"shadow": [msgspec.to_builtins(replace(TCP, standby_step_s=0.5))]})
    assert found.measured == Figures(pause_s=None, bytes_per_s=300.0, standby_step_s=0.5)
