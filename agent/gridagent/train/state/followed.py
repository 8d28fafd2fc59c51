"""Take a slot's fingerprint by a plan: the ways to its variables are found once, and not in each step."""

import ast
from collections.abc import Callable, Mapping
from types import FunctionType, SimpleNamespace
from typing import Any, NamedTuple

from gridagent.train.injected import Fingerprinter
from gridagent.train.state.packing import SCALARS

_LENGTH = "(length)"
#: The part of a fingerprint that has them.
_VARIABLES = "variables"
#: Of a longer sequence or dict, a fingerprint has only some of the items.
_ITEMS_MAX, _DICT_ITEMS_MAX = 32, 2048
_ABSENT = object()
Fingerprint = dict[str, dict[str, str]]


class _Way(NamedTuple):
    """From an object to one of its parts."""

    name: str
    owner: str
    owner_class: type
    how: str  #: "." for an attribute, "[" for an item, "(" for the length
    key: Any
    kind: type | None  #: of the part; None: it is a plain value


class PlannedFingerprinter(Fingerprinter):
    """Its plan serves plain values in attributes, dicts and short lists. All else takes the walk."""

    _planned_for: set[str] | None = None
    _plan: tuple[list[str], list[_Way], dict[str, str], Fingerprint] | None = None

    def take_by_plan(self, root_named: Callable[[str], Any]) -> Fingerprint:
        """Return what `take_followed` does. `root_named` gives one of the subject's roots."""
        if self._planned_for is self._followed and (found := self._follow(root_named)) is not None:
            return found
        walked = self.take_followed()
        if self._planned_for is not self._followed:
            self._planned_for = self._followed
            self._plan = _plan_for(self._followed, self._subject().roots, walked)
            if self._follow(root_named) != walked:
                self._plan = None
        return walked

    def _follow(self, root_named: Callable[[str], Any]) -> Fingerprint | None:
        """Return None if anything on the ways is of another class than it was."""
        if self._plan is None:
            return None
        roots, ways, owners, rest = self._plan
        objects = dict(zip(roots, map(root_named, roots), strict=True))
        owner: Any
        owner_class: Any
        plain = {}
        for name, owner_name, owner_class, how, key, kind in ways:
            if type(owner := objects[owner_name]) is not owner_class:
                return None
            if how == ".":
                part = object.__getattribute__(owner, "__dict__").get(key, _ABSENT)
            elif how == "(":
                part = len(owner)
            elif owner_class is dict:
                part = owner.get(key, _ABSENT) if len(owner) <= _DICT_ITEMS_MAX else _ABSENT
            else:
                part = owner[key] if key < len(owner) <= _ITEMS_MAX else _ABSENT
            if type(part) is kind:
                objects[name] = part
            elif kind is None and type(part) in SCALARS:
                plain[name] = part
            else:
                return None
        values: Any = SimpleNamespace(plain=plain, owners=owners)
        return {**rest, _VARIABLES: self._changed(values)}


def _plan_for(
    names: set[str], roots: Mapping[str, object], walked: Fingerprint
) -> tuple[list[str], list[_Way], dict[str, str], Fingerprint] | None:
    objects = {name: root for name, root in roots.items() if name in names}
    used_roots = list(objects)
    ways = []
    for name in sorted(names - objects.keys(), key=len):
        owner = max((one for one in objects if _suffix(name, one)), key=len, default=None)
        if owner is None or (found := _part(objects[owner], _suffix(name, owner))) is None:
            return None
        how, key, part = found
        if type(part) not in SCALARS:
            objects[name] = part
        ways.append(
            _Way(name, owner, type(objects[owner]), how, key, type(part) if name in objects else None)
        )
    if (objects.keys() - used_roots) - {way.owner for way in ways}:  # such as a tensor, or an open file
        return None
    return used_roots, ways, {way.name: way.owner for way in ways}, walked


def _suffix(name: str, owner: str) -> str:
    """Return what a name adds to that of its owner; "" if that cannot be its owner."""
    if not owner:
        return name if name[0] in "[(" else f".{name}"
    return name[len(owner) :] if name.startswith((f"{owner}.", f"{owner}[", f"{owner}(")) else ""


def _part(owner: Any, suffix: str) -> tuple[str, Any, Any] | None:
    """Return `how` and `key` of a `_Way`, and the part. It runs none of the script's code."""
    try:
        if suffix[0] == "." and type(owner) is not FunctionType:
            return ".", suffix[1:], object.__getattribute__(owner, "__dict__")[suffix[1:]]
        if type(owner) not in (dict, list, tuple):
            return None
        if suffix == _LENGTH:
            return "(", None, len(owner)
        return "[", (key := ast.literal_eval(suffix[1:-1])), owner[key]
    except (AttributeError, LookupError, SyntaxError, TypeError, ValueError):
        return None
