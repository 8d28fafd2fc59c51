"""A restarted script has resumed only if it has read a checkpoint, and not the weights that it began with."""

import os
import pickle
import time
import types
from pathlib import Path

import pytest
import torch

from gridagent.inject.resume import lost_training, plain_loop
from gridagent.wire.runner import USES_ALL_RESTARTS


def has_begun_again(
    monkeypatch,
    capsys,
    top: Path,
    written_s: dict[str, float],
    read: list[str],
    *,
    use=None,
    content=b"state",
) -> bool:
    """The job's first start wrote the files so many seconds after its launch, an hour ago."""
    monkeypatch.chdir(top)
    monkeypatch.setattr("sys.argv", ["train.py"])
    monkeypatch.setenv("GRIDAGENT_ATTEMPT", "1")
    launched_unix_s = time.time() - 3600
    for name, after_s in written_s.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(content)
        os.utime(top / name, (launched_unix_s + after_s,) * 2)
    (saves := top / ".job" / "saves").mkdir(parents=True)
    loop = plain_loop.ResumeWatcher(str(saves), int(1e9 * launched_unix_s), notes_folders=False)
    for name in read:
        loop.will_read(str(top / name))
    if use:
        use()
    loop.step_ended()
    return "BEGUN AGAIN" in capsys.readouterr().err


@pytest.mark.parametrize(
    "weights", ["out/pretrained.pth", "sd-v1.ckpt", "base/model.safetensors", "hub/checkpoints/best.pth"]
)
def test_weights_that_the_first_start_has_fetched_are_no_checkpoint(monkeypatch, capsys, tmp_path, weights):
    files = {weights: 10, "out/ckpt_3.pt": 15, "out/ckpt_4.pt": 17}
    assert has_begun_again(monkeypatch, capsys, tmp_path, files, [weights])


@pytest.mark.parametrize(
    ("written_s", "read"),
    [
        ({"pretrained.pth": 10}, ["pretrained.pth"]),
        ({"pretrained.pth": 10, "net.pt": 600}, ["pretrained.pth", "net.pt"]),
        ({"net.pt": 600, "ema.pt": 630}, ["net.pt"]),
        ({"net-1.pt": 60, "net-2.pt": 600}, ["net-1.pt"]),
        ({"step-1/model.pt": 60, "step-2/model.pt": 600}, ["step-1/model.pt"]),
    ],
    ids=["no save yet", "both", "one save", "the one before", "the folder before"],
)
def test_a_script_that_has_read_a_save_has_not_begun_again(monkeypatch, capsys, tmp_path, written_s, read):
    assert not has_begun_again(monkeypatch, capsys, tmp_path, written_s, read)


MODEL = torch.nn.Linear(1, 1)
OPTIMIZER = torch.optim.SGD(MODEL.parameters())
LOADS = {
    "weights": lambda: MODEL.load_state_dict(MODEL.state_dict()),
    "whole model": lambda: pickle.loads(pickle.dumps(MODEL)),
    "optimizer": lambda: OPTIMIZER.load_state_dict(OPTIMIZER.state_dict()),
}


@pytest.mark.parametrize("load", LOADS)
def test_the_best_checkpoint_counts_once_a_state_is_loaded(monkeypatch, capsys, tmp_path, load):
    files = {"best.pt": 60, "net-2.pt": 600}
    assert not has_begun_again(monkeypatch, capsys, tmp_path, files, ["best.pt"], use=LOADS[load])
    assert isinstance(vars(torch.nn.Module)["load_state_dict"], types.FunctionType)


def test_the_best_checkpoint_may_be_read_only_for_its_score(monkeypatch, capsys, tmp_path):
    try:
        assert has_begun_again(monkeypatch, capsys, tmp_path, {"best.pt": 60, "net-2.pt": 600}, ["best.pt"])
    finally:
        LOADS["weights"]()  # which ends the watch


def test_a_torn_checkpoint_cannot_have_been_loaded(monkeypatch, capsys, tmp_path):
    torn = b"PK\x03\x04 and half of an archive"
    assert has_begun_again(monkeypatch, capsys, tmp_path, {"last.pt": 60}, ["last.pt"], content=torn)


@pytest.mark.parametrize(
    ("earlier", "written", "repeats"),
    [
        ("/out/last.pt", "/out/last.pt", True),
        ("/out/step-900.pt", "/out/step-100.pt", True),
        ("/out/checkpoint-900/model.pt", "/out/checkpoint-100/model.pt", True),
        ("/outputs/2027-01-02/03-04-05/last.pt", "/outputs/2027-01-02/09-14-55/last.pt", True),
        ("/logs/version_0/epoch-7.pt", "/logs/version_1/epoch-0.pt", True),
        ("/out/fold1.pt", "/out/fold2.pt", False),
        ("/out/fold1/step-900.pt", "/out/fold2/step-100.pt", False),
        ("/out/teacher.pt", "/out/student.pt", False),
    ],
)
def test_only_a_save_at_or_behind_an_earlier_one_proves_that_training_is_repeated(earlier, written, repeats):
    assert lost_training.repeats_a_save(written, [earlier]) == repeats


@pytest.mark.parametrize("case", ["plain", "--max-restarts", "short", "resumed late", "downloaded"])
def test_a_script_is_ended_only_if_it_gives_up_long_training_unasked(monkeypatch, tmp_path, case):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["train.py"])
    monkeypatch.setenv("GRIDAGENT_ATTEMPT", "1")
    if case == "--max-restarts":
        monkeypatch.setenv(USES_ALL_RESTARTS, "1")
    monkeypatch.setattr(plain_loop, "_end", (ends := []).append)
    (saved := tmp_path / "last.pt").write_bytes(b"state")
    os.utime(saved, (time.time() - 10,) * 2)
    (saves := tmp_path / ".job" / "saves").mkdir(parents=True)
    ran_s = lost_training.GIVEN_UP_S_MAX + (-30 if case == "short" else 30)
    loop = plain_loop.ResumeWatcher(str(saves), int(1e9 * (time.time() - ran_s)), notes_folders=False)
    loop.step_ended()
    if case in ("resumed late", "downloaded"):
        (tmp_path / "fetched.pt").write_bytes(b"state")
        loop.will_read(str(saved if case == "resumed late" else tmp_path / "fetched.pt"))
    loop.will_change(str(saved))
    assert len(ends) == (case == "plain")


def test_the_step_by_which_torch_prepares_a_load_is_no_training():
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    seen = []
    optimizer = torch.optim.Adam(MODEL.parameters())
    optimizer.register_step_post_hook(lambda *_: seen.append(plain_loop._prepares_to_load()))
    MODEL.zero_grad()
    get_optimizer_state_dict(MODEL, optimizer)
    optimizer.step()
    assert seen == [True, False]
