"""The parts of a repeatable step: random states, undo window, buddy state and the donor replica."""

import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from gridagent.train.collectives.failures import called_by_script, fill
from gridagent.train.errors import SessionError
from gridagent.train.rank.inventory import VARIABLES, RankState, StateEntry, StateError, digests
from gridagent.train.replication.reconstruct import assemble, state_at_boundary, unpack_rng_entries
from gridagent.train.state.rng import Rng
from gridagent.train.step.buddy import Buddy
from gridagent.train.step.ring import shift
from gridagent.train.step.undo import Window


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
    """One of two replicas in this process: equal parameters and optimizer, the rest rank-local."""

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
        self.window = Window(self.state)
        self.buddy = Buddy(self.state)

    def forward_backward(self, step: int) -> None:
        """Gradients are equal on both ranks, all else differs."""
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
        self.buddy.check_tail(loaders=True)
        self.window.ended()


def step_of(peer: Rank, donor: Rank, step: int, tail: Callable[[], None] = lambda: None) -> Rng:
    """Step both ranks, sending the first one's buddy state. Return its random states at the vote."""
    for rank in (peer, donor):
        rank.window.begin()
        rank.forward_backward(step)
    torch.manual_seed(step)
    random.seed(step)
    rng = Rng.read(peer.state.generators)
    buddy_state = peer.buddy.write(step)
    torch.manual_seed(99)
    own = Rng.read(donor.state.generators)
    donor.buddy.write(step)
    donor.buddy.take(step, buddy_state)
    donor.buddy.applied(step)
    own.put_back()
    donor.tail()
    rng.put_back()
    tail()
    peer.tail()
    return rng


def assembled(donor: Rank, step: int) -> list[StateEntry]:
    entries, live_rng = assemble(donor.state, donor.window, donor.buddy, donor.buddy.peer_states[step])
    assert digests(live_rng())["rng"] == digests(entries)["rng"]
    return registered(entries)


def registered(entries: list[StateEntry]) -> list[StateEntry]:
    return [entry for entry in entries if not entry.name.startswith(VARIABLES)]


def test_a_donor_replica_rebuilds_its_peers_state_exactly() -> None:
    peer, donor = Rank(0), Rank(1)
    for step in range(4):
        rng = step_of(peer, donor, step)
        if step == 0:
            continue
        entries = assembled(donor, step + 1)
        rng.put_back()
        truth = peer.state.inventory()
        assert sorted(e.name for e in entries) == sorted(e.name for e in truth)
        assert digests(entries) == digests(truth)
        assert digests(entries)["buffers"] != digests(donor.state.inventory())["buffers"]


def test_state_is_rebuilt_during_an_aborted_step_and_after_a_scheduler_step() -> None:
    """The scheduler stepped at the end of an epoch; the peer's replacement will repeat that."""
    peer, donor = Rank(0), Rank(1)
    for step in range(3):
        rng = step_of(peer, donor, step)
    rng.put_back()
    truth = digests(peer.state.inventory())
    donor.schedule.step()
    rate = donor.optimizer.param_groups[0]["lr"]
    donor.window.begin()
    donor.forward_backward(3)
    donor.own["rank"] = 77
    donor.window.rewind()
    assert digests(assembled(donor, 3)) == truth
    assert donor.optimizer.param_groups[0]["lr"] == rate


def test_a_rank_rebuilds_its_own_state_during_an_aborted_step() -> None:
    """Whatever changes after the vote, and although its loader has advanced."""
    rank, other = Rank(0), Rank(1)

    def tail() -> None:
        torch.randn(1)
        rank.model[1].running_mean.add_(1)
        rank.own["best"] = 3

    for step in range(2):
        step_of(rank, other, step, tail)
    truth = rank.state.inventory()
    wanted = digests(truth)
    rank.schedule.step()
    rank.window.begin()
    rank.forward_backward(2)
    rank.window.rewind()
    assert rank.buddy.ended is not None
    entries = registered(state_at_boundary(rank.state, rank.window, rank.buddy, rank.buddy.ended)[0])
    assert sorted(e.name for e in entries) == sorted(e.name for e in truth)
    assert digests(entries) == wanted


def test_buddy_state_is_unusable_until_a_step_has_finished() -> None:
    peer, donor = Rank(0), Rank(1)
    step_of(peer, donor, 0)
    with pytest.raises(StateError, match="no step has finished"):
        assembled(donor, 1)
    step_of(peer, donor, 1)
    assert donor.buddy.peer_states.keys() == {1, 2}


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda rank: torch.randn(1), "random states"),
        (lambda rank: random.random(), "random states"),
        (lambda rank: np.random.rand(), "random states"),
        (lambda rank: torch.randn(1, generator=rank.noise), "random states"),
        (lambda rank: setattr(rank.loader, "at", 9), "a loader"),
        (lambda rank: setattr(rank.model.get_submodule("extra"), "seen", 9), "extra state"),
    ],
)
def test_a_change_to_sent_state_after_the_vote_is_reported(change: Callable[[Rank], Any], named: str) -> None:
    peer, donor = Rank(0), Rank(1)
    for step in range(2):
        step_of(peer, donor, step, lambda: change(peer))
    with pytest.raises(StateError, match=f"changes {named}.* between the vote and end_step"):
        assembled(donor, 2)


@pytest.mark.parametrize("name", ["model/0.mask", "model/1.running_mean"])
def test_a_rank_local_buffer_changed_after_the_vote_cannot_be_recovered(name: str) -> None:
    peer, donor = Rank(0), Rank(1)

    def tail() -> None:
        for rank in (peer, donor):
            rank.buddy.buffers.live(rank.buddy.buffers.names.index(name)).add_(1)

    for step in range(2):
        step_of(peer, donor, step, tail)
    with pytest.raises(StateError, match=f"{name} is rank-local and changed after the vote"):
        assembled(donor, 2)


def test_a_buffer_that_all_ranks_change_alike_after_the_vote_comes_from_the_donor() -> None:
    """The counter of an exponential moving average, say."""
    peer, donor = Rank(0), Rank(1)

    def tail() -> None:
        for rank in (peer, donor):
            rank.model[1].num_batches_tracked.add_(1)

    for step in range(3):
        rng = step_of(peer, donor, step, tail)
    rng.put_back()
    assert digests(assembled(donor, 3)) == digests(peer.state.inventory())


def test_parameters_changed_between_end_step_and_the_next_batch_are_reported() -> None:
    """The peer's replacement would change them again."""
    peer, donor = Rank(0), Rank(1)
    for step in range(2):
        step_of(peer, donor, step)
    nn.init.zeros_(donor.model[0].weight)
    with pytest.raises(StateError, match="parameters were changed between end_step and the next batch"):
        assembled(donor, 2)


def test_the_donor_detects_an_occasional_change_after_the_vote_in_its_own_state() -> None:
    """The peer reports it only with its next buddy state, and may die before that."""
    peer, donor = Rank(0), Rank(1)
    for step in range(3):
        step_of(peer, donor, step)
    step_of(peer, donor, 3, lambda: torch.randn(1, generator=donor.noise))
    donor.buddy.check_tail(loaders=True)
    with pytest.raises(StateError, match="in step 3 the script changed"):
        assembled(donor, 4)
    step_of(peer, donor, 4)
    assembled(donor, 5)


def test_a_rank_local_object_changed_after_the_vote_cannot_be_recovered() -> None:
    peer, donor = Rank(0), Rank(1)

    def tail() -> None:
        for rank in (peer, donor):
            rank.own["best"] = rank.number

    for step in range(2):
        step_of(peer, donor, step, tail)
    assembled(donor, 2)
    donor.own["best"] = 5
    donor.window.ended()
    with pytest.raises(StateError, match="own is rank-local and changed after the vote"):
        assembled(donor, 2)


def test_different_buffers_on_the_peer_are_reported() -> None:
    peer, donor = Rank(0), Rank(1)
    peer.model[0].register_buffer("more", torch.ones(2))
    peer.buddy = Buddy(peer.state)
    peer.buddy.unusable = ""
    step_of(peer, donor, 0)
    with pytest.raises(StateError, match="its buffers do not match this rank's"):
        assembled(donor, 1)


def test_large_buffers_are_sent_only_when_they_change() -> None:
    peer, donor = Rank(0), Rank(1)
    sizes = []
    for step in range(4):
        if step == 2:
            peer.model[0].mask.add_(1)
        for rank in (peer, donor):
            rank.window.begin()
        buddy_state = peer.buddy.write(step)
        donor.buddy.write(step)
        donor.buddy.take(step, buddy_state)
        sizes.append(len(buddy_state) > 160_000)
    assert sizes == [True, False, True, False]
    names = donor.buddy.buffers.names
    kept = dict(donor.buddy.buffers.parts(donor.buddy.peer_states[4].copy))
    assert torch.equal(kept[names.index("model/0.mask")], peer.model[0].mask)


def test_an_object_with_unreadable_state_does_not_stop_training() -> None:
    peer, donor = Rank(0), Rank(1)
    for step in range(3):
        if step == 1:
            peer.schedule.state_dict = lambda: 1 / 0
        step_of(peer, donor, step)
    with pytest.raises(
        StateError,
        match=r"cannot read the state of a registered object: ZeroDivisionError",
    ):
        assembled(donor, 3)
    with pytest.raises(StateError, match="cannot read the state of a registered object"):
        peer.window.rewind()
    del peer.schedule.state_dict
    rng = step_of(peer, donor, 3)
    rng.put_back()
    assert digests(assembled(donor, 4)) == digests(peer.state.inventory())


def test_damaged_buddy_state_is_refused() -> None:
    rank = Rank(0)
    buddy_state = rank.buddy.write(3)
    with pytest.raises(StateError, match="damaged"):
        rank.buddy.take(3, buddy_state[:-5])
    with pytest.raises(SessionError, match="this rank is at step 4, another at step 3"):
        rank.buddy.take(4, buddy_state)


# ------------------------------------------------------------------------------------------ the window


def test_a_rewind_restores_the_whole_state() -> None:
    rank = Rank(0)
    rank.forward_backward(0)
    rank.tail()
    before = digests(rank.state.inventory())
    rank.window.begin()
    rank.forward_backward(1)
    rank.own["rank"], rank.own["new"] = 5, [1]
    rank.own["small"].add_(1)
    rank.loader.at -= 1  # a loader is not rewound: its batches are kept
    rank.optimizer.param_groups[0]["lr"] = 0.3
    torch.randn(3), random.random(), np.random.rand()
    assert digests(rank.state.inventory()) != before
    rank.window.rewind()
    assert digests(rank.state.inventory()) == before
    assert all(parameter.grad is None for parameter in rank.model.parameters())


def test_a_rewind_zeroes_gradients_that_existed_before() -> None:
    rank = Rank(0)
    rank.forward_backward(0)
    rank.optimizer.zero_grad(set_to_none=False)
    rank.window.begin()
    rank.forward_backward(1)
    rank.window.rewind()
    assert all(parameter.grad is not None for parameter in rank.model.parameters())
    assert not any(bool(parameter.grad.any()) for parameter in rank.model.parameters())


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda rank: nn.init.zeros_(rank.model[0].weight), "parameters were changed"),
        (lambda rank: rank.own["large"].add_(1), "own changed a large tensor"),
        (lambda rank: rank.own.update(large=torch.ones(200, 200)), "own changed a large tensor"),
    ],
)
def test_a_change_that_cannot_be_undone_is_reported(change: Callable[[Rank], Any], named: str) -> None:
    rank = Rank(0)
    rank.own["large"] = torch.zeros(200, 200)
    rank.window.begin()
    change(rank)
    with pytest.raises(StateError, match=named):
        rank.window.rewind()


def test_a_scaler_may_unscale_again() -> None:
    model = nn.Linear(2, 2)
    optimizer, scaler = torch.optim.SGD(model.parameters()), torch.amp.GradScaler("cpu")
    state = RankState()
    for name, value in (("model", model), ("opt", optimizer), ("scaler", scaler)):
        state.register(name, value)
    window = Window(state)
    for _ in range(2):
        window.begin()
        scaler.scale(model(torch.ones(1, 2)).sum()).backward()
        scaler.unscale_(optimizer)
        window.rewind()


# ----------------------------------------------------------------------------------------- random states


@given(st.integers(0, 1000), st.integers(0, 5), st.booleans())
def test_random_states_are_restored_and_survive_packing(seed: int, draws: int, gauss: bool) -> None:
    state = RankState()
    state.register("noise", torch.Generator().manual_seed(seed))
    torch.manual_seed(seed), random.seed(seed), np.random.seed(seed)
    if gauss:
        random.gauss(), np.random.standard_normal()
    rng = Rng.read(state.generators)
    assert rng.same(Rng.read(state.generators))
    expected_entries = state.rng_entries()
    assert digests(unpack_rng_entries(rng.pack())) == digests(expected_entries)
    assert [entry.name for entry in unpack_rng_entries(rng.pack())] == [
        entry.name for entry in expected_entries
    ]
    for _ in range(draws):
        torch.randn(1), random.random(), np.random.rand(), torch.randn(1, generator=state.generators["noise"])
    assert rng.same(Rng.read(state.generators)) == (draws == 0)
    rng.put_back()
    assert digests(state.rng_entries()) == digests(expected_entries)


def test_packed_random_states_that_are_damaged_are_refused() -> None:
    with pytest.raises(StateError, match="damaged"):
        unpack_rng_entries(Rng.read({}).pack()[:-1])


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


@pytest.mark.parametrize(
    ("on_node", "world", "expected"), [("", 4, 1), ("2", 4, 2), ("4", 4, 1), ("3", 4, 1), ("1", 4, 1)]
)
def test_a_buddy_is_on_another_node_where_that_is_known(
    monkeypatch: pytest.MonkeyPatch, on_node: str, world: int, expected: int
) -> None:
    monkeypatch.setitem(os.environ, "LOCAL_WORLD_SIZE", on_node)
    assert shift(world) == expected


@pytest.mark.parametrize(
    ("tasks", "nodes"), [("8(x2)", [8, 8]), ("8(x2),4", [8, 8, 4]), ("1,3(x2)", [1, 3, 3])]
)
def test_under_srun_no_buddy_shares_its_ranks_node(monkeypatch, tasks, nodes):
    monkeypatch.delenv("LOCAL_WORLD_SIZE", raising=False)
    monkeypatch.setenv("SLURM_STEP_TASKS_PER_NODE", tasks)
    node_of = [node for node, count in enumerate(nodes) for _ in range(count)]
    world = len(node_of)
    assert all(node_of[rank] != node_of[(rank + shift(world)) % world] for rank in range(world))
    monkeypatch.setenv("SLURM_DISTRIBUTION", "cyclic")
    assert shift(world) == 1
