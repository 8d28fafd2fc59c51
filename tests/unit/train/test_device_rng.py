"""Checkpoints load whatever devices their ranks saw."""

import pytest
import torch

from gridagent.train.checkpoint.loading import with_device_rng
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.state.rng import DEVICE_RNG


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ([f"rng/cuda:{index}" for index in range(8)], "rng/cuda:3"),
        (["rng/cuda:0"], "rng/cuda:0"),
        ([DEVICE_RNG], DEVICE_RNG),
        ([], "live"),
    ],
)
def test_a_rank_gets_its_own_devices_random_state(names, expected):
    stored = {name: StateEntry(name, "rng", name.encode()) for name in ("rng/torch", *names)}
    loaded = with_device_rng(stored, [StateEntry(DEVICE_RNG, "rng", b"live")], torch.device("cuda:3"))
    assert {e.name: e.data.decode() for e in loaded.values()} == {
        "rng/torch": "rng/torch",
        DEVICE_RNG: expected,
    }
    assert [*with_device_rng(stored, [], None)] == ["rng/torch"]
