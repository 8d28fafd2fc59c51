"""The inputs of the models. Each `Input` in a module here is a flag, a key of scenario files and a field."""

import functools
import importlib
import pkgutil
from dataclasses import dataclass

from gridctl.finops.figure import FRACTION, PRIOR, Figure


@dataclass(frozen=True)
class Input:
    """One number that a model takes."""

    name: str
    unit: str
    help: str
    prior: float | tuple[float, float, float] | None = None  #: a value, or (low, value, high)
    basis: str = "default"  #: of the prior
    least: float = 0.0
    most: float = 1e9
    whole: bool = False
    choice: bool = False  #: a decision such as a confidence, not an estimate: it has no range
    aliases: tuple[str, ...] = ()  #: its other names in a price file

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def highest(self) -> float:
        return 1.0 if self.unit == FRACTION and self.most == Input.most else self.most

    @property
    def default(self) -> Figure | None:
        if self.prior is None:
            return None
        low, value, high = self.prior if isinstance(self.prior, tuple) else (self.prior,) * 3
        return Figure(value=value, low=low, high=high, unit=self.unit, source=PRIOR, basis=self.basis)


@functools.cache
def catalogue() -> dict[str, Input]:
    """Return every input by name."""
    found: dict[str, Input] = {}
    for module in pkgutil.iter_modules(__path__):
        for member in vars(importlib.import_module(f"{__name__}.{module.name}")).values():
            members = member.values() if isinstance(member, dict) else member
            for one in members if isinstance(member, tuple | dict) else (member,):
                if isinstance(one, Input):
                    found[one.name] = one
    return found
