"""Track plain attributes of modules and optimizers: `training`, a dropout's `p`, a counter, `requires_grad`.

They affect what a step computes, so those that training has changed are part of a rank's state. A value that
is unchanged since its owner was registered is not transferred: it may be specific to the node (a device
index, a folder), and a new process sets its own. Values of other types are never transferred, but a change
to one is reported.
"""

import sys
from collections.abc import Iterator, Set
from functools import cache
from typing import Any

import torch
from torch import nn

from gridagent.train.state.change_detection import ValueDigest, digest_value

#: A module flag that scripts toggle freely. It is not specific to a node, so it is always transferred.
_TRAINING = "training"
_GRAD = ".requires_grad"
_PLAIN = (bool, int, float, str, type(None))
_MODULE_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
_OPTIMIZER_HOOKS = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")
#: Path under which a DistributedDataParallel's own attributes are listed.
_WRAPPER = "(ddp)"
#: torch's private attributes of every module.
_MODULE_INTERNALS = frozenset(name for name in dir(nn.Module()) if name.startswith("_"))
#: Prefix of the attributes that torch.compile sets on parameters.
_DYNAMO_PREFIX = "_dynamo"
_LIBRARY_PACKAGES = {"torch", *sys.stdlib_module_names}
_CHANGED = (
    "changed after the Session was created, and the change does not move with the rank: make the change"
    " earlier, or keep the value in a registered object"
)
_TOO_LARGE = (
    "is too large to check for changes, and does not move with the rank: if training changes it, keep it in"
    " a registered object"
)


class _Absent:
    """Marks a missing attribute."""


_ABSENT = _Absent()


def unwrap(module: nn.Module) -> nn.Module:
    """Return the user's module inside DistributedDataParallel."""
    if isinstance(module, nn.parallel.DistributedDataParallel):
        inner: nn.Module = module.module
        return inner
    return module


class Attributes:
    """The plain values of a registered optimizer, or of a module and its submodules, by "path.name".

    `known`: ids of the registered objects and their parts, which are transferred separately.
    """

    def __init__(self, owner: nn.Module | torch.optim.Optimizer, known: Set[int] = frozenset()) -> None:
        self._owner, self._known = owner, known
        self._owners = dict(self._parts())
        self._modules = {path: vars(part) for path, part in self._owners.items()}
        #: Modules that declare their state themselves, through `get_extra_state`.
        self._extra_state_paths = {
            path
            for path, part in self._owners.items()
            if isinstance(part, nn.Module) and has_extra_state(part)
        }
        self._classes = {path: _classes(part) for path, part in self._owners.items()}
        self._places: dict[str, tuple[dict[str, Any], str]] = {}
        self._shapes: list[tuple[int, str]] = []
        self._track_new()
        self._first = {where: place[key] for where, (place, key) in self._places.items()}
        named = unwrap(owner).named_parameters() if isinstance(owner, nn.Module) else ()
        self._named = dict(named)
        self._parameters = {f"{name}{_GRAD}": param for name, param in self._named.items()}
        self._trained = [parameter.requires_grad for parameter in self._parameters.values()]
        self._baseline = {where: self._comparable(value) for where, value in self._values()}
        self._hooked = dict(self._hooks())

    def _parts(self) -> Iterator[tuple[str, Any]]:
        """Yield (path, object) for everything whose attributes are tracked."""
        if not isinstance(self._owner, nn.Module):
            yield "", self._owner
            return
        if unwrap(self._owner) is not self._owner:
            yield _WRAPPER, self._owner
        yield from unwrap(self._owner).named_modules()

    def _is_tracked(self, path: str, key: str) -> bool:
        """Return whether an attribute is the script's rather than internal to torch."""
        if isinstance(self._owner, nn.Module):
            if (path in self._extra_state_paths and key != _TRAINING) or derived(self._owners[path], key):
                return False
            return not key.startswith("_") or (bool(self._classes[path]) and key not in _MODULE_INTERNALS)
        return key not in _optimizer_internals() and (not key.startswith("_") or bool(self._classes[path]))

    def _values(self) -> Iterator[tuple[str, Any]]:
        """Yield the attributes that training might change: of modules, script classes and parameters."""
        for path, place in self._modules.items():
            for key, value in place.items():
                if self._is_tracked(path, key):
                    yield f"{path}.{key}", value
        for kind in {kind: None for kinds in self._classes.values() for kind in kinds}:
            for key, value in vars(kind).items():
                if not key.startswith("__"):
                    yield f"class {kind.__qualname__}.{key}", value
        for name, parameter in self._named.items():
            for key, value in vars(parameter).items():
                if key.startswith(_DYNAMO_PREFIX):
                    continue
                yield f"parameter {name}.{key}", value
        if isinstance(self._owner, torch.optim.Optimizer):
            groups = {id(parameter) for group in self._owner.param_groups for parameter in group["params"]}
            others = [key for key in self._owner.state if not isinstance(key, str) and id(key) not in groups]
            yield "state of parameters in no group", len(others)

    def _comparable(self, value: Any) -> Any:
        return value if type(value) in _PLAIN else digest_value(value, self._known)

    def _hooks(self) -> Iterator[tuple[str, list[Any]]]:
        """Yield each part's hooks, but not those of parameters: torch has some there in an aborted step."""
        kinds = _MODULE_HOOKS if isinstance(self._owner, nn.Module) else _OPTIMIZER_HOOKS
        for path, place in self._modules.items():
            hooks = [hook for kind in kinds for hook in (place.get(kind) or {}).values()]
            yield f"{path}'s hooks" if path else "hooks", [hook for hook in hooks if not _ours(hook)]
        if isinstance(self._owner, nn.parallel.DistributedDataParallel):
            yield "communication hooks", [hook for hook, _ in self._owner._comm_hooks]

    def untransferred_changes(self) -> dict[str, str]:
        """Return path -> warning for untransferred values that changed or are too large to compare."""
        parts = {path: vars(part) for path, part in self._parts()}
        replaced = sorted(
            path for path in parts.keys() | self._modules.keys()
            if parts.get(path) is not self._modules.get(path)
        )  # fmt: skip
        moved, now = self.now(), dict(self._values())
        found = dict.fromkeys(replaced, _CHANGED)
        for where in {**self._baseline, **now}:
            if where not in moved:
                first, value = self._baseline.get(where, _ABSENT), now.get(where, _ABSENT)
                found[where.lstrip(".")] = self._verdict(first, value)
        for where, hooks in self._hooks():
            if not _identical(self._hooked[where], hooks):
                found[where] = _CHANGED
        return {where: why for where, why in found.items() if why}

    def _verdict(self, first: Any, value: Any) -> str:
        now = self._comparable(value)
        if not isinstance(first, ValueDigest) or not isinstance(now, ValueDigest):
            return "" if _same(first, now) else _CHANGED
        return _CHANGED if not first.same(now) else "" if now.whole else _TOO_LARGE

    def _track_new(self) -> None:
        """Start tracking newly added attributes."""
        self._shapes = self._shape()
        for path, place in self._modules.items():
            for key, value in place.items():
                if _moves(value) and self._is_tracked(path, key):
                    self._places.setdefault(f"{path}.{key}", (place, key))

    def _shape(self) -> list[tuple[int, str]]:
        """Return each module's attribute count and newest key, which change when one is added."""
        return [(len(place), next(reversed(place), "")) for place in self._modules.values()]

    def read(self) -> list[Any]:
        """Return all current values, for `put_back` and `changed`."""
        if self._shapes != self._shape():
            self._track_new()
        trained = [parameter.requires_grad for parameter in self._parameters.values()]
        return [*trained, *(place.get(key, _ABSENT) for place, key in self._places.values())]

    def first(self) -> Iterator[tuple[str, float]]:
        """Yield the floats and bools on objects of non-torch classes, as they were at registration."""
        for where, value in self._first.items():
            path = where.rpartition(".")[0]
            if (
                self._classes[path]
                and isinstance(value, float | bool)
                and not where.endswith(f".{_TRAINING}")
            ):
                yield f".{where.lstrip('.')}", value

    def put_back(self, values: list[Any]) -> None:
        """Restore the values from `read`, and remove attributes added since."""
        self._track_new()
        count = len(self._parameters)
        for parameter, trained in zip(self._parameters.values(), values[:count], strict=True):
            _set_requires_grad(parameter, trained)
        for where, (place, key) in list(self._places.items())[len(values) - count :]:
            if where not in self._baseline:
                place.pop(key, None)
        for (place, key), value in zip(self._places.values(), values[count:], strict=False):
            _set(place, key, value)

    def changed(self, values: list[Any]) -> dict[str, Any]:
        """Return those of the `values` from `read` that training has changed, and every `training` flag."""
        count = len(self._parameters)
        trained = zip(self._parameters, values[:count], self._trained, strict=True)
        found = {where: value for where, value, first in trained if value is not first}
        for (where, (_, key)), value in zip(self._places.items(), values[count:], strict=False):
            first = self._first.get(where, _ABSENT)
            moves = key == _TRAINING or (value is not first and not _same(value, first))
            if moves and _moves(value):
                found[where] = value
        return dict(sorted(found.items()))

    def now(self) -> dict[str, Any]:
        """Return the values that training has changed so far."""
        return self.changed(self.read())

    def put(self, changed: dict[str, Any]) -> None:
        """Restore the values to when `changed` was read. Raises `KeyError` for an unknown module."""
        self._track_new()
        for where, (place, key) in self._places.items():
            if where not in changed and (where in self._first or where not in self._baseline):
                _set(place, key, self._first.get(where, _ABSENT))
        for (where, parameter), first in zip(self._parameters.items(), self._trained, strict=True):
            _set_requires_grad(parameter, changed.get(where, first))
        for where, value in changed.items():
            if where not in self._parameters:
                path, _, key = where.rpartition(".")
                self._modules[path][key] = value


@cache
def _optimizer_internals() -> frozenset[str]:
    """Return the attributes that torch, schedulers and scalers set on an optimizer.

    Lazy, because creating an optimizer imports much of torch.
    """
    own = vars(torch.optim.SGD([torch.zeros(1)])).keys() - {"defaults"}
    return frozenset(own | {"step", "_opt_called", "grad_scale", "found_inf"})


def _classes(owner: Any) -> list[type]:
    """Return the object's classes that come from neither torch nor the standard library."""
    return [
        kind for kind in type(owner).__mro__ if kind.__module__.partition(".")[0] not in _LIBRARY_PACKAGES
    ]


def _moves(value: Any) -> bool:
    """Return whether values of this type are transferred."""
    if type(value) in _PLAIN:
        return True
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, numpy.number | numpy.bool_)


def _ours(hook: Any) -> bool:
    """Return whether gridagent installed the hook."""
    return str(getattr(hook, "__module__", "")).startswith("gridagent.")


def _identical(left: list[Any], right: list[Any]) -> bool:
    return len(left) == len(right) and all(a is b for a, b in zip(left, right, strict=True))


def _set_requires_grad(parameter: nn.Parameter, trained: bool) -> None:
    if parameter.requires_grad is not trained:
        parameter.requires_grad_(trained)


def derived(module: nn.Module, key: str) -> bool:
    """Return whether a library recomputes this attribute from state that moves.

    weight_norm, spectral_norm and prune store such a tensor under the original parameter's name.
    """
    if key == "_kernels_mode":  # a pretrained model of transformers sets it in train() and eval()
        return True
    names = module._parameters
    return f"{key}_orig" in names or (f"{key}_g" in names and f"{key}_v" in names)


def has_extra_state(module: nn.Module) -> bool:
    """Return whether a module overrides `get_extra_state`."""
    return type(module).get_extra_state is not nn.Module.get_extra_state


def _set(place: dict[str, Any], key: str, value: Any) -> None:
    if value is _ABSENT:
        place.pop(key, None)
    else:
        place[key] = value


def _same(left: Any, right: Any) -> bool:
    if type(left) is not type(right):
        return False
    return bool(left == right) or bool(left != left and right != right)  # NaN counts as unchanged
