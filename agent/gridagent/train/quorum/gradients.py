"""A rank's gradients as bytes, and their mean weighted by samples."""

import hashlib
import statistics

import msgspec
import torch
from torch import Tensor

from gridagent.train.errors import SessionError
from gridagent.train.quorum.messages import Contribution
from gridagent.train.rank.inventory import RankState, is_sharded, like_parameter, local
from gridagent.train.state.packing import memory_of

#: About this many elements of each parameter are compared between the replicas.
_COMPARED_ELEMENTS = 64


class HostTensor(msgspec.Struct, array_like=True):
    """A tensor in host memory."""

    dtype: str
    shape: tuple[int, ...]
    data: memoryview

    @classmethod
    def of(cls, tensor: Tensor) -> "HostTensor":
        """May share the tensor's memory."""
        own = local(tensor).cpu().contiguous()
        return cls(str(own.dtype).removeprefix("torch."), tuple(own.shape), memory_of(own))

    def tensor(self) -> Tensor:
        """Return a copy."""
        copy = torch.empty(self.shape, dtype=getattr(torch, self.dtype), device="cpu")
        memory_of(copy)[:] = self.data
        return copy


class Shard(msgspec.Struct, array_like=True):
    """One rank's piece of a contribution or of a mean. A payload lists those of a replica's ranks."""

    gradients: list[HostTensor | None]
    buffers: list[HostTensor]
    fingerprint: bytes  #: of the parameters
    scale: float = 1.0  #: of the loss, by a `GradScaler`


def shards_of(payload: bytes) -> list[Shard]:
    """Decode a payload without copying its tensors."""
    return msgspec.msgpack.decode(payload, type=list[Shard])


def combine(contributions: list[Contribution]) -> tuple[bytes, str]:
    """Return the payload of the mean over all samples, and its digest. The first gives the buffers."""
    parts = [contribution.part for contribution in contributions]
    samples = sum(part.samples for part in parts) or 1
    on_time = sum(part.step == parts[0].step for part in parts)
    means = []
    for shards in zip(*(shards_of(contribution.payload) for contribution in contributions), strict=True):
        scale = shards[0].scale
        weights = [p.samples / samples * (scale / s.scale) for p, s in zip(parts, shards, strict=True)]
        gradients = [_sum(terms, weights) for terms in zip(*(s.gradients for s in shards), strict=True)]
        fingerprint = statistics.mode(shard.fingerprint for shard in shards[:on_time])
        means.append(Shard(gradients, shards[0].buffers, fingerprint, scale))
    payload = msgspec.msgpack.encode(means)
    return payload, hashlib.sha256(payload).hexdigest()[:32]


def _sum(terms: tuple[HostTensor | None, ...], weights: list[float]) -> HostTensor | None:
    total = None
    for packed, weight in zip(terms, weights, strict=True):
        if packed is not None and weight:  # the mean loss of no samples is NaN
            term = packed.tensor()
            dtype = term.dtype
            # Not add_(alpha=): whether that rounds once or twice depends on the CPU.
            term = term.to(torch.promote_types(dtype, torch.float32)).mul_(weight)
            total = term if total is None else total.add_(term)
    return None if total is None else HostTensor.of(total.to(dtype))


class Gradients:
    """Reads and writes the gradients and buffers of the registered modules."""

    def __init__(self, state: RankState) -> None:
        self._modules = list(state.modules.values())
        self._parameters = list(dict.fromkeys(p for module in self._modules for p in module.parameters()))
        self._scalers = [tree for tree in state.trees.values() if isinstance(tree, torch.amp.GradScaler)]

    def _buffers(self) -> list[Tensor]:
        return [buffer for module in self._modules for buffer in module.buffers()]

    def read(self) -> Shard:
        """Return this rank's piece. Raises `StateError` for a sparse gradient."""
        flats = (local(parameter).reshape(-1) for parameter in self._parameters)
        sample = torch.cat([flat[:: flat.numel() // _COMPARED_ELEMENTS | 1] for flat in flats])
        return Shard(
            [None if p.grad is None else HostTensor.of(p.grad) for p in self._parameters],
            [HostTensor.of(buffer) for buffer in self._buffers()],
            hashlib.sha256(HostTensor.of(sample).data).digest()[:8],
            (self._scalers[0].get_scale() if self._scalers else 0) or 1.0,
        )

    def write(self, mean: Shard) -> None:
        """Replace gradients and buffers by the mean's. Raises `SessionError`."""
        for parameter, packed in zip(self._parameters, mean.gradients, strict=True):
            if packed is None or not parameter.requires_grad:
                parameter.grad = None
                continue
            if parameter.grad is None:
                empty = torch.empty_like(local(parameter))
                parameter.grad = like_parameter(empty, parameter) if is_sharded(parameter) else empty
            local(parameter.grad).copy_(packed.tensor())
        buffers = [local(buffer) for buffer in self._buffers()]
        if [buffer.shape for buffer in buffers] != [packed.shape for packed in mean.buffers]:
            raise SessionError("the replicas' buffers differ in shape: give each buffer a fixed size")
        for buffer, packed in zip(buffers, mean.buffers, strict=True):
            buffer.copy_(packed.tensor())
