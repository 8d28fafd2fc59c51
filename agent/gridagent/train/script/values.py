"""What the analysis computes with: places, values that depend on places, and its result."""

import contextlib
import enum
import inspect
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from types import CellType, CodeType
from typing import Any, NamedTuple

#: An object that the analysis does not know, or a variable without a value.
UNKNOWN: Any = object()
SCALARS = (bool, int, float, str, bytes, type(None))
#: Among a value's `refs`: it is part of a registered object.
REGISTERED = "registered"
#: Among a value's `sources`: it depends on `session.step`, on `session.micro`, or on a registered value.
STEP, MICRO, STATE = "step", "micro", "state"


class Reach(enum.IntEnum):
    """What a value can influence, in rising order of harm."""

    OUTPUT = 0
    UNCLEAR = 1
    TRAINING = 2
    COLLECTIVE = 3  #: whether a collective is called
    END = 4  #: at which step a training loop ends


@dataclass(eq=False)
class Scope:
    """The variables of a module, of a call, or one cell of a closure."""

    names: frozenset[str] = frozenset()
    parent: "Scope | None" = None  #: None for a module, which has all other names
    live: Mapping[str, Any] | None = None  #: the values at the boundary; None for a call yet to come
    code: CodeType | None = None  #: of a function that is on the stack at the boundary
    cell: CellType | None = None

    def owner(self, name: str) -> "Scope":
        """Return the scope that a name belongs to."""
        return self if name in self.names or self.parent is None else self.parent.owner(name)

    def get(self, name: str) -> Any:
        """Return a variable's present value, or `UNKNOWN`."""
        if self.cell is not None:
            with contextlib.suppress(ValueError):
                return self.cell.cell_contents
        return (self.live or {}).get(name, UNKNOWN)


class Place(NamedTuple):
    """A variable, or a part of it, as it is at the step boundary."""

    scope: Scope
    name: str
    path: tuple[tuple[bool, Any], ...] = ()  #: (True, attribute) or (False, key)
    modulus: int = 0  #: only the remainder of a division by this matters

    @property
    def whole(self) -> "Place":
        """Return the place without its modulus."""
        return self._replace(modulus=0)

    def __str__(self) -> str:
        return self.name + "".join(f".{key}" if named else f"[{key!r}]" for named, key in self.path)


class Limit(NamedTuple):
    """Among a value's `sources`: the step is compared with this number (None: with an unknown one)."""

    steps: float | None


Sources = frozenset[Place | Limit | str]
NONE: Sources = frozenset()


@dataclass(frozen=True)
class Marker:
    """Base of the descriptions that take the place of an object that does not exist yet."""


@dataclass(eq=False, slots=True)
class Value:
    """The result of an expression. Never changed once it is made."""

    sources: Sources = NONE  #: what it depends on
    obj: Any = UNKNOWN  #: the object at the boundary, or a `Marker`
    refs: frozenset[Hashable] = frozenset()  #: the objects that a change in place would change
    place: Place | None = None  #: where `obj` was read
    linear: bool = False  #: a sum of its sources and constants, so that remainders carry over
    items: "tuple[Value, ...] | None" = None  #: of a tuple

    def depending(self, sources: Sources) -> "Value":
        """Return the value with further sources."""
        if sources <= self.sources and self.items is None:
            return self
        items = None if self.items is None else tuple(item.depending(sources) for item in self.items)
        return Value(self.sources | sources, self.obj, self.refs, self.place, self.linear, items)


CLEAN = Value()


def either(first: Value, other: Value) -> Value:
    """Return a value that covers both; `first` itself if it does already."""
    if first is other:
        return first
    obj = first.obj
    if obj is None:
        obj = other.obj
    elif (
        other.obj is not None and obj is not other.obj and not (isinstance(obj, Marker) and obj == other.obj)
    ):
        obj = UNKNOWN
    items = None
    if first.items is not None and other.items is not None and len(first.items) == len(other.items):
        items = tuple(map(either, first.items, other.items))
    place, linear = first.place if obj is first.obj else None, first.linear and other.linear
    covered = other.sources <= first.sources and other.refs <= first.refs
    if covered and obj is first.obj and (items, linear) == (first.items, first.linear):
        return first
    return Value(first.sources | other.sources, obj, first.refs | other.refs, place, linear, items)


def part_of(obj: Any, named: bool, key: Any) -> Any:
    """Return an attribute or item without running any code of the object; `UNKNOWN` if there is none."""
    if not named:
        for kind in (dict, list, tuple):
            if issubclass(type(obj), kind):
                with contextlib.suppress(LookupError, TypeError):
                    return dict.get(obj, key, UNKNOWN) if kind is dict else kind.__getitem__(obj, key)
        return UNKNOWN
    if obj is UNKNOWN or isinstance(obj, Marker):
        return UNKNOWN
    found = inspect.getattr_static(obj, key, UNKNOWN)
    if inspect.ismemberdescriptor(found):
        with contextlib.suppress(AttributeError, TypeError):
            return found.__get__(obj)
    if found is UNKNOWN:  # a submodule, or a key of a dict that offers its keys as attributes
        found = part_of(inspect.getattr_static(obj, "_modules", obj), False, key)
    return found


@dataclass
class LoopCounter:
    """The position of a `for` loop around the boundary that a new process would not continue."""

    where: str
    data: bool  #: it iterates data and not numbers
    innermost: bool
    length: int | None = None  #: of a `range`
    #: Where the loop can run out: the step limits by which it is left before, and whether by anything else.
    limits: set[float | None] = field(default_factory=set)
    other_exit: bool = False
    finite: bool = False


@dataclass
class Flows:
    """Where the values that places have at the boundary can go."""

    reach: dict[Place, dict[Reach, str]] = field(default_factory=dict)  #: with the first position of each
    read_at: dict[Place, str] = field(default_factory=dict)
    loops: dict[Place, LoopCounter] = field(default_factory=dict)
    assigned: set[Place] = field(default_factory=set)
    kept: set[Place] = field(default_factory=set)  #: not overwritten by the next boundary
    consumed: set[Place] = field(default_factory=set)  #: iterators that the script advances
    doubtful: set[Place] = field(default_factory=set)  #: iterators that may resume correctly after all
