"""What decides a job's level, its step down, and the pace of a framework's saves."""

import json
import os
import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.inject.constants import START_FOLDER
from gridagent.inject.framework_saves import pace, saves
from gridagent.inject.levels import choosing, self_test
from gridagent.inject.levels.stack import Stack
from gridagent.runner.restarts import failure
from gridagent.wire.levels import CHECKPOINT, LEVELS, LIVE, RESTART, LevelReport, LevelStatus, Lowering
from gridagent.wire.runner import RunnerStatus
from gridctl.detect.job import own_faults, repeats
from gridctl.launch import levels
from gridctl.model.recovery.ladder import Fault
from gridctl.model.recovery.protection import Protect

FACTS = {
    "asked": "auto",
    "asked_by": "--protect",
    "framework": "Trainer",
    "why_never_moves": "",
    "lowering": None,
    "has_saves": False,
}
ONE_NODE = levels.why_never_moves(nodes=1, ranks=8, has_gpus=True)
OWN_SAVE = self_test.FRAMEWORK_SAVE
KEPT = Lowering(level=RESTART, why="a crash", is_confirmed=True)


@pytest.mark.parametrize(
    ("facts", "level"),
    [
        ({}, LIVE),
        ({"why_never_moves": ONE_NODE}, CHECKPOINT),
        ({"why_never_moves": ONE_NODE, "asked": LIVE}, LIVE),
        ({"why_never_moves": ONE_NODE, "framework": "Session"}, CHECKPOINT),
        ({"why_never_moves": ONE_NODE, "framework": "torchtitan"}, LIVE),
        ({"has_saves": True}, CHECKPOINT),
        ({"has_saves": True, "asked": LIVE}, CHECKPOINT),
        ({"lowering": KEPT}, RESTART),
        ({"lowering": KEPT, "asked": LIVE}, LIVE),
    ],
)
def test_the_allowed_level_and_a_reason_for_any_lower_one(facts, level) -> None:
    found, why = levels.allowed_level(levels.Facts(**FACTS | facts))
    assert (found, bool(why)) == (level, level != LIVE)


def test_only_a_job_that_could_never_move_is_kept_from_live() -> None:
    assert levels.why_never_moves(nodes=1, ranks=1, has_gpus=False)
    assert not levels.why_never_moves(nodes=1, ranks=2, has_gpus=False)
    assert not levels.why_never_moves(nodes=2, ranks=1, has_gpus=True)


def stack(framework="Trainer", *, gpu="", has_agent=True, **versions) -> Stack:
    return Stack(framework, {"python": "3.12.1", "torch": "2.13.0+cpu", **versions}, gpu, has_agent)


@pytest.mark.parametrize(
    ("described", "failing", "level", "tried"),
    [
        (stack(), [], LIVE, []),
        (stack(torch="2.99.0"), [], LIVE, [LIVE]),
        (stack(torch="2.99.0"), [LIVE], CHECKPOINT, [LIVE, CHECKPOINT]),
        (stack(torch="2.99.0"), [LIVE, CHECKPOINT], CHECKPOINT, [LIVE, CHECKPOINT, OWN_SAVE]),
        (stack(torch="2.99.0"), [LIVE, CHECKPOINT, OWN_SAVE], RESTART, [LIVE, CHECKPOINT, OWN_SAVE]),
        (stack("Session", torch="2.99.0"), [LIVE, CHECKPOINT], RESTART, [LIVE, CHECKPOINT]),
        (stack(torch="2.99.0", gpu="H100"), [], CHECKPOINT, [CHECKPOINT]),
        (stack(torch="2.15.0", gpu="H100"), [], CHECKPOINT, [CHECKPOINT]),
        (stack(torch="2.16.0", gpu="H100"), [], LIVE, [LIVE]),
        (stack(gpu="H100"), [], LIVE, [LIVE]),
        (stack(torch="2.4.1"), [], CHECKPOINT, [CHECKPOINT]),
        (stack(transformers="9.0.0"), [], LIVE, [LIVE]),
        (stack(python="3.10.4", has_agent=False), [], CHECKPOINT, [OWN_SAVE]),
        (stack("Session", python="3.10.4", has_agent=False), [], RESTART, []),
    ],
)
def test_a_stack_gets_the_highest_level_that_passes(monkeypatch, described, failing, level, tried) -> None:
    asked = []
    monkeypatch.setattr(choosing, "describe", lambda _: described)
    monkeypatch.setattr(self_test, "failure_at", lambda one, _: asked.append(one) or "bad" * (one in failing))
    found, why, framework_saves = choosing.choose(LIVE, described.framework)
    assert (found, bool(why), asked) == (level, level != LIVE, tried)
    assert framework_saves == (level == CHECKPOINT and OWN_SAVE in tried)


def test_no_failed_self_test_keeps_a_job_from_its_checkpoint(monkeypatch) -> None:
    monkeypatch.setenv("GRIDAGENT_RESUME", "1")
    monkeypatch.setattr(choosing, "describe", lambda _: stack(gpu="H100"))
    monkeypatch.setattr(self_test, "failure_at", lambda *_: "bad")
    choice = choosing.choose(LIVE, "Trainer")
    assert (choice.level, choice.framework_saves) == (CHECKPOINT, False)


def test_the_first_rank_to_choose_chooses_for_all(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv(START_FOLDER, str(tmp_path))
    monkeypatch.setattr(self_test, "failure_at", lambda *_: "")
    monkeypatch.setattr(choosing, "describe", lambda _: stack(torch="2.6.0"))
    first = choosing.choose(LIVE, "Trainer")
    monkeypatch.setattr(choosing, "describe", lambda _: stack())
    assert choosing.choose(LIVE, "Trainer") == first
    assert len(list(tmp_path.iterdir())) == 1


@given(st.sampled_from(LEVELS), st.sampled_from(("", *LEVELS)))
def test_no_level_is_shown_that_the_ranks_have_not_reported(allowed, reported) -> None:
    status = LevelStatus(allowed=allowed, report=LevelReport(loaded=allowed, level=reported))
    assert status.in_effect[0] == (reported or RESTART)


def traceback(error: str, *files: str) -> str:
    frames = "".join(f'  File "{file}", line 3, in f\n    pass\n' for file in files)
    return f"Traceback (most recent call last):\n{frames}{error}\n"


def crash(*files: str) -> str:
    frames = "".join(f'  File "{file}", line 3 in f\n' for file in reversed(files))
    return f"Fatal Python error: Segmentation fault\n\nStack (most recent call first):\n{frames}\n"


SCRIPT, TORCH = "/home/ann/train.py", "/v/lib/python3.12/site-packages/torch/nn/module.py"
OURS = "/v/lib/python3.12/site-packages/gridagent/train/state/packing.py"
AROUND = "/v/gridagent/inject/framework_saves/trainer.py"
CTYPES = "/usr/lib/python3.12/ctypes/__init__.py"
SEGV = -signal.SIGSEGV


@pytest.mark.parametrize(
    ("loaded", "framework", "status", "output", "more", "level"),
    [
        (LIVE, "transformers", 1, traceback("KeyError: 1", SCRIPT), {}, CHECKPOINT),
        (LIVE, "transformers", 1, traceback("KeyError: 1", SCRIPT), {"needs_evidence": True}, None),
        (LIVE, "transformers", SEGV, crash(SCRIPT, OURS, CTYPES), {"needs_evidence": True}, CHECKPOINT),
        (LIVE, "", 1, traceback("NameError: x", SCRIPT), {}, None),
        (LIVE, "", 1, traceback("NameError: x", SCRIPT, OURS), {}, CHECKPOINT),
        ("", "", SEGV, "", {}, None),
        (RESTART, "", SEGV, "", {}, None),
        (CHECKPOINT, "Trainer", 1, traceback("KeyError: 1", SCRIPT, AROUND, TORCH), {}, None),
        (CHECKPOINT, "Trainer", SEGV, crash(SCRIPT, AROUND, TORCH), {}, None),
        (CHECKPOINT, "Trainer", 1, traceback("KeyError: 1", SCRIPT, AROUND), {}, RESTART),
        (CHECKPOINT, "Trainer", 1, traceback("OSError: 1", SCRIPT, TORCH), {"is_busy": True}, RESTART),
        (CHECKPOINT, "transformers", SEGV, crash(SCRIPT, TORCH), {}, RESTART),
        (CHECKPOINT, "transformers", SEGV, crash(SCRIPT, TORCH), {"has_checkpoint": True}, None),
        (CHECKPOINT, "Session", 1, traceback("OSError: 1", SCRIPT, OURS, TORCH), {}, RESTART),
        (CHECKPOINT, "Session", 1, traceback("OSError: 1", OURS, TORCH), {"has_checkpoint": True}, None),
        (CHECKPOINT, "Session", SEGV, crash(SCRIPT, OURS, CTYPES), {"has_checkpoint": True}, RESTART),
        (CHECKPOINT, "Session", 1, traceback("gridagent.train.errors.SessionError: x", OURS), {}, None),
        (CHECKPOINT, "Session", 1, traceback("KeyError: 1", SCRIPT), {}, None),
    ],
)
def test_a_job_steps_down_only_for_what_we_could_have_caused(loaded, framework, status, output, more, level):
    how = failure.describe(status, output, 1.0)
    report = LevelReport(loaded=loaded, framework=framework, is_busy=more.get("is_busy", False))
    report = replace(report, framework_saves=framework == "Trainer")  # an adapter names its package
    runner = RunnerStatus("j", 2, "failed", 0, failure=how, level=LevelStatus(allowed=LIVE, report=report))
    trouble = Fault(kind=how.kind, text=how.text, since_unix_s=1.0, rank=0, status=status)
    facts = {name: more.get(name, False) for name in ("has_checkpoint", "needs_evidence")}
    lowering = own_faults.lowering_for([trouble], [runner], **facts)
    assert (lowering and lowering.level) == level


def test_failures_at_a_higher_level_count_only_against_the_same_failure() -> None:
    ours = Fault(kind="signal", text="", since_unix_s=1.0, status=SEGV, step=900, level=LIVE)
    lower = replace(ours, since_unix_s=9.0, step=300, level=CHECKPOINT)
    assert repeats.script_failure(lower, [ours] * 3)
    assert not repeats.script_failure(replace(lower, status=-signal.SIGKILL), [ours] * 3)


def test_a_fault_is_ours_only_once_the_job_is_past_it() -> None:
    lowering = Lowering(level=CHECKPOINT, why="", step=50, ran_s=100.0)
    trainer = LevelReport(level=CHECKPOINT, framework="Trainer", framework_saves=True, step=51)
    assert not lowering.is_past(trainer, 1e6)
    assert lowering.is_past(replace(trainer, step=52), 1.0)
    assert not lowering.is_past(replace(trainer, step=52, framework_saves=False), 150.0)
    assert not lowering.is_past(LevelReport(level=RESTART, step=99), 1e6)


@given(st.floats(0, 1e4))
def test_saves_stay_within_their_share(save_s) -> None:
    assert save_s <= 0.01 * pace.interval_s(save_s) + 1e-9
    assert save_s <= 0.002 * pace.interval_s(save_s) + 1e-9 or pace.interval_s(save_s) >= 1800


@given(st.integers(1, 300), st.floats(0, 10))
def test_the_ranks_meet_at_each_step_that_the_policy_names(every, step_s) -> None:
    step = 0
    gap = 1
    while not pace.is_due(str(every), step := step + gap, 0.0, 0.0):
        gap = pace.steps_to_meeting(str(every), step, step_s, gap)
    assert step == every


@pytest.mark.parametrize(
    ("written", "setting"), [("", ""), ("advised", ""), ("off", "off"), (7, "7"), ("2m", "120.0s")]
)
def test_the_policy_sets_the_interval(written, setting) -> None:
    assert levels.save_interval(Protect(checkpoints=written)) == setting
    assert pace.is_due(setting, 10**6, 1e6, 1.0) == (setting != "off")


def add_save(run: saves.RunSaves, step: int) -> str:
    os.makedirs(path := os.path.join(run.new_path(), f"checkpoint-{step}"))
    run.add_ours(step, path)
    return path


def test_a_run_keeps_only_its_newest_save_and_finds_it_under_a_new_date(tmp_path) -> None:
    older = add_save(saves.RunSaves(str(tmp_path), "out-monday"), 5)
    tuesday = saves.RunSaves(str(tmp_path), "out-tuesday")
    assert tuesday.newest(is_first_run=True)[0].step == 5
    assert tuesday.newest(is_first_run=False) == (None, None)
    add_save(tuesday, 9)
    assert not os.path.exists(older)
    assert saves.has_saves(str(tmp_path))
    assert len(json.loads((tmp_path / saves.INDEX).read_text())) == 1


def test_a_script_that_skips_a_finished_run_does_not_get_that_runs_save(tmp_path) -> None:
    add_save(first := saves.RunSaves(str(tmp_path), "fold-0"), 5)
    first.note_finished()
    assert saves.RunSaves(str(tmp_path), "fold-1").newest(is_first_run=True) == (None, None)
    assert first.newest(is_first_run=True)[0].step == 5


def test_a_checkpoint_to_which_a_slower_rank_adds_its_file_is_resumed(tmp_path) -> None:
    (own := tmp_path / "checkpoint-5").mkdir()
    (own / "trainer_state.json").touch()
    os.utime(own, ns=(1, 1))
    run = saves.RunSaves(str(tmp_path), "out")
    run.add_own(5, str(own))
    (own / "rng_state_1.pth").touch()
    assert run.newest(is_first_run=True)[1].step == 5
    os.utime(own / "trainer_state.json", ns=(2, 2))
    os.utime(own, ns=(2, 2))
    assert run.newest(is_first_run=True) == (None, None)


def test_a_checkpoint_that_another_job_has_written_over_is_not_resumed(tmp_path) -> None:
    (own := tmp_path / "checkpoint-5").mkdir()
    run = saves.RunSaves(str(tmp_path), "out")
    run.add_own(5, str(own))
    assert run.newest(is_first_run=True)[1].step == 5
    os.utime(own, ns=(1, 1))
    assert run.newest(is_first_run=True) == (None, None)


def test_each_of_two_runs_finds_its_saves_through_the_link_of_a_dated_folder(tmp_path) -> None:
    for step, run in enumerate(("first", "second"), 5):
        (tmp_path / "monday" / run).mkdir(parents=True)
        add_save(earlier := saves.RunSaves(str(tmp_path), str(tmp_path / "monday" / run)), step)
        earlier.note_finished()
    (tmp_path / "tuesday").symlink_to("monday")
    later = [saves.RunSaves(str(tmp_path), str(tmp_path / "tuesday" / run)) for run in ("first", "second")]
    assert [run.newest(is_first_run=False)[0].step for run in later] == [5, 6]
