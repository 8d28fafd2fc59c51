"""A rank's state: what it consists of, where each part lives, and its digest.

`RankState` holds the registered objects. `inventory()` lists every part with its live tensor or packed
bytes, without copying; a source streams from these entries, and a target receives into them.

Categories: parameters, optimizer, buffers, rng, other (scheduler, scaler, loader, what the user adds).
A digest is SHA-256 over "name dtype shape sha256(bytes)" of a category's entries, in order of name.
"""

import hashlib
import random
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, starmap
from types import SimpleNamespace
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from gridagent.common.plural import plural
from gridagent.train.common import device
from gridagent.train.injected import TRAINING_DATA, Subject
from gridagent.train.loaders.adapters import ReplayedLoader, adapt, is_loader, unwrapped
from gridagent.train.rank import registered
from gridagent.train.state import earlier
from gridagent.train.state.checks import StateChecks
from gridagent.train.state.engine import CountsBatches, Engine
from gridagent.train.state.gradients import GradientWatch
from gridagent.train.state.hashes import hash_of
from gridagent.train.state.instances import instances
from gridagent.train.state.modules import load_extra_state, unreduced_parameters, unwrap, with_extra_state
from gridagent.train.state.optimizers import (
    extra_state,
    indexed,
    is_wrapped,
    keep_zeroed,
    kept_elsewhere,
    set_extra_state,
    set_members,
    zeroed,
)
from gridagent.train.state.packing import (
    SCALARS,
    PackError,
    memory_of,
    pack,
    put_back,
    unpack,
    unpack_on_host,
)
from gridagent.train.state.rng import DEVICE_RNG, Rng, scramble
from gridagent.train.state.shares import SHARES, HeldShares, pack_shares, unpack_shares
from gridagent.train.state.tensors import StateError as StateError
from gridagent.train.state.tensors import is_wrapper, parts, plain, shard_of
from gridagent.train.state.tensors import local as local
from gridagent.train.variables.baseline import Snapshot
from gridagent.train.variables.encoding import HIDDEN_POSITION
from gridagent.train.variables.kinds import Registered
from gridagent.train.variables.process import package_of
from gridagent.train.variables.records import Stuck
from gridagent.train.variables.scopes import TrainedFlags
from gridagent.train.variables.variables import Sent, Variables, describe, is_same
from gridagent.wire import Hash

CATEGORIES = ("parameters", "optimizer", "buffers", "rng", "other")
#: The entry with what `variables/` has found.
VARIABLES = "session.variables"
#: The entry with which `checks.py` compares a loaded state.
FINGERPRINT = "session.fingerprint"
#: The entry with where the script's appended files end. See `written_files.py`.
FILE_ENDS = "session.file_ends"
#: The entry by which a checkpoint's modules are recognised. Earlier releases kept changed attributes in it.
ATTRIBUTES = "#attributes"
#: Begins the tuple that stands for a wrapper among an optimizer's packed values.
_WRAPPER = "tensor subclass"
_NO_TENSORS = SCALARS | {tuple, list}
_PLAIN_TENSORS = frozenset((Tensor, nn.Parameter))
#: What `tree_entries` takes: a name, a category and a value.
Tree = tuple[str, str, Any]


@dataclass(frozen=True, slots=True)
class StateEntry:
    """One part of the state. `data` is a live plain tensor (see `tensors.py`), or packed bytes."""

    name: str
    category: str
    data: Tensor | bytes

    @property
    def dtype(self) -> str:
        return "packed" if isinstance(self.data, bytes) else str(self.data.dtype).removeprefix("torch.")

    @property
    def shape(self) -> tuple[int, ...]:
        return (len(self.data),) if isinstance(self.data, bytes) else tuple(self.data.shape)

    @property
    def nbytes(self) -> int:
        return len(self.data) if isinstance(self.data, bytes) else self.data.nbytes


def tensor_entries(name: str, category: str, tensor: Tensor) -> list[StateEntry]:
    """Return the entry of a tensor, or those of a wrapper's parts. Raises `StateError`."""
    return [StateEntry(key, category, part) for key, part in parts(tensor, name).items()]


def flat_bytes(tensor: Tensor) -> Tensor:
    """Return a one-dimensional uint8 view of a contiguous tensor."""
    return tensor.reshape(-1).view(torch.uint8)


class RankState:
    """The registered objects of one rank. `objects` are registered by name; None values are skipped.

    Raises `StateError` as `register` does.
    """

    def __init__(self, objects: Mapping[str, Any] | None = None, engines: Iterable[Engine] = ()) -> None:
        self.engines = list(engines)
        self.modules: dict[str, nn.Module] = {}
        self.optimizers: dict[str, torch.optim.Optimizer] = {}
        self.trees: dict[str, Any] = {}  #: objects with state_dict/load_state_dict, or dicts
        self.loaders: dict[str, Any] = {}  #: same, but reading their state may have side effects
        self.generators: dict[str, torch.Generator] = {}
        self.gradients, self.shares = GradientWatch(), HeldShares()
        self.variables = Variables(self._registered)
        self.checks = StateChecks()
        #: For `checks`: further objects of libraries that training changes, and data sets by name.
        self.checked_objects: dict[str, Any] = {}
        self.data_sources: dict[str, Any] = {}
        #: Besides `variables/process.py`, what is the process's own: objects, and attributes with their
        #: owners.
        self.own_objects: list[Any] = []
        self.own_attributes: list[tuple[Any, Collection[str]]] = []
        #: By entry name: load what earlier releases stored there, and what is among the variables now.
        self.earlier_entries: dict[str, Callable[[Any], None]] = {}
        self.after_earlier: Callable[[], None] = lambda: None  #: called once a state of theirs is loaded
        self._first_members: dict[str, list[list[Tensor]]] = {}
        #: By optimizer: its groups differ from those of the job's first process, as a loaded state has shown.
        #: A process whose script has resumed by itself begins with the later ones.
        self._is_regrouped: dict[str, bool] = {}
        self._drifting: set[int] = set()
        self._applied: Snapshot | None = None
        self._first_layout: set[tuple[str, torch.dtype, torch.Size]] | None = None
        for name, value in (objects or {}).items():
            if value is not None:
                self.register(name, value)
        for engine in self.engines:
            self.variables.roots |= engine.roots
            self.own_attributes += engine.own_attributes

    def register(self, name: str, value: Any) -> None:
        """Add an object under a name that must be the same on every rank. Raises `StateError`."""
        if name in self.variables.roots:
            raise StateError(f"two objects are registered as {name!r}")
        if type(value) in SCALARS:
            raise StateError(
                f"{name}: a {type(value).__name__} cannot be registered, and need not be: the script's"
                " variables"
                " move with the rank"
            )
        self.variables.roots[name] = value
        if isinstance(value, nn.Module):
            self.modules[name] = value
            self.variables.roots[f"{name} (requires_grad)"] = TrainedFlags(list(value.parameters()))
        elif isinstance(value, torch.optim.Optimizer):
            self.optimizers[name] = value
            self._first_members[name] = _members(value)
        elif isinstance(value, torch.Generator):
            self.generators[name] = value
        elif is_loader(name, value):
            self.loaders[name] = adapt(value)
        elif isinstance(value, dict) or (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
            self.trees[name] = value

    def _registered(self) -> Registered:
        found = Registered(left_alone={id(value): value for value in self.own_objects})
        for name, module in self.modules.items():
            registered.add_module(found, name, module)
        for name, optimizer in self.optimizers.items():
            registered.add_optimizer(found, name, optimizer)
        for name, generator in self.generators.items():
            found.add(name, generator)
        for name, loader in self.loaders.items():
            registered.add_loader(found, name, loader)
        for tree in self.trees.values():
            registered.add_tree(found, tree)
        for name, tensor in self.engine_tensors().items():
            found.add(name, tensor)
        for owner, names in self.own_attributes:
            found.skipped[id(owner)] = {*found.skipped.get(id(owner), ()), *names}
        return found

    def follow_script(self, *, installed_too: bool) -> None:
        """Begin to follow the script's variables. Call it before the first step. See `Variables`."""
        self.variables.follow_script(installed_too=installed_too)
        self.note_start()

    def note_start(self) -> None:
        """Note the script's present values as those of its start-up, unless it has finished a step."""
        if not self.variables.is_before_first_step:
            return
        self.variables.note_start()
        loaders = [unwrapped(loader) for loader in self.loaders.values()]
        self.checks.begin(self._subject, {TRAINING_DATA: loaders, **self.data_sources})

    def _subject(self) -> Subject:
        roots = {name: tree for name, tree in self.trees.items() if not _is_ours(tree)}
        roots |= {name: unwrap(module) for name, module in self.modules.items()} | self.checked_objects
        for scope, variables in self.variables.in_scope().items():
            roots[scope.removeprefix("__main__")] = SimpleNamespace(**variables)
        own_attributes: dict[int, set[str]] = {}
        for owner, names in self.own_attributes:
            own_attributes.setdefault(id(owner), set()).update(names)
        return Subject(
            self.modules,
            self.optimizers,
            roots,
            self.own_objects,
            own_attributes,
            self.generators,
            device.current(),
        )

    def engine_tensors(self) -> dict[str, Tensor]:
        """Return what the engines keep outside of modules and optimizers."""
        return {name: tensor for engine in self.engines for name, tensor in engine.tensors().items()}

    # ---------------------------------------------------------------------------------------- reading

    @cached_property
    def replicas(self) -> list[nn.parallel.DistributedDataParallel]:
        """Every DistributedDataParallel of registered parameters, in a fixed order.

        The script may have registered only the inner module, so the heap is scanned once.
        """
        parameters = (p for module in self.modules.values() for p in module.parameters())
        order = {id(parameter): index for index, parameter in enumerate(parameters)}
        found = {
            min(order[id(parameter)] for parameter in ddp.parameters()): ddp
            for ddp in instances("torch.nn.parallel", "DistributedDataParallel")
            if all(id(parameter) in order for parameter in ddp.parameters())
        }
        return [ddp for _, ddp in sorted(found.items())]

    @cached_property
    def _unreduced(self) -> list[nn.Parameter]:
        return [parameter for replica in self.replicas for parameter in unreduced_parameters(replica)]

    def drifting(self) -> set[int]:
        """Return the ids of parameters that train although DDP does not keep them equal on all ranks."""
        states = [optimizer.state for optimizer in self.optimizers.values()]
        self._drifting.update(
            id(p) for p in self._unreduced if p.requires_grad or any(p in state for state in states)
        )
        return self._drifting

    def _parameter_names(self) -> dict[int, str]:
        return {
            id(parameter): f"{name}/{key}"
            for name, module in reversed(self.modules.items())
            for key, parameter in unwrap(module).named_parameters()
        }

    def inventory(self, *, loaders: bool = True, variables: bool = False) -> list[StateEntry]:
        """List the parts of the state in a fixed order. Raises `StateError` for a value that cannot move.

        The `variables` hold times of day, so that two runs of a job differ in them.
        """
        device.synchronize_all()  # a side stream of the script may still write, for instance an EMA
        if why := next(filter(None, (engine.blocker for engine in self.engines)), ""):
            raise StateError(why)
        entries: list[StateEntry] = []
        for name, tensor in self.engine_tensors().items():
            entries += tensor_entries(name, "optimizer", tensor)
        for name, module in self.modules.items():
            entries += _module_entries(name, unwrap(module))
        entries += self.marker_entries()
        for name, optimizer in self.optimizers.items():
            tensors, states = optimizer_state_entries(name, optimizer)
            entries += tensors
            tensors, trees = optimizer_settings(name, optimizer, states, self.changed_members(name))
            entries += chain(tensors, *starmap(tree_entries, trees))
        for name, tree in self.trees.items():
            entries += object_entries(name, tree)
        if variables:
            snapshot = self.variables.capture(whole=True)
            entries += variable_entries(self.variables.send(snapshot), snapshot.large)
        if self.shares.ended:
            entries.append(StateEntry(SHARES, "other", pack_shares(self.shares.ended)))
        if loaders:
            for name, loader in self.loaders.items():
                entries += tree_entries(name, "other", loader.state_dict())
        entries += self.rng_entries()  # last: reading a loader's state may draw random numbers
        return entries

    def followed_trees(self) -> list[Tree]:
        """Like `fingerprint_entries`, but cheap: see `Fingerprinter.take_followed`."""
        encoded = self.checks.take_followed(self._root_named)
        return [(FINGERPRINT, "other", encoded)] if encoded else []

    def _root_named(self, name: str) -> Any:
        """Return one of the roots of `_subject`; None if there is no such."""
        if name in self.checked_objects:
            return self.checked_objects[name]
        if name in self.modules:
            return unwrap(self.modules[name])
        if name in self.trees:
            return self.trees[name]
        scopes = self.variables.in_scope(name or "__main__")
        return SimpleNamespace(**scopes.popitem()[1]) if scopes else None

    def fingerprint_entries(self) -> list[StateEntry]:
        """Return what a save adds to the `inventory`, so that its load is checked."""
        encoded = self.checks.take()
        return tree_entries(FINGERPRINT, "other", encoded) if encoded else []

    def note_layout(self) -> None:
        """Remember the modules' tensors as a spare has them after its warm-up."""
        self._first_layout = self._layout()

    def replaced_tensor(self) -> str:
        """Return a tensor that has come, gone, or got another shape since `note_layout`; "" if none has."""
        changed = self._layout() ^ self._first_layout if self._first_layout is not None else ()
        return min((name for name, _, _ in changed), default="")

    def _layout(self) -> set[tuple[str, torch.dtype, torch.Size]]:
        return {
            (f"{name}/{key}", tensor.dtype, getattr(tensor, "ds_shape", tensor.shape))
            for name, module in self.modules.items()
            for key, tensor in chain(unwrap(module).named_parameters(), unwrap(module).named_buffers())
        }

    def marker_entries(self) -> list[StateEntry]:
        """Return the entries that name the modules and optimizers."""
        return [
            StateEntry(f"{name}{ATTRIBUTES}", "other", _EMPTY) for name in (*self.modules, *self.optimizers)
        ]

    def changed_members(self, name: str) -> list[list[int | str]]:
        """Name the parameters of each group, if the script has added or removed any. Raises `StateError`."""
        now, first = _members(self.optimizers[name]), self._first_members[name]
        is_as_at_first = [list(map(id, group)) for group in now] == [list(map(id, group)) for group in first]
        if is_as_at_first and not self._is_regrouped.get(name):
            return []
        names: dict[int, int | str] = {id(p): at for at, p in enumerate(chain.from_iterable(first))}
        names |= self._parameter_names()
        if not all(id(parameter) in names for group in now for parameter in group):
            raise StateError(
                f"{name} has got a parameter that is in no registered module: add it to the model"
            )
        return [[names[id(parameter)] for parameter in group] for group in now]

    def rng_entries(self) -> list[StateEntry]:
        """Return the entries of the rank's random states."""
        return rng_entries_of(Rng.read(self.generators))

    def blockers(self, *, aborted: bool = False) -> list[tuple[str, str, bool]]:
        """Return (code, text, fatal) for what forbids a swap or bit identity; `inventory` raises the rest.

        `aborted`: the gradients are those of an aborted step and will be discarded.
        """
        found: list[tuple[str, str, bool]] = []
        for name, module in self.modules.items():
            if not aborted and (left := self.gradients.carried(unwrap(module), self._untrained(module))):
                text = f"{name}/{left} keeps its gradient from step to step: call zero_grad() in each step"
                found.append(("gradient-at-boundary", text, True))
        found += [("gradient-at-boundary", text, False) for text in self._idle_gradients()]
        return found + self._unregistered() + self._loader_blockers()

    def _untrained(self, module: nn.Module) -> dict[str, nn.Parameter]:
        """Return the parameters that get gradients, although no optimizer updates or clears them."""
        if self.engines or not self.optimizers:  # an engine's optimizer has parameters of its own
            return {}
        trained = {id(p) for one in self.optimizers.values() for group in _members(one) for p in group}
        named = unwrap(module).named_parameters()
        return {name: one for name, one in named if one.requires_grad and id(one) not in trained}

    def _idle_gradients(self) -> list[str]:
        """Such a gradient matters only if the script reads it, as a clipping of all gradients does."""
        return [
            f"{name}/{own} is in no optimizer, and its growing gradient is not saved: freeze it"
            for name, module in self.modules.items()
            for own, parameter in self._untrained(module).items()
            if self.gradients.was_added_to(parameter)
        ][:1]

    def caveats(self) -> list[str]:
        """Return what no copy of the state includes. Reads no tensor."""
        of_loaders = (text for _, text, _ in self._loader_blockers())
        return [*map(describe, self.variables.stuck), *of_loaders, *self._idle_gradients()]

    def is_training_data(self, stuck: Stuck) -> bool:
        """Return whether it is an iterator that a new process is known to read differently."""
        return stuck.why.startswith(HIDDEN_POSITION) and bool(stuck.loop or not self.loaders)

    def _loader_blockers(self) -> list[tuple[str, str, bool]]:
        return [
            (
                "loader-workers",
                f"{name} has workers with random state: seed each sample, or use num_workers=0",
                False,
            )
            for name, loader in self.loaders.items()
            if getattr(unwrapped(loader), "num_workers", 0) and not isinstance(loader, ReplayedLoader)
        ]

    def _unregistered(self) -> list[tuple[str, str, bool]]:
        """Return blockers for an unregistered model or optimizer, which would silently be left behind."""
        known = {id(parameter) for m in self.modules.values() for parameter in m.parameters()}
        found = []
        for name, optimizer in self.optimizers.items():
            unknown = sum(not (id(p) in known or self.variables.holds(p)) for p in indexed(optimizer))
            if unknown and not is_wrapped(optimizer):
                text = (
                    f"{name} has {plural(unknown, 'parameter')} in no registered module: pass the model to"
                    " Session"
                )
                found.append(("unregistered-model", text, True))
        trained = any(p.requires_grad for m in self.modules.values() for p in m.parameters())
        if trained and not self.optimizers:
            text = "no optimizer is registered: pass the optimizer to Session too"
            found.append(("unregistered-optimizer", text, True))
        return found

    # ---------------------------------------------------------------------------------------- writing

    def poison(self) -> None:
        """Fill everything that a restore must overwrite with garbage, to expose what the capture missed."""
        for entry in self.inventory(loaders=False):
            if isinstance(entry.data, Tensor) and entry.category in ("parameters", "optimizer", "buffers"):
                if entry.data.is_floating_point():
                    entry.data.fill_(float("nan"))
                elif entry.data.dtype != torch.bool:
                    entry.data.fill_(77)
        scramble(self.generators)

    def fit_buffers(self, received: Mapping[str, StateEntry]) -> None:
        """Give each buffer the shape and dtype of the received one, as for a cache that has grown."""
        for name, wrapped in self.modules.items():
            module = unwrap(wrapped)
            for path, buffer in list(module.named_buffers()):
                theirs = received[key].data if (key := f"{name}/{path}") in received else None
                if type(buffer) is not Tensor or not isinstance(theirs, Tensor):
                    continue
                if (theirs.dtype, theirs.shape) != (buffer.dtype, buffer.shape):
                    buffer.data = torch.empty_like(theirs, device=buffer.device)

    def apply(self, received: dict[str, StateEntry], *, changes_only: bool = False) -> None:
        """Load the received parts that did not arrive in place; `apply_rng` must follow. Raises `StateError`.

        Args:
            received: maps names to entries with the received tensors or bytes.
            changes_only: they are of another run of the job, whose start-up values do not apply.
        """
        try:
            sent, large = received_variables(received) if VARIABLES in received else (None, {})
            if changes_only or sent is None or sent.changes_only:
                self.variables.reset()
            for name, module in self.modules.items():
                _apply_extra_state(name, unwrap(module), received)
            self.apply_optimizers(received)
            self.shares.settle(unpack_shares(received[SHARES].data) if SHARES in received else {})
            for name, tree in self.trees.items():
                _apply_tree(name, tree, received)
            if sent is None:
                self._apply_earlier(received)
            else:
                self.variables.load(sent, large, changes_only=changes_only)
            self._applied = self.variables.capture(whole=True)
            for name, loader in self.loaders.items():
                loader.load_state_dict(received_tree(name, received))
        except Exception as error:  # the script's own load_state_dict may raise anything
            raise StateError(f"cannot load the received state: {type(error).__name__}: {error}") from error

    def convert_to_present_size(self) -> None:
        """Convert the counters of batches, once a state of another size is loaded and verified."""
        trees: list[Any] = [tree for tree in self.trees.values() if isinstance(tree, CountsBatches)]
        for part in (*self.engines, *trees):
            part.resized()
        converted = [(tree, tree.state_dict()) for tree in trees]
        if (load_variables := self.variables.load_again) is None:
            return

        def load_again() -> None:
            """The loaded variables have the same counters, as they were at the other size."""
            load_variables()
            for tree, counters in converted:
                tree.load_state_dict(counters)
            for engine in self.engines:
                engine.resized()

        self.variables.load_again = load_again

    def _apply_earlier(self, received: dict[str, StateEntry]) -> None:
        for name, owner in (self.modules | self.optimizers).items():
            earlier.set_attributes(owner, received_tree(f"{name}{ATTRIBUTES}", received))
        for name, load in self.earlier_entries.items():
            if name in received:
                load(received_tree(name, received))
        for name, entry in received.items():
            if entry.category == "rng" and isinstance(entry.data, Tensor) and "." in name:
                earlier.set_generator(self.variables.objects(), name.removeprefix("rng/"), entry.data)
        self.after_earlier()

    def apply_optimizers(self, received: dict[str, StateEntry]) -> None:
        """Run the part of `apply` that affects an optimizer's step. Raises whatever the objects raise."""
        for name, optimizer in self.optimizers.items():
            scalars = received_tree(f"{name}#scalars", received)
            self._is_regrouped[name] = "members" in scalars
            if "members" in scalars or self.changed_members(name):
                set_members(optimizer, self._find_members(name, scalars.get("members")))
            set_extra_state(optimizer, received_tree(f"{name}#further", received))
            _apply_optimizer(name, optimizer, scalars, received)

    def _find_members(self, name: str, names: list[list[int | str]] | None) -> list[list[Tensor]]:
        first = self._first_members[name]
        known: dict[int | str, Tensor] = dict(enumerate(chain.from_iterable(first)))
        for owner, module in self.modules.items():
            known |= {f"{owner}/{key}": parameter for key, parameter in unwrap(module).named_parameters()}
        return first if names is None else [[known[key] for key in group] for group in names]

    def apply_rng(self, received: dict[str, StateEntry]) -> None:
        """Set every random state, as a restore's last step, and check the result. Raises `StateError`."""
        applied, self._applied = self._applied, None
        if applied and not is_same(applied, self.variables.capture(whole=True)):
            self.variables.restore(applied)  # a loader has read batches to find its position
        try:
            torch.set_rng_state(_tensor(received["rng/torch"]))
            if own := device.current():
                torch.get_device_module(own).set_rng_state(_tensor(received[DEVICE_RNG]), own)
            random.setstate(received_tree("rng/python", received))
            if (numpy := sys.modules.get("numpy")) is not None and "rng/numpy" in received:
                numpy.random.set_state(received_tree("rng/numpy", received))
            for name, generator in self.generators.items():
                generator.set_state(_tensor(received[f"rng/{name}"]))
        except (PackError, KeyError, RuntimeError, ValueError, TypeError) as error:
            raise StateError(f"cannot load a random state: {type(error).__name__}: {error}") from error
        self.checks.after_load(received_tree(FINGERPRINT, received) if FINGERPRINT in received else b"")


_EMPTY, _NONE = pack({}, []), pack(None, [])


def _is_ours(value: Any) -> bool:
    return package_of(type(value).__module__) == "gridagent"


def _members(optimizer: torch.optim.Optimizer) -> list[list[Tensor]]:
    return [list(group["params"]) for group in optimizer.param_groups]


def _tensor(entry: StateEntry) -> Tensor:
    if isinstance(entry.data, bytes):
        raise StateError(f"{entry.name} should be a tensor")
    return entry.data


# ------------------------------------------------------------------------------------ modules and trees


def _module_entries(name: str, module: nn.Module) -> list[StateEntry]:
    entries: list[StateEntry] = []
    for key, parameter in module.named_parameters():
        entries += tensor_entries(f"{name}/{key}", "parameters", parameter)
    for key, buffer in module.named_buffers():
        entries += tensor_entries(f"{name}/{key}", "buffers", buffer)
    return entries + extra_state_entries(name, with_extra_state(module))


def extra_state_entries(name: str, children: Iterable[tuple[str, nn.Module]]) -> list[StateEntry]:
    """Return the entries of a module's children that have extra state. Raises `StateError`."""
    return [
        entry
        for path, child in children
        for entry in tree_entries(f"{name}/{path}#extra", "buffers", child.get_extra_state())
    ]


def object_entries(name: str, tree: Any) -> list[StateEntry]:
    """Return the entries of a registered dict or state_dict. The variables have what `pack` refuses."""
    return packed_object(name, tree if isinstance(tree, dict) else tree.state_dict())


def packed_object(name: str, state: Any) -> list[StateEntry]:
    """Like `object_entries`, for a state that has been read."""
    try:
        return tree_entries(name, "other", state)
    except StateError:
        return [StateEntry(name, "other", _NONE)]


def load_object(name: str, tree: Any, packed: bytes, tensors: list[Tensor], **options: Any) -> None:
    """Undo `object_entries`. `options`: of `put_back`. Raises `PackError`, and what the object does."""
    if packed == _NONE:
        return
    if isinstance(tree, dict):
        put_back(packed, tensors, tree, name, **options)
    else:
        tree.load_state_dict(unpack(packed, tensors))


def _apply_tree(name: str, tree: Any, received: dict[str, StateEntry]) -> None:
    try:
        load_object(name, tree, *_packed(name, received), fill=True, landed=_landed(received))
    except PackError:  # such as a container of a class that this process has none of yet
        if VARIABLES not in received:
            raise


def variable_entries(sent: Sent, large: Mapping[str, Tensor]) -> list[StateEntry]:
    """Return the entries of the script's variables."""
    return tree_entries(VARIABLES, "other", (msgspec.msgpack.encode(sent), dict(large)))


def received_variables(received: dict[str, StateEntry]) -> tuple[Sent, dict[str, Tensor]]:
    """Undo `variable_entries`. The tensors stay where they have arrived."""
    data, large = unpack_on_host(*_packed(VARIABLES, received))
    return msgspec.msgpack.decode(data, type=Sent), large


def _apply_extra_state(name: str, module: nn.Module, received: dict[str, StateEntry]) -> None:
    for path, child in with_extra_state(module):
        load_extra_state(child, received_tree(f"{name}/{path}#extra", received))


def rng_entries_of(rng: Rng) -> list[StateEntry]:
    """Return the entries of these random states."""
    entries: list[StateEntry] = []
    registered_ones: list[StateEntry] = []
    for name, value in rng.tensors.items():
        is_default = name in ("rng/torch", DEVICE_RNG)
        (entries if is_default else registered_ones).append(StateEntry(name, "rng", value))
    for name, state in ("rng/python", rng.python), ("rng/numpy", rng.numpy):
        if state is not None:
            last = _last_rng_entries.get(name)
            if last is None or last[0] is not state:
                last = _last_rng_entries[name] = state, tree_entries(name, "rng", state)[0]
            entries.append(last[1])
    return entries + registered_ones


#: By name: the last state, and its entry. `Rng` gives the same object again while nothing is drawn.
_last_rng_entries: dict[str, tuple[Any, StateEntry]] = {}


def tree_entries(name: str, category: str, tree: Any) -> list[StateEntry]:
    """Return one packed entry for a tree, and one entry for each tensor in it. Raises `StateError`."""
    tensors: list[Tensor] = []
    try:
        packed = pack(tree, tensors, name)
    except PackError as error:
        raise StateError(str(error)) from error
    entries = [StateEntry(name, category, packed)]
    for at, tensor in enumerate(tensors):
        entries.append(StateEntry(f"{name}#{at}", category, plain(tensor, name)))
    return entries


def _landed(received: dict[str, StateEntry]) -> frozenset[int]:
    """Return the storage addresses of received parameters and the like, which a dict may alias."""
    tensors = [entry.data for entry in received.values() if entry.category not in ("rng", "other")]
    return frozenset(data.untyped_storage().data_ptr() for data in tensors if isinstance(data, Tensor))


def _packed(name: str, received: dict[str, StateEntry]) -> tuple[bytes, list[Tensor]]:
    """Return a received tree as the bytes and tensors that `pack` made of it."""
    data = received[name].data
    if isinstance(data, Tensor):
        raise StateError(f"{name} should be packed")
    tensors: list[Tensor] = []
    while (entry := received.get(f"{name}#{len(tensors)}")) is not None:
        tensors.append(_tensor(entry))
    return data, tensors


def received_tree(name: str, received: dict[str, StateEntry]) -> Any:
    """Rebuild a tree from its `tree_entries`. Raises `StateError`, `PackError`."""
    return unpack(*_packed(name, received))


# -------------------------------------------------------------------------------------------- optimizers


def is_sharded(value: Any) -> bool:
    """Return whether `value` is a DTensor."""
    return hasattr(value, "_local_tensor")


def optimizer_state_entries(
    name: str, optimizer: torch.optim.Optimizer
) -> tuple[list[StateEntry], dict[int, dict[str, Any]]]:
    """Return an entry for each tensor of the per-parameter state, and a tree with the rest of that state.

    The tree marks the state values that are tensors, so that a missing tensor is noticed. Raises
    `StateError` if the state is kept elsewhere.
    """
    if why := kept_elsewhere(optimizer):
        raise StateError(f"{name}: {why}")
    entries: list[StateEntry] = []
    states: dict[int, dict[str, Any]] = {}
    for index, parameter in enumerate(indexed(optimizer)):
        for key, value in optimizer.state.get(parameter, {}).items():
            if isinstance(value, Tensor):
                entries += tensor_entries(f"{name}/{index}/{key}", "optimizer", value)
                value = _reference(f"{name}/{index}/{key}", value)
            states.setdefault(index, {})[key] = value
    return entries, states


def optimizer_settings(
    name: str, optimizer: torch.optim.Optimizer, states: Any, members: list[list[int | str]]
) -> tuple[list[StateEntry], list[Tree]]:
    """Return the tensors among its settings, and its trees. `states`: from `optimizer_state_entries`."""
    entries: list[StateEntry] = []
    groups: list[dict[str, Any]] = []
    for number, group in enumerate(optimizer.param_groups):
        settings = dict(group)
        settings.pop("params", None)
        settings.pop("param_names", None)
        for key, value in () if _NO_TENSORS.issuperset(map(type, settings.values())) else settings.items():
            if isinstance(value, Tensor):
                path = f"{name}/group{number}/{key}"
                entries.append(StateEntry(path, "optimizer", plain(value, path)))
                settings[key] = ("tensor",)
        groups.append(settings)
    shared = {}
    if not _PLAIN_TENSORS.issuperset(map(type, optimizer.state)):
        shared = {key: value for key, value in optimizer.state.items() if isinstance(key, str)}
    scalars: dict[str, Any] = {"state": states, "groups": groups, "shared": shared}
    scalars |= {"zeroed": indices} if (indices := zeroed(optimizer)) else {}
    scalars |= {"members": members} if members else {}
    further = extra_state(optimizer)
    return entries, [(f"{name}#scalars", "optimizer", scalars), (f"{name}#further", "optimizer", further)]


def _reference(name: str, value: Tensor) -> tuple[Any, ...]:
    """Return what stands for a tensor in the packed tree; for a wrapper, how to make one of its parts."""
    form = "sharded" if is_sharded(value) else "tensor"
    if not is_wrapper(shard_of(value)):
        return (form,)
    try:
        return (_WRAPPER, form, list(parts(value, name)), pack(value, [], name))
    except PackError as error:
        raise StateError(str(error)) from error


def _apply_wrapper(
    name: str, current: Any, parameter: Tensor, reference: tuple[Any, ...], received: dict[str, StateEntry]
) -> Tensor:
    """Return the optimizer's `current` wrapper if the parts have landed in it, else a new one."""
    _, form, part_names, packed = reference
    landed = [_tensor(received[part_name]) for part_name in part_names]
    if isinstance(current, Tensor) and _reference(name, current) == reference:
        pairs = zip(parts(current).values(), landed, strict=True)
        if all(ours.data_ptr() == theirs.data_ptr() for ours, theirs in pairs):
            return current
    made: Tensor = unpack(packed, landed)
    return like_parameter(made, parameter) if form == "sharded" else made


def _apply_optimizer(
    name: str, optimizer: torch.optim.Optimizer, scalars: dict[str, Any], received: dict[str, StateEntry]
) -> None:
    for key in [key for key in optimizer.state if isinstance(key, str)]:
        del optimizer.state[key]
    optimizer.state.update(scalars["shared"])
    keep_zeroed(optimizer, set(scalars.get("zeroed", ())))
    for index, parameter in enumerate(indexed(optimizer)):
        wanted = scalars["state"].get(index, {})
        state = optimizer.state[parameter] if wanted or parameter in optimizer.state else {}
        for key in [key for key in state if key not in wanted]:
            del state[key]
        for key, value in wanted.items():
            path = f"{name}/{index}/{key}"
            if _is_reference(value):
                landed = _tensor(received[path])
                if not _has_landed_in(state.get(key), landed):
                    landed = landed.to(_state_device(optimizer, parameter, key, landed))
                    state[key] = like_parameter(landed, parameter) if value == ("sharded",) else landed
            elif isinstance(value, tuple) and value[:1] == (_WRAPPER,):
                state[key] = _apply_wrapper(path, state.get(key), parameter, value, received)
            else:
                state[key] = value
    _apply_groups(name, optimizer, scalars["groups"], received)


def _has_landed_in(current: Any, landed: Tensor) -> bool:
    if not isinstance(current, Tensor):  # LBFGS starts with a number where it later has a tensor
        return False
    return not is_wrapper(shard := shard_of(current)) and plain(shard).data_ptr() == landed.data_ptr()


def _apply_groups(
    name: str, optimizer: torch.optim.Optimizer, groups: list[dict[str, Any]], received: dict[str, StateEntry]
) -> None:
    for number, group in enumerate(optimizer.param_groups):
        for key, value in groups[number].items():
            if _is_reference(value):
                landed = _tensor(received[f"{name}/group{number}/{key}"])
                if not isinstance(group.get(key), Tensor) or group[key].data_ptr() != landed.data_ptr():
                    group[key] = landed
            else:
                group[key] = value


def _state_device(
    optimizer: torch.optim.Optimizer, parameter: Tensor, key: str, value: Tensor
) -> torch.device:
    """Return where the optimizer keeps state that this process has not created yet."""
    if parameter.is_cpu:
        return parameter.device
    groups = optimizer.param_groups
    group = next((group for group in groups if any(p is parameter for p in group["params"])), groups[0])
    for other in group["params"]:
        if isinstance(known := optimizer.state.get(other, {}).get(key), Tensor):
            return known.device if known.is_cpu else parameter.device
    is_counter = key == "step" or value.dim() == 0 < parameter.dim()
    on_host = is_counter and not (group.get("fused") or group.get("capturable"))  # as torch's optimizers do
    return torch.device("cpu") if on_host else parameter.device


def _is_reference(value: Any) -> bool:
    return isinstance(value, tuple) and value in (("tensor",), ("sharded",))


def like_parameter(shard: Tensor, parameter: Tensor) -> Tensor:
    """Return a DTensor laid out as `parameter` (itself a DTensor), with `shard` as its local part."""
    if not is_sharded(parameter):
        raise StateError("a sharded optimizer state belongs to a parameter that is not sharded here")
    dtensor: Any = parameter  # its class is public only from torch 2.5 on
    sharded: Tensor = type(dtensor).from_local(
        shard,
        dtensor.device_mesh,
        dtensor.placements,
        run_check=False,
        shape=parameter.shape,
        stride=parameter.stride(),
    )
    return sharded


# ------------------------------------------------------------------------------------------------ digests


def entry_bytes(entry: StateEntry) -> memoryview:
    """Return an entry's bytes; they are copied if the tensor is not contiguous CPU memory."""
    if isinstance(entry.data, bytes):
        return memoryview(entry.data)
    return memory_of(entry.data.cpu().contiguous())


def category_digests(hashed: Iterable[tuple[StateEntry, str]]) -> dict[str, str]:
    """Return category -> SHA-256, given (entry, hash of its bytes) pairs."""
    sums = {category: hashlib.sha256() for category in CATEGORIES}
    for entry, digest in sorted(hashed, key=lambda pair: pair[0].name):
        sums[entry.category].update(f"{entry.name} {entry.dtype} {entry.shape} {digest}\n".encode())
    return {category: total.hexdigest() for category, total in sums.items()}


def digests(entries: list[StateEntry], algorithm: Hash = "sha256") -> dict[str, str]:
    """Return category -> digest of the current state."""
    return category_digests((entry, hash_of(entry_bytes(entry), algorithm)) for entry in entries)


def inventory_digest(entries: list[StateEntry]) -> str:
    """Digest the names, dtypes and shapes of all state tensors: equal if two ranks hold the same parts."""
    lines = sorted(f"{e.name} {e.dtype} {e.shape}" for e in entries if not isinstance(e.data, bytes))
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()
