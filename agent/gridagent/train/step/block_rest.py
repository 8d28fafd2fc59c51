"""Find out whether a script changes its state between `end_step` and the end of its `attempt` block.

A copy of the state is taken in `end_step`. A rank that goes back to it continues after the block, whereas a
new process continues in `end_step`. So only the new process would make such a change again.
"""

import sys
from collections.abc import Iterator
from itertools import chain
from types import FrameType
from typing import Any

from torch import Tensor

from gridagent.train.rank.inventory import RankState
from gridagent.train.rank.peek import Peek
from gridagent.train.rank.saved_objects import save_trees, version_mark
from gridagent.train.state.optimizers import plain_groups
from gridagent.train.state.packing import pack
from gridagent.train.variables.bytecode import Next, after_call, position_in
from gridagent.train.variables.records import ROOT
from gridagent.train.variables.variables import plain_name

#: So many steps are compared in any case, so that the job says early what a death would cost it.
_FIRST_STEPS = 3
_NAMED_MAX = 3


#: A part of the state: an object's name, and an attribute or a key of it; None for the whole object.
_Part = tuple[str, Any]


class BlockRest:
    """Compares the state in `end_step` with that at the end of the block, if there are lines in between."""

    def __init__(self, state: RankState) -> None:
        self._state = state
        self._first_steps_left = _FIRST_STEPS
        self._is_over = False  #: nothing is left to find out
        self._caller: FrameType | None = None  #: of `end_step`, until the block ends
        self._returns = False  #: at once, so only the use of its result can change anything
        self._before: dict[_Part, Any] = {}
        self._peeks: dict[str, Peek] = {}  #: at the tensors of each object
        self.blocker = ""  #: why the rank cannot go back; "" if no reason is known

    def step_ended(self, *, is_copied: bool) -> None:
        """Call it last in the script's own call of `end_step`.

        Args:
            is_copied: A slot or a snapshot has this step, so the rank may have to go back to it.
        """
        self._caller = None
        if self._is_over or not (is_copied or self._first_steps_left):
            return
        self._first_steps_left = max(0, self._first_steps_left - 1)
        caller = _script_frame()
        if caller and (following := after_call(caller.f_code, caller.f_lasti)) is not Next.END_OF_BLOCK:
            self._returns = following is Next.RETURN
            self._before = self._read()
            if self._before:
                self._caller = caller
                self._peeks = _peeks(self._state)

    def block_ended(self) -> None:
        """Set `blocker` if the block has changed anything since `step_ended`."""
        if (caller := self._caller) is None:
            return
        self._caller = None
        unread = frozenset() if self._returns else position_in(caller.f_code, caller.f_lasti).dead
        known = {name for name, _ in self._before}
        changed = [
            f"`{name}`" if key is None else f"`{key}` of `{name}`"
            for (name, key), mark in self._read(known).items()
            if mark != self._before.get((name, key)) and key not in unread
        ]
        written = [f"`{name}`" for name, peek in self._peeks.items() if peek.has_changed()]
        changed = list(dict.fromkeys(changed + written))
        self._before = {}
        self._peeks = {}
        self._state.variables.note_inner_calls(are_over=not changed)
        self._is_over = bool(changed)
        if changed and not self._returns:  # otherwise a rank that goes back reports that function as missed
            self.blocker = (
                f"the script changes {', '.join(changed[:_NAMED_MAX])} after session.end_step(), within the"
                " attempt: make end_step() the last line of the block"
            )

    def _read(self, known: set[str] | None = None) -> dict[_Part, Any]:
        try:
            return dict(chain(_registered_marks(self._state), _variable_marks(self._state, known)))
        except Exception:  # from a registered object's own code; a save reports it
            return {}


def _registered_marks(state: RankState) -> Iterator[tuple[_Part, Any]]:
    """Yield each registered object with something that is equal while its state is."""
    for name, module in state.modules.items():
        yield (name, None), list(map(version_mark, chain(module.parameters(), module.buffers())))
    for name, saved in save_trees(state).items():
        yield (name, None), saved.packed
    for name, optimizer in state.optimizers.items():
        values = chain.from_iterable(map(dict.values, optimizer.state.values()))
        moments = [version_mark(value) for value in values if isinstance(value, Tensor)]
        yield (name, None), (pack(plain_groups(optimizer), []), moments)


def _peeks(state: RankState) -> dict[str, Peek]:
    """A write through `.data` changes no version, and the marks of a variable lack its large tensors."""
    tensors = {name: [*module.parameters(), *module.buffers()] for name, module in state.modules.items()}
    tensors |= {plain_name(name): [one] for name, one in state.variables.capture().large.items()}
    tensors |= {plain_name(name): [one] for name, one in state.variables.unchanged_arrays().items()}
    return {name: Peek(values) for name, values in tensors.items()}


def _variable_marks(state: RankState, known: set[str] | None) -> Iterator[tuple[_Part, Any]]:
    """Likewise. A new object that is not `known` counts only through the variable that has it."""
    for name, (new_kind, _, attributes, items, content) in state.variables.capture().changes.items():
        if name == ROOT or (new_kind and known is not None and name not in known):
            continue
        for key, value in (attributes | (items if isinstance(items, dict) else {})).items():
            yield (name, key), value
        if content is not None or isinstance(items, list):
            yield (name, None), (items, content)


def _script_frame() -> FrameType | None:
    frame: FrameType | None = sys._getframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("gridagent."):
        frame = frame.f_back
    return frame
