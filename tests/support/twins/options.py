"""What a job may choose from: a framework's own list of options, with values for each."""

import enum
import importlib.util
import inspect
import random
import sys
import types
import typing
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

#: Packages that would change other tests lie beside the environment's own.
EXTRA_PACKAGES = Path(sys.prefix) / "torchao"
#: peft lies among packages that take seconds to import.
_PUBLIC_PACKAGES = Path(sys.prefix) / "public"
GPU = "needs a GPU or another accelerator"
NETWORK = "needs the network"


def lacks(package: str) -> str:
    """Return why an option that needs this package is left out; "" if the package is there."""
    folder = _PUBLIC_PACKAGES if package == "peft" else EXTRA_PACKAGES
    if (folder / package).is_dir() or importlib.util.find_spec(package):
        return ""
    return f"needs the package {package}"


def link_peft(folder: Path) -> Path:
    """Make `folder` a place for `sys.path` that has peft alone, and return it."""
    folder.mkdir(parents=True, exist_ok=True)
    for part in _PUBLIC_PACKAGES.glob("peft*"):
        if not (folder / part.name).is_symlink():
            (folder / part.name).symlink_to(part)
    return folder


def values_of_type(annotation: Any) -> list[Any]:
    """Return the values that a type lists: those of a bool, an enum or a Literal, also within a union."""
    origin = typing.get_origin(annotation)
    if annotation is bool:
        return [True, False]
    if origin is typing.Literal:
        return list(typing.get_args(annotation))
    if origin in (typing.Union, types.UnionType):
        return [value for part in typing.get_args(annotation) for value in values_of_type(part)]
    if origin is None and isinstance(annotation, type) and issubclass(annotation, enum.Enum):
        return [member.value for member in annotation]
    return []


def parameters_of(function: Callable[..., Any]) -> dict[str, list[Any]]:
    """Return each named parameter with the values that its type, or a default that is a bool, lists."""
    found = {}
    for name, parameter in inspect.signature(function).parameters.items():
        if name != "self" and parameter.kind not in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL):
            annotation = bool if isinstance(parameter.default, bool) else parameter.annotation
            found[name] = values_of_type(annotation)
    return found


@dataclass(frozen=True)
class Options:
    """The options of one class or function.

    An option without values and without a reason is one that the framework has added: a unit test names it.
    """

    #: Each option of the framework, with the values that the framework lists for it.
    listed: Mapping[str, Iterable[Any]]
    #: More values, for the options whose type lists none, such as numbers.
    samples: Mapping[str, Iterable[Any]] = field(default_factory=dict)
    #: "name" or "name=value" -> why it is never drawn. "" excludes nothing.
    excluded: Mapping[str, str] = field(default_factory=dict)
    #: "name" or "name=value" -> the other options without which the framework refuses or ignores it.
    needs: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    def values(self, name: str) -> list[Any]:
        if self.excluded.get(name):
            return []
        values = [*self.listed[name], *self.samples.get(name, ())]
        return [value for value in values if not self.excluded.get(f"{name}={value}")]

    def unaccounted(self) -> list[str]:
        """Return the options that are never drawn, without a stated reason."""
        return [name for name in self.listed if not self.values(name) and not self.excluded.get(name)]

    def draw(self, dice: "Dice", chance: float, often: Iterable[str] = ()) -> dict[str, Any]:
        """Set each option with this chance, and those in `often` in most jobs."""
        drawn = {}
        for name in self.listed:
            if self.values(name) and dice.happens(name, 0.7 if name in often else chance):
                drawn[name] = dice.pick(name, self.values(name))
        needed: dict[str, Any] = {}
        for name, value in drawn.items():
            needed |= self.needs.get(name, {})
            needed |= self.needs.get(f"{name}={value}", {})
        return drawn | needed


@dataclass(frozen=True)
class Dice:
    """Seeded choices, each by its name. So a new option or value leaves the others of a seed as they were."""

    key: str

    def within(self, name: object) -> "Dice":
        return Dice(f"{self.key}/{name}")

    def _number(self, name: str) -> float:
        return random.Random(f"{self.key}/{name}").random()

    def happens(self, name: str, chance: float) -> bool:
        return self._number(name) < chance

    def pick(self, name: str, values: Iterable[Any]) -> Any:
        return min(values, key=lambda value: self._number(f"{name}={value!r}"))

    def weighted(self, name: str, weights: Mapping[Any, float]) -> Any:
        return random.Random(f"{self.key}/{name}").choices(list(weights), list(weights.values()))[0]
