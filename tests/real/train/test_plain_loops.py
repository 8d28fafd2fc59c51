"""Ordinary loops lose a rank in a later epoch than the first, mid-epoch and at an epoch's end."""

import pytest

from support.fleets.forkserver import JOBS, TRAINING
from support.fleets.scripts import Script, ScriptFleet, script
from support.fleets.swap_fleet import wait_for


def loop(*args):
    return Script(JOBS / "plain_loops.py", args)


@pytest.fixture(scope="module")
def fleet():
    made = ScriptFleet(TRAINING)
    yield made
    made.close()


@pytest.mark.rotating
@pytest.mark.parametrize("kind", ["stateful", pytest.param("accelerate", marks=pytest.mark.rotating)])
def test_a_stateful_loader_resumes_in_the_ranks_epoch(fleet, kind):
    with script(fleet, loop(kind)) as it:
        assert it.swap(rank=1, phase=3).verified
        it.swap(rank=2, phase=0, node=4)
        it.assert_identical()


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("which", "moment", "phase"),
    [
        (loop("steps"), "step", 0),
        pytest.param(loop("ema"), "step", 0, marks=pytest.mark.rotating),
        pytest.param(loop("ema", "buffers"), "step", 3, marks=pytest.mark.rotating),
        pytest.param(loop("ema"), "ended", 6, marks=pytest.mark.rotating),
        pytest.param(loop("steps"), "ended", 6, marks=pytest.mark.rotating),
        pytest.param(loop("steps"), "step", 6, marks=pytest.mark.rotating),
        pytest.param(loop("stateful"), "step", 3, marks=pytest.mark.rotating),
    ],
    ids=str,
)
def test_a_killed_rank_comes_back(fleet, which, moment, phase):
    with script(fleet, which) as it:
        it.recover(rank=1, moment=moment, phase=phase)
        it.assert_identical()


@pytest.mark.rotating
def test_buffers_that_change_after_the_update_come_back(fleet):
    with script(fleet, loop("ema")) as it:
        it.recover(rank=1, moment="tail")
        it.assert_identical()


@pytest.mark.rotating
def test_a_loader_that_forgets_its_epoch_is_named_by_the_new_process(fleet):
    with script(fleet, loop("forgetful")) as it:
        it.spare()
        it.strike(1)
        it.wait_stalled()
        it.apply(it.plan(node="n2"))
        wait_for("the doubt", lambda: "forgetful().loader.passes" in it.run.logs())
        assert "not inside that function" not in it.run.logs(), "`end_step` is called through a wrapper"


@pytest.mark.matrix
def test_a_loader_that_forgets_its_epoch_is_found_before_the_commit(fleet):
    with script(fleet, loop("forgetful")) as it:
        it.spare()
        turned_back = it.apply(it.plan(node="n2"))
        assert (turned_back.state, "gives a different batch" in turned_back.text) == ("aborted", True)
        it.replace_spares(1)
        plan = wait_for("a spare is known", lambda: it.plan(node="n2"))
        assert (plan.bit_identical, [blocker.code for blocker in plan.blockers]) == (False, ["next-batch"])
        assert it.apply(plan).state == "done"
