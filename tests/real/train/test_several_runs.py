"""Scripts that call `train()` or `fit()` more than once."""

from contextlib import closing

import pytest

from support.fleets.forkserver import JOBS
from support.fleets.scripts import RESTARTS, UNATTENDED, Script, ScriptFleet, script

KINDS = ("trainer", "lightning same", "trainer same", "lightning", "folds")


@pytest.fixture(scope="module")
def fleet():
    with closing(ScriptFleet()) as made:
        yield made


def two_runs(kind, **more):
    return Script(JOBS / "two_runs.py", tuple(kind.split()), auto=True, **more)


@pytest.mark.rotating
@pytest.mark.parametrize("kind", KINDS)
def test_ranks_move_in_the_first_run_and_in_the_second(fleet, kind):
    with script(fleet, two_runs(kind)) as it:
        it.recover(rank=2, phase=4, node=3)
        it.reach(20)
        it.swap(rank=0, phase=3, node=4)
        it.recover(rank=1, phase=0)
        it.assert_identical()


@pytest.mark.rotating
@pytest.mark.parametrize("kind", KINDS)
def test_a_restart_continues_in_the_second_run(fleet, kind):
    with script(fleet, two_runs(kind, options=RESTARTS, world=2), UNATTENDED) as it:
        it.restart()


@pytest.mark.rotating
@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_checkpoint_of_the_second_run_is_verified_and_restored(fleet, kind):
    with script(fleet, two_runs(kind)) as it:
        it.restore()
        it.assert_continued()
