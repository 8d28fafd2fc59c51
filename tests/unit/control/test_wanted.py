"""A job that cannot take slots gets snapshots unasked."""

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from gridagent.wire import Protection
from gridctl.config.files import load_policy
from gridctl.control.runs.wanted import wanted_for
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.fleet import jobs
from gridctl.model.recovery.budget import DEFAULT_BUDGET
from gridctl.model.recovery.protection import ADVISED, SNAPSHOTS, Interval
from support.samples.runbook_world import fleet, rank

WITH_SLOTS = Protection(attempts=True, slot_steps=1)
SHORT_OF_MEMORY = Protection(attempts=True, slot_steps=0, why_no_slots="no memory")


@pytest.fixture
def wanted(tmp_path) -> Iterator:
    """Yield a function that returns the snapshots that are wanted for a job, given its first rank."""
    home = Home.at(tmp_path)
    state = JournalState(home, "ann-1")

    def snapshots(first: Protection, others: Protection = WITH_SLOTS, policy: str = ""):
        home.policy_file.write_text(policy)
        known = SimpleNamespace(state=state, policy=load_policy(home), tenancy=SimpleNamespace(tenants=None))
        ranks = {f"n{n + 1}": {"ranks": [rank(n, protection=others if n else first)]} for n in range(3)}
        return wanted_for(known, *jobs(fleet(**ranks).values())).get(SNAPSHOTS)

    yield snapshots
    state.close()


@pytest.mark.parametrize("first", [SHORT_OF_MEMORY, Protection(attempts=True)])
def test_one_rank_that_cannot_take_slots_gets_the_job_snapshots_within_a_budget(wanted, first) -> None:
    assert (wanted(first).value, wanted(first).budget) == (ADVISED, DEFAULT_BUDGET)
    assert wanted(first, policy='[[protect]]\noverhead = "3%"').budget == 0.03


def test_a_job_that_has_or_awaits_slots_or_cannot_wait_gets_none(wanted) -> None:
    assert wanted(WITH_SLOTS) is None
    assert wanted(Protection(attempts=True, slot_steps=0)) is None
    assert wanted(Protection(), Protection()) is None


@pytest.mark.parametrize(("written", "value"), [('"off"', Interval()), ("9", Interval(9))])
def test_what_the_policy_says_comes_first(wanted, written, value) -> None:
    assert wanted(SHORT_OF_MEMORY, policy=f"[[protect]]\nsnapshots = {written}").value == value
