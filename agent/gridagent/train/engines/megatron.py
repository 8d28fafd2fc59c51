"""Megatron-Core's optimizers, its DistributedDataParallel, and its tracker of random generators."""

import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from gridagent.train.common.wrapping import wrap
from gridagent.train.state.engine import Engine
from gridagent.train.state.optimizers import indexed, mark_wrapped


def _is(value: Any, name: str) -> bool:
    return any(
        kind.__name__ == name and kind.__module__.startswith("megatron.") for kind in type(value).__mro__
    )


def unwrap(objects: dict[str, Any]) -> list[Engine]:
    """Replace Megatron's wrappers among the objects by their modules and torch optimizers."""
    tracking = sys.modules.get("megatron.core.tensor_parallel.random")
    tracker = getattr(tracking, "_CUDA_RNG_STATE_TRACKER", None)
    engine = _Megatron()
    for name, value in list(objects.items()):
        if type(value) is list and value and all(_is(chunk, "MegatronModule") for chunk in value):
            del objects[name]  # the chunks of an interleaved pipeline
            objects |= {f"{name}{at or ''}": engine.module_of(chunk) for at, chunk in enumerate(value)}
        elif _is(value, "MegatronModule"):
            objects[name] = engine.module_of(value)
        elif _is(value, "MegatronOptimizer"):
            del objects[name]
            objects |= engine.optimizers_of(name, value)
    if tracker is not None and tracker.get_states():
        objects["megatron.generators"] = _Generators(tracker)
    elif not engine.roots:
        return []
    engine.modules = [value for value in objects.values() if isinstance(value, nn.Module)]
    return [engine]


class _Megatron(Engine):
    package = "megatron.core"

    def __init__(self) -> None:
        super().__init__()
        self.modules: list[nn.Module] = []
        self._optimizers: dict[str, torch.optim.Optimizer] = {}
        self._replicas: list[Any] = []

    def module_of(self, chunk: Any) -> Any:
        """Return the module inside the wrapper that has the gradients' buffers."""
        if not _is(chunk, "_BaseDataParallel"):
            return chunk
        if not _is(chunk, "DistributedDataParallel"):
            self.blocker = f"Megatron's {type(chunk).__name__} is not supported"
        self._replicas.append(chunk)
        self.leave_machinery(chunk, ())
        return chunk.module

    def optimizers_of(self, name: str, optimizer: Any) -> dict[str, torch.optim.Optimizer]:
        """Return the torch optimizers inside. They have the moments, which Megatron's state_dict omits."""
        found, parts = {}, getattr(optimizer, "chained_optimizers", [optimizer])
        for index, part in enumerate(parts):
            self.roots[f"{name}#megatron{index}"] = part
            self.leave_machinery(part, ("grad_scaler",))
            if type(part.optimizer).__name__ == "HybridDeviceOptimizer":
                self.blocker = "Megatron's optimizer_cpu_offload is not supported"
            elif part.optimizer is not None:  # a rank may have no parameter of a kind
                found[f"{name}{index or ''}"] = part.optimizer
                mark_wrapped(part.optimizer, indexed(part.optimizer))
        self._optimizers |= found
        wrap(optimizer, "step", self._step)
        return found

    def _step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.before_update()
        return step(*args, **kwargs)

    def tensors(self) -> dict[str, Tensor]:
        known = {id(parameter) for module in self.modules for parameter in module.parameters()}
        return {
            f"{name}/{index}/master": master
            for name, optimizer in self._optimizers.items()
            for index, master in enumerate(indexed(optimizer))
            if id(master) not in known
        }

    def drop_gradients(self) -> None:
        for replica in self._replicas:
            for group in (*replica.bucket_groups, *replica.expert_parallel_bucket_groups):
                group.grad_reduce_handle = None
                # Only a finished backward pass resets these, and the next forward pass would gather nothing.
                group.param_gather_handle, group.param_gather_dispatched = None, False
            replica.zero_grad_buffer()


class _Generators:
    """The random states that Megatron swaps in where tensor-parallel ranks must differ."""

    def __init__(self, tracker: Any) -> None:
        self._tracker = tracker

    def state_dict(self) -> dict[str, Tensor]:
        states = self._tracker.get_states().items()
        return {name: one if isinstance(one, Tensor) else one.get_state() for name, one in states}

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        states = self._tracker.get_states()
        for name, value in state.items():
            if isinstance(states.get(name), torch.Generator):  # the tracker for CUDA graphs
                states[name].set_state(value.cpu())
            else:
                states[name] = value.to("cpu", copy=True)
        self._tracker.set_states(states)
