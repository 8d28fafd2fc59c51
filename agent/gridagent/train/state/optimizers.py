"""Read and restore what optimizers keep besides per-parameter state: groups and subclass extras."""

from collections.abc import Collection
from itertools import chain, compress, count, repeat
from operator import attrgetter, is_not, itemgetter
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.weak import WeakTensorKeyDictionary

from gridagent.train.state.instances import instances
from gridagent.train.state.packing import pack

_grad, _members = attrgetter("grad"), itemgetter("params")
_USUAL = ("state", "param_groups")
#: A grad scaler sets these on a fused optimizer during its step.
SCALER_ATTRIBUTES = ("grad_scale", "found_inf")
#: Parameter -> its view of DDP's bucket, kept while its gradient must be None.
_bucket_views: Any = WeakTensorKeyDictionary()
_ZERO = "ZeroRedundancyOptimizer"
_partitioned: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()
_wrapped: WeakKeyDictionary[Optimizer, list[Tensor]] = WeakKeyDictionary()


class GroupSettings:
    """The learning rates and other settings of a ZeroRedundancyOptimizer, which schedulers write to.

    Its state is in its local optimizer, which is registered in its place and gets these at each step.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer

    def state_dict(self) -> dict[str, Any]:
        return {"groups": plain_groups(self._optimizer)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        put_back_groups(self._optimizer, state["groups"])


def with_local_optimizers(objects: dict[str, Any]) -> dict[str, Any]:
    """Replace each ZeroRedundancyOptimizer among the objects by its local optimizer and its settings."""
    found = dict(objects)
    for name, value in objects.items():
        if any(kind.__name__ == _ZERO for kind in type(value).__mro__) and not value._overlap_with_ddp:
            found |= {name: value.optim, f"{name}#settings": GroupSettings(value)}
    return found


def partitioned(optimizer: Optimizer) -> bool:
    """Return whether it is the local optimizer of a ZeroRedundancyOptimizer, so that each rank's differs."""
    if optimizer not in _partitioned:
        owners = instances("torch.distributed.optim.zero_redundancy_optimizer", _ZERO)
        _partitioned[optimizer] = any(getattr(owner, "optim", None) is optimizer for owner in owners)
    return _partitioned[optimizer]


def mark_wrapped(optimizer: Optimizer, parameters: list[Tensor]) -> None:
    """Note that an `Engine` steps it, on these parameters. Between steps its groups may be empty."""
    _wrapped[optimizer] = parameters


def is_wrapped(optimizer: Optimizer) -> bool:
    """Return whether its step is only a part of an `Engine`'s update."""
    return optimizer in _wrapped


def indexed(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters in the order of the optimizer's own state_dict numbering."""
    if is_wrapped(optimizer):
        return _wrapped[optimizer]
    return list(chain.from_iterable(map(_members, optimizer.param_groups)))


def zeroed(optimizer: Optimizer) -> list[int]:
    """Return the indices of parameters that keep a gradient, as after `zero_grad(set_to_none=False)`.

    The optimizer updates these even if a step does not use them, and skips the others.
    """
    return list(compress(count(), map(is_not, map(_grad, indexed(optimizer)), repeat(None))))


def keep_zeroed(optimizer: Optimizer, wanted: Collection[int]) -> None:
    """Give the `wanted` parameters, as listed by `zeroed`, a gradient, and the others None."""
    for index, parameter in enumerate(indexed(optimizer)):
        if index in wanted and parameter.grad is None:
            place = _bucket_views.pop(parameter, None)
            parameter.grad = torch.zeros_like(parameter) if place is None else place.zero_()
        elif index not in wanted and parameter.grad is not None:
            if parameter.grad._is_view():
                _bucket_views[parameter] = parameter.grad
            parameter.grad = None


def plain_groups(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return a copy of each group's settings."""
    return [
        {
            key: value.clone() if isinstance(value, Tensor) else value
            for key, value in group.items()
            if key not in ("params", "param_names")
        }
        for group in optimizer.param_groups
    ]


def put_back_groups(optimizer: Optimizer, groups: list[dict[str, Any]]) -> None:
    """Restore the settings from `plain_groups`."""
    for group, plain in zip(optimizer.param_groups, groups, strict=True):
        for key, value in plain.items():
            if isinstance(value, Tensor) and isinstance(group.get(key), Tensor):
                group[key].copy_(value)
            else:
                group[key] = value


def set_members(optimizer: Optimizer, members: list[list[Tensor]]) -> None:
    """Give it groups with these parameters. A new group has the default settings."""
    groups = optimizer.param_groups
    del groups[len(members) :]
    groups += [{"params": [], **optimizer.defaults} for _ in members[len(groups) :]]
    for group, parameters in zip(groups, members, strict=True):
        group["params"] = list(parameters)
    kept = set(map(id, indexed(optimizer)))
    for parameter in [key for key in optimizer.state if isinstance(key, Tensor) and id(key) not in kept]:
        del optimizer.state[parameter]


class SavedGroups:
    """An optimizer's groups at one moment: which there are, their parameters, and their settings."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer, self._settings = optimizer, plain_groups(optimizer)
        self._groups = [(group, list(group["params"])) for group in optimizer.param_groups]

    def put_back(self) -> None:
        self._optimizer.param_groups[:] = [group for group, _ in self._groups]
        for group, parameters in self._groups:
            group["params"][:] = parameters
        put_back_groups(self._optimizer, self._settings)


def kept_elsewhere(optimizer: Optimizer) -> str:
    """Return why an optimizer's state cannot be read from `optimizer.state`; "" if it can.

    Raises whatever the optimizer's own `state_dict` raises.
    """
    if getattr(optimizer, "_overlap_with_ddp", False):
        return f"{_ZERO} with overlap_with_ddp=True steps in a DDP hook and cannot move: switch that off"
    own = not has_stock_state_dict(optimizer) and not optimizer.state
    zero = any(kind.__name__ == _ZERO for kind in type(optimizer).__mro__)
    if not zero and not (own and optimizer.state_dict().get("state")):
        return ""
    return (
        f"{type(optimizer).__name__} keeps its per-parameter state in an unknown place (optimizer.state is"
        " empty), so it cannot be moved: register the inner optimizer; for sharded state use FSDP2"
    )


def extra_state(optimizer: Optimizer) -> dict[str, Any]:
    """Return the entries of an optimizer's `state_dict` other than state and groups."""
    if has_stock_state_dict(optimizer):
        return {}
    return {key: value for key, value in optimizer.state_dict().items() if key not in _USUAL}


def set_extra_state(optimizer: Optimizer, wanted: dict[str, Any]) -> None:
    """Load the result of `extra_state` into an optimizer. Its state and groups keep their identity."""
    tensors: list[Tensor] = []
    if pack(wanted, tensors) == pack(extra_state(optimizer), []) and not tensors:
        return
    held = {key: vars(optimizer)[key] for key in _USUAL if key in vars(optimizer)}
    optimizer.load_state_dict({**optimizer.state_dict(), **wanted})
    vars(optimizer).update(held)


def has_stock_state_dict(optimizer: Optimizer) -> bool:
    """Return whether its `state_dict` is torch's own, which holds only state and groups."""
    inherited = getattr(optimizer.state_dict, "__func__", None) is Optimizer.state_dict
    return inherited and not optimizer._optimizer_state_dict_post_hooks
