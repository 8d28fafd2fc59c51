"""The parts of a step that can be aborted: small state, random states, failed collectives and the ring."""

import os
import random
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from gridagent.train.collectives.failures import called_by_script, fill
from gridagent.train.rank.inventory import RankState, digests
from gridagent.train.rank.small_state import GradientReset, SmallState
from gridagent.train.state.rng import Rng
from gridagent.train.step.ring import ring_of


class Loader:
    """A position, and no batches."""

    def __init__(self) -> None:
        self.at = 0

    def __iter__(self) -> Any:
        return iter(())

    def state_dict(self) -> dict[str, int]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.at = state["at"]


class Extra(nn.Module):
    """A module with extra state."""

    def __init__(self) -> None:
        super().__init__()
        self.seen = 0

    def get_extra_state(self) -> dict[str, Any]:
        return {"seen": self.seen, "tensor": torch.full((2,), float(self.seen))}

    def set_extra_state(self, state: dict[str, Any]) -> None:
        self.seen = state["seen"]


class Rank:
    """A registered object of every kind."""

    def __init__(self, number: int) -> None:
        self.number = number
        torch.manual_seed(1)
        self.model = nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), Extra(), nn.Linear(9, 2))
        self.model[0].register_buffer("mask", torch.full((200, 200), float(number)))
        del self.model[2]  # an extra state needs no forward
        self.model.add_module("extra", Extra())
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-2)
        self.schedule = torch.optim.lr_scheduler.StepLR(self.optimizer, 1, gamma=0.5)
        self.own: dict[str, Any] = {"rank": number, "small": torch.full((3,), float(number))}
        self.noise = torch.Generator().manual_seed(number)
        self.loader = Loader()
        self.state = RankState()
        objects = {
            "model": self.model, "opt": self.optimizer, "schedule": self.schedule, "own": self.own,
            "noise": self.noise, "loader": self.loader,
        }  # fmt: skip
        for name, value in objects.items():
            self.state.register(name, value)

    def forward_backward(self, step: int) -> None:
        self.loader.at += 1
        self.model[1](torch.randn(8, 9, generator=self.noise))
        self.model.get_submodule("extra").seen += 1 + self.number
        generator = torch.Generator().manual_seed(step)
        for parameter in self.model.parameters():
            parameter.grad = torch.randn(parameter.shape, generator=generator)

    def tail(self) -> None:
        self.optimizer.step()
        self.schedule.step()
        self.optimizer.zero_grad()


# ------------------------------------------------------------------------------------------- small state


def test_all_that_a_forward_and_backward_pass_changes_is_restored() -> None:
    rank = Rank(0)
    rank.forward_backward(0)
    rank.tail()
    before = digests(rank.state.inventory())
    saved = SmallState(rank.state)
    rank.forward_backward(1)
    rank.own["rank"], rank.own["new"] = 5, [1]
    rank.own["small"].add_(1)
    rank.loader.at -= 1  # a loader is not part of it
    rank.optimizer.param_groups[0]["lr"] = 0.3
    torch.randn(3), random.random(), np.random.rand()
    assert digests(rank.state.inventory()) != before
    saved.restore()
    assert digests(rank.state.inventory()) == before
    assert all(parameter.grad is None for parameter in rank.model.parameters())


def test_gradients_that_existed_before_are_zeroed() -> None:
    rank = Rank(0)
    rank.forward_backward(0)
    rank.optimizer.zero_grad(set_to_none=False)
    saved = SmallState(rank.state)
    rank.forward_backward(1)
    saved.restore()
    assert all(parameter.grad is not None for parameter in rank.model.parameters())
    assert not any(bool(parameter.grad.any()) for parameter in rank.model.parameters())


def test_an_object_with_unreadable_state_does_not_stop_training() -> None:
    rank = Rank(0)
    rank.schedule.state_dict = lambda: 1 / 0
    SmallState(rank.state).restore()


def test_a_scaler_may_unscale_again() -> None:
    model = nn.Linear(2, 2)
    optimizer, scaler = torch.optim.SGD(model.parameters()), torch.amp.GradScaler("cpu")
    state = RankState()
    for name, value in (("model", model), ("opt", optimizer), ("scaler", scaler)):
        state.register(name, value)
    gradients = GradientReset(state)
    for _ in range(2):
        gradients.note_step_start()
        scaler.scale(model(torch.ones(1, 2)).sum()).backward()
        scaler.unscale_(optimizer)
        gradients.reset()


# ----------------------------------------------------------------------------------------- random states


@given(st.integers(0, 1000), st.integers(0, 5), st.booleans())
def test_random_states_are_restored(seed: int, draws: int, gauss: bool) -> None:
    state = RankState()
    state.register("noise", torch.Generator().manual_seed(seed))
    torch.manual_seed(seed), random.seed(seed), np.random.seed(seed)
    if gauss:
        random.gauss(), np.random.standard_normal()
    rng = Rng.read(state.generators)
    assert rng.same(Rng.read(state.generators))
    expected_entries = state.rng_entries()
    for _ in range(draws):
        torch.randn(1), random.random(), np.random.rand(), torch.randn(1, generator=state.generators["noise"])
    assert rng.same(Rng.read(state.generators)) == (draws == 0)
    rng.put_back()
    assert digests(state.rng_entries()) == digests(expected_entries)


# --------------------------------------------------------------------------------------------- tolerance


def _caller(path: str) -> Callable[[Callable[[], Any]], Any]:
    """Return a function that calls its argument, compiled as if it were defined in `path`."""
    names: dict[str, Any] = {}
    exec(compile("def call(function):\n    return function()", path, "exec"), names)
    call: Callable[[Callable[[], Any]], Any] = names["call"]
    return call


@pytest.mark.parametrize("inside", ["nn/parallel/distributed.py", "autograd/graph.py"])
def test_the_caller_is_identified_from_the_stack_frames(inside: str) -> None:
    import sys

    torch_at = Path(torch.__file__).parent
    collective = _caller(str(torch_at / "distributed" / "distributed_c10d.py"))
    machinery = _caller(str(torch_at / inside))

    def is_script_caller() -> bool:
        return called_by_script(sys._getframe())

    assert is_script_caller()
    assert collective(is_script_caller)
    assert not machinery(lambda: collective(is_script_caller))


def test_outputs_that_no_peer_sent_are_zeroed_and_inputs_are_kept() -> None:
    ours, outputs = torch.ones(2), [torch.ones(2), torch.ones(2)]
    fill("allreduce", ([ours],))
    fill("broadcast", ([ours],))
    assert bool(ours.all())
    fill("allgather", ([outputs], [ours]))
    fill("_allgather_base", (whole := torch.ones(4), ours))
    assert not any(bool(t.any()) for t in (*outputs, whole))
    assert bool(ours.all())


def buddy_of(rank: int, world: int) -> int:
    return ring_of(SimpleNamespace(rank=rank, world_size=world, absent=[])).buddy


@pytest.mark.parametrize(
    ("on_node", "world", "expected"), [("", 4, 1), ("2", 4, 2), ("4", 4, 1), ("3", 4, 1), ("1", 4, 1)]
)
def test_a_buddy_is_on_another_node_where_that_is_known(
    monkeypatch: pytest.MonkeyPatch, on_node: str, world: int, expected: int
) -> None:
    monkeypatch.setitem(os.environ, "LOCAL_WORLD_SIZE", on_node)
    assert buddy_of(0, world) == expected


@pytest.mark.parametrize(
    ("tasks", "nodes"), [("8(x2)", [8, 8]), ("8(x2),4", [8, 8, 4]), ("1,3(x2)", [1, 3, 3])]
)
def test_under_srun_no_buddy_shares_its_ranks_node(monkeypatch, tasks, nodes):
    monkeypatch.delenv("LOCAL_WORLD_SIZE", raising=False)
    monkeypatch.setenv("SLURM_STEP_TASKS_PER_NODE", tasks)
    node_of = [node for node, count in enumerate(nodes) for _ in range(count)]
    world = len(node_of)
    assert all(node_of[rank] != node_of[buddy_of(rank, world)] for rank in range(world))
    monkeypatch.setenv("SLURM_DISTRIBUTION", "cyclic")
    assert buddy_of(0, world) == 1
