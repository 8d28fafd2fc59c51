"""Save what a step changes before the optimizer runs, and restore it if the step is aborted.

Saved at the start of the step's window: random states, buffers, the script's variables, and plain values of
the registered objects and of the optimizers' groups. Parameters, optimizer state and large tensors of other
objects are not saved: nothing may change them before the vote, and `rewind` refuses if something did.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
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
    are_equal,
    save_trees,
    version_mark,
)
from gridagent.train.state.fingerprint import checksum_of_all
from gridagent.train.state.modules import load_extra_state, unwrap, with_extra_state
from gridagent.train.state.optimizers import SCALER_ATTRIBUTES, SavedGroups
from gridagent.train.state.packing import PackError, unpack
from gridagent.train.state.rng import Rng
from gridagent.train.state.tensors import is_wrapper, parts, shard_of
from gridagent.train.variables.baseline import Snapshot

_RESIZED = "a buffer has changed its size"
_version = attrgetter("_version")


def _wrapper_marks(wrappers: Iterable[Tensor]) -> list[int]:
    """A write to a part leaves the wrapper's own version as it is."""
    return [part._version for wrapper in wrappers for part in parts(wrapper).values()]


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
    """Copies, compares and restores the buffers of the registered modules, and lists their extra state.

    Buffers are compared by content, because batch norm and writes through `.data` change them without bumping
    their version.
    """

    def __init__(self, state: RankState) -> None:
        self.names: list[str] = []
        self.extra: list[tuple[str, nn.Module]] = []
        self._places: list[tuple[dict[str, Tensor | None], str, str]] = []
        self._small: dict[tuple[torch.dtype, torch.device], list[int]] = {}
        self._large: list[int] = []
        self._clones: dict[int, Tensor] = {}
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
        return BufferCopy(flats, [self._clone(index) for index in self._large])

    def _clone(self, index: int) -> Tensor:
        buffer = self.live(index)
        known = self._clones.get(index)
        if known is None or not are_equal(known, buffer):
            known = self._clones[index] = buffer.clone()
        return known

    @property
    def large_bytes(self) -> int:
        """Total size of the large buffers, which are compared each time instead of copied."""
        return sum(self.live(index).numel() * self.live(index).element_size() for index in self._large)

    def put_back(self, copy: BufferCopy) -> None:
        """Restore every buffer from `copy`, unless one has changed its size: then the job must go back."""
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

    def replaced(self, copy: BufferCopy, values: dict[int, Tensor]) -> BufferCopy:
        """Return `copy` with the given buffers' values replaced."""
        if not values:
            return copy
        merged = {**dict(self.parts(copy)), **values}
        flats = [
            torch.cat([merged[index].reshape(-1).cpu() for index in indices])
            for indices in self._small.values()
        ]
        return BufferCopy(flats, [merged[index] for index in self._large])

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

    def changed(self, first: BufferCopy, second: BufferCopy, known: set[int]) -> set[int]:
        """Return the buffers that differ, except `known`. Large ones that share a clone are not compared."""
        found: set[int] = set()
        for indices, before, after in zip(self._small.values(), first.flats, second.flats, strict=True):
            # A peer's copy is on the host. Each comparison on a device would wait for it.
            if known.issuperset(indices):
                continue
            if not before.numel() == after.numel() == sum(self.live(index).numel() for index in indices):
                found.update(indices)
            elif not torch.equal(old := device.on_host(before), new := device.on_host(after)):
                parts = zip(self._parts(indices, old), self._parts(indices, new), strict=True)
                found |= {index for (index, a), (_, b) in parts if not torch.equal(a, b)}
        for index, before, after in zip(self._large, first.large, second.large, strict=True):
            if (
                before is not after
                and index not in known
                and not torch.equal(before, after.to(before.device))
            ):
                found.add(index)
        return found - known

    def describe(self) -> list[str]:
        """Return a line per buffer; two ranks with equal lines have compatible copies."""
        return [
            f"{name} {self.live(i).dtype} {tuple(self.live(i).shape)}" for i, name in enumerate(self.names)
        ]


class _WriteMarks:
    """Tells whether some tensors were written to. `read` returns their versions or addresses."""

    def __init__(self, read: Callable[[], list[Any]]) -> None:
        self._read = read
        self._at_begin: list[Any] = []
        self._at_end: list[Any] = []

    def step_begun(self) -> None:
        self._at_begin = self._read()

    def step_ended(self) -> None:
        self._at_end = self._read()

    def changed_since_begin(self) -> bool:
        return self._read() != self._at_begin

    def changed_since_end(self) -> bool:
        return self._read() != self._at_end


class Window:
    """Saves one rank's state at the start of a step's window, so that the step can be undone.

    It keeps two copies. `begin` saves the state at the step's first batch, and `rewind` returns there.
    `ended` saves the plain values at the end of the previous step, for `as_ended` and `rewind_further`. The
    two differ if the script changes something between steps, such as a scheduler.
    """

    def __init__(self, state: RankState) -> None:
        self._rng = Rng.read(state.generators)
        self.buffers = Buffers(state)
        self._state = state
        self._parameters = parameters = _parameters(state)
        self._copy = BufferCopy([], [])
        self._extra: list[SavedObject] = []
        self._trees: dict[str, SavedObject] = {}
        self.variables = Snapshot(failure="no step has begun")
        wrappers = [parameter for parameter in parameters if is_wrapper(shard_of(parameter))]
        self._parameter_marks = _WriteMarks(lambda: [*map(_version, parameters), *_wrapper_marks(wrappers)])
        self._optimizer_marks = _WriteMarks(lambda: _optimizer_marks(state))
        self._groups: list[SavedGroups] = []
        self.ended_trees: dict[str, SavedObject] = {}  #: at the end of the previous step
        self._ended_variables = self.variables
        self._ended_groups: list[SavedGroups] = []
        self.save_error = ""  #: why the state could not be saved at the start of this window
        self._ended_error = ""
        self._had_no_grad: list[bool] = []  #: which parameters had no gradient

    def begin(self) -> None:
        """Save the state at the start of a window. `rewind` reports any error in reading it."""
        self.save_error = _error_from(self._keep)

    def ended(self, trees: dict[str, SavedObject] | None = None, variables: Snapshot | None = None) -> None:
        """Save the plain values at the end of a step, the boundary at which a rank's state is transferred.

        The next window begins only with the next batch, and a script may step a scheduler in between. Pass
        `trees` and `variables` if they have just been read.
        """
        self._ended_error = _error_from(lambda: self._keep_boundary(trees, variables))

    def repeat_blocker(self) -> str:
        """Return why the step cannot be repeated: it changed what `rewind` does not restore. Else ""."""
        if self.save_error:
            return self.save_error
        if self._parameter_marks.changed_since_begin():
            return "parameters were changed before the optimizers' step"
        if not self.buffers.fits(self._copy):
            return _RESIZED
        if self._optimizer_marks.changed_since_begin():
            return "the optimizers' state was changed before their step: do it after"
        now = save_trees(self._state)
        for name, kept in self._trees.items():
            if kept.large_changed(now[name]):
                return f"{name} changed a large tensor before the optimizers' step: do it after"
        return ""

    def boundary_blocker(self) -> str:
        """Return why the state at the end of the previous step is no longer available; "" if it is."""
        if self._ended_error:
            return self._ended_error
        if self._parameter_marks.changed_since_end():
            return "parameters were changed between end_step and the next batch"
        if self._optimizer_marks.changed_since_end():
            return "the optimizers' state was changed between end_step and the next batch"
        for name, kept in save_trees(self._state).items():
            if kept.large_changed(self.ended_trees[name]):
                return f"{name} changed a large tensor between end_step and the next batch"
        return ""

    def contents(self) -> str:
        """Return a checksum of everything that `rewind` does not restore. Reads every byte of it."""
        tensors = [*self._parameters]
        for optimizer in self._state.optimizers.values():
            tensors += [
                v for slots in optimizer.state.values() for v in slots.values() if isinstance(v, Tensor)
            ]
        for kept in self._trees.values():
            pairs = zip(kept.tensors, kept.copies, strict=True)
            tensors += [tensor for tensor, copy in pairs if copy is None]
        return checksum_of_all(part for tensor in tensors for part in parts(tensor).values())

    def _keep(self) -> None:
        state = self._state
        self._rng = Rng.read(state.generators)
        self._copy = self.buffers.copy()
        self._extra = [
            SavedObject.capture(name, module.get_extra_state()) for name, module in self.buffers.extra
        ]
        self._trees = save_trees(state)
        self.variables = state.variables.capture()
        self._optimizer_marks.step_begun()
        self._groups = self._read_groups()
        self._parameter_marks.step_begun()
        self._had_no_grad = [parameter.grad is None for parameter in self._parameters]

    def _keep_boundary(self, trees: dict[str, SavedObject] | None, variables: Snapshot | None) -> None:
        self._parameter_marks.step_ended()
        self.ended_trees = save_trees(self._state) if trees is None else trees
        self._ended_variables = variables or self._state.variables.capture()
        self._optimizer_marks.step_ended()
        self._ended_groups = self._read_groups()

    @contextlib.contextmanager
    def as_ended(self) -> Iterator[None]:
        """Temporarily give the optimizers' groups their values from the end of the previous step.

        Raises `StateError` if something else has changed since.
        """
        if why := self.boundary_blocker():
            raise StateError(why)
        now = self._read_groups()
        self._put_back_groups(self._ended_groups)
        try:
            yield
        finally:
            self._put_back_groups(now)

    def _read_groups(self) -> list[SavedGroups]:
        return [SavedGroups(optimizer) for optimizer in self._state.optimizers.values()]

    def _put_back_groups(self, saved: list[SavedGroups]) -> None:
        for groups in saved:
            groups.put_back()

    def rewind(self) -> None:
        """Restore the state at the start of the window. Raises `StateError` if that is impossible."""
        if why := self.repeat_blocker():
            raise StateError(why)
        self.restore()

    def restore(self, *, variables: bool = True) -> None:
        """Restore what `begin` saved, which is neither parameters nor the optimizers' moments."""
        state = self._state
        self.drop_gradients()
        now = save_trees(state)
        for name, kept in self._trees.items():
            if not kept.same(now[name]):
                _put_back_tree(name, state.trees[name], kept)
        self._put_back_groups(self._groups)
        if variables:
            state.variables.restore(self.variables)
        self.buffers.put_back(self._copy)
        for (_, module), kept in zip(self.buffers.extra, self._extra, strict=True):
            load_extra_state(module, unpack(kept.packed, kept.values()))
        self._rng.put_back()

    def drop_gradients(self) -> None:
        """Reset the gradients, and what a scaler knows of them, to their state at the window's start."""
        state = self._state
        for engine in state.engines:
            engine.drop_gradients()
        for optimizer in state.optimizers.values():
            for key in SCALER_ATTRIBUTES:
                vars(optimizer).pop(key, None)
        for scaler in state.trees.values():
            if isinstance(scaler, torch.amp.GradScaler):
                getattr(scaler, "_per_optimizer_states", {}).clear()  # a disabled one has none
        for parameter, had_no_grad in zip(self._parameters, self._had_no_grad, strict=True):
            if had_no_grad:
                parameter.grad = None
            elif parameter.grad is not None:
                _clear(parameter.grad)

    def rewind_further(self, buffers: BufferCopy) -> None:
        """After `rewind`, go back to the end of the previous step, for a script that reruns from there."""
        now = save_trees(self._state)
        for name, kept in self.ended_trees.items():
            if not kept.same(now[name]):
                _put_back_tree(name, self._state.trees[name], kept)
        self._put_back_groups(self._ended_groups)
        self._state.variables.restore(self._ended_variables)
        self.buffers.put_back(buffers)


def _optimizer_marks(state: RankState) -> list[Any]:
    """Return the optimizers' per-parameter state, with tensors as address and version.

    A deep model has thousands of such tensors. Creating an object for each would trigger the garbage
    collector in every step, so the usual result is a flat list of numbers.
    """
    states = (optimizer.state.values() for optimizer in state.optimizers.values())
    values = [value for slots in chain.from_iterable(states) for value in slots.values()]
    if set(map(type, values)) <= {Tensor}:
        return [*map(Tensor.data_ptr, values), *map(_version, values)]
    marks: list[Any] = []
    for value in values:
        if not isinstance(value, Tensor):
            marks.append(value)
        elif is_wrapper(shard_of(value)):
            marks += [value._version, *map(version_mark, parts(value).values())]
        else:
            marks.append(version_mark(value))
    return marks


def _error_from(read: Callable[[], None]) -> str:
    """Call `read` and return its error, or "". An error in the script's own code must not end the job."""
    try:
        read()
    except Exception as error:
        return f"cannot read the state of a registered object: {type(error).__name__}: {error}"
    return ""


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
