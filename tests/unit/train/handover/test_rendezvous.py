"""Ranks agree through a store, and each reads only a few keys of it."""

import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from torch.distributed import HashStore, Store

from gridagent import wire
from gridagent.train.errors import HandoverError, SessionError
from gridagent.train.handover.recovery import agree_on_boundary
from gridagent.train.handover.rendezvous import Rendezvous, connect_store, host_store
from gridagent.train.step.eligibility import vote
from support.marks import in_full


class Watched:
    """A store that notes the keys of all requests."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.keys: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        def request(keys: str | list[str], *values: Any) -> Any:
            self.keys.update([keys] if isinstance(keys, str) else keys)
            return getattr(self._store, name)(keys, *values)

        return request


def survivors(ranks: int) -> list[wire.Member]:
    return [wire.Member("survivor", rank, "n", "", f"s{rank}") for rank in range(ranks)]


@pytest.mark.parametrize("ranks", [100, *in_full(1024)])
def test_only_the_coordinator_reads_all_keys(ranks: int) -> None:
    _server, offer = host_store()
    members = survivors(ranks)
    shared = connect_store(offer)  # torch asks the name server at every connection
    stores: list[Any] = [Watched(shared) for _ in members]

    def take_part(rank: int) -> tuple[bool, int, None]:
        rendezvous = Rendezvous(stores[rank], ranks, rank == 0, str)
        known = [members[rank]] if rank else members
        return (
            vote(stores[rank], rank, ranks, rank != 70, 600.0),
            agree_on_boundary(rendezvous, known, rank, 8 + (rank == 99)),
            rendezvous.check_in(f"s{rank}", [member.session for member in known]),
        )

    with ThreadPoolExecutor(ranks) as pool:
        assert set(pool.map(take_part, range(ranks))) == {(False, 9, None)}
    assert {len(store.keys) for store in stores[1:]} == {7}


def test_all_ranks_get_the_same_boundary_wherever_they_are_blocked() -> None:
    for seed in range(200):
        draw, store, members = random.Random(seed), HashStore(), survivors(3)
        steps = [draw.choice([7, 8, 9, 10]) for _ in members]
        for rank, step in enumerate(steps):
            store.set(f"stand/{rank}", str(step))
        for rank, step in enumerate(steps):
            assert agree_on_boundary(Rendezvous(store, 3, rank == 0, str), members, rank, step) == max(steps)


def test_nobody_passes_while_a_member_is_missing() -> None:
    store = HashStore()
    both = {name: Rendezvous(store, 3, name == "chair", lambda: "dropped") for name in ("chair", "new")}
    for name, rendezvous in both.items():
        with pytest.raises(HandoverError, match="dropped"):
            rendezvous.check_in(name, [*both, "late"])
    store.set("here/late", "here")
    for name, rendezvous in both.items():
        rendezvous.check_in(name, [*both, "late"])


def test_a_vote_names_who_is_missing_and_counts_a_restarted_rank_once() -> None:
    store = HashStore()
    for rank, missing in [(0, "ranks 1, 2 have"), (0, "ranks 1, 2 have"), (2, "rank 1 has")]:
        with pytest.raises(SessionError, match=f"{missing} not reached"):
            vote(store, rank, 3, True, 0.0)
    assert vote(store, 1, 3, True, 0.0)
    assert not vote(store, 2, 3, False, 0.0)
