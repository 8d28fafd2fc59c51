"""Name the trained weights that a plain loop's own resume has left as the script built them."""

from __future__ import annotations

import contextlib
import gc
import os
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gridagent.inject.fingerprints import checksums
from gridagent.inject.fingerprints.fingerprint import WEIGHTS, Difference
from gridagent.inject.patching import standing_in
from gridagent.inject.report import say, tell_runner


class OwnResume:
    """Create it just before the script first reads one of the job's checkpoints. No method raises.

    A weight is lost if no `load_state_dict` has set it, nothing else has changed it, and it gets a gradient.

    Args:
        path: That file.
        has_resumed: Returns whether the script has read a save, and not only weights to begin with.
    """

    def __init__(self, path: str, has_resumed: Callable[[], bool]) -> None:
        self._has_resumed = has_resumed
        self._paths = [path]
        #: By a parameter's id: the parameter, and the checksum with which it was built.
        self._unloaded: dict[int, tuple[Callable[[], Any], str]] = {}
        self._loaded: set[int] = set()
        self._has_loaded = False
        self._judged: set[int] = set()  #: the ids of optimizers
        self._watching = contextlib.ExitStack()
        with contextlib.suppress(Exception):
            self._note_unloaded(_instances_of(torch.nn.Parameter))
            # In `model.load_state_dict(torch.load(path))`, the public method has been looked up already.
            self._watching.enter_context(standing_in(torch.nn.Module, "_load_from_state_dict", self._load))
            register_optimizer_step_pre_hook(self._before_step)  # it stays, since it cannot remove itself

    def will_read(self, path: str) -> None:
        """Note a further file of the job's checkpoints."""
        if path not in self._paths:
            self._paths.append(path)

    def end_start_up(self) -> None:
        """Stop watching for loads."""
        self._watching.close()

    def _note_unloaded(self, parameters: list[Any]) -> None:
        new = {id(one): one for one in parameters if one.requires_grad}
        for address in new.keys() - self._unloaded.keys() - self._loaded:
            self._unloaded[address] = weakref.ref(new[address]), _checksum(new[address])

    def _load(
        self, real: Callable[..., Any], module: Any, state_dict: Any, prefix: str, *args: Any, **kwargs: Any
    ) -> None:
        real(module, state_dict, prefix, *args, **kwargs)
        with contextlib.suppress(Exception):
            self._has_loaded = True
            own = dict(module.named_parameters(recurse=False))
            self._loaded.update(id(one) for name, one in own.items() if prefix + name in state_dict)
            if len(self._paths) == 1:  # or else the module may have been built from another of the files
                self._note_unloaded(list(own.values()))

    def _before_step(self, optimizer: Any, *_: object) -> None:
        if torch.compiler.is_compiling() or not self._has_loaded or id(optimizer) in self._judged:
            return
        self._judged.add(id(optimizer))
        with contextlib.suppress(Exception):
            if (lost := set(self._lost_in(optimizer))) and self._has_resumed():
                names = Difference(WEIGHTS, _names_of(lost)).listed
                path = os.path.relpath(self._paths[-1])
                text = f"resume from {path} has not restored these weights: {names}"
                say(f"WARNING: THE SCRIPT'S OWN {text}")
                tell_runner(doubts=[f"the script's own {text}"])

    def _lost_in(self, optimizer: Any) -> Iterator[int]:
        """Yield the ids of the optimizer's lost weights. Call it before its first update."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                reference, built = self._unloaded.pop(id(parameter), (lambda: None, ""))
                is_unloaded = reference() is parameter and id(parameter) not in self._loaded
                if is_unloaded and parameter.grad is not None and _checksum(parameter) == built:
                    yield id(parameter)


def _checksum(parameter: Any) -> str:
    return checksums.of_tensors({"": parameter})[""]


def _instances_of(kind: type) -> list[Any]:
    return [one for one in gc.get_objects() if issubclass(type(one), kind)]


def _names_of(addresses: set[int]) -> list[str]:
    """Name each parameter by its path in the outermost module that has it."""
    modules = _instances_of(torch.nn.Module)
    inner = {id(child) for module in modules for child in vars(module).get("_modules", {}).values()}
    names = {
        id(parameter): f"{type(module).__name__}.{name}"
        for module in modules
        if id(module) not in inner and "_parameters" in vars(module)
        for name, parameter in module.named_parameters()
        if id(parameter) in addresses
    }
    return sorted(names.values()) + ["a parameter outside of any module"] * len(addresses - names.keys())
