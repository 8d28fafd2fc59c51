"""Leader and follower over a real encrypted channel in one process, with every torch optimizer."""

import io
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from gridagent import wire
from gridagent.train import CONTEXT
from gridagent.train.data.feeds import Feeds
from gridagent.train.rank.inventory import RankState, StateEntry, StateError, digests
from gridagent.train.replication import leader, snapshots
from gridagent.train.replication.follower import Follower
from gridagent.train.replication.leader import Leader
from gridagent.train.replication.standby_slots import StandbySlots
from gridagent.train.transport import partial
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.partial import Head
from gridagent.train.transport.splitting import Split
from support.samples.transfers import connected

OPTIMIZERS = sorted(
    name
    for name, kind in vars(torch.optim).items()
    if isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer) and name != "Optimizer"
)
#: These send their state in each step instead of gradients: one needs a closure, one has sparse gradients.
COPIED = ("LBFGS", "SparseAdam")


class Rank:
    """The parts of a session that the leader and the follower use."""

    def __init__(self, name: str, **options: Any) -> None:
        self.name, self.step, self.rank, self.generation = name, 0, 0, 3
        tables = [nn.Embedding(rows, 64, sparse=name == "SparseAdam") for rows in (300, 100, 70)]
        self.model = nn.ModuleList(tables)
        groups = [{"params": item.parameters(), "lr": 0.01 / (at + 1)} for at, item in enumerate(tables)]
        self.optimizer = getattr(torch.optim, name)(
            self.model.parameters() if name == "LBFGS" else groups, **options
        )
        self.scaler = torch.amp.GradScaler("cpu", enabled=bool(options.get("fused")))
        self.state = RankState({"model": self.model, "optimizer": self.optimizer})
        self.registry, self.startup = CONTEXT.registry, CONTEXT.startup
        self.feeds = Feeds(self.state, CONTEXT.registry)
        self.train()

    def send_hello(self) -> None:
        pass

    def train(self) -> None:
        batch = torch.randint(70, (8,))

        def closure() -> torch.Tensor:
            self.optimizer.zero_grad()
            loss = (self.model[0](batch) * self.model[1](batch)).sin().mean()  # the third is stale
            self.scaler.scale(loss).backward()
            return loss

        self.optimizer.param_groups[0]["lr"] *= 0.9
        if self.name == "LBFGS":
            self.optimizer.step(closure)
        else:
            closure()
            self.scaler.step(self.optimizer)
            self.scaler.update()
        self.step += 1

    def digests(self) -> dict[str, str]:
        return digests(self.state.inventory())


class Pair:
    def __init__(
        self, name: str, near: Transport, far: Transport, split: Split | None = None, **options: Any
    ) -> None:
        """With a `split`, the standby stays, and the rank has a slot at each boundary."""
        self.rank: Any = Rank(name, **options)
        self.spare: Any = Rank(name, **options)
        self.spare.state.poison()
        self.leader = Leader(self.rank, near, lambda: False, split and (lambda: split))
        status = wire.Following("h", "j", 0, "s", standby=split is not None)
        self.follower = Follower(self.spare, self.spare.feeds, far, status)
        self.follower.start()

    def step(self, after: Callable[[], object] = lambda: None) -> set[str]:
        """Returns the parameters and moments that had to be sent."""
        self.rank.train()
        after()
        self.leader.step_ended()
        assert not self.leader.drop_reason
        return {e.name for e in self.rank.state.inventory() if partial.is_trained(e)} - {
            *self.leader.last_header.kept
        }


@contextmanager
def pair(name: str = "AdamW", transport: str = "tcp", **options: Any) -> Iterator[Pair]:
    torch.manual_seed(0)
    with connected(transport) as ends:
        made = Pair(name, *ends, **options)
        try:
            yield made
        finally:
            made.follower.stop()
            made.leader.close()


@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in OPTIMIZERS),
        ("AdamW", {"fused": True}),
        ("Adam", {"foreach": True, "amsgrad": True}),
        ("SGD", {"momentum": 0.9}),
        *((name, {"transport": "backend"}) for name in ("AdamW", *COPIED)),
    ],
)
def test_gradients_keep_a_hot_standby_in_sync(name: str, options: dict[str, Any]) -> None:
    with pair(name, **options) as it:
        assert it.step()
        for _ in range(3):
            assert bool(it.step()) == (name in COPIED)
            assert it.spare.digests() == it.rank.digests()


def test_a_number_in_the_spares_optimizer_is_replaced_by_a_tensor() -> None:
    with pair() as it:
        next(iter(it.spare.optimizer.state.values()))["step"] = 1
        it.spare.state.apply_optimizers({entry.name: entry for entry in it.rank.state.inventory()})
        assert all(torch.is_tensor(item["step"]) for item in it.spare.optimizer.state.values())


def test_the_copy_is_spread_over_steps_and_the_hottest_comes_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "_COPY_BYTES_MIN", 1)
    monkeypatch.setattr(leader.wire, "COPY_STEPS", 1000)
    with pair() as it:
        for table in (2, 1, 0):
            assert it.follower.status.state == "copying"
            assert {name for name in it.step() if name.startswith("model/")} == {f"model/{table}.weight"}
        assert (it.follower.status.state, it.spare.digests()) == ("hot", it.rank.digests())


@pytest.mark.parametrize("whose", ["rank", "spare"])
def test_an_untracked_change_is_repaired(whose: str) -> None:
    with pair() as it:
        it.step()
        weight = getattr(it, whose).model[2].weight
        assert it.step(lambda: weight.data[3, 5].mul_(1.0000002)) == {"model/2.weight"}
        assert it.spare.digests() == it.rank.digests()


def test_a_digest_finds_a_change_that_checksums_miss() -> None:
    with pair() as it:
        it.step()
        words = it.spare.model[2].weight.data.view(-1).view(torch.int64)
        words[[0, 509]] = words[[509, 0]]
        assert [sent for _ in range(partial.DIGEST_STEPS) if (sent := it.step())] == [{"model/2.weight"}]


def slot_of(step: int, generation: int = 3, tier: str = "slot") -> wire.Snapshot:
    return wire.Snapshot("0123abcd", 0, generation, step, tier)


@pytest.mark.parametrize("name", ["AdamW", "LBFGS"])
def test_a_standby_has_the_last_two_slots_although_its_own_state_moves_on(name: str) -> None:
    with pair(name, split=Split()) as it:
        true = {}
        for _ in range(4):
            it.step()
            true[it.rank.step] = digests(partial.live_inventory(it.rank.state))
        it.rank.train()  # the rank dies in this step
        it.follower.stop()
        assert (it.follower.status.state, it.follower.status.slots) == ("hot", [(3, 4), (3, 5)])
        for step in (4, 5):
            head, entries = it.follower.slot(slot_of(step))
            assert (head.step, digests(list(entries.values()))) == (step, true[step])
        assert not any(
            map(it.follower.slot, (slot_of(3), slot_of(6), slot_of(5, 2), slot_of(5, 3, "memory")))
        )


def test_a_standby_that_has_applied_an_update_is_no_longer_at_the_boundary() -> None:
    with pair() as it:
        it.step()
        boundary = it.rank.step
        assert it.follower.has_state_at(boundary)
        it.rank.train()
        it.follower.stop()
        assert not it.follower.has_state_at(boundary)
        assert not it.follower.has_state_at(boundary + 1)


def test_a_standbys_slots_omit_other_ranks_parts_and_share_what_has_not_changed() -> None:
    live = {name: StateEntry(name, "parameters", torch.zeros(4)) for name in ("own", "frozen", "theirs")}
    live["loader"] = StateEntry("loader", "other", b"")
    slots, sharers = StandbySlots(), {"parameters": [0, 1]}
    for step in (1, 2, 3):
        live["own"].data.fill_(step)
        live["loader"] = StateEntry("loader", "other", b"%d" % step)
        head = Head("ended", step, slot_generation=3, elsewhere=["theirs"], sharers=sharers)
        slots.keep(head, live, partial.checksums(live.values(), step))
    live["frozen"].data.fill_(9)
    (_, older), (head, newer) = (slots.get(slot_of(step)) for step in (2, 3))
    assert (head.kept, head.sharers, head.rest_bytes) == (["theirs"], sharers, 16)
    assert newer.keys() == {"own", "frozen", "loader"}
    found = [(one["own"].data[0], one["frozen"].data[0], one["loader"].data) for one in (older, newer)]
    assert found == [(2, 0, b"2"), (3, 0, b"3")]
    assert older["frozen"] is newer["frozen"]


@given(st.integers(1, 40_000), st.integers(0, 7), st.data())
def test_a_checksum_depends_on_every_bit_but_not_on_alignment(size: int, offset: int, data: Any) -> None:
    def checksums_of(tensor: torch.Tensor) -> dict[str, str]:
        return partial.checksums([StateEntry("m/w", "parameters", tensor)], size)

    tensor = torch.randint(256, (offset + size,), dtype=torch.uint8)[offset:]
    other = tensor.clone()
    assert checksums_of(other) == checksums_of(tensor)
    other[data.draw(st.integers(0, size - 1))] ^= 1 << data.draw(st.integers(0, 7))
    assert checksums_of(other) != checksums_of(tensor)


WANTED = wire.Snapshot("0123abcd", rank=1, epoch=0, step=5)


def snapshot_bytes(*values: float) -> bytes:
    file = io.BytesIO()
    snapshots.write(
        file, WANTED, [StateEntry("m/w", "parameters", torch.tensor(values)), StateEntry("l", "other", b"at")]
    )
    return file.getvalue()


def test_a_snapshot_reads_back_intact_or_is_refused() -> None:
    whole = snapshot_bytes(1.0, 2.0)
    head, _ = snapshots.read(io.BytesIO(whole), WANTED)
    for at in range(len(whole)):
        with pytest.raises(StateError):
            snapshots.read(io.BytesIO(whole[:at]), WANTED)
        with suppress(StateError):
            _, entries = snapshots.read(
                io.BytesIO(whole[:at] + bytes([whole[at] ^ 4]) + whole[at + 1 :]), WANTED
            )
            assert digests(list(entries.values()), head.hash) == head.digests
    with pytest.raises(StateError, match="a different snapshot"):
        snapshots.read(io.BytesIO(whole), wire.Snapshot("0123abcd", rank=2, epoch=0, step=5))
    with pytest.raises(StateError, match="NaN"):
        snapshots.read(io.BytesIO(snapshot_bytes(float("nan"))), WANTED)
