"""The scripts of docs/examples lose a rank in every way, and write what they write without gridctl."""

import json
import os
import signal
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from gridagent.wire import Cadence
from gridctl.model.plans import Plan
from support.fleets.forkserver import JOBS
from support.fleets.scripts import EXAMPLES, RESTARTS, UNATTENDED, Script, ScriptFleet, script
from support.fleets.swap_fleet import wait_for
from support.marks import in_full

PLAIN = "Plain loop, stock DataLoader"  # test_plain_loops.py has more of these
ROWS = {
    PLAIN: Script(EXAMPLES / "train_plain.py"),
    "transformers.Trainer 5.27": Script(EXAMPLES / "train_trainer.py", auto=True),
    "Lightning 2.6": Script(EXAMPLES / "train_lightning.py", auto=True),
    "Accelerate 1.16": Script(EXAMPLES / "train_accelerate.py"),
}
rows = pytest.mark.parametrize("row", ROWS)


@pytest.fixture(scope="module")
def fleet():
    made = ScriptFleet()
    yield made
    made.close()


@pytest.fixture
def supports(record_property, row):
    """Note a cell of the docs' table; it counts if the test passes."""

    def note(*columns):
        for column in columns:
            cell = {"row": row, "column": column, "lines": ROWS[row].lines_changed(), "note": ""}
            record_property("support", json.dumps(cell))

    return note


@pytest.mark.parametrize("row", [*in_full(PLAIN), *(row for row in ROWS if row != PLAIN)])
def test_rank_0_leaves_mid_epoch_and_another_is_killed(fleet, row, supports):
    supports("swap", "kill")
    with script(fleet, ROWS[row]) as it:
        it.swap(rank=0, phase=3)
        it.recover(rank=2, phase=0, node=4)  # the first step of an epoch: its end is repeated
        it.assert_identical()


@rows
@pytest.mark.rotating
def test_a_standby_takes_over(fleet, row, supports):
    supports("standby")
    with script(fleet, ROWS[row]) as it:
        it.fail_over(rank=0, phase=6)
        it.assert_identical()


@rows
@pytest.mark.rotating
def test_a_rank_leaves_at_an_epochs_end_and_rank_0_is_killed(fleet, row):
    with script(fleet, ROWS[row]) as it:
        it.swap(rank=1, phase=0)
        it.recover(rank=0, phase=0, node=4)
        it.assert_identical()


@rows
@pytest.mark.rotating
def test_the_job_resumes_from_a_checkpoint_and_rolls_back_to_a_snapshot(fleet, row, supports):
    supports("checkpoint")
    with script(fleet, ROWS[row]) as it:
        it.restore(hold=20)
        it.spare()
        it.do(runbook="replicate", cadence=Cadence(4))
        it.reach(it.reach() + 5)
        it.strike(1, phase=6)
        it.wait_stalled()
        assert it.do(runbook="recover-rank", source="memory").cost.steps_lost
        it.assert_continued(repeats=True)


@rows
@pytest.mark.rotating
def test_the_job_is_restarted_in_place(fleet, row, supports):
    supports("restart")
    with script(fleet, replace(ROWS[row], options=RESTARTS, world=2), UNATTENDED) as it:
        it.restart()


@pytest.mark.parametrize("row", [row for row in ROWS if "Plain" not in row])
@pytest.mark.parametrize("moment", ["collective", "ended"])
@pytest.mark.rotating
def test_a_rank_is_killed_while_the_job_logs_or_evaluates(fleet, row, moment):
    with script(fleet, ROWS[row]) as it:
        it.recover(rank=0, moment=moment, phase=6)
        it.assert_identical(repeats=True)


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("which", "moment"),
    [
        (ROWS["Lightning 2.6"], "on_train_epoch_end"),
        (ROWS["Lightning 2.6"], "collective"),
        (Script(JOBS / "busy_lightning.py", auto=True), "collective"),
        (ROWS["transformers.Trainer 5.27"], "collective"),
        (Script(JOBS / "busy_trainer.py", auto=True), "collective"),
    ],
    ids=str,
)
def test_without_votes_the_survivors_go_back_from_between_two_steps(fleet, which, moment):
    with script(fleet, which) as it:
        it.spare()
        it.give_budget(5)
        it.strike(1, moment, phase=6)
        it.wait_stalled()
        assert it.run_of(it.do(runbook="recover-rank")).repeats != "differs"
        it.assert_identical(repeats=True)


BUSY = [
    Script(JOBS / "busy_trainer.py", auto=True),
    Script(JOBS / "busy_lightning.py", auto=True),
    Script(JOBS / "busy_trainer.py", ("stream",), auto=True),
    Script(JOBS / "busy_lightning.py", ("manual",), auto=True),
]


@pytest.mark.parametrize("busy", BUSY, ids=str)
@pytest.mark.parametrize(("swap_phase", "kill_phase"), [(3, 0), (0, 6)])
@pytest.mark.rotating
def test_callbacks_means_and_schedules_move(fleet, busy, swap_phase, kill_phase):
    with script(fleet, busy) as it:
        it.swap(rank=0, phase=swap_phase)
        it.recover(rank=0, phase=kill_phase, node=4)
        # Lightning has called its callbacks for the aborted step's first micro-batch.
        it.assert_identical(repeats=busy is BUSY[1])


@pytest.mark.rotating
def test_a_global_that_changes_and_cannot_move_is_unverified(fleet):
    with script(fleet, Script(JOBS / "busy_trainer.py", ("unmoved",), auto=True)) as it:
        it.spare()
        plan = it.plan(node=it.node_of(0))
        assert plan.identity == "unverified"
        assert [text.partition(" ")[0] for text in plan.unverified] == ["`unmoved`"]


@pytest.mark.rotating
def test_an_unknown_release_is_trusted_once_it_is_proved(fleet):
    which = Script(JOBS / "other_release.py", ("number",), auto=True)
    with script(fleet, which, "[proofs]\nbefore_moves = false") as it:
        it.spare()
        assert "transformers 5.999.0 is not tested with this gridagent: run `gridctl prove" in it.run.logs()
        (doubt,) = it.plan(node=it.node_of(0)).unverified
        assert doubt.startswith("transformers 5.999.0 is not tested")
        it.do(runbook="prove", rank=0)
        it.recover(rank=0, node=4)
        it.assert_identical()


@pytest.mark.rotating
def test_a_release_that_has_renamed_a_method_warns_and_is_restarted():
    which = Script(JOBS / "other_release.py", ("method",), auto=True, world=2, options=RESTARTS)
    with closing(ScriptFleet(modules=())) as fleet, script(fleet, which, UNATTENDED) as it:
        out = it.run.folder / "out"
        wait_for("a checkpoint", (out / "checkpoints/checkpoint-14/trainer_state.json").exists)
        runner = it.run.ranks[1].process.pid
        os.kill(int(Path(f"/proc/{runner}/task/{runner}/children").read_text().split()[0]), signal.SIGKILL)
        it.assert_identical(repeats=True, but_last=1)  # its summary is of the last start
        warning = (
            "WARNING: training continues without handover: transformers 5.27.1 has no"
            " _maybe_log_save_evaluate,"
            " which gridagent uses. gridctl still restarts it"
        )
        assert (it.run.folder / "rank-1.log").read_text().count(warning) == 2


@pytest.mark.rotating
@pytest.mark.alone
@pytest.mark.timeout(3600)
def test_distilgpt2_loses_three_processes_and_no_step(monkeypatch):
    """About 1 GB of state, in processes that are started as a user starts them."""
    monkeypatch.setattr("support.fleets.swap_fleet.PATIENCE_S", 1200)  # a swap spans 30 steps of seconds each
    which = Script(EXAMPLES / "train_trainer.py", ("distilbert/distilgpt2",), auto=True, world=2)
    with closing(ScriptFleet(modules=())) as fleet, script(fleet, which) as it:
        copied = it.swap(rank=0, shadow=False)
        assert it.cut(it.client.get("plan", copied.plan, Plan))["state_bytes"] > 950e6
        it.swap(rank=1, phase=0, node=4, shadow=True)
        it.recover(rank=0, node=3)
        it.assert_identical()
