"""A *fingerprint*: checksums of a rank's state, which are kept with each save and compared after each load.

It is made by other code than any save, and from the objects that train. So it shows what a save or a load
has missed, whether that was gridagent's, a framework's or the script's.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import torch

from gridagent.inject.fingerprints import checksums
from gridagent.inject.fingerprints.script_values import Values, checksum_of_data, is_clock

#: The parts of a fingerprint. Saves store these words as keys.
WEIGHTS, TRAINED, BUFFERS = "weights", "requires_grad", "buffers"
OPTIMIZER_STATE, OPTIMIZER_SETTINGS, RANDOM_STATES = "optimizer state", "optimizer settings", "random states"
VARIABLES, FILES, DATA = "variables", "open files", "data"
#: The name of the registered loaders in `DATA`.
TRAINING_DATA = "training data"
_NAMED_MAX = 4
#: So many variables are in the fingerprint of a slot.
_FOLLOWED_MAX = 32

TYPE_CHECKING = False
if TYPE_CHECKING:
    #: By part, and then by name.
    Fingerprint = dict[str, dict[str, str]]


class Subject(NamedTuple):
    """What a fingerprint is taken of."""

    modules: Mapping[str, torch.nn.Module]
    optimizers: Mapping[str, Any]
    roots: Mapping[str, object]  #: as in `Values`, like the next two
    own_objects: Collection[object] = ()
    own_attributes: Mapping[int, Collection[str]] | None = None
    generators: Mapping[str, torch.Generator] | None = None
    device: torch.device | None = None  #: whose random state is the rank's


class Difference(NamedTuple):
    """The names in one part whose checksums are not the saved ones."""

    part: str
    names: list[str]

    @property
    def listed(self) -> str:
        more = len(self.names) - _NAMED_MAX
        return ", ".join(self.names[:_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")

    @property
    def text(self) -> str:
        if self.part == DATA:
            return f"this process has other data than the job had: {self.listed}"
        return f"the loaded state differs from the saved one in its {self.part}: {self.listed}"


class Fingerprinter:
    """Takes and checks the fingerprints of one training run. Create it before the run's first step.

    Only the variables that training has changed are compared. The others come from the script's start-up,
    which may well give each process its own time, folder or port.

    Args:
        subject: Returns the objects as they are now.
        data: Loaders and data sets, by name. Those among the script's variables are added.
    """

    def __init__(self, subject: Callable[[], Subject], data: Mapping[str, object]) -> None:
        self._subject = subject
        values = _values_of(subject())
        self._at_start = values.plain
        self._data = {name: checksum_of_data(source) for name, source in {**values.data, **data}.items()}
        self.changed_elements: dict[str, int] = {}  #: of the changed tensors in the last `take`
        self._last: dict[str, str] = {}  #: the variables of the last `take`
        self._followed: set[str] = set()
        self._skipped: set[int] = set()

    def take(self) -> Fingerprint:
        """Return the fingerprint of the present state."""
        subject = self._subject()
        self._skipped = _checked_otherwise(subject)
        values = Values(subject.roots, self._skipped, subject.own_attributes)
        variables = self._changed(values)
        self.changed_elements = {name: values.elements[name] for name in variables if name in values.elements}
        # Those that keep changing come first, and among them those that are nearest to the script.
        ranked = sorted(variables, key=lambda name: (self._last.get(name) == variables[name], len(name)))
        # A loader's state_dict may lack a counter that has not changed yet, such as its epoch.
        counters = [
            name
            for name, value in values.plain.items()
            if type(value) is int and values.owners[name] in values.stateful_loaders
        ]
        self._followed = values.ways_to([*ranked[:_FOLLOWED_MAX], *counters[:_FOLLOWED_MAX], *values.files])
        self._last = variables
        return {**of_training_state(subject), VARIABLES: variables, FILES: _files(values), DATA: self._data}

    def take_followed(self) -> Fingerprint:
        """Return a quick fingerprint: of the data, and of some variables that the last `take` found changed.

        What a load gets wrong, it gets wrong at any step. So these variables show it for the others too.
        """
        if not self._followed:
            return {VARIABLES: {}, FILES: {}, DATA: self._data}
        subject = self._subject()
        values = Values(subject.roots, self._skipped, subject.own_attributes, self._followed)
        return {VARIABLES: self._changed(values), FILES: _files(values), DATA: self._data}

    def _changed(self, values: Values) -> dict[str, str]:
        return {
            name: f"{_checksum(value)} {len(values.owners[name])}"
            for name, value in values.plain.items()
            if not (name in self._at_start and _is_same(value, self._at_start[name])) and not is_clock(value)
        }

    def check(self, saved: Fingerprint) -> list[Difference]:
        """Return how the state that has just been loaded differs from a fingerprint."""
        subject = self._subject()
        now = of_training_state(subject)
        found = [
            Difference(part, _differing(saved[part], now[part], is_complete=part == OPTIMIZER_STATE))
            for part in now
            if part in saved
        ]
        return [one for one in found if one.names] + self.check_script(saved)

    def check_script(self, saved: Fingerprint) -> list[Difference]:
        """Like `check`, but only for the script's variables, its open files and its data."""
        subject = self._subject()
        values = _values_of(subject)
        variables = saved.get(VARIABLES, {})
        own_ids = set(map(id, subject.own_objects))
        checked = (name for name in variables if values.skipped.get(name) not in own_ids)
        lost = [name for name in checked if _is_lost(name, variables[name], values)]
        # A rank that has moved has the start-up values of its first process.
        self._at_start = {
            **{name: value for name, value in values.plain.items() if name not in variables},
            **{name: value for name, value in self._at_start.items() if name in variables},
        }
        data = saved.get(DATA, {})
        found = [
            Difference(VARIABLES, lost),
            Difference(FILES, _differing(saved.get(FILES, {}), _files(values))),
            Difference(DATA, [name for name in data if self._data.get(name, data[name]) != data[name]]),
        ]
        return [one for one in found if one.names]

    def checksum_of_data(self) -> str:
        """Return one checksum of what this process would read: its data sets, and its open files."""
        return checksums.of_text(repr((self._data, _files(_values_of(self._subject())))))


def of_weights(modules: Mapping[str, torch.nn.Module]) -> dict[str, str]:
    """Return the part `WEIGHTS`."""
    return checksums.of_tensors(_parameters(modules))


def of_training_state(subject: Subject) -> Fingerprint:
    """Return the parts that do not depend on the script's variables."""
    parameters = _parameters(subject.modules)
    buffers = {
        _plain_name(f"{name}.{key}"): buffer
        for name, module in subject.modules.items()
        for key, buffer in module.named_buffers()
    }
    state, settings = _optimizer_values(subject.optimizers, parameters)
    return {
        WEIGHTS: checksums.of_tensors(parameters),
        TRAINED: {name: str(int(parameter.requires_grad)) for name, parameter in parameters.items()},
        BUFFERS: checksums.of_tensors(buffers),
        OPTIMIZER_STATE: _checksums(state),
        OPTIMIZER_SETTINGS: _checksums(settings),
        RANDOM_STATES: _checksums(_random_states(subject)),
    }


def _parameters(modules: Mapping[str, torch.nn.Module]) -> dict[str, torch.Tensor]:
    return {
        _plain_name(f"{name}.{key}"): parameter
        for name, module in modules.items()
        for key, parameter in _unwrapped(module).named_parameters()
    }


def _unwrapped(module: torch.nn.Module) -> torch.nn.Module:
    is_replica = isinstance(module, (torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel))
    return module.module if is_replica else module  # type: ignore[return-value]


def _plain_name(name: str) -> str:
    """A process may have compiled or checkpointed its model, and its successor not."""
    return name.replace("._orig_mod", "").replace("._checkpoint_wrapped_module", "")


def _optimizer_values(
    optimizers: Mapping[str, Any], parameters: Mapping[str, torch.Tensor]
) -> tuple[dict[str, Any], dict[str, Any]]:
    names = {id(parameter): name for name, parameter in parameters.items()}
    state, settings = {}, {}
    for name, optimizer in optimizers.items():
        own_shard = getattr(optimizer, "optim", optimizer)  # ZeroRedundancyOptimizer keeps its state there
        for number, group in enumerate(optimizer.param_groups):
            settings[f"{name} group {number} size"] = len(group["params"])
            settings.update({f"{name} group {number} {key}": group[key] for key in group if key != "params"})
            for index, parameter in enumerate(group["params"]):
                owner = names.get(id(parameter), f"group {number} parameter {index}")
                slots = own_shard.state.get(parameter, {})
                state.update({f"{name} {key} of {owner}": value for key, value in slots.items()})
    return state, settings


def _random_states(subject: Subject) -> dict[str, Any]:
    states: dict[str, Any] = {"torch": torch.get_rng_state(), "random": str(hash(random.getstate()[1]))}
    if (numpy := sys.modules.get("numpy")) is not None:
        state = numpy.random.get_state(legacy=False)["state"]
        states["numpy"] = repr([getattr(part, "tobytes", part.__repr__)() for part in state.values()])
    if subject.device is not None:
        states["device"] = getattr(torch, subject.device.type).get_rng_state(subject.device)
    states.update({name: one.get_state() for name, one in (subject.generators or {}).items()})
    return states


def _checksums(values: Mapping[str, Any]) -> dict[str, str]:
    """Values of other kinds are left out: their text may hold an address."""
    plain = {name: _checksum(value) for name, value in values.items() if _is_plain(value)}
    tensors = {name: value for name, value in values.items() if isinstance(value, torch.Tensor)}
    return {**plain, **checksums.of_tensors(tensors)}


def _is_plain(value: Any) -> bool:
    if isinstance(value, (tuple, list)):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, (int, float, str))


def _checksum(value: Any) -> str:
    if isinstance(value, (tuple, list)):
        return checksums.of_text(" ".join(map(_checksum, value)))
    return checksums.of_text(repr(float(value) if isinstance(value, float) else value))


def _is_same(one: object, other: object) -> bool:
    return one is other or (type(one) is type(other) and bool(one == other))


def _is_lost(name: str, entry: str, values: Values) -> bool:
    """An object that this process lacks as a whole is no proof: only a rank may have made its writer."""
    checksum, _, owner_length = entry.partition(" ")
    if name in values.plain:
        return _checksum(values.plain[name]) != checksum
    return name[: int(owner_length)] in values.objects and name not in values.objects


def _differing(saved: Mapping[str, str], now: Mapping[str, str], *, is_complete: bool = False) -> list[str]:
    """`is_complete`: what is there now, and was not saved, differs too."""
    added = [name for name in now if name not in saved] if is_complete else []
    return [name for name, checksum in saved.items() if now.get(name) != checksum] + added


def _values_of(subject: Subject) -> Values:
    return Values(subject.roots, _checked_otherwise(subject), subject.own_attributes)


def _checked_otherwise(subject: Subject) -> set[int]:
    skipped = set(map(id, subject.own_objects))
    for module in subject.modules.values():
        for tensor in (*module.parameters(), *module.buffers()):
            is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
            skipped.update((id(tensor), tensor.data_ptr()) if is_plain else (id(tensor),))
    for optimizer in subject.optimizers.values():
        skipped.update(map(id, (optimizer.state, optimizer.param_groups, *optimizer.param_groups)))
    return skipped


def _files(values: Values) -> dict[str, str]:
    found = {}
    for name, place in values.files.items():
        try:
            found[name] = f"{checksums.of_file(place.path)} {place.offset_bytes}"
        except OSError:
            found[name] = "unreadable"
    return found
