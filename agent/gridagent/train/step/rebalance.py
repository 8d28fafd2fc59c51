"""Distribute a step's micro-batches so that a slow rank gets fewer.

DDP averages over W ranks. With weight W / M on each of M micro-batches, a rank that has n of them
contributes n / M: the gradient is the mean over all M, whichever rank computes which.

One rank receives new counts. A small collective spreads them to all ranks in the same step, and to a process
that takes over a rank later: each count carries its request's sequence number, and the highest wins.
"""

import statistics
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import msgspec
import torch
import torch.distributed as dist

from gridagent.common.plural import plural
from gridagent.train.errors import SessionError
from gridagent.train.rank.runtime import Runtime
from gridagent.wire import MICRO_BATCHES_MAX, Portions

_SEQUENCE_BASE = MICRO_BATCHES_MAX + 1
_APPLY_TIMEOUT_S = 3600.0


class Rebalancer:
    """Assigns the micro-batches of one session to its ranks."""

    def __init__(self, runtime: Runtime) -> None:
        self.counts: list[int] = []  #: by rank, in the last step
        self.uneven = 0  #: this rank's count; 0 if the split is even
        self._runtime = runtime
        self._agreed = self._wanted = [0] * runtime.world_size
        self._changed = threading.Condition()
        self._took_s: deque[float] = deque(maxlen=32)

    @property
    def micro_batch_s(self) -> float:
        """Median host time per micro-batch, without a step's last one, which waits for the other ranks."""
        return statistics.median(self._took_s) if self._took_s else 0.0

    def request_counts(self, args: dict[str, Any]) -> dict[str, int]:
        """Request new counts and wait until all ranks have them. Raises `SessionError`."""
        counts = msgspec.convert(args, Portions).counts
        if (len(counts), sum(counts)) != (len(self.counts), sum(self.counts)):
            raise SessionError(
                f"the job distributes {plural(sum(self.counts), 'micro-batch', 'micro-batches')}"
                f" over {plural(len(self.counts), 'rank')}"
            )
        with self._changed:
            number = max(self._agreed, self._wanted)[0] // _SEQUENCE_BASE + 1
            self._wanted = wanted = [number * _SEQUENCE_BASE + count for count in counts]
            if not self._changed.wait_for(lambda: self._agreed >= wanted, _APPLY_TIMEOUT_S):
                raise SessionError("no step has started since the request")
        return {"step": self._runtime.step}

    def portion(self, micro_batches: Sequence[Any]) -> Iterator[tuple[Any, float]]:
        """See `Session.portion`."""
        runtime = self._runtime
        total = len(micro_batches)
        if not runtime.state.replicas or not runtime.world_size <= total <= MICRO_BATCHES_MAX:
            raise SessionError(
                f"session.portion() needs DDP and {runtime.world_size} to {MICRO_BATCHES_MAX} micro-batches;"
                f" got {total}"
            )
        self._agree_on_counts(total)
        first = sum(self.counts[: runtime.rank])
        weight = runtime.world_size / total
        last = first + self.counts[runtime.rank] - 1
        for index in range(first, last):
            began_s = time.perf_counter()
            with ExitStack() as unreduced:
                for module in runtime.state.replicas:
                    unreduced.enter_context(module.no_sync())
                yield micro_batches[index], weight
            self._took_s.append(time.perf_counter() - began_s)
        yield micro_batches[last], weight

    def _agree_on_counts(self, total: int) -> None:
        """Agree on this step's counts; split evenly if they are for another total (an epoch's last batch)."""
        runtime = self._runtime
        agreed = torch.tensor(max(self._agreed, self._wanted))
        dist.all_reduce(agreed, dist.ReduceOp.MAX)
        ordered = (agreed % _SEQUENCE_BASE).tolist()
        even = Portions.even(total, runtime.world_size).counts
        self.counts = ordered if sum(ordered) == total else even
        before = self.uneven
        self.uneven = self.counts[runtime.rank] if self.counts != even else 0
        if before != self.uneven:
            runtime.send_hello()
        with self._changed:
            self._agreed = agreed.tolist()
            self._changed.notify_all()
