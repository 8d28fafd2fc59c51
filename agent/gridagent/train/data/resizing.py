"""Keep the training the same while a job runs on fewer ranks than its full size.

Its loader reads the batches of the full size, and each rank accumulates more of them in a step.
"""

import math
import os
from collections.abc import Iterable
from fractions import Fraction
from typing import Any

import msgspec
from torch import Tensor

from gridagent.common.notice import print_notice
from gridagent.common.plural import plural
from gridagent.runner.options import read_sizes
from gridagent.train.loaders.full_size import read_as, sharding_of
from gridagent.train.rank.inventory import RankState, is_sharded, local
from gridagent.train.state.engine import Engine
from gridagent.train.state.optimizers import partitioned
from gridagent.wire.sizes import FIRST_BATCH, FirstBatch, SizeLimits

_NOT_FOLLOWED = "its loop does not accumulate gradients by session.accumulation()"
_UNKNOWN_SHARDING = (
    "its data is split among the ranks neither by a DistributedSampler nor by Accelerate's default sampler"
)


class Resizing:
    """One for each training run. In a job without a range of sizes it changes nothing.

    Args:
        run: how many training runs the script has ended before.
        ranks_min: the framework does not train distributed on fewer ranks.
    """

    def __init__(self, run: int = 0, *, ranks_min: int = 1) -> None:
        sizes = read_sizes(os.environ)
        self.has_range = sizes is not None
        self.ranks = int(os.environ["WORLD_SIZE"]) if sizes else 1
        self.full_ranks = sizes.full_ranks if sizes else 1
        self._ranks_min = ranks_min
        self._smallest_ranks = sizes.nodes_min * sizes.ranks_per_node if sizes else 1
        self._run = run
        self._first = _first_batch_at_other_size(run, self.ranks) if sizes else None
        self._obstacle = ""
        self._batch_samples = 0  #: 0: there is no loader
        self._rounds = 0  #: batches of a rank in an epoch at the full size; 0: there is no loader
        self._accumulation = 0  #: at the full size; 0: the loop does not follow it
        self._why_state_is_fixed = ""
        self._has_state = self._is_sharded = False
        self._state_bytes = 0

    @property
    def is_followed(self) -> bool:
        """Whether the loop has asked for its accumulation."""
        return self._accumulation > 0

    @property
    def makes_up_for_ranks(self) -> bool:
        """Whether the job is smaller than its full size, and trains as if it were not."""
        return self.ranks != self.full_ranks and not self._obstacle

    @property
    def _batch_factor(self) -> Fraction:
        """By how much the script itself has enlarged its batches for this size."""
        if self._first and self._first.samples and self._batch_samples:
            return Fraction(self._batch_samples, self._first.samples)
        return Fraction(1)

    def rule_out(self, why: str) -> None:
        """Note that the global batch cannot be kept."""
        self._obstacle = self._obstacle or why

    def adopt_loaders(self, loaders: Iterable[Any]) -> None:
        """Have the training loader read the batches of the full size. Call it before it is measured."""
        if not self.has_range:
            return
        sharding = sharding_of(loaders)
        if sharding is None or sharding.replicas * self.full_ranks % self.ranks:
            self.rule_out(_UNKNOWN_SHARDING)
            return
        replicas = sharding.replicas * self.full_ranks // self.ranks
        self._rounds = sharding.rounds(replicas)
        self._batch_samples = sharding.batch_samples
        splits_evenly = self._rounds * replicas % sharding.replicas == 0
        if not self._obstacle and splits_evenly and self._batch_factor == 1:
            read_as(sharding, replicas)

    def adopt_engines(self, engines: Iterable[Engine]) -> None:
        """Have each engine that counts the batches of a step itself follow the size."""
        for engine in engines:
            if self.has_range and (configured := engine.accumulation()):
                batches = self.accumulation(self._accumulation or configured)
                if not self._obstacle and (self._first or self.makes_up_for_ranks):
                    engine.set_accumulation(batches)

    def adopt_state(self, state: RankState) -> None:
        """Find out whether the state would load on another number of ranks. Call it after the first step."""
        if not self.has_range:
            return
        parameters = [parameter for module in state.modules.values() for parameter in module.parameters()]
        self._why_state_is_fixed = _why_fixed(state, parameters, self.ranks, self._smallest_ranks)
        self._is_sharded = any(map(is_sharded, parameters)) or bool(state.engine_tensors())
        gradients = [parameter for parameter in parameters if parameter.requires_grad]
        kept = (one for optimizer in state.optimizers.values() for one in optimizer.state.values())
        moments = [value for one in kept for value in one.values() if isinstance(value, Tensor)]
        tensors = (*parameters, *gradients, *moments, *state.engine_tensors().values())
        self._state_bytes = sum(local(tensor).nbytes for tensor in tensors)
        self._has_state = True

    def accumulation(self, at_full_size: int) -> int:
        """Return how many batches make a step now, and note that the loop follows that."""
        self._accumulation = self._first.accumulation if self._first else at_full_size
        return at_full_size if self._obstacle else self.scaled(self._accumulation)

    @property
    def accumulation_factor(self) -> float:
        """How many times as many batches make a step now as at the full size."""
        if self._obstacle or not self.is_followed:
            return 1.0
        return self.scaled(self._accumulation) / self._accumulation

    def ends_epochs_with_step(self, at_full_size: int) -> bool:
        """Return whether an epoch's batches make whole steps, with this accumulation."""
        batches = self._first.accumulation if self._first else at_full_size
        return self._rounds * self._batch_factor % batches == 0

    def scaled(self, batches: int) -> int:
        """Return how many batches a rank reads now, while one of the full size reads `batches`."""
        return max(1, round(self._exactly_scaled(batches)))

    def _exactly_scaled(self, batches: int) -> Fraction:
        return Fraction(batches * self.full_ranks, self.ranks) / self._batch_factor

    def limits(self) -> SizeLimits | None:
        """Return what the controller needs to choose a size; None before `adopt_state`. Thread-safe."""
        if not self._has_state:
            return None
        why = self._obstacle or ("" if self.is_followed else _NOT_FOLLOWED)
        # Both a whole step and the last one of an epoch must split evenly among the ranks.
        batches = 0 if why else self.full_ranks * math.gcd(self._accumulation, self._rounds)
        first = self._first or FirstBatch(
            run=self._run, ranks=self.ranks, samples=self._batch_samples, accumulation=self._accumulation
        )
        return SizeLimits(
            first_batch=first if self.is_followed else None,
            batches=batches,
            why_batch_changes=why,
            why_state_is_fixed=self._why_state_is_fixed,
            is_sharded=self._is_sharded,
            state_bytes=self._state_bytes,
            ranks_min=self._ranks_min,
        )

    def announce(self) -> None:
        """Print what the range of sizes means for this script."""
        if (limits := self.limits()) is None:
            return
        size = f"the job runs on {self.ranks} of its {plural(self.full_ranks, 'rank')}"
        is_whole = self._exactly_scaled(self._accumulation).denominator == 1
        if self.ranks == self.full_ranks and is_whole:
            if limits.why_state_is_fixed:
                print_notice(f"the job cannot change its size: {limits.why_state_is_fixed}")
            elif limits.why_batch_changes:
                print_notice(f"the job changes its size only with --any-size: {limits.why_batch_changes}")
        elif is_whole and limits.batches and limits.batches % self.ranks == 0:
            batches = plural(self.scaled(self._accumulation), "batch", "batches")
            print_notice(f"{size}; with {batches} to a step, {self._describe_batch()}")
        else:
            why = limits.why_batch_changes or "its batches do not split evenly among them"
            print_notice(f"warning: {size}, and its global batch has CHANGED: {why}")

    def _describe_batch(self) -> str:
        """A run that begins smaller has not shown what its script would ask for at the full size."""
        if self._first and self._first.ranks == self.full_ranks:
            return "its global batch stays the same"
        samples = self._batch_samples * self.scaled(self._accumulation) * self.ranks
        batch = f"its global batch is {plural(samples, 'sample')}" if samples else "it keeps its global batch"
        return (
            f"{batch}. The job began below its full size: that is too large if the script itself"
            " derives its batches from WORLD_SIZE"
        )


def _first_batch_at_other_size(run: int, ranks: int) -> FirstBatch | None:
    """At the size at which the run began, the script's own numbers count: its author may have edited them."""
    if FIRST_BATCH not in os.environ:
        return None
    first = msgspec.json.decode(os.environ[FIRST_BATCH], type=FirstBatch)
    return first if first.run == run and first.ranks != ranks else None


def _why_fixed(state: RankState, parameters: list[Any], ranks: int, ranks_min: int) -> str:
    if state.engines:
        reasons = (engine.why_size_is_fixed(ranks_min) for engine in state.engines)
        return next(filter(None, reasons), "")
    if any(map(partitioned, state.optimizers.values())):
        return "each rank has another part of a ZeroRedundancyOptimizer"
    replicated = {
        id(parameter)
        for ddp in state.replicas
        if ddp.process_group.size() == ranks
        for parameter in ddp.parameters()
    }
    for parameter in parameters:
        spans_job = parameter.device_mesh.size() == ranks if is_sharded(parameter) else False
        if parameter.requires_grad and not (spans_job or id(parameter) in replicated):
            return "it has parameters that neither DDP nor a DTensor shares among all ranks, as in a pipeline"
    return ""
