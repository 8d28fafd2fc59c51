"""Load what checkpoints and snapshots of 0.1.0 hold in place of the entry `session.variables`."""

import random
import sys
from collections import deque
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from gridagent.train.state.modules import unwrap
from gridagent.train.state.packing import PackError, pack, put_back


def set_attributes(owner: nn.Module | torch.optim.Optimizer, changed: Mapping[str, Any]) -> None:
    """Load an entry `NAME#attributes`: plain values by "path.name"."""
    parts: dict[str, Any] = {"": owner}
    if isinstance(owner, nn.Module):
        parts = {
            "(ddp)": owner,
            **dict(unwrap(owner).named_modules()),
            **dict(unwrap(owner).named_parameters()),
        }
    for where, value in changed.items():
        path, _, key = where.rpartition(".")
        if isinstance(parts[path], Tensor):
            parts[path].requires_grad_(value)
        else:
            vars(parts[path])[key] = value


def set_objects(objects: Mapping[str, Any], changed: Mapping[str, Mapping[str, Any]]) -> None:
    """Load the changed attributes of a framework's objects, by their names there."""
    for name, attributes in changed.items():
        for key, value in attributes.items():
            vars(objects[name])[key] = _loaded(vars(objects[name]).get(key), value)


def set_globals(objects: Mapping[str, Any], changed: Mapping[str, Mapping[str, Any]]) -> None:
    """Load the entry `globals`. `objects` are those of the script's variables, and the data module."""
    for scope, variables in changed.items():
        for key, value in variables.items():
            owner, attribute = _place(objects, scope, key)
            setattr(owner, attribute, _loaded(getattr(owner, attribute, None), value))


def set_generator(objects: Mapping[str, Any], name: str, state: Tensor) -> None:
    """Load an entry `rng/SCOPE.VARIABLE`."""
    scope, _, key = name.rpartition(".")
    if scope.startswith(("class ", "closure ")) or scope in sys.modules:
        getattr(*_place(objects, scope, key)).set_state(state)


def _place(objects: Mapping[str, Any], scope: str, key: str) -> tuple[Any, str]:
    kind, _, name = scope.partition(" ")
    if kind not in ("class", "closure"):
        return objects[scope] if scope == "datamodule" else sys.modules[scope], key
    found = [
        o for o in objects.values() if callable(o) and getattr(o, "__qualname__", "") == name.rstrip("'")
    ]
    owner = found[name.count("'")]
    if kind == "class":
        return owner, key
    return owner.__closure__[owner.__code__.co_freevars.index(key)], "cell_contents"


def _loaded(own: Any, value: Any) -> Any:
    """Return an attribute's new value: the same object, where the script may hold it too."""
    if isinstance(own, torch.Generator):
        own.set_state(value)
    elif isinstance(own, random.Random):
        own.setstate(value)
    elif isinstance(own, deque | set):
        own.clear()
        (own.extend if isinstance(own, deque) else own.update)(value)
    elif hasattr(type(own), "bit_generator"):
        own.bit_generator.state = value
    elif hasattr(type(own), "load_state_dict"):
        own.load_state_dict(value)
    elif isinstance(value, dict) and hasattr(own, "__dict__") and not isinstance(own, dict | Tensor):
        vars(own).update(value)
    else:
        tensors: list[Tensor] = []
        try:
            put_back(pack({"": value}, tensors), tensors, holder := {"": own}, "", fill=False)
        except PackError:  # a container class that this process has no object of yet
            return value
        return holder[""]
    return own
