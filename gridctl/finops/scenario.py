"""The value of every input: flags, then files, then the fleet's record, then priors."""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import msgspec

from gridagent.common import quantity
from gridagent.common.toml_file import did_you_mean
from gridctl.errors import UsageError
from gridctl.finops.figure import CONFIGURED, FRACTION, Figure
from gridctl.finops.inputs import Input, catalogue
from gridctl.finops.inputs.common import CHECKPOINT_TB, GPUS_PER_NODE, NODES, SPARES
from gridctl.finops.plausible import CONFIRMED, likely_mark
from gridctl.history.report.document import Section, Table
from gridctl.model.display import units

GPUS_A_NODE = "GPUs a node"


class Scenario(msgspec.Struct, frozen=True):
    """The figures that replace priors, by the input's name."""

    figures: dict[str, Figure] = {}

    @classmethod
    def of(cls, **values: float | str) -> "Scenario":
        """Return a scenario of configured values."""
        return cls().edited({name: str(value) for name, value in values.items()})

    def get(self, wanted: Input) -> Figure | None:
        """Return an input's figure, or None if it has neither a value nor a prior."""
        return self.figures.get(wanted.name, wanted.default)

    def __getitem__(self, wanted: Input) -> Figure:
        if (found := self.get(wanted)) is None:
            raise UsageError(f"{wanted.name} is not known: give {wanted.flag}, or set it in a scenario file")
        return found

    def value(self, wanted: Input) -> float:
        return self[wanted].value

    def count(self, wanted: Input) -> int:
        return round(self[wanted].value)

    def configured(self, wanted: Input) -> bool:
        """Return whether a person set the input."""
        return wanted.name in self.figures and self[wanted].source == CONFIGURED

    def used(self, inputs: Iterable[Input]) -> dict[str, Figure]:
        """Return the figures of these inputs, as far as they have one."""
        return {one.name: found for one in inputs if (found := self.get(one))}

    def overridden(self, figures: Mapping[str, Figure]) -> "Scenario":
        """Return the scenario with these figures. Measured sizes do not carry over to another fleet's."""
        kept, before, after = dict(self.figures), self.get(NODES), figures.get(NODES.name)
        if before and after and before.value != after.value:
            sizes = (SPARES.name, CHECKPOINT_TB.name)
            kept = {name: one for name, one in kept.items() if name not in sizes or one.source == CONFIGURED}
        return Scenario({**kept, **figures})

    def at(self, wanted: Input, value: float) -> "Scenario":
        """Return the scenario with one input fixed, for a sensitivity analysis."""
        fixed = msgspec.structs.replace(self[wanted], value=value, low=value, high=value)
        return self.overridden({wanted.name: fixed})

    def edited(self, texts: Mapping[str, str], basis: str = "typed") -> "Scenario":
        """Return the scenario with typed values, by the input's name. Raises `UsageError`."""
        figures: dict[str, Figure] = {}
        for name in sorted(texts, key=lambda name: name != GPUS_PER_NODE.name):
            try:
                figures[name] = parse(named(name), texts[name], basis, self.overridden(figures))
            except ValueError as error:
                raise UsageError(f"{name}: {error}") from None
        return self.overridden(figures)


def named(name: str) -> Input:
    """Return an input by its key or flag. Raises `ValueError`."""
    if found := catalogue().get(name.lower().replace("-", "_")):
        return found
    advice = (
        did_you_mean(name, catalogue())
        or "; the keys are the flags of `gridctl finops` and `gridctl scorecard`"
    )
    raise ValueError(f"no such input{advice}")


def parse(wanted: Input, text: str, basis: str, known: Scenario | None = None) -> Figure:
    """Read VALUE, LOW..HIGH or LOW..VALUE..HIGH. `known` has the GPUs of a node. Raises `ValueError`."""
    parts = [part.strip().removesuffix("!") for part in text.split("..")]
    if "..." in text or len(parts) > 3 or len({part[-1:].isdigit() for part in parts}) > 1:
        raise ValueError("write a range as LOW..HIGH, with a unit on each number or on none")
    gpus = (known or Scenario()).value(GPUS_PER_NODE)
    values = [_value(wanted, part, gpus) for part in parts]
    if wanted.unit.startswith("USD"):
        basis += per_node(wanted, quantity.split(parts[0], priced=True)[1], gpus) + (
            CONFIRMED if "!" in text else ""
        )
    return checked(wanted, values, basis)


def per_node(wanted: Input, unit: quantity.Unit, gpus: float) -> str:
    """Return the addition to a price's basis if it was converted between nodes and GPUs."""
    given = unit.keys() & {"/gpu", "/node"}
    converted = len(given) == 1 and not given & quantity.unit(wanted.unit, priced=True).keys()
    return f", at {gpus:g} {GPUS_A_NODE}" if converted else ""


def checked(wanted: Input, values: Sequence[float], basis: str) -> Figure:
    """Return a configured figure of one to three numbers. Raises `ValueError`."""
    if len(values) > 1 and (wanted.whole or wanted.choice):
        raise ValueError("it takes one number, not a range")
    for value in values:
        if not wanted.least <= value <= wanted.highest:
            least, most = (
                units.amount(end, 16 if wanted.whole else 9) for end in (wanted.least, wanted.highest)
            )
            percent = wanted.unit == FRACTION and 1 < value <= 100 * wanted.highest
            advice = f"; for a percentage write {value:g}%" if percent else ""
            raise ValueError(f"it must be from {least} to {most}, not {value:.12g}{advice}")
        if 0 < abs(value) < 1e-12:
            raise ValueError(f"{value:g} is too small to compute with")
        if wanted.whole and value != round(value):
            raise ValueError(f"it must be a whole number, not {value:.12g}")
    if not 1 <= len(values) <= 3 or list(values) != sorted(values):
        raise ValueError("write a range as LOW..HIGH or LOW..VALUE..HIGH, in rising order")
    low, high = values[0], values[-1]
    value = values[1] if len(values) == 3 else (low + high) / 2
    return Figure(value=value, low=low, high=high, unit=wanted.unit, source=CONFIGURED, basis=basis)


def _value(wanted: Input, text: str, gpus: float) -> float:
    read = partial(quantity.read, text, wanted.unit, gpus)
    # 4,096 nodes are clear, and so is 265,000 for a node.
    return read("." if wanted.whole or ("," in text and likely_mark(wanted, read) == ".") else "")


def figure_table(figures: Mapping[str, Figure], head: str = "figure") -> Table:
    """Return a table of labelled figures."""
    rows = [[name, one.text, one.interval, one.source] for name, one in figures.items()]
    return Table([head, "value", "range", "source"], rows)


def assumptions(figures: Mapping[str, Figure]) -> Section:
    """Return the section that lists a result's inputs."""
    rows = [
        [name, str(one), f"{one.source}: {one.basis}".removesuffix(": ")] for name, one in figures.items()
    ]
    return Section("Inputs", [Table(["input", "value (range)", "source"], rows)])
