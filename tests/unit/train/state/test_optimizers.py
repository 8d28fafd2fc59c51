"""Custom optimizers: their extra state moves, is reported, or forbids a swap."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer

from gridagent.train.rank.inventory import RankState, StateError
from gridagent.train.state.optimizers import with_local_optimizers
from gridagent.train.step.eligibility import wrapper_optimizer
from gridagent.train.step.fsdp import has_replicas


class Counting(torch.optim.SGD):
    """Keeps a counter as an attribute and in its state dict."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1)
        self.count, self._seen, self.past = 0, 0, []

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        self.count, self._seen = self.count + 1, self._seen + 2
        self.state["shared"] = {"k": self.count}  # type: ignore[index]
        super().step(closure)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "count": self.count}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.count = state_dict["count"]
        super().load_state_dict({key: value for key, value in state_dict.items() if key != "count"})


class Slow(torch.optim.SGD):
    """Keeps tensors in its own container and exposes them only through its state dict."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1, momentum=0.9)
        self.slow = {"weights": torch.zeros(2)}

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        super().step(closure)
        self.slow["weights"] = self.slow["weights"] + 1

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "slow": self.slow["weights"].clone()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        state_dict = dict(state_dict)
        self.slow["weights"] = state_dict.pop("slow").clone()
        super().load_state_dict(state_dict)


class Wrapper(torch.optim.Optimizer):
    """Delegates to an inner optimizer."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        super().__init__(inner.param_groups, {})
        self.inner = inner

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        self.inner.step()

    def state_dict(self) -> dict[str, Any]:
        return self.inner.state_dict()


def trained(kind: Any, steps: int) -> tuple[RankState, Any]:
    torch.manual_seed(1)
    module = nn.Linear(2, 2)
    optimizer = kind(module.parameters())
    state = RankState({"model": module, "optimizer": optimizer})
    for _ in range(steps):
        module(torch.ones(1, 2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return state, optimizer


def moved(source: RankState, target: RankState) -> None:
    target.apply({entry.name: entry for entry in source.inventory(variables=True)})
    for one, other in zip(source.inventory(), target.inventory(), strict=True):
        assert (one.name, one.shape) == (other.name, other.shape)
        if isinstance(one.data, bytes):
            assert one.data == other.data
        elif one.category == "optimizer":
            assert torch.equal(one.data, other.data)


def test_an_optimizers_own_counters_move() -> None:
    (source, ours), (target, theirs) = trained(Counting, 5), trained(Counting, 2)
    groups, state = theirs.param_groups, theirs.state
    first = groups[0]
    ours.past.append(1)
    moved(source, target)
    assert (theirs.count, theirs._seen, theirs.state["shared"]) == (5, 10, {"k": 5})
    assert (theirs.param_groups, groups[0], theirs.state) == (groups, first, state)
    assert all(one is two for one, two in zip(theirs.param_groups, [first], strict=True))
    assert source.blockers() == []
    assert theirs.past == [1]


def test_state_exposed_only_by_state_dict_moves() -> None:
    (source, _), (target, theirs) = trained(Slow, 5), trained(Slow, 2)
    moved(source, target)
    assert torch.equal(theirs.slow["weights"], torch.full((2,), 5.0))
    assert source.blockers() == []


def test_a_parameter_that_left_its_group_leaves_it_in_the_new_process_too() -> None:
    (source, ours), (target, theirs) = trained(torch.optim.Adam, 3), trained(torch.optim.Adam, 2)
    ours.param_groups[0]["params"].pop()
    moved(source, target)
    assert [tuple(parameter.shape) for parameter in theirs.param_groups[0]["params"]] == [(2, 2)]


def test_a_state_that_is_kept_elsewhere_forbids_a_swap() -> None:
    state, _ = trained(lambda p: Wrapper(torch.optim.Adam(p)), 2)
    with pytest.raises(
        StateError, match=r"optimizer: Wrapper keeps its per-parameter state in an unknown place"
    ):
        state.inventory()


@pytest.fixture
def group() -> Iterator[None]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.usefixtures("group")
@pytest.mark.filterwarnings("ignore")
def test_a_sharded_optimizers_state_is_its_partition_and_has_no_replica() -> None:
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    zero = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.1)
    model(torch.ones(2)).sum().backward()
    zero.step()
    for given in (zero, zero.optim):
        state = RankState(with_local_optimizers({"model": model, "optimizer": given}))
        assert "optimizer/0/exp_avg" in [entry.name for entry in state.inventory()]
        assert not has_replicas(state, 1)
    assert has_replicas(RankState({"model": model, "sgd": torch.optim.SGD(model.parameters())}), 1)
    overlapped = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, overlap_with_ddp=True)
    with pytest.raises(StateError, match="overlap_with_ddp=True steps in a DDP hook"):
        RankState({"optimizer": overlapped}).inventory()


class Bare(torch.optim.Optimizer):
    """A wrapper that never calls Optimizer.__init__, like torch's PostLocalSGDOptimizer."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        self.inner = inner

    @property
    def state(self) -> Any:  # type: ignore[override]
        return self.inner.state

    @property
    def param_groups(self) -> Any:  # type: ignore[override]
        return self.inner.param_groups

    def state_dict(self) -> dict[str, Any]:
        return self.inner.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.inner.load_state_dict(state)


def test_a_wrapper_without_optimizer_init_moves_but_disables_attempts() -> None:
    model = nn.Linear(2, 2)
    inner = torch.optim.Adam(model.parameters())
    model(torch.ones(1, 2)).sum().backward()
    inner.step()
    inner.zero_grad()
    state = RankState({"model": model, "optimizer": Bare(inner)})
    assert "optimizer/0/exp_avg" in {entry.name for entry in state.inventory()}
    assert state.blockers() == []
    assert wrapper_optimizer(state) == "optimizer"
    assert wrapper_optimizer(RankState({"model": model, "optimizer": inner})) == ""
