"""How DeepSpeed's ZeRO would split a model's state among any number of ranks."""

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from gridagent.train.state.partitions import Partition, split_each, split_joined

#: With `parameter_alignment`, each parameter begins at a multiple of this.
_ALIGNMENT_BYTES = 16
_UNKNOWN = "DeepSpeed splits its state in a way that gridctl cannot redo"


class ZeroLayout:
    """The partitions of one engine.

    Args:
        masters: the flat tensors that its torch optimizer updates.
        sharded: the module's parameters that stage 3 has split.
    """

    def __init__(self, engine: Any, masters: Sequence[Tensor], sharded: Sequence[Any]) -> None:
        self._engine = engine
        self._zero = engine.optimizer
        self._masters = masters
        self._sharded = sharded

    def partitions(self, rank: int, ranks: int) -> dict[int, Partition]:
        """See `Engine.partitions`."""
        found = {id(one): split_each([one.ds_numel], rank, ranks) for one in self._sharded}
        for group, master in enumerate(self._masters):
            if self._sharded:
                found[id(master)] = split_each(self._sizes_in_stage_3(group), rank, ranks)
            else:
                found[id(master)] = self._joined(group, rank, ranks)
        return found

    def why_fixed(self, ranks_min: int) -> str:
        """See `Engine.why_size_is_fixed`."""
        engine = self._engine
        if engine.has_moe_layers or engine.dp_world_size != engine.world_size:
            return "DeepSpeed splits its model by experts, tensors or sequences"
        if self._masters and not (self._sharded or hasattr(self._zero, "round_robin_bit16_groups")):
            return _UNKNOWN
        if not self._matches_live_tensors():
            return _UNKNOWN
        for master in self._masters:
            for value in self._zero.optimizer.state.get(master, {}).values():
                if isinstance(value, Tensor) and value.ndim and value.shape != master.shape:
                    return "its optimizer's state does not have one value for each weight"
        return self._why_sub_groups_change(ranks_min) if self._sharded and self._masters else ""

    def _sizes_in_stage_3(self, group: int) -> list[int]:
        return [parameter.ds_numel for parameter in self._zero.fp16_groups[group]]

    def _joined(self, group: int, rank: int, ranks: int) -> Partition:
        zero = self._zero
        parameters = zero.bit16_groups[group]
        sizes = [(index, parameter.numel()) for index, parameter in enumerate(parameters)]
        if zero.round_robin_gradients:
            sizes.sort(key=lambda pair: pair[0] % ranks)
        is_aligned = getattr(zero, "parameter_alignment", False)
        return split_joined(
            sizes,
            rank,
            ranks,
            alignment=zero.nccl_start_alignment_factor,
            parameter_alignment=_ALIGNMENT_BYTES // parameters[0].element_size() if is_aligned else 1,
        )

    def _matches_live_tensors(self) -> bool:
        """Check the computed layout at the present size, since another release may lay its state out anew."""
        rank = self._engine.global_rank
        partitions = self.partitions(rank, self._engine.world_size)
        for parameter in self._sharded:
            if parameter.ds_tensor.numel() != partitions[id(parameter)].size:
                return False
            if getattr(parameter, "ds_secondary_tensor", None) is not None:  # ZeRO++ keeps a second copy
                return False
        for group, master in enumerate(self._masters):
            partition = partitions[id(master)]
            if master.numel() != partition.size:
                return False
            for index, segment in partition.segments.items():
                if self._live_offset(group, index, segment.start, rank * partition.size) != segment.offset:
                    return False
        return True

    def _live_offset(self, group: int, index: int, start: int, partition_begin: int) -> int:
        """The module's tensors are views of a flat one that is laid out as the masters are."""
        if self._sharded:
            parameters = self._zero.fp16_groups[group]
            return int(
                parameters[index].ds_tensor.storage_offset() - parameters[0].ds_tensor.storage_offset()
            )
        return int(self._zero.bit16_groups[group][index].storage_offset()) + start - partition_begin

    def _why_sub_groups_change(self, ranks_min: int) -> str:
        """Stage 3 cuts a rank's share into sub-groups by its size, and each is one optimizer parameter."""
        sizes = [size for group in range(len(self._masters)) for size in self._sizes_in_stage_3(group)]
        largest = split_each(sizes, 0, ranks_min).size
        if self._zero.sub_group_size is None or self._zero.sub_group_size >= largest:
            return ""
        return f"DeepSpeed would cut its state anew: set sub_group_size to at least {largest}"
