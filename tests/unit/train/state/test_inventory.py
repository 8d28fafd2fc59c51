"""A rank's state: its parts, its digests, what is refused, and its round trip through a transfer."""

import functools
import random
import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn.utils import prune

from gridagent.train.rank.inventory import RankState, StateError, digests
from gridagent.train.transport import streams, transfer
from gridagent.train.transport.fault_injection import Damage
from gridagent.train.transport.pieces import Piece, TransferError, chunks
from gridagent.wire import Hash
from support.samples.transfers import move


class Counter:
    def __init__(self) -> None:
        self.state: dict[str, Any] = {"seen": 0, "order": (1, 2), "tensor": torch.arange(3)}

    def state_dict(self) -> dict[str, Any]:
        return self.state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.state = state


def rank(seed: int, steps: int, make: Callable[[Any], torch.optim.Optimizer]) -> RankState:
    """Return the state of a rank after `steps` training steps."""
    torch.manual_seed(seed)
    random.seed(seed)
    model = nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), nn.Linear(9, 2))
    optimizer = make(model.parameters())
    counter = Counter()
    state = RankState()
    objects = {"model": model, "opt": optimizer, "counter": counter, "own": {"best": 1.5, "seed": seed}}
    for name, value in objects.items():
        state.register(name, value)
    state.register("noise", torch.Generator().manual_seed(seed))
    for _ in range(steps):
        model(torch.randn(8, 6)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        counter.state["seen"] += 1
    return state


MAKE: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "adamw": functools.partial(torch.optim.AdamW, lr=1e-2),
    "fused": functools.partial(torch.optim.AdamW, lr=1e-2, fused=True),
    "sgd": functools.partial(torch.optim.SGD, lr=1e-2, momentum=0.9),
    "tensor-lr": lambda parameters: torch.optim.Adam(parameters, lr=torch.tensor(1e-2), foreach=False),
}


@pytest.mark.parametrize("name", MAKE)
@pytest.mark.parametrize("warm", [0, 2], ids=["cold", "warm"])
def test_a_state_arrives_intact(name: str, warm: int) -> None:
    """Also in a target whose optimizer has no state yet."""
    target = rank(2, warm, MAKE[name])
    if warm:
        target.poison()
    source = rank(1, 5, MAKE[name])
    expected = digests(source.inventory(), "blake3")
    sent, received = move(source, target)
    assert sent.digests == received.digests == expected
    assert digests(target.inventory(), "blake3") == expected


@pytest.mark.parametrize("lacking", ["source", "target"])
@pytest.mark.parametrize("left", ["sha256", "blake2b"])
def test_both_ends_agree_on_a_hash_that_both_support(
    lacking: str, left: Hash, monkeypatch: pytest.MonkeyPatch
) -> None:
    def known() -> tuple[Hash, ...]:
        here = "target" if threading.current_thread() is receiver else "source"
        return (left,) if here == lacking else ("blake3", "sha256", "blake2b")

    receiver = threading.current_thread()
    monkeypatch.setattr(transfer, "known_hashes", known)
    source, target = rank(1, 3, MAKE["adamw"]), rank(2, 2, MAKE["adamw"])
    expected = digests(source.inventory(), left)
    sent, received = move(source, target)
    assert sent.digests == received.digests == expected


@pytest.mark.parametrize("at", range(12))
def test_a_flipped_bit_in_any_chunk_is_found(at: int, monkeypatch: pytest.MonkeyPatch) -> None:
    source, target = rank(1, 3, MAKE["adamw"]), rank(2, 2, MAKE["adamw"])
    total = len(list(chunks([entry.nbytes for entry in source.inventory()], 300)))
    monkeypatch.setattr(streams, "CHUNK_BYTES", 300)
    number = at * (total - 1) // 11
    _, error = move(source, target, f"bit={number}")
    assert isinstance(error, TransferError)
    assert "does not match the source's hash" in str(error)


@pytest.mark.parametrize(
    ("damage", "named"),
    [
        ("truncate", "truncated"),
        ("manifest", "model/0.weight is float32"),
        ("moment", "opt/0/exp_avg (optimizer) is part of the rank but not in the manifest"),
        ("buffer", "model/1.running_mean (buffers) is part of the rank but not in the manifest"),
        ("rng", "rng: received digest"),
        ("nan", "model/0.weight (parameters) holds NaN"),
    ],
)
def test_damage_is_reported(damage: str, named: str) -> None:
    _, error = move(rank(1, 3, MAKE["adamw"]), rank(2, 2, MAKE["adamw"]), damage)
    assert named in str(error)


def test_unknown_damage_is_refused() -> None:
    with pytest.raises(ValueError, match="unknown damage"):
        Damage("hammer")


@given(st.lists(st.integers(0, 50), max_size=8), st.integers(1, 20))
def test_chunks_cover_everything_once(sizes: list[int], chunk_bytes: int) -> None:
    """Compare with a byte-by-byte walk."""
    made = list(chunks(sizes, chunk_bytes))
    walked = [(p.index, byte) for chunk in made for p in chunk for byte in range(p.start, p.stop)]
    assert walked == [(index, byte) for index, size in enumerate(sizes) for byte in range(size)]
    lengths = [sum(p.stop - p.start for p in chunk) for chunk in made]
    assert all(length == chunk_bytes for length in lengths[:-1])
    assert all(0 < length <= chunk_bytes for length in lengths[-1:])
    assert all(isinstance(p, Piece) and p.start < p.stop for chunk in made for p in chunk)


def test_a_digest_covers_every_bit_and_the_names() -> None:
    state = rank(1, 2, MAKE["adamw"])
    before = digests(state.inventory())
    with torch.no_grad():
        weight = state.modules["model"].get_parameter("2.bias")
        weight[0] = torch.nextafter(weight[0], torch.tensor(9.0))
    after = digests(state.inventory())
    assert [part for part in before if before[part] != after[part]] == ["parameters"]
    state.trees["own"]["more"] = None
    assert digests(state.inventory())["other"] != after["other"]


def test_numbers_and_duplicate_names_cannot_be_registered() -> None:
    state = RankState()
    with pytest.raises(StateError, match=r"best: a float cannot be registered"):
        state.register("best", 0.5)
    state.register("own", {})
    with pytest.raises(StateError, match="two objects"):
        state.register("own", {})


def test_blockers() -> None:
    model = nn.Linear(2, 2)
    model.anchor = torch.ones(2)
    state = RankState()
    state.register("model", model)
    model(torch.ones(1, 2)).sum().backward()

    class Workers(Counter):
        num_workers = 2

    state.register("loader", Workers())
    found = {code: (text, fatal) for code, text, fatal in state.blockers()}
    assert found.keys() == {"gradient-at-boundary", "loader-workers", "unregistered-optimizer"}
    assert "zero_grad" in found["gradient-at-boundary"][0]
    assert not found["loader-workers"][1]


def test_parameters_of_an_unregistered_model_are_a_fatal_blocker() -> None:
    """Without the model the new process would train parameters of its own."""
    one, other = nn.Linear(2, 2), nn.Linear(2, 2)
    state = RankState()
    state.register("model", one)
    state.register("optimizer", torch.optim.SGD([*one.parameters(), *other.parameters()], lr=0.1))
    (found,) = state.blockers()
    assert (found[0], found[2]) == ("unregistered-model", True)
    assert "optimizer has 2 parameters" in found[1]
    state.register("other", other)
    assert state.blockers() == []


def test_what_a_registered_dict_cannot_pack_moves_among_the_variables() -> None:
    source, target = RankState({"own": {"seen": {1, 2}}}), RankState({"own": (own := {"seen": set()})})
    target.apply({entry.name: entry for entry in source.inventory(variables=True)})
    assert own == {"seen": {1, 2}}


@pytest.mark.parametrize(
    "shaped",
    [
        lambda: nn.utils.spectral_norm(nn.Linear(3, 3)),
        lambda: nn.utils.weight_norm(nn.Linear(3, 3)),
        lambda: prune.l1_unstructured(nn.Linear(3, 3), "weight", 0.5),
    ],
    ids=["spectral", "weight", "prune"],
)
@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_tensors_that_torch_recomputes_from_parameters_are_not_state(shaped: Callable[[], nn.Module]) -> None:
    module = shaped()
    state = RankState({"model": module, "optimizer": torch.optim.SGD(module.parameters(), 0.1)})
    module(torch.ones(1, 3)).sum().backward()
    state.optimizers["optimizer"].step()
    state.optimizers["optimizer"].zero_grad()
    module(torch.ones(1, 3))
    assert state.blockers() == []


def test_a_sparse_moment_is_refused_by_name() -> None:
    table = nn.Embedding(4, 2, sparse=True)
    optimizer = torch.optim.SGD(table.parameters(), 0.1, momentum=0.9)
    state = RankState({"model": table, "optimizer": optimizer})
    table(torch.tensor([1])).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    with pytest.raises(StateError, match=r"layout torch\.sparse_coo, which cannot be moved"):
        state.inventory()


def test_a_gradient_that_no_optimizer_uses_is_a_caveat_and_forbids_no_checkpoint():
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD([model.weight])
    state = RankState()
    state.register("model", model)
    state.register("optimizer", optimizer)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(1, 2)).sum().backward()
        state.gradients.step_ended([model])
    ((_, text, is_fatal),) = (one for one in state.blockers() if one[0] == "gradient-at-boundary")
    assert (text.startswith("model/bias is in no optimizer"), is_fatal) == (True, False)
    assert state.caveats() == [text]
