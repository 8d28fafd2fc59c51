"""The sizes that a job may have (`--nnodes MIN:MAX`), and which of them keep its training the same.

A job's *full size* is MAX nodes. Its script's batch size and accumulation are meant for that size.
"""

import re

from gridagent.wire.message import Count, Message

NODES_MAX = 100_000
_RANGE = re.compile(r"([0-9]{1,9})(?::([0-9]{1,9})(?::([0-9]{1,9}))?)?")


#: After a restart, this variable has the job's `FirstBatch` as JSON.
FIRST_BATCH = "GRIDAGENT_FIRST_BATCH"


class FirstBatch(Message):
    """What a script has asked for at the size at which its training run began.

    Many scripts derive these numbers from the world size. They must not be scaled a second time.
    """

    run: Count  #: of the script's training runs
    ranks: Count
    samples: Count  #: in one batch of one rank; 0: it has no loader
    accumulation: Count


class SizeLimits(Message):
    """What a rank with a `Session` has found out about running at another size."""

    #: The global batch stays the same if the number of ranks divides this. 0: it stays at no other size.
    batches: Count = 0
    why_batch_changes: str = ""
    why_state_is_fixed: str = ""  #: why its checkpoint loads on no other number of ranks
    is_sharded: bool = False  #: fewer ranks hold more state each
    state_bytes: Count = 0  #: of parameters, gradients and optimizer state, on this rank
    ranks_min: Count = 1  #: on fewer ranks its framework has no process group, and so no `Session`
    first_batch: FirstBatch | None = None


class Sizes(Message):
    """A job's range of sizes."""

    nodes_min: Count
    nodes_max: Count
    nodes_step: Count = 1
    ranks_per_node: Count = 1
    any_size: bool = False  #: the user accepts a size at which the global batch changes
    expects_session: bool = False  #: it was started with --framework, or from one of gridctl's checkpoints
    limits: SizeLimits | None = None  #: None: the script has had no `Session`, and resumes by itself

    @property
    def text(self) -> str:
        """The range as the user writes it."""
        if not self.is_range:
            return str(self.nodes_max)
        step = f":{self.nodes_step}" if self.nodes_step > 1 else ""
        return f"{self.nodes_min}:{self.nodes_max}{step}"

    @property
    def is_range(self) -> bool:
        return self.nodes_min < self.nodes_max

    @property
    def full_ranks(self) -> int:
        return self.nodes_max * self.ranks_per_node

    @property
    def node_counts(self) -> range:
        """All that the range names, largest first."""
        return range(min(self.nodes_max, NODES_MAX), max(self.nodes_min, 1) - 1, -max(self.nodes_step, 1))

    def keeps_batch(self, ranks: int) -> bool:
        """Return whether gridctl keeps the global batch of the full size on so many ranks."""
        if self.limits is None:
            return False
        return ranks == self.full_ranks or (self.limits.batches > 0 and self.limits.batches % ranks == 0)

    def world_sizes(self) -> list[int]:
        """Return the numbers of ranks that gridctl may give the job, largest first."""
        named = [nodes * max(self.ranks_per_node, 1) for nodes in self.node_counts]
        if self.limits is None:
            return named
        if self.limits.why_state_is_fixed:
            return []
        possible = [ranks for ranks in named if ranks >= self.limits.ranks_min]
        return [ranks for ranks in possible if self.any_size or self.keeps_batch(ranks)]

    def nodes_at_start(self, present: int) -> int:
        """Return on how many of the `present` nodes a job starts; 0 if they are too few.

        Nothing is known of the script yet. So a divisor of the full size comes first: it suits any script.
        """
        fitting = [nodes for nodes in self.node_counts if nodes <= present]
        divisors = [nodes for nodes in fitting if self.any_size or self.nodes_max % nodes == 0]
        return next(iter(divisors or fitting), 0)


def parse_sizes(text: str) -> Sizes:
    """Read `N`, `MIN:MAX` or `MIN:MAX:STEP`. Raises `ValueError`, which says what to write."""
    found = _RANGE.fullmatch("".join(text.split()))
    if found is None:
        raise ValueError("give the number of nodes that train, such as 4, or a range, such as 2:8 or 2:8:2")
    least = int(found[1])
    most = int(found[2] or least)
    step = int(found[3] or 1)
    if not 1 <= least <= most <= NODES_MAX:
        raise ValueError(f"give between 1 and {NODES_MAX} nodes, and in a range the smaller number first")
    if step < 1 or (most - least) % step:
        raise ValueError(f"steps of {step} do not lead from {least} to {most}")
    return Sizes(nodes_min=least, nodes_max=most, nodes_step=step)
