"""The weights that a process gets in place of a training run that it skips."""

import pytest
import torch
from torch import nn

from gridagent.train.checkpoint.final_weights import FinalWeights


def model_of(seed, width=3, dtype=torch.float32):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Conv2d(2, width, 2), nn.BatchNorm2d(width))
    model(torch.randn(4, 2, 3, 3))
    return model.to(dtype, memory_format=torch.channels_last)


def is_same(one, other):
    return all(map(torch.equal, one.state_dict().values(), other.state_dict().values()))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("GRIDAGENT_SAVES_FOLDER", str(tmp_path))
    monkeypatch.setenv("RANK", "0")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_they_are_those_of_the_runs_end_and_are_written_only_if_another_run_begins(tmp_path, dtype):
    kept, trained, later = FinalWeights(), model_of(0, dtype=dtype), model_of(1, dtype=dtype)
    kept.copy(0, trained)
    nn.init.zeros_(trained[0].weight)
    assert not list(tmp_path.iterdir())
    kept.write()
    assert FinalWeights().load(0, later)
    assert is_same(later, model_of(0, dtype=dtype))


def test_another_model_or_a_cut_file_changes_nothing(tmp_path):
    kept = FinalWeights()
    kept.copy(0, model_of(0))
    kept.write()
    assert not kept.load(0, wider := model_of(1, width=4))
    assert is_same(wider, model_of(1, width=4))
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:-1])
    assert not kept.load(0, later := model_of(1))
    assert is_same(later, model_of(1))
