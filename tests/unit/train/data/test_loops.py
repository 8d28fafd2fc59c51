"""Loop counters, leftover gradients and deferred file writes: support for unchanged training loops."""

import logging
import os
import shutil
from pathlib import Path

import pytest
import torch
from torch import nn

from gridagent.inject.files.guard import FileGuard
from gridagent.inject.files.rules import FilePhase
from gridagent.train import SessionError
from gridagent.train.data.loops import Loops
from gridagent.train.state.gradients import GradientWatch


def test_a_takeover_also_updates_the_epoch_passed_to_a_function():
    loops, seen = Loops(), []

    def train(epoch, other):
        if epoch == 0:
            loops.load_state_dict({**loops.state_dict(), "epoch": 3})
            loops.resume(30)
        seen.append((epoch, other))

    for epoch in loops.epochs(0, 5):
        train(epoch, 0)
        seen.append(epoch)
    assert seen == [(3, 0), 3, (4, 0), 4]


def test_the_state_of_another_loop_is_refused():
    loops = Loops()
    for _ in loops.epochs(0, 1):
        state = loops.state_dict()
    for _ in loops.epochs(0, 1):
        with pytest.raises(SessionError, match="use one loop for all phases"):
            loops.load_state_dict(state)


def test_an_aborted_step_is_repeated_and_one_that_never_ends_is_an_error():
    loops, done, seen = Loops(), [0], []
    for step in loops.steps(lambda: done[0], 3):
        if step == 1 and seen == [0]:
            loops.resume(1)
        else:
            done[0] += 1
        seen.append(step)
    assert seen == [0, 0, 1, 2], "after an aborted step the variable holds the previous step"
    with pytest.raises(SessionError, match=r"step 0 of session\.steps\(\) has not ended"):
        list(loops.steps(lambda: 0, 3))


@pytest.mark.parametrize("clears", ["before", "zeros before", "after", "never", "only the bias"])
def test_gradients_may_be_left_if_the_next_step_clears_them(clears):
    model, watch = nn.Linear(2, 1), GradientWatch()
    for _ in range(3):
        if "before" in clears:
            model.zero_grad(set_to_none=clears == "before")
        if clears == "only the bias":
            model.bias.grad = None
        for _ in range(2):
            model(torch.ones(2)).backward()
        if clears == "after":
            model.zero_grad()
        watch.step_ended([model])
    assert watch.carried(model) == ("weight" if clears in ("never", "only the bias") else "")
    assert not model.weight._backward_hooks


@pytest.fixture
def outputs():
    held = FileGuard()
    yield held
    held.release()


def test_after_a_skipped_run_no_library_changes_the_jobs_files_or_leaves_weights(outputs, tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    library = {"__name__": "library"}
    code = "def write(path): path.write_text('spare')"
    exec(compile(code, "site-packages/it.py", "exec"), library)
    kept = ("config.json", "model.safetensors", "last.ckpt", "moved.txt")
    for name in kept:
        (tmp_path / name).write_text("rank")
    outputs.enter(FilePhase.AFTER_SKIPPED_RUN)
    for name in ("config.json", "cache.arrow", "draft", "new.ckpt", "score.json"):
        library["write"](tmp_path / name)
    shutil.move(tmp_path / "draft", tmp_path / "last.ckpt")
    (tmp_path / "moved.txt").rename(tmp_path / "elsewhere.txt")
    for name in ("model.safetensors", "new.safetensors"):
        safetensors.save_file({"weight": torch.ones(2)}, tmp_path / name)
    assert safetensors.load_file(tmp_path / "new.safetensors")["weight"].tolist() == [1, 1]
    outputs.enter(FilePhase.WARM_UP)
    outputs.release()
    found = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert found == dict.fromkeys(kept, "rank") | {"cache.arrow": "spare"}


def test_a_spare_neither_truncates_nor_adds_to_the_ranks_files(outputs, tmp_path):
    for name in ("log", "logged", "whole"):
        (tmp_path / name).write_text("rank\n")
    outputs.enter(FilePhase.START_UP)
    shutil.rmtree(tmp_path)
    (tmp_path / "log").unlink()
    (tmp_path / "cache").write_text("made at start-up")
    (tmp_path / "whole").write_text("spare\n")
    handler = logging.FileHandler(tmp_path / "logged", "w")
    with open(tmp_path / "log", "w") as log:
        outputs.enter(FilePhase.WARM_UP)
        print("warm-up", file=log)
        os.fsync(log.fileno())
        torch.save({}, tmp_path / "draft")
        Path(tmp_path / "draft").replace(tmp_path / "whole")
        outputs.release()
        print("new rank", file=log)
    handler.emit(logging.makeLogRecord({"msg": "new rank"}))
    handler.close()
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "log": "rank\nnew rank\n",
        "logged": "rank\nnew rank\n",
        "whole": "rank\n",
        "cache": "made at start-up",
    }
