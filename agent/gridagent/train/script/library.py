"""Judge calls that the analysis does not follow: those into torch and other libraries."""

import collections
import datetime
import enum
import inspect
import io
import itertools
import pathlib
import re
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import nn

from gridagent.train.script.values import SCALARS, UNKNOWN, Marker
from gridagent.train.state.inventory import RankState

_WIDTH_MAX = 200
_PARTS_MAX = 2_000
_OUTPUT_PACKAGES = {
    *("logging", "_io", "csv", "_csv", "warnings", "tqdm", "rich", "loguru", "structlog", "matplotlib"),
    *("wandb", "tensorboard", "tensorboardX", "mlflow", "comet_ml", "neptune", "clearml", "aim", "trackio"),
}
_PURE_PACKAGES = {*sys.stdlib_module_names, "torch", "numpy", "einops", "pandas", "psutil", "yaml", "PIL"}
_OUTPUT = re.compile(
    r"print|log(_\w+)?|info|debug|warn(ing)?|error|write\w*|flush|dump|save(_\w+|fig)?|plot|track|report\w*"
    r"|add_(scalars?|text|images?|histogram|figure)|set_(description|postfix)\w*|refresh|close"
)
_COLLECTIVE = re.compile(
    r"all_(reduce|gather|to_all)\w*|barrier|broadcast(_object_list)?|reduce_scatter\w*|full_tensor"
    r"|redistribute|wait_for_everyone|gather_(for_metrics|object)|save_state"
)
_READS = re.compile(
    r"(named_)?(parameters|buffers|modules|children)|state_dict|items|keys|values|get(_\w+)?|is_\w+"
    r"|eval|train|no_sync|copy|unwrap_model|autocast|accumulate|compute"
)
_RANDOM = re.compile(r"rand(n|int|perm)?(_like)?|multinomial|bernoulli_?|normal_?|uniform_|dropout")
_SETTINGS = re.compile(r"(manual_)?seed(_all|_everything)?|set_(?!postfix|description)\w+|autocast")
_CHANGES = {
    *("append", "appendleft", "extend", "insert", "add", "update", "setdefault", "put"),
    *("pop", "popleft", "remove", "discard", "clear", "sort", "reverse"),
}
_PLAIN_TYPES = (torch.Tensor, str, float, dict, list, set, pathlib.Path, io.StringIO, datetime.datetime)
_PLAIN_METHODS = {"astype", "total_seconds", *(name for kind in _PLAIN_TYPES for name in dir(kind))}
#: The result of these shares memory with the receiver or an argument.
VIEWS = re.compile(
    r"(named_)?(parameters|buffers|modules|children)|state_dict|items|values|get|setdefault|detach|view"
    r"|list|tuple|reversed|sorted|getattr|unwrap_model|\w*[^_]_"
)


class Effect(enum.Enum):
    """What a call does with its receiver and arguments."""

    PURE = enum.auto()  #: it computes a result
    OUTPUT = enum.auto()
    CHANGES = enum.auto()  #: it may change its receiver, or else its first argument
    RANDOM = enum.auto()  #: it draws from a random state that is part of the rank
    FORWARD = enum.auto()  #: it runs a model that calls no collective
    COLLECTIVE = enum.auto()
    TRAINS = enum.auto()  #: it changes the rank's state
    BACKWARD = enum.auto()  #: both of the above
    UNCLEAR = enum.auto()


class Registered:
    """The objects that move with a rank, or that a framework's adapter takes care of."""

    def __init__(self, state: RankState, managed: Iterable[Any] = ()) -> None:
        self._state = state
        self.managed = {id(obj) for obj in managed}
        wrapped = (part for loader in state.loaders.values() for part in _parts(loader, 1))
        stock = [part for part in wrapped if isinstance(part, torch.utils.data.DataLoader)]
        self.loaders = {id(loader) for loader in (*state.loaders.values(), *stock)}
        self._wrappers: list[Any] = []
        self.ids: set[int] = set()
        self.refresh()
        parameters = (p for module in state.modules.values() for p in module.parameters())
        self._communicating: dict[int, bool] = {}
        self._matrices = {tuple(p.shape) for p in parameters if p.dim() > 1}

    def refresh(self) -> None:
        """Read the ids again: training replaces parts, and any new object may get a freed one's id."""
        state = self._state
        dicts = [tree for tree in state.trees.values() if isinstance(tree, dict)]
        self.ids = {*state._known, *self.managed, *map(id, (*state.replicas, *self._wrappers))}
        self.ids.update(id(part) for root in (*dicts, *state.loaders.values()) for part in _parts(root, 3))

    def __contains__(self, obj: Any) -> bool:
        kind = type(obj)
        wrapper = kind.__name__ in ("Accelerator", "AcceleratedOptimizer")
        if issubclass(kind, nn.Module) and id(obj) not in self.ids:  # such as torch.compile's
            wrapper = {id(parameter) in self.ids for parameter in obj.parameters()} == {True}
        if wrapper and id(obj) not in self.ids:
            self._wrappers.append(obj)
            self.ids.add(id(obj))
        return id(obj) in self.ids

    def communicates(self, module: nn.Module) -> bool:
        """Return whether the forward pass of a module may call a collective, also without gradients."""
        if id(module) not in self._communicating:
            self._communicating[id(module)] = _communicates(module)
        return self._communicating[id(module)]

    def held_by(self, obj: Any) -> bool:
        """Return whether an object refers to a registered one, as a scheduler does to its optimizer."""
        trained = (nn.Module, nn.Parameter, torch.optim.Optimizer)
        return any(issubclass(type(part), trained) and part in self for part in _parts(obj, 3))

    def copied_in(self, obj: Any) -> bool:
        """Return whether an object holds weights of its own in the model's shapes, as an EMA does."""
        inside = obj.parameters() if issubclass(type(obj), nn.Module) else _parts(obj, 2)
        tensors = (part for part in inside if issubclass(type(part), torch.Tensor) and part not in self)
        return sum(tuple(tensor.shape) in self._matrices for tensor in tensors) > 0


def _parts(obj: Any, depth: int) -> Iterator[Any]:
    """Return the mutable objects that `obj` refers to, without reading all of a data set."""
    return itertools.islice(_all_parts(obj, depth), _PARTS_MAX)


def _all_parts(obj: Any, depth: int) -> Iterator[Any]:
    kind = type(obj)
    if issubclass(kind, dict):
        inside: Iterable[Any] = dict.values(obj)
    elif kind in (list, tuple, collections.deque):
        inside = obj
    elif issubclass(kind, torch.Tensor | nn.Module) or inspect.ismodule(obj) or inspect.isclass(obj):
        return
    else:
        inside = vars(obj).values() if kind.__dictoffset__ else ()
    for part in list(itertools.islice(inside, _WIDTH_MAX)):
        if not issubclass(type(part), SCALARS):
            yield from () if type(part) is tuple else (part,)
            if depth > 1 and not issubclass(type(part), torch.utils.data.Dataset):
                yield from _all_parts(part, depth - 1)


def _communicates(module: nn.Module) -> bool:
    for inner in module.modules():
        if isinstance(inner, nn.parallel.DistributedDataParallel) and inner.broadcast_buffers:
            if next(inner.buffers(), None) is not None:
                return True
        elif isinstance(inner, nn.SyncBatchNorm) or "FullySharded" in type(inner).__name__:
            return True
    return any(hasattr(parameter, "_local_tensor") for parameter in module.parameters())


def module_of(function: Any, receiver: Any) -> str:
    """Return the name of the module that defines a function, or the class of a method's receiver."""
    if receiver is not UNKNOWN and not isinstance(receiver, Marker):
        return str(type(receiver).__module__)
    if function is UNKNOWN:
        return ""
    if inspect.isroutine(function) or inspect.isclass(function):
        owner = getattr(function, "__self__", None)  # `random.random` is a method of a hidden object
        return str(getattr(function, "__module__", None) or type(owner).__module__)
    return str(type(function).__module__)


def function_effect(module: str, name: str, *, given_state: bool) -> Effect:
    """Judge a call of a function. `given_state`: an argument is part of a registered object."""
    package = module.partition(".")[0]
    if name == "backward":
        return Effect.BACKWARD
    if module.startswith("torch.distributed") and not re.match(r"is_|[A-Z]|get_(?!\w*state_dict)", name):
        return Effect.COLLECTIVE
    if _COLLECTIVE.fullmatch(name):
        return Effect.COLLECTIVE
    if package in _OUTPUT_PACKAGES or (_OUTPUT.fullmatch(name) and not re.match(r"log(_softmax)?$", name)):
        return Effect.OUTPUT
    if _SETTINGS.fullmatch(name):
        return Effect.TRAINS
    draws = package in ("random", "_random") or module.startswith("numpy.random") or _RANDOM.fullmatch(name)
    if draws and not name[:1].isupper() and name != "default_rng":
        return Effect.RANDOM
    if name.endswith("_") or name == "setattr":
        return Effect.CHANGES
    return Effect.PURE if package in _PURE_PACKAGES or (module and not given_state) else Effect.UNCLEAR


def method_effect(
    receiver: Any, name: str, registered: Registered, *, is_state: bool, given_state: bool
) -> Effect:
    """Judge a call of a method. `is_state`: the receiver is part of a registered object."""
    module = module_of(UNKNOWN, receiver)
    package = module.partition(".")[0]
    if name == "backward" or (id(receiver) in registered.managed and name in ("train", "fit")):
        return Effect.BACKWARD
    synchronised = name in ("gather", "reduce", "compute") and package in ("accelerate", "torchmetrics")
    if _COLLECTIVE.fullmatch(name) or synchronised:
        return Effect.COLLECTIVE
    if name in ("__call__", "forward", "generate") and issubclass(type(receiver), nn.Module):
        return (
            Effect.COLLECTIVE
            if registered.communicates(receiver)
            else Effect.FORWARD
            if is_state
            else Effect.PURE
        )
    if receiver is None or package in _OUTPUT_PACKAGES or module.startswith("torch.profiler"):
        return Effect.OUTPUT
    if _OUTPUT.fullmatch(name):
        return Effect.OUTPUT
    if _READS.fullmatch(name):  # a mode may be set for an evaluation, or for good
        return Effect.UNCLEAR if is_state and name in ("eval", "train") else Effect.PURE
    if not module or issubclass(type(receiver), (torch.Tensor, *SCALARS, dict, list, tuple, set)):
        if (name in _CHANGES and not issubclass(type(receiver), torch.Tensor)) or name.endswith("_"):
            return Effect.CHANGES
        return Effect.PURE if name in _PLAIN_METHODS else Effect.TRAINS if is_state else Effect.UNCLEAR
    if is_state or (name in ("step", "unscale_") and given_state) or registered.held_by(receiver):
        return Effect.TRAINS
    return (
        Effect.UNCLEAR
        if given_state and package not in _PURE_PACKAGES and name != "update"
        else Effect.CHANGES
    )
