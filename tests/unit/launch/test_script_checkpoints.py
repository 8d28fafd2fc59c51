"""Which of a script's files `--resume-args` names."""

import os
import random

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from gridagent.errors import AgentError
from gridagent.launcher.runner.options import resume_words
from gridagent.launcher.site.gridagent_levels.script_checkpoints import newest_complete, written_since

STATE = {"weight": torch.ones(500)}
WRITERS = {
    "pt": lambda path: torch.save(STATE, path),
    "pth": lambda path: torch.save(STATE, path, _use_new_zipfile_serialization=False),
    "safetensors": lambda path: save_file(STATE, path),
    "npz": lambda path: np.savez(path, weight=np.ones(500)),
}


@pytest.fixture
def save(tmp_path):
    """Each file is a second newer than the one before."""
    times_s = iter(range(1000, 2000))

    def write(name: str, share: float = 1.0, state=None) -> None:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if state is None:
            WRITERS.get(name.rpartition(".")[2], WRITERS["pt"])(str(path))
        else:
            torch.save(state, path)
        os.truncate(path, int(path.stat().st_size * share))
        os.utime(path, (now_s := next(times_s), now_s))

    return write


def chosen(folder, since_s: int = 0) -> str | None:
    found = newest_complete(written_since([str(folder)], since_s * 10**9))
    return found and os.path.relpath(found.path, folder)


@pytest.mark.parametrize("ending", WRITERS)
def test_a_file_that_is_torn_anywhere_is_passed_over(tmp_path, save, ending) -> None:
    save(f"step-9.{ending}")
    chance = random.Random(ending)
    for share in (0.0, *(chance.uniform(0, 0.94) for _ in range(20))):
        save(f"step-10.{ending}", share)
        assert chosen(tmp_path) == f"step-9.{ending}", share
    save(f"step-10.{ending}")
    assert chosen(tmp_path) == f"step-10.{ending}"


def test_a_folder_of_one_step_counts_as_a_whole(tmp_path, save) -> None:
    for name in ("model.pt", "optimizer.pt", "rng/0.pt"):
        save(f"out/checkpoint-9/{name}")
    for name in ("model.pt", "optimizer.pt"):
        save(f"out/checkpoint-10/{name}")
    assert chosen(tmp_path) == "out/checkpoint-9"
    save("out/checkpoint-10/rng/0.pt")
    assert chosen(tmp_path) == "out/checkpoint-10"


def test_weights_alone_data_drafts_and_what_was_there_before_are_not_chosen(tmp_path, save) -> None:
    save("pretrained.pt")
    assert chosen(tmp_path, since_s=1001) is None
    save("last.pt")
    save("best.pt", state={"weight": torch.ones(5)})
    save("train_data.pt")
    save("last.pt.tmp")
    assert chosen(tmp_path, since_s=1001) == "last.pt"


def test_the_words_are_split_as_by_a_shell_and_a_mistake_is_named() -> None:
    assert resume_words("""--from={checkpoint} -c '{"a": 1}'""") == (
        "--from={checkpoint}",
        "-c",
        '{"a": 1}',
    )
    for text, problem in (
        ("--resume '{checkpoint}", "no closing quotation"),
        ("--resume {ckpt}", "not replaced"),
    ):
        with pytest.raises(AgentError, match=problem):
            resume_words(text)
