"""The tables that are gathered from the runbooks' own files are complete, and free of clashes."""

from gridctl.control.runs.executor import CHECKS, MODULES
from gridctl.control.runs.planner import BUILDERS
from gridctl.model.recovery.protection import CHECKPOINTS, RUNBOOK_OF, SNAPSHOTS
from gridctl.model.runbooks import ALL_RUNBOOKS, RUNBOOKS


def test_every_runbook_has_a_builder():
    assert BUILDERS.keys() == RUNBOOKS.keys()


def test_no_check_hides_another_of_the_same_name():
    assert sum(len(module.CHECKS) for module in set(MODULES.values())) == len(CHECKS.by_name)


def test_a_runbook_that_commits_can_infer_a_lost_outcome():
    commits = {
        name for name, traits in ALL_RUNBOOKS.items() if traits.cutover or traits.restarts or traits.resets
    }
    assert commits <= CHECKS.settled.keys()


def test_protection_is_set_by_runbooks_with_that_trait():
    assert RUNBOOKS[RUNBOOK_OF[SNAPSHOTS]].sets_snapshots
    assert RUNBOOKS[RUNBOOK_OF[CHECKPOINTS]].sets_checkpoints
