"""A live recovery gives way to a restart only if that clearly saves time."""

from types import SimpleNamespace

import pytest

from gridctl.control.ladder.quicker_restart import why_restart_is_quicker
from gridctl.model.display.live import Saved


def why(*, steps_lost=178, startup_s=25.0, restarts=0, **checkpoint):
    job = SimpleNamespace(steps_done=1000, ranks=[SimpleNamespace(step_s_median=0.5)])
    runners = [SimpleNamespace(of=SimpleNamespace(startup_s=startup_s))]
    launch = SimpleNamespace(launched_unix_s=100.0, restarts=restarts, restarts_max=3, runners=runners)
    usual = {"job": "j", "step": 990, "path": "", "t_unix_s": 500.0, "state": "written"}
    observed = SimpleNamespace(job=job, launch=launch)
    return why_restart_is_quicker(observed, steps_lost, Saved(**usual | checkpoint))


def test_it_names_the_steps_that_a_checkpoint_spares() -> None:
    assert "step 990 is 168 steps newer" in why()


@pytest.mark.parametrize(
    "change",
    [
        {"steps_lost": 0},
        {"steps_lost": 60},
        {"startup_s": 300.0},
        {"restarts": 2},
        {"step": 800},
        {"step": 1100},  # from before a rollback
        {"state": "told"},  # the script may never load it
        {"state": "rejected"},
        {"t_unix_s": 50.0},  # of an earlier launch
    ],
)
def test_otherwise_the_recovery_stays_live(change) -> None:
    assert not why(**change)
