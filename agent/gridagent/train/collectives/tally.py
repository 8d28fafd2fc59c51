"""Count ranks in a store, with a few requests for each rank in a job of any size."""

from collections.abc import Collection
from dataclasses import dataclass

from torch.distributed import Store

_POLL_S = 0.005
#: What all waiting ranks together ask of the store, whose host is training.
_POLLS_PER_S = 5000
_RANKS_SHOWN = 32


@dataclass(frozen=True, slots=True)
class Tally:
    """The ranks' answers to one question."""

    store: Store
    name: str

    def add(self, rank: int, answer: int = 1) -> int:
        """Enter a rank's answer, and return `count`."""
        self.store.append(f"{self.name}/answers", f"{rank}:{answer} ")  # type: ignore[attr-defined]
        return self.store.add(self.name, 1)

    def count(self) -> int:
        """Return the number of answers, repeated ones included."""
        return self.store.add(self.name, 0)

    def answers(self) -> dict[int, int]:
        """Return the last answer of each rank that has given one."""
        words = self.store.get(f"{self.name}/answers").split() if self.count() else []
        return {int(rank): int(answer) for rank, answer in (word.split(b":") for word in words)}


def poll_interval_s(ranks: int) -> float:
    """Return how long each of so many ranks sleeps between two looks at a key."""
    return max(_POLL_S, ranks / _POLLS_PER_S)


def named(ranks: Collection[int]) -> str:
    """Return "rank 1" or "ranks 1, 2", cut short if there are many."""
    more = f" and {len(ranks) - _RANKS_SHOWN} more" if len(ranks) > _RANKS_SHOWN else ""
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, sorted(ranks)[:_RANKS_SHOWN]))}{more}"
