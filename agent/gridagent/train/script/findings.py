"""Judge a variable that has changed and is not registered, and say what to do about it. Pure."""

import enum
from collections.abc import Iterator
from typing import Any, NamedTuple

from gridagent.train.script.values import Flows, LoopCounter, Place, Reach


class Severity(enum.Enum):
    """What a variable means for a swap."""

    HARMLESS = enum.auto()
    UNVERIFIED = enum.auto()
    DIFFERS = enum.auto()
    FATAL = enum.auto()


class Variable(NamedTuple):
    """A place whose value has changed since the first boundary."""

    place: Place
    value: Any
    reach: dict[Reach, str]
    weights: bool  #: it holds a copy of the model's weights
    unchanged_steps: int | None  #: steps of the job before it first changed; None if that is not known


_CONSEQUENCES = {
    Reach.UNCLEAR: "It is used at {}, and whether that affects training is not known",
    Reach.TRAINING: "It affects training at {}",
    Reach.COLLECTIVE: "It decides whether a collective runs at {}, so the job would fail after the commit",
    Reach.END: "It decides when the loop at {} ends, so the new process would end it at a different step",
}


def judge(variable: Variable, flows: Flows, step: int) -> tuple[Severity, str]:
    """Return how bad a changed variable is, with a text for the plan."""
    place, value, loop = variable.place, variable.value, flows.loops.get(variable.place)
    reach = {Reach.OUTPUT: "", **variable.reach}
    if loop is not None and loop.finite and (ending := _ending(loop, variable.unchanged_steps, step)):
        reach.setdefault(ending, loop.where)
    worst, kept = max(reach), place in flows.kept
    severity = (*Severity, Severity.FATAL)[worst]
    consequence = _CONSEQUENCES.get(worst, "").format(reach[worst])
    if variable.weights and kept and worst < Reach.TRAINING and not (loop and loop.data):
        severity, consequence = Severity.DIFFERS, "It holds weights, which would be lost"
    elif severity is Severity.FATAL and not kept and not isinstance(value, int):
        # E.g. the last loss: wrong for one step only, in which it rarely decides anything.
        severity, consequence = Severity.UNVERIFIED, f"It decides a branch at {reach[worst]}"
    elif severity is Severity.FATAL and type(value) is list and not loop:
        # E.g. a list of pending work, which a new process may process by `session.step`.
        severity, consequence = Severity.UNVERIFIED, f"It decides a branch at {reach[worst]}"
    elif place in flows.doubtful and worst:
        severity, consequence = Severity.UNVERIFIED, "It reads through the session but keeps additional state"
    elif severity is Severity.DIFFERS and type(value) is dict and not variable.weights:
        severity = Severity.UNVERIFIED  # it may be a cache, which a new process fills alike
    what = f"the position of the loop over `{place}`" if loop else f"`{place}`"
    problem = f"{flows.read_at.get(place, reach[worst])}: {what} does not move with the rank"
    return severity, f"{problem}. {consequence}. {_remedy(variable, loop, kept=kept)}"


def _ending(loop: LoopCounter, steps_per_item: int | None, step: int) -> Reach | None:
    """Return END if the loop will run out, UNCLEAR if it may, and None if a step limit ends it before."""
    last = float("inf")
    if loop.length is not None and steps_per_item:
        last = loop.length * steps_per_item
    if any(limit is None or step <= limit <= last for limit in loop.limits):
        return None
    return Reach.UNCLEAR if loop.other_exit else Reach.END


def _remedy(variable: Variable, loop: LoopCounter | None, *, kept: bool) -> str:
    value, name = variable.value, variable.place.name
    if (loop is not None and loop.data and loop.innermost) or isinstance(value, Iterator):
        return "Register the loader and read it with `session.batches(loader)`"
    if loop is not None and not loop.innermost:
        return f"Use `for {'epoch' if loop.data else name} in session.epochs(n)`"
    if loop is not None:
        return f"Use `for {name} in session.steps(n)`, or `session.step`"
    if hasattr(type(value), "load_state_dict") or type(value) is dict:
        return "Register it with Session"
    if not kept:
        return "Compute and use it before `session.end_step()`, or keep it in a registered dict"
    if type(value) is int:
        return "Use `session.step`, or keep it in a registered dict"
    return "Keep it in a registered dict, or register an object with state_dict() for it"


def not_analysed(why: str) -> str:
    """Return the text for a script that could not be analysed."""
    return f"whether the script keeps state that is not registered: {why}"


def other_loop(where: str) -> str:
    """Return the text for a script that has left the loop of its first step."""
    return (
        f"{where}: steps now end in a different loop than the first step. Not checked: its variables, and"
        " whether a new process reaches it based on `session.step`"
    )


def output_only(names: list[str]) -> str:
    """Return the note on variables that only flow into output."""
    listed = ", ".join(f"`{name}`" for name in names)
    return f"not registered, but only used for output, which will differ in the new process: {listed}"
