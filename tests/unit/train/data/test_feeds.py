"""A spare checks that a reopened loader continues identically, however the loader is implemented."""

import copy
import random
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler

from gridagent.train import CONTEXT
from gridagent.train.data.feeds import Feeds
from gridagent.train.rank.inventory import RankState


class Plain:
    """Yields numbered batches. Each subclass adds one behaviour to test."""

    last = 10

    def __init__(self) -> None:
        self.at = 0

    def batch(self) -> Any:
        return torch.tensor([float(self.at)])

    def opened(self) -> None:
        """Hook that runs when the first batch is fetched."""

    def __iter__(self) -> Iterator[Any]:
        self.opened()
        while self.at < self.last:
            self.at += 1
            yield self.batch()
        self.at = 0

    def state_dict(self) -> dict[str, Any]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.at = state["at"]


class Late(Plain):
    """Draws random numbers when opened, like torch's DataLoader inside a generator."""

    def opened(self) -> None:
        torch.empty((), dtype=torch.int64).random_()


class Noise(Plain):
    """Draws from torch's and Python's generators for each batch."""

    def batch(self) -> Any:
        return {"x": torch.randn(2) + self.at, "y": [random.random()]}


class LateNoise(Noise, Late):
    """Its draws on opening cannot be separated from those of a batch."""


class Early(Plain):
    """Draws random numbers before the first batch is fetched."""

    def __iter__(self) -> Iterator[Any]:
        torch.randn(3)
        return super().__iter__()


class Itself(Plain):
    """Its own iterator."""

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if self.at == self.last:
            raise StopIteration
        self.at += 1
        return self.batch()


class OneOff(Plain):
    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.at = state["at"] - 1


class Forgets(Plain):
    """Shuffles with a generator that is missing from its state_dict."""

    def __init__(self) -> None:
        super().__init__()
        self.own = torch.Generator().manual_seed(3)

    def batch(self) -> Any:
        return torch.randint(1_000_000, (2,), generator=self.own)


class Refuses(Plain):
    def load_state_dict(self, state: dict[str, Any]) -> None:
        raise ValueError("of another version")


@dataclass
class Sample:
    x: torch.Tensor
    name: str


class Objects(Plain):
    def batch(self) -> Any:
        return Sample(torch.full((2,), float("nan")), f"sample {self.at}")


class Opaque(Plain):
    def batch(self) -> Any:
        return object()


def stateful(**options: Any) -> Any:
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(list(torch.arange(40.0)), batch_size=4, num_workers=0, **options)


def read(loader: Any, steps: int = 3, **generators: torch.Generator) -> tuple[Feeds, RankState]:
    """Register the loader and read `steps` batches, as a script would."""
    state = RankState()
    state.register("loader", loader)
    for name, generator in generators.items():
        state.register(name, generator)
    feeds = Feeds(state, CONTEXT.registry)
    feed = feeds.open(loader)
    for _ in range(steps):
        feed.next()
    return feeds, state


@pytest.mark.parametrize(
    ("kind", "late"),
    [(Plain, False), (Late, True), (Noise, False), (Early, False), (Itself, False), (Objects, False)],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_loader_that_continues_identically_has_no_blocker(kind: type[Plain], late: bool) -> None:
    feeds, _ = read(kind())
    assert feeds.rehearse()
    assert not feeds.blockers()
    assert feeds._open[0].draws_late is late


@pytest.mark.parametrize("shuffle", [False, True])
def test_torchdata_continues_identically(shuffle: bool) -> None:
    feeds, _ = read(stateful(shuffle=shuffle))
    assert feeds.rehearse()
    assert not feeds.blockers()


def test_a_samplers_generator_cannot_reproduce_its_order() -> None:
    """The generator has advanced since, whether or not it is registered."""
    generator = torch.Generator().manual_seed(5)
    feeds, _ = read(stateful(sampler=RandomSampler(range(40), generator=generator)), order=generator)
    feeds.rehearse()
    assert [code for code, _, _ in feeds.blockers()] == ["loader-reopened"]


@pytest.mark.parametrize("kind", [LateNoise, OneOff, Forgets, Opaque])
def test_a_loader_that_would_read_a_different_batch_is_reported(kind: type[Plain]) -> None:
    feeds, _ = read(kind())
    feeds.rehearse()
    ((code, text, fatal),) = feeds.blockers()
    assert (code, fatal) == ("loader-reopened", False)
    assert re.match(r"loader gives .* when reopened from its own state_dict", text)


def test_a_loader_that_cannot_be_reopened_is_a_fatal_blocker() -> None:
    feeds, _ = read(Refuses())
    feeds.rehearse()
    ((code, text, fatal),) = feeds.blockers()
    assert (code, fatal) == ("loader-reopened", True)
    assert text == "loader cannot be reopened: ValueError: of another version"


@pytest.mark.parametrize("kind", [Plain, Late, Itself])
def test_an_exhausted_loader_is_rehearsed_again_later(kind: type[Plain]) -> None:
    feeds, _ = read(kind(), kind.last)
    assert not feeds.rehearse()
    assert not feeds.blockers()


@pytest.mark.parametrize("kind", [Plain, Late, Noise, Early, Itself])
def test_the_next_batch_matches_an_uninterrupted_read(kind: type[Plain]) -> None:
    """Restore in the order of a handover: state, loaders, then random states."""
    torch.manual_seed(1)
    random.seed(1)
    there, at_source = read(kind(), 6)
    sent = {entry.name: entry for entry in at_source.inventory()}
    sent = {name: type(e)(name, e.category, e.data if isinstance(e.data, bytes) else e.data.clone())
            for name, e in sent.items()}  # fmt: skip
    expected, drawn = there._open[0].next(), torch.rand(1)

    here, state = read(kind(), 3)
    here.rehearse()
    state.apply(sent)
    here.reopen()
    state.apply_rng(sent)
    assert str(here._open[0].next()) == str(expected)
    assert torch.equal(torch.rand(1), drawn)


def test_each_loader_continues_from_its_own_position() -> None:
    state = RankState()
    first, second = Plain(), Late()
    state.register("loader", first)
    state.register("more", second)
    feeds = Feeds(state, CONTEXT.registry)
    reading = [feeds.open(second), feeds.open(first)]
    second.load_state_dict({"at": 6})
    first.load_state_dict({"at": 2})
    feeds.reopen()
    assert [feed.next().item() for feed in reading] == [7.0, 3.0]


def test_reading_a_loader_through_an_unregistered_wrapper_is_reported() -> None:
    state = RankState()
    loader = Plain()
    state.register("loader", loader)
    feeds = Feeds(state, CONTEXT.registry)
    feeds.close(feeds.open(enumerate(loader)))
    found = {code: (text, fatal) for code, text, fatal in feeds.blockers()}
    assert found.keys() == {"unregistered-loader", "loader-beside"}
    assert found["unregistered-loader"][1] is True
    assert "reads an unregistered enumerate" in found["unregistered-loader"][0]
    assert found["loader-beside"][1] is False


def test_a_loader_within_a_generator_draws_late() -> None:
    class Wrapped(Plain):
        def __iter__(self) -> Iterator[Any]:
            for index, batch in enumerate(DataLoader(list(torch.arange(40.0)), 4)):
                if index < self.at:
                    continue
                self.at += 1
                yield batch
            self.at = 0

    feeds, _ = read(Wrapped())
    assert feeds.rehearse()
    assert feeds._open[0].draws_late


def stock() -> Any:
    return DataLoader(list(torch.arange(40.0)), batch_size=4)


@pytest.mark.parametrize("make", [stateful, stock, Plain])
def test_a_pass_that_break_has_left_open_does_not_take_the_restored_position(make: Any) -> None:
    feeds, state = read(make())
    loader = state.loaders["loader"]
    feed = feeds.open(loader)
    feeds.next(feed)
    position = copy.deepcopy(loader.state_dict())
    expected = feeds.next(feed)
    assert feeds.rehearse()
    loader.load_state_dict(position)
    feeds.reopen()
    assert torch.equal(feeds.next(feed), expected)
    assert not feeds.blockers()


@pytest.mark.parametrize(("inner_steps", "codes"), [(0, []), (1, []), (2, ["next-batch"])])
def test_training_in_a_nested_loop_over_one_loader_is_reported(inner_steps: int, codes: list[str]) -> None:
    feeds, state = read(stateful())
    (outer,) = feeds._open
    inner = feeds.open(state.loaders["loader"])
    feeds.step_ended(inner_steps)
    feeds.close(inner)
    feeds.next(outer)
    assert [code for code, _, _ in feeds.blockers()] == codes
