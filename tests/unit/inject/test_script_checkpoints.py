"""Which of a script's files `--resume-args` names."""

import os
import random

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from gridagent.errors import AgentError
from gridagent.inject.constants import START_FOLDER
from gridagent.inject.files.script_checkpoints import newest_complete, written_since
from gridagent.inject.resume import resume_choice
from gridagent.runner.options import resume_words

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


@pytest.mark.parametrize(
    ("names", "wanted"),
    [
        (["checkpoint_40.pth", "checkpoint_40_ema.pth"], "checkpoint_40.pth"),
        (["last.pt", "EMA-40.pt", "swa.pt"], "last.pt"),
        (["ema-run-20.pt", "ema-run-40.pt"], "ema-run-40.pt"),
        (["first.pt", "gemma-40.pt"], "gemma-40.pt"),
        (["first.pt", "step40-avg_loss0.3.pt"], "step40-avg_loss0.3.pt"),
    ],
)
def test_an_average_of_the_weights_is_chosen_only_if_there_is_nothing_else(
    tmp_path, save, names, wanted
) -> None:
    for name in names:
        save(name)
    choice = resume_choice.choose(written_since([str(tmp_path)], 0), str(tmp_path))
    assert choice.checkpoint.path == str(tmp_path / wanted)


@pytest.mark.parametrize("name", ["checkpoint-last", "last"])
def test_accelerates_folder_counts_as_a_whole_under_any_name(tmp_path, save, name) -> None:
    for file in ("model.safetensors", "optimizer.bin", "random_states_0.pkl", "custom_checkpoint_0.pkl"):
        save(f"out/{name}/{file}")
    assert chosen(tmp_path) == f"out/{name}"
    (exact,) = written_since([str(tmp_path / "out" / name)], 0, are_exact=True)
    assert len(exact.files) == 4
    save(f"out/{name}/model.safetensors")
    assert chosen(tmp_path) is None, "it has the weights of one save, and the optimizer of another"


def test_a_file_of_torchs_is_known_by_its_content(tmp_path, save) -> None:
    save("out/latest.tar")
    (tmp_path / "out" / "shard.tar").write_bytes(bytes(9000))
    assert chosen(tmp_path) == "out/latest.tar"


def test_only_a_save_that_no_step_has_followed_is_blamed_for_an_error(tmp_path, save) -> None:
    folder = str(tmp_path)
    save("out/step-10.pth")
    save("out/step-20.pth")
    found = written_since([folder], 0)
    resume_choice.note_step(folder)
    resume_choice.note_error(folder, found[0])
    assert resume_choice.choose(found, folder) == (found[0], "")
    os.utime(tmp_path / "script-stepped", (1000.5, 1000.5))
    for checkpoint in found:
        resume_choice.note_error(folder, checkpoint)
    choice = resume_choice.choose(found, folder)
    assert choice.checkpoint == found[1]
    assert choice.passed_over.endswith(
        "step-20.pth is passed over, since it was cut short, and has not loaded"
    )
    save("out/step-20.pth")
    assert resume_choice.choose(written_since([folder], 0), folder).checkpoint.path.endswith("step-20.pth")


def test_a_file_that_shows_its_end_is_never_blamed(tmp_path, save) -> None:
    folder = str(tmp_path)
    save("out/latest.tar")
    (found,) = written_since([folder], 0)
    (tmp_path / "script-stepped").touch()
    os.utime(tmp_path / "script-stepped", (1, 1))
    resume_choice.note_error(folder, found)
    assert resume_choice.choose([found], folder) == (found, "")


@pytest.mark.parametrize("last_sign", ["end.json", "nodes/n1"])
def test_what_another_job_has_saved_meanwhile_is_passed_over(tmp_path, save, monkeypatch, last_sign) -> None:
    def run(start: str, *names: str) -> None:
        for name in (f".gridctl/jobs/{start}/start.json", *names, f".gridctl/jobs/{start}/{last_sign}"):
            save(name)
        for _ in range(3):
            save("pause.log")

    run("own/starts/1", "out/model_1.pth", "out/model_2.pth", "out/checkpoint.pth")
    run("other/starts/1", "out/model_1.pth", "out/checkpoint.pth")
    monkeypatch.setenv(START_FOLDER, str(tmp_path / ".gridctl/jobs/own/starts/2"))
    choice = resume_choice.choose(written_since([str(tmp_path / "out")], 0), str(tmp_path))
    assert choice.checkpoint.path == str(tmp_path / "out/model_2.pth")
    assert choice.passed_over.endswith("checkpoint.pth is passed over, since the job other has written it")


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
