"""Tell whether a new process could stand where the script stands between two steps.

No process can make a running call, a generator or an iterator from a save. It can only set those that it has
itself, when it waits for its state after a few steps. Their kinds and places are the *outline* of a boundary.
"""

import weakref
from collections import Counter
from types import FrameType
from typing import Any

from gridagent.train.variables import kinds
from gridagent.train.variables.scopes import frames_from
from gridagent.train.variables.variables import Variables, plain_name

_TIED = (kinds.GENERATOR.tag, kinds.ITERATOR.tag)
#: A kind, a class or a function, and the line at which a generator waits.
_Part = tuple[str, str, int | None]


class Outlines:
    """The first outline that comes twice is the usual one. Only boundaries with that are saved."""

    def __init__(self, variables: Variables) -> None:
        self.difference = ""  #: of the last boundary from the usual one
        self._variables = variables
        self._seen: list[tuple[list[Any], Counter[_Part]]] = []
        self._usual: tuple[list[Any], Counter[_Part]] | None = None
        self._generators: list[weakref.ref[Any]] = []  #: of the last look
        self._lines: list[int | None] | None = None  #: of those, if that look has found the usual outline

    def look_again(self) -> None:
        """Have the next boundary look at all variables. Others look only at the known generators."""
        self._lines = None
        self._generators = []

    def is_usual(self, frame: FrameType) -> bool:
        """Return whether the boundary of the loop in this frame has the usual outline."""
        calls = [(caller.f_code, caller.f_lasti) for caller in frames_from(frame)[1:]]
        if self._usual and calls == self._usual[0] and self._lines == self._present_lines():
            return True
        found = self._variables.reachable(_TIED)
        parts = {name: _part(tag, value) for name, (tag, value) in found.items()}
        outline = calls, Counter(parts.values())
        if self._usual is None and outline in self._seen:
            self._usual = outline
        elif self._usual is None:
            self._seen.append(outline)
        self.look_again()
        if outline == self._usual:
            self._generators = [weakref.ref(one) for tag, one in found.values() if tag == kinds.GENERATOR.tag]
            self._lines = self._present_lines()
            return True
        self.difference = _describe(parts, calls, self._usual or self._seen[0])
        return False

    def _present_lines(self) -> list[int | None]:
        return [(one := reference()) and kinds.GENERATOR.content(one) for reference in self._generators]


def _part(tag: str, value: Any) -> _Part:
    kind = kinds.BY_TAG[tag]
    return tag, kind.type_name(value), kind.content(value) if kind is kinds.GENERATOR else None


def _describe(parts: dict[str, _Part], calls: list[Any], usual: tuple[list[Any], Counter[_Part]]) -> str:
    if calls != usual[0]:
        return "the loop has been called from another line than at first"
    added = Counter(parts.values()) - usual[1]
    if name := next((name for name, part in reversed(parts.items()) if part in added), ""):
        return f"a new process would not have `{plain_name(name)}` at the place where the script has it"
    return "the script has let go of an iterator that a new process would still have"
