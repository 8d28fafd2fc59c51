"""The analysis's model of the script's variables and objects as it follows the code."""

import builtins
import inspect
from collections.abc import Hashable, Iterable
from typing import Any

from gridagent.train.script import iterables, source
from gridagent.train.script.library import Registered
from gridagent.train.script.values import (
    CLEAN,
    NONE,
    REGISTERED,
    SCALARS,
    UNKNOWN,
    Flows,
    Place,
    Reach,
    Scope,
    Sources,
    Value,
    either,
    part_of,
)

#: What has been written since the boundary. None: the current code is unreachable.
Store = dict[Hashable, Value]
#: Key of the loop counters that decide at which step the code between two inner loops runs.
_PHASE = "phase"


class Memory:
    """Reads and writes of the script, and what they depend on."""

    def __init__(self, registered: Registered) -> None:
        self.registered = registered
        self.flows = Flows()
        self.store: Store = {}
        self.control = NONE  #: what decides whether the current code runs
        self.position = ("", 0)  #: file and line
        self.recording = True
        self._initial: Store = {}

    def reach(self, sources: Sources, reach: Reach, *, always: bool = False) -> None:
        """Record that the places among `sources` can influence this. `always`: also while not `recording`."""
        for place in sources if self.recording or always else ():
            if isinstance(place, Place):
                self.flows.reach.setdefault(place, {}).setdefault(reach, source.where(*self.position))

    @property
    def timing(self) -> Sources:
        """Return all that decides whether, or at which step, the current code runs."""
        return self.control | self.store.get(_PHASE, CLEAN).sources

    def set_phase(self, sources: Sources) -> None:
        """Record the loop counters that decide at which step the following code runs."""
        self.store[_PHASE] = Value(sources)

    def value_of(self, obj: Any, place: Place | None = None) -> Value:
        """Return the value of an object that exists at the boundary."""
        kind = type(obj)
        if obj is not UNKNOWN and not issubclass(kind, SCALARS):
            if obj in self.registered:  # the variable still matters: it may name another one later
                return Value(frozenset([place] if place else []), obj, frozenset([REGISTERED]), place)
            if inspect.ismodule(obj) or inspect.isclass(obj):
                return Value(obj=obj)
            if (iteration := iterables.describe_object(obj)).resumes:
                return Value(obj=iteration)
        refs = frozenset([] if obj is UNKNOWN or issubclass(kind, SCALARS) else [id(obj)])
        return Value(frozenset([place] if place else []), obj, refs, place, linear=True)

    def read(self, scope: Scope, name: str) -> Value:
        """Return the value of a variable."""
        key = (scope.owner(name), name)
        return self._current(key, self._variable(*key))

    def write(self, scope: Scope, name: str, value: Value) -> None:
        """Assign to a variable."""
        key = (scope.owner(name), name)
        self._assign(key, self._variable(*key), value)

    def read_part(self, owner: Value, named: bool, key: Any) -> Value | None:
        """Return an attribute or item of an object that exists at the boundary; None if it has none."""
        initial = self._part(owner, named, key)
        if initial is None:
            return None
        value = self._current((id(owner.obj), named, key), initial)
        changed = self.store.get(("changed", id(owner.obj)), CLEAN).sources
        return value.depending(owner.sources - {owner.place} | changed)

    def write_part(self, owner: Value, named: bool, key: Any, value: Value) -> None:
        """Assign to an attribute or item."""
        initial = None if REGISTERED in owner.refs else self._part(owner, named, key)
        if initial is None:
            self.change(owner, self.sources(value))
        else:
            self._assign((id(owner.obj), named, key), initial, value)
            self._add(("parts", id(owner.obj)), self.sources(value) | self.control)

    def change(self, target: Value, sources: Sources) -> None:
        """Record that an object is changed in place."""
        if REGISTERED in target.refs:
            self.reach(sources | self.timing, Reach.TRAINING)
        for ref in target.refs - {REGISTERED}:
            self._add(("changed", ref), sources | self.control)

    def overwrite(self, target: Value) -> None:
        """Record that all of an object is overwritten in place."""
        if target.place is not None:
            self._initial.setdefault(("old", target.place), Value(frozenset([target.place])))
            self.store["old", target.place] = CLEAN

    def sources(self, *values: Value) -> Sources:
        """Return all that the whole content of these values depends on."""
        found = NONE
        for value in values:
            overwritten = value.place and not self.store.get(("old", value.place), value).sources
            found |= value.sources - {value.place} if overwritten else value.sources
            for ref in value.refs:
                found |= self.store.get(("changed", ref), CLEAN).sources
                found |= self.store.get(("parts", ref), CLEAN).sources
        return found

    def note_boundary(self) -> None:
        """Record which places still depend on their old values at a later boundary."""
        for key, initial in self._initial.items():
            if initial.place and initial.place in {
                place.whole for place in self.store.get(key, initial).sources if isinstance(place, Place)
            }:
                self.flows.kept.add(initial.place)

    def merged(self, stores: Iterable[Store | None]) -> Store | None:
        """Return a store that covers all of these; None if none is reached."""
        reached = [store for store in stores if store is not None]
        if not reached:
            return None
        result = dict(reached[0])
        for other in reached[1:]:
            for key in result.keys() | other.keys():
                ours, theirs = result.get(key), other.get(key)
                if ours is not theirs:
                    initial = self._initial.get(key) or ours or theirs or CLEAN
                    result[key] = either(ours or initial, theirs or initial)
        return result

    def _variable(self, scope: Scope, name: str) -> Value:
        if scope.live is None and scope.cell is None:
            return CLEAN
        if (scope, name) not in self._initial:
            obj = scope.get(name)
            builtin = obj is UNKNOWN and scope.parent is None and hasattr(builtins, name)
            value = Value(obj=getattr(builtins, name)) if builtin else self.value_of(obj, Place(scope, name))
            self._initial[scope, name] = value
        return self._initial[scope, name]

    def _part(self, owner: Value, named: bool, key: Any) -> Value | None:
        obj = part_of(owner.obj, named, key)
        if obj is UNKNOWN or (named and inspect.isdatadescriptor(obj)):
            return None
        place = owner.place and owner.place._replace(path=(*owner.place.path, (named, key)))
        if inspect.isclass(owner.obj) and not callable(obj):
            place = Place(Scope(live={owner.obj.__name__: owner.obj}), owner.obj.__name__, ((named, key),))
        if (id(owner.obj), named, key) not in self._initial:
            self._initial[id(owner.obj), named, key] = self.value_of(obj, place)
        return self._initial[id(owner.obj), named, key]

    def _assign(self, key: Hashable, initial: Value, value: Value) -> None:
        self.store[key] = value.depending(self.control)
        if initial.place is not None:
            self.flows.assigned.add(initial.place)

    def _add(self, key: Hashable, sources: Sources) -> None:
        self.store[key] = self.store.get(key, CLEAN).depending(sources)

    def _current(self, key: Hashable, initial: Value) -> Value:
        value, place = self.store.get(key, initial), initial.place
        if place and place in value.sources and place not in self.flows.read_at and self.recording:
            self.flows.read_at[place] = source.where(*self.position)
        return value
