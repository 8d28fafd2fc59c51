"""Find the models that a script's optimizers train. The walk of `variables/` saves all other state."""

import gc
from collections.abc import Sequence
from itertools import chain
from typing import Any

from torch import nn
from torch.optim import Optimizer

from gridagent.train.state.instances import instances
from gridagent.train.state.optimizers import indexed

#: The state of such a wrapper cannot be read without it.
_ENGINES = ("FullyShardedDataParallel", "DeepSpeedEngine")


def parameter_ids(optimizer: Optimizer) -> set[int]:
    """Return the ids of what an optimizer updates."""
    return set(map(id, indexed(optimizer)))


def find_objects(stepped: Sequence[Optimizer]) -> dict[str, Any]:
    """Return the models and optimizers for a `Session`, by names that are equal in all processes.

    Args:
        stepped: The optimizers of the first step, in the order in which their updates began.
    """
    optimizers: list[Optimizer] = []
    trained: dict[int, None] = {}
    for optimizer in stepped:
        if not parameter_ids(optimizer) <= trained.keys():  # else an earlier one is a wrapper around it
            optimizers.append(optimizer)
            trained |= dict.fromkeys(map(id, indexed(optimizer)))
    named: dict[str, Sequence[Any]] = {"model": _models_with(list(trained)), "optimizer": optimizers}
    return {f"{kind}{index or ''}": one for kind, found in named.items() for index, one in enumerate(found)}


def _models_with(trained: list[int]) -> list[nn.Module]:
    """Return for each of these parameters the largest module that has it, without wrappers such as DDP's."""
    gc.unfreeze()  # a script's `gc.freeze` hides its models. Freezing again would hide all newer objects too.
    modules = [one for one in instances("torch.nn", "Module") if "_modules" in vars(one)]
    children = {id(child) for one in modules for child in vars(one)["_modules"].values()}
    roots = [_unwrapped(one) for one in modules if id(one) not in children]
    owned = {id(root): set(map(id, nn.Module.parameters(root))) for root in roots}
    roots.sort(key=lambda root: (_tensor_count(root), _is_engine(root)), reverse=True)
    found: list[nn.Module] = []
    covered: set[int] = set()
    for parameter in trained:
        owner = None if parameter in covered else next((r for r in roots if parameter in owned[id(r)]), None)
        if owner is not None:
            found.append(owner)
            covered |= owned[id(owner)]
    return found


def _unwrapped(module: nn.Module) -> nn.Module:
    """A wrapper adds no tensor to its child, and is of a library that wraps models."""
    children = [child for child in vars(module)["_modules"].values() if child is not None]
    is_wrapper = type(module).__name__ in ("DistributedDataParallel", "OptimizedModule", "_FabricModule")
    return _unwrapped(children[0]) if is_wrapper and children else module


def _tensor_count(module: nn.Module) -> int:
    return sum(1 for _ in chain(nn.Module.parameters(module), nn.Module.buffers(module)))


def _is_engine(module: nn.Module) -> bool:
    return any(kind.__name__ in _ENGINES for kind in type(module).__mro__)
