"""What optimizers keep beside the state of each parameter: groups, and what other kinds have more."""

from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.weak import WeakTensorKeyDictionary

from gridagent.train.packing import pack

_USUAL = ("state", "param_groups")
#: A grad scaler sets these on a fused optimizer for the time of its step.
OF_THE_SCALER = ("grad_scale", "found_inf")
#: Parameter -> its place in DDP's bucket, while it is to have no gradient.
_places: Any = WeakTensorKeyDictionary()


def indexed(optimizer: Optimizer) -> list[Tensor]:
    """Parameters in the order of the optimizer's own state_dict numbering."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def zeroed(optimizer: Optimizer) -> list[int]:
    """Parameters that have a gradient between two steps, as `zero_grad(set_to_none=False)` leaves them.

    The optimizer steps these also where a step does not use them, and passes over the others.
    """
    return [index for index, parameter in enumerate(indexed(optimizer)) if parameter.grad is not None]


def keep_zeroed(optimizer: Optimizer, wanted: Collection[int]) -> None:
    """Sets what `zeroed` gave."""
    for index, parameter in enumerate(indexed(optimizer)):
        if index in wanted and parameter.grad is None:
            place = _places.pop(parameter, None)
            parameter.grad = torch.zeros_like(parameter) if place is None else place.zero_()
        elif index not in wanted and parameter.grad is not None:
            if parameter.grad._is_view():
                _places[parameter] = parameter.grad
            parameter.grad = None


def plain_groups(optimizer: Optimizer) -> list[dict[str, Any]]:
    """A copy of each group's settings."""
    return [
        {
            key: value.clone() if isinstance(value, Tensor) else value
            for key, value in group.items()
            if key not in ("params", "param_names")
        }
        for group in optimizer.param_groups
    ]


def put_back_groups(optimizer: Optimizer, groups: list[dict[str, Any]]) -> None:
    """Sets what `plain_groups` gave."""
    for group, plain in zip(optimizer.param_groups, groups, strict=True):
        for key, value in plain.items():
            if isinstance(value, Tensor) and isinstance(group.get(key), Tensor):
                group[key].copy_(value)
            else:
                group[key] = value


def kept_elsewhere(optimizer: Optimizer) -> str:
    """Why an optimizer's state cannot be read where it ought to be; "" if it can.

    Raises whatever the optimizer's own `state_dict` raises.
    """
    kinds = {kind.__name__ for kind in type(optimizer).__mro__}
    own = not _is_torchs(optimizer) and not optimizer.state
    if "ZeroRedundancyOptimizer" not in kinds and not (own and optimizer.state_dict().get("state")):
        return ""
    return (
        f"{type(optimizer).__name__} keeps its parameters' state where it is not found (optimizer.state is"
        " empty), so that it cannot move: register the optimizer inside; for sharded state use FSDP2"
    )


def further(optimizer: Optimizer) -> dict[str, Any]:
    """What its own `state_dict` tells beside state and groups."""
    if _is_torchs(optimizer):
        return {}
    return {key: value for key, value in optimizer.state_dict().items() if key not in _USUAL}


def set_further(optimizer: Optimizer, wanted: dict[str, Any]) -> None:
    """Gives an optimizer what `further` told of another one. State and groups stay the objects they are."""
    tensors: list[Tensor] = []
    if pack(wanted, tensors) == pack(further(optimizer), []) and not tensors:
        return
    held = {key: vars(optimizer)[key] for key in _USUAL if key in vars(optimizer)}
    optimizer.load_state_dict({**optimizer.state_dict(), **wanted})
    vars(optimizer).update(held)


def _is_torchs(optimizer: Optimizer) -> bool:
    """Does its `state_dict` tell no more than state and groups?"""
    told = getattr(optimizer.state_dict, "__func__", None) is Optimizer.state_dict
    return told and not optimizer._optimizer_state_dict_post_hooks
