"""Results are replayed by call site, and a call without a recorded result gets a safe local answer."""

import random
from datetime import timedelta
from typing import Any

import pytest
import torch

from gridagent.train.collectives.failures import FailureHandler, StepAborted
from gridagent.train.collectives.fake_group import FakeGroup
from gridagent.train.collectives.group import ForwardingGroup, GroupRegistry
from gridagent.train.collectives.startup import ProcessPhase


class Peers(FakeGroup):
    """Fakes a live rank's connections: rank 0 sends different numbers each time."""

    def broadcast(self, tensors: list[torch.Tensor], *_: Any, **__: Any) -> Any:
        return super().broadcast([tensor.random_(1, 1 << 40) for tensor in tensors])


def group_of(recorded: bytes | None, rank: int = 1) -> ForwardingGroup:
    """Return a live rank's group, or a spare's that has loaded `recorded`."""
    registry = GroupRegistry()
    group = ForwardingGroup(registry, "0", [0, 1, 2], rank, timedelta(seconds=1))
    registry.recording.enabled = True
    group.inner = Peers(rank, 3) if recorded is None else FakeGroup(rank, 3)
    if recorded is not None:
        registry.fake_group_factory = FakeGroup
        registry.recording.load(recorded)
    return group


#: Module code, like a script's: a call site's stack ends there.
SCRIPT = compile(
    "\n".join(
        f"for _ in range(calls[{site}]): t = torch.full(({site} + 1,), -7);"
        f" group.broadcast([t], 0).wait(); got[{site}].append(t.tolist())"
        for site in range(5)
    ),
    "script.py",
    "exec",
)


def run(group: ForwardingGroup, calls: list[int]) -> list[list[list[int]]]:
    got: list[list[list[int]]] = [[] for _ in calls]
    exec(SCRIPT, {"torch": torch, "group": group, "calls": calls, "got": got})
    return got


@pytest.mark.parametrize("seed", range(20))
def test_a_spare_that_takes_other_branches_gets_each_sites_own_results(seed: int) -> None:
    draw = random.Random(seed)
    live_calls, spare_calls = ([draw.randrange(3) for _ in range(5)] for _ in range(2))
    live = group_of(None)
    wanted = run(live, live_calls)
    spare = group_of(live.registry.recording.dump())
    for site, results in enumerate(run(spare, spare_calls)):
        assert results == [*wanted[site], *[[0] * (site + 1)] * 2][: spare_calls[site]]
    missed = [site + 1 for site in range(5) if spare_calls[site] > live_calls[site]]
    texts = spare.registry.recording.unverified([])
    assert [int(text.split("script.py:")[1].split()[0]) for text in texts] == missed


def test_during_training_a_site_is_recorded_once_and_answers_every_call() -> None:
    live = group_of(None)
    live.registry.recording.phase = ProcessPhase.TRAINING
    first = run(live, [1, 0, 0, 0, 0])[0]
    recorded = live.registry.recording.dump()
    run(live, [50, 0, 0, 0, 0])
    assert live.registry.recording.dump() == recorded
    spare = group_of(recorded)
    spare.registry.recording.phase = ProcessPhase.TRAINING
    assert run(spare, [3, 0, 0, 0, 0])[0] == first * 3


@pytest.mark.parametrize("seed", range(20))
def test_a_fake_all_to_all_delivers_the_counts_that_it_has_announced(seed: int) -> None:
    draw = random.Random(seed)
    rank, counts = draw.randrange(3), torch.tensor([draw.randrange(4) for _ in range(3)])
    fake, coming = FakeGroup(rank, 3), torch.full((3,), -1)
    fake.all_to_all_single(coming, counts, [], [])
    destinations = torch.full((int(coming.sum()),), -1)
    fake.all_to_all_single(
        destinations, torch.arange(3).repeat_interleave(counts), coming.tolist(), counts.tolist()
    )
    assert destinations.tolist() == [rank] * (3 * int(counts[rank]))


def in_a_step(group: ForwardingGroup) -> FailureHandler:
    """Let the group's collectives be those of an attempt in training, which have a shorter way."""
    failures = group.registry.tolerate_failures()
    group.registry.recording.phase, failures.armed = ProcessPhase.TRAINING, True
    return failures


@pytest.mark.parametrize("seed", range(5))
def test_within_attempts_the_first_result_of_each_site_is_recorded(seed: int) -> None:
    draw = random.Random(seed)
    calls = [draw.randrange(4) for _ in range(5)]
    in_a_step(live := group_of(None))
    wanted = run(live, calls)
    spare = group_of(live.registry.recording.dump())
    spare.registry.recording.phase = ProcessPhase.TRAINING
    assert run(spare, calls) == [results[:1] * len(results) for results in wanted]
    assert live.registry.calls == sum(calls)


def test_a_failure_takes_back_the_work_of_an_attempt_and_aborts_the_script() -> None:
    failures = in_a_step(group := group_of(None))
    work = group.allreduce([torch.ones(1)])
    failures.fail("a peer is gone")
    assert work.detach() is None  # it would keep the group's sockets open
    for call in (work.wait, lambda: group.allreduce([torch.ones(1)])):
        with pytest.raises(StepAborted):
            call()
