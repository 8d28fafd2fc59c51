"""Save and restore the small part of a rank's state, around code whose effects must not last.

That part is the random states, the buffers, the script's variables, and the plain values of the registered
objects and of the optimizers' groups. Parameters, moments and other large tensors are not saved.
"""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from gridagent.train.common import device
from gridagent.train.rank.inventory import (
    RankState,
    StateError,
    load_object,
)
from gridagent.train.rank.saved_objects import (
    SMALL_BYTES,
    SavedObject,
    save_trees,
)
from gridagent.train.state.modules import load_extra_state, unwrap, with_extra_state
from gridagent.train.state.optimizers import SCALER_ATTRIBUTES, SavedGroups
from gridagent.train.state.packing import PackError, unpack
from gridagent.train.state.rng import Rng
from gridagent.train.state.tensors import parts

_RESIZED = "a buffer has changed its size"


def _readable_parts(buffer: Tensor) -> Mapping[str, Tensor | None]:
    """Return the `parts`; None for a buffer that cannot be read, whose error is raised at each try."""
    try:
        return parts(buffer)
    except StateError:
        return {"": None}


@dataclass(frozen=True, slots=True)
class BufferCopy:
    """The values of all buffers at one moment."""

    flats: list[Tensor]  #: small buffers, concatenated into one tensor per dtype and device
    large: list[Tensor]


class Buffers:
    """Copies and restores the buffers of the registered modules, and lists their extra state."""

    def __init__(self, state: RankState) -> None:
        self.names: list[str] = []
        self.extra: list[tuple[str, nn.Module]] = []
        self._places: list[tuple[dict[str, Tensor | None], str, str]] = []
        self._small: dict[tuple[torch.dtype, torch.device], list[int]] = {}
        self._large: list[int] = []
        for name, wrapped in state.modules.items():
            module = unwrap(wrapped)
            self.extra += [(f"{name}/{path}#extra", child) for path, child in with_extra_state(module)]
            for path, buffer in module.named_buffers():
                owner, _, key = path.rpartition(".")
                for suffix, part in _readable_parts(buffer).items():
                    index = len(self.names)
                    self.names.append(f"{name}/{path}{suffix}")
                    self._places.append((module.get_submodule(owner)._buffers, key, suffix))
                    if part is not None and part.nbytes <= SMALL_BYTES:
                        self._small.setdefault((part.dtype, part.device), []).append(index)
                    else:
                        self._large.append(index)

    def live(self, index: int) -> Tensor:
        """Return the current buffer or its part. The script may have replaced it by another tensor."""
        place, key, suffix = self._places[index]
        buffer = place.get(key)
        if buffer is None or (part := parts(buffer).get(suffix)) is None:
            raise StateError(f"{self.names[index]} is no longer a buffer")
        return part

    def copy(self) -> BufferCopy:
        """Copy the current values."""
        flats = [
            device.prefetched(torch.cat([self.live(index).reshape(-1) for index in indices]))
            for indices in self._small.values()
        ]
        return BufferCopy(flats, [self.live(index).clone() for index in self._large])

    def put_back(self, copy: BufferCopy) -> None:
        """Restore every buffer from `copy`, unless one has changed its size."""
        if not self.fits(copy):
            return
        with torch.no_grad():
            for index, value in self.parts(copy):
                buffer = self.live(index)
                if not torch.equal(buffer, value.to(buffer.device)):
                    buffer.copy_(value)

    def fits(self, copy: BufferCopy) -> bool:
        """Return whether the buffers have the sizes that they had in `copy`. A cache may have grown."""
        small = [sum(self.live(index).numel() for index in indices) for indices in self._small.values()]
        large = [self.live(index).shape for index in self._large]
        return (small, large) == ([flat.numel() for flat in copy.flats], [one.shape for one in copy.large])

    def parts(self, copy: BufferCopy) -> Iterator[tuple[int, Tensor]]:
        """Yield (index, value) for every buffer in a copy. Raises `StateError` unless it `fits`."""
        if not self.fits(copy):
            raise StateError(_RESIZED)
        for indices, flat in zip(self._small.values(), copy.flats, strict=True):
            yield from self._parts(indices, flat)
        yield from zip(self._large, copy.large, strict=True)

    def _parts(self, indices: list[int], flat: Tensor) -> Iterator[tuple[int, Tensor]]:
        offset = 0
        for index in indices:
            like = self.live(index)
            yield index, flat[offset : offset + like.numel()].view(like.shape)
            offset += like.numel()


class SmallState:
    """A rank's small state at the moment of this object's creation."""

    def __init__(self, state: RankState) -> None:
        self._state = state
        self._rng = Rng.read(state.generators)
        self._gradients = GradientReset(state)
        self._gradients.note_step_start()
        self.variables = state.variables.capture()
        self._buffers = Buffers(state)
        self._groups = [SavedGroups(optimizer) for optimizer in state.optimizers.values()]
        self._is_saved = False
        with contextlib.suppress(Exception):  # from a registered object's own code; reported elsewhere
            self._copy = self._buffers.copy()
            self._extra = [
                SavedObject.capture(name, module.get_extra_state()) for name, module in self._buffers.extra
            ]
            self._trees = save_trees(state)
            self._is_saved = True

    def restore(self, *, variables: bool = True) -> None:
        """Go back to that moment, unless the state could not be read then."""
        if not self._is_saved:
            return
        state = self._state
        self._gradients.reset()
        now = save_trees(state)
        for name, kept in self._trees.items():
            if not kept.same(now[name]):
                _put_back_tree(name, state.trees[name], kept)
        for groups in self._groups:
            groups.put_back()
        if variables:
            state.variables.restore(self.variables)
        self._buffers.put_back(self._copy)
        for (_, module), kept in zip(self._buffers.extra, self._extra, strict=True):
            load_extra_state(module, unpack(kept.packed, kept.values()))
        self._rng.put_back()


class GradientReset:
    """Drops the gradients of an unfinished step. A script may keep zeros between its steps, or None."""

    def __init__(self, state: RankState) -> None:
        self._state = state
        self._with_gradient: set[int] = set()  #: the ids of the parameters that have one as a step begins

    def note_step_start(self) -> None:
        """Note which parameters have a gradient now."""
        self._with_gradient = {id(one) for one in _parameters(self._state) if one.grad is not None}

    def reset(self) -> None:
        """Make the gradients, and what a scaler knows of them, as they are when a step begins."""
        state = self._state
        for engine in state.engines:
            engine.drop_gradients()
        for optimizer in state.optimizers.values():
            for key in SCALER_ATTRIBUTES:
                vars(optimizer).pop(key, None)
        for scaler in state.trees.values():
            if isinstance(scaler, torch.amp.GradScaler):
                getattr(scaler, "_per_optimizer_states", {}).clear()  # a disabled one has none
        for parameter in _parameters(state):
            if id(parameter) not in self._with_gradient:
                parameter.grad = None
            elif parameter.grad is not None:
                _clear(parameter.grad)


def _parameters(state: RankState) -> list[Tensor]:
    """Return the distinct parameters of the registered modules and optimizers."""
    found: dict[int, Tensor] = {}
    for module in state.modules.values():
        found |= {id(parameter): parameter for parameter in module.parameters()}
    for optimizer in state.optimizers.values():
        for group in optimizer.param_groups:
            found |= {id(parameter): parameter for parameter in group["params"]}
    return list(found.values())


def _clear(gradient: Tensor) -> None:
    """Zero a gradient as `Optimizer.zero_grad(set_to_none=False)` does.

    A view of DDP's bucket cannot be detached.
    """
    if gradient.grad_fn is not None:
        gradient.detach_()
    else:
        gradient.requires_grad_(False)
    gradient.zero_()


def _put_back_tree(name: str, tree: Any, kept: SavedObject) -> None:
    with torch.no_grad():
        for live, copy in zip(kept.tensors, kept.copies, strict=True):
            if copy is not None and not torch.equal(live, copy):
                live.copy_(copy)
    with contextlib.suppress(PackError):  # the variables have it too
        load_object(name, tree, kept.packed, kept.tensors, fill=False)
