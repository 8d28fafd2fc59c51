"""Watch the variables that the script carries across the step boundary, and report those that change.

A spare runs the script from its first line and takes over inside `end_step`, with the variables of its own
warm-up. Those are what this process had at its first boundary. So a variable matters if it has changed
since then and `statements.follow` finds that its value can reach training.
"""

import ast
import inspect
import logging
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import CodeType, FrameType
from typing import Any

import torch

from gridagent import wire
from gridagent.train.script import findings, source
from gridagent.train.script.calls import Frame
from gridagent.train.script.library import Registered
from gridagent.train.script.statements import follow
from gridagent.train.script.values import SCALARS, UNKNOWN, Flows, Place, Reach, part_of
from gridagent.train.state.change_detection import ValueDigest, digest_value
from gridagent.train.state.inventory import RankState

_log = logging.getLogger("gridagent.train")
_NOTED_MAX = 8
#: Modules that end steps beneath a framework's own loop. With Accelerate the loop is the script's.
_ADAPTER = re.compile(r"gridagent\.train\.frameworks\.(?!accelerate)")


@dataclass
class Report:
    """What a plan says about the script's variables."""

    blockers: list[wire.Blocker] = field(default_factory=list)
    unverified: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class ScriptWatch:
    """The unregistered state of the script. All methods run in the training thread."""

    def __init__(self, session: object, state: RankState) -> None:
        self.active = False  #: `step_ended` has something to do. The session sets it if there is an agent
        self._session, self._state = session, state
        self._flows = Flows()
        self._registered: Registered | None = None
        self._failure = ""
        self._packages: set[str] = set()
        self._site: list[Any] = []
        self._first_step = 0
        self._first: dict[Place, Any] = {}
        self._changed: dict[Place, int] = {}  #: with the step at which that was first seen
        self._counters: list[Place] = []  #: numbers that the loop assigns and that have not changed yet
        self._reported: set[Place] | None = None

    def step_ended(self, step: int) -> None:
        """Analyse the script at its first boundary; later, compare the few numbers that may change."""
        if self._registered is not None:
            self._compare(self._counters, step)
        else:
            try:
                self._analyse(step)
            except source.AnalysisError as error:
                self._failure = str(error)
            except Exception as error:  # the script's objects may raise anything, and training must go on
                _log.debug("the analysis of the script failed", exc_info=True)
                self._failure = f"the analysis failed with {type(error).__name__}: {error}"
        self._counters = [place for place in self._counters if place not in self._changed]
        self.active = bool(self._counters) and not self._failure

    def report(self, step: int, *, stalled: bool) -> Report:
        """Return the findings as of now; in a `stalled` step, numbers count as of the last boundary."""
        if self._failure:
            return Report(unverified=[findings.not_analysed(self._failure)])
        if self._registered is None:
            return Report()  # no step has ended: a new process starts with the same variables
        self._registered.refresh()
        self._compare([p for p in self._first if not (stalled and p in self._counters)], step)
        self._reported = set(self._changed)
        report = self._report(self._reported, step, stalled=stalled)
        if not stalled and (moved := self._loop_change()):
            report.unverified.append(moved)
        return report

    def objection(self, step: int) -> str:
        """Return why a rank must not leave at this boundary although its last report allowed it; else ""."""
        if self._reported is None or self._registered is None:
            return ""
        self._registered.refresh()
        self._compare([p for p in self._first if max(self._reach(p)) > Reach.OUTPUT], step)
        before = self._report(self._reported, step, stalled=False)
        now = self._report(set(self._changed), step, stalled=False)
        new = [b.text for b in now.blockers if b.fatal or not before.blockers]
        if not before.blockers and not before.unverified:
            new += now.unverified
        return f"since the plan was made: {new[0]}. Make a new plan" if new else ""

    def _analyse(self, step: int) -> None:
        stack = _stack()
        callers = [frame for frame in stack if source.package_of(frame.f_globals) != "gridagent"]
        adapted = any(_ADAPTER.match(str(frame.f_globals.get("__name__"))) for frame in stack)
        # The caller that ends the step is the script, even if installed; but not a progress bar's generator.
        plain = [frame for frame in callers if not frame.f_code.co_flags & inspect.CO_GENERATOR]
        self._packages = {source.package_of(frame.f_globals) for frame in ([] if adapted else plain[-1:])}
        own = self._script_frames(stack)
        managed = [_locals(frame).get("self") for frame in callers if adapted and frame not in own]
        self._registered = Registered(self._state, [obj for obj in managed if obj is not None])
        for frame in own:
            if frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_COROUTINE):
                raise source.AnalysisError(f"the step ends inside the generator {frame.f_code.co_name}")
        paths = _paths(own, stack)
        frames = [Frame(f.f_code, f.f_globals, _locals(f), path) for f, path in zip(own, paths, strict=True)]
        self._site, self._first_step = _site(paths), step
        if not any(source.loops_on(frame.path) for frame in frames):
            if adapted:
                return  # the framework's loop is the only one, and its adapter moves that
            raise source.AnalysisError("no loop of the script encloses session.end_step()")
        self._flows = flows = follow(frames, self._registered, self._session, self._packages)
        for place in {*flows.reach, *flows.loops, *flows.read_at}:
            value = _read(place, {})
            if place in flows.reach or place in flows.loops or self._registered.copied_in(value):
                self._first[place] = self._probe(place, value)
                counts = place.whole in flows.assigned and issubclass(type(value), SCALARS)
                if counts and (place in flows.loops or max(self._reach(place)) > Reach.OUTPUT):
                    self._counters.append(place)
        self._release()

    def _release(self) -> None:
        """Drop the frames' old locals, but for objects whose parts are watched: they may hold tensors."""
        owners = {(place.scope, place.name) for place in self._first if place.path}
        for scope in {place.scope for place in (*self._flows.read_at, *self._flows.assigned, *self._first)}:
            outer: Any = scope
            while outer is not None:
                if outer.code is not None:
                    outer.live = {k: v for k, v in outer.live.items() if (outer, k) in owners}
                outer = outer.parent

    def _script_frames(self, stack: list[FrameType]) -> list[FrameType]:
        return [f for f in stack if source.is_script(f.f_code.co_filename, f.f_globals, self._packages)]

    def _loop_change(self) -> str:
        """Return a text if steps end in another loop by now than the one that was analysed."""
        own = self._script_frames(stack := _stack())
        try:
            if _site(_paths(own, stack)) == self._site:
                return ""
        except source.AnalysisError as error:
            return findings.not_analysed(str(error))
        return findings.other_loop(source.where(own[-1].f_code.co_filename, own[-1].f_lineno) if own else "")

    def _reach(self, place: Place) -> dict[Reach, str]:
        finite = place in self._flows.loops and self._flows.loops[place].finite
        return {
            Reach.OUTPUT: "",
            **({Reach.UNCLEAR: ""} if finite else {}),
            **self._flows.reach.get(place, {}),
        }

    def _probe(self, place: Place, value: Any) -> Any:
        """Return something small by which a later value can be compared with this one."""
        assert self._registered is not None
        if value is UNKNOWN or type(value) in SCALARS:
            return repr(value % place.modulus if place.modulus and type(value) is int else value)
        if inspect.isfunction(value):  # one that is defined in the loop is another object each time
            return value.__code__
        if (
            isinstance(value, torch.utils.data.DataLoader) and id(value) not in self._registered.ids
        ):  # a new pass depends on nothing else of it
            value = [value.generator, *(part_of(value.sampler, True, key) for key in ("generator", "epoch"))]
        elif type(value) is list and all(isinstance(part, torch.distributed.ProcessGroup) for part in value):
            value = []  # the handover compares the groups
        return digest_value(value, self._registered.ids, sampled=True)

    def _compare(self, places: list[Place], step: int) -> None:
        frames = _frame_locals({place.scope.code for place in places})
        for place in places:
            if place in self._changed or (place.scope.code not in (None, *frames) and not place.path):
                continue  # the latter: a stalled step has left that function
            first, now = self._first[place], self._probe(place, _read(place, frames))
            same = (
                first.same(now)
                if isinstance(first, ValueDigest) and isinstance(now, ValueDigest)
                else first == now
            )
            loop = self._flows.loops.get(place)
            # An iterator's position need not show in any variable.
            if (
                not same
                or place in self._flows.consumed
                or (loop is not None and loop.data and loop.innermost)
            ):
                self._changed[place] = step

    def _report(self, changed: set[Place], step: int, *, stalled: bool) -> Report:
        assert self._registered is not None
        report, harmless = Report(), []
        frames = _frame_locals({place.scope.code for place in changed})
        for place in sorted({place.whole for place in changed}, key=str):
            variants = [variant for variant in changed if variant.whole == place]
            reach = {k: v for variant in variants for k, v in self._flows.reach.get(variant, {}).items()}
            value = _read(place, frames)
            from_start = self._first_step == 1 and place in self._changed
            variable = findings.Variable(
                place,
                value,
                reach,
                self._registered.copied_in(value),
                self._changed[place] - 1 if from_start else None,
            )
            severity, text = findings.judge(variable, self._flows, step)
            if severity is findings.Severity.HARMLESS:
                harmless += [str(place)] if place in self._flows.kept and reach else []
            elif severity is findings.Severity.UNVERIFIED:
                report.unverified.append(text)
            elif severity is findings.Severity.DIFFERS:
                report.blockers.append(wire.Blocker(code="unregistered-state", text=text, fatal=False))
            else:  # a stalled job has nothing to lose, so the operator may try
                report.blockers.append(
                    wire.Blocker(code=wire.UNREGISTERED_CONTROL, text=text, fatal=not stalled)
                )
        report.notes += [findings.output_only(harmless[:_NOTED_MAX])] if harmless else []
        return report


def _frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def _stack() -> list[FrameType]:
    """Return the frames from the script's first one to the caller of `end_step`."""
    stack: list[FrameType] = []
    for frame in _frames():
        stack.append(frame)
        if frame.f_code.co_qualname == "Session.end_step":
            stack.clear()
        elif frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
            break
    return stack[::-1]


def _paths(frames: list[FrameType], stack: list[FrameType]) -> list[list[ast.AST]]:
    exiting = [frame.f_back for frame in stack if frame.f_code.co_name == "__exit__"]
    return [source.path_to_call(frame, exiting=frame in exiting) for frame in frames]


def _site(paths: list[list[ast.AST]]) -> list[Any]:
    """Return what identifies the training loop: its loops, and the calls that lead to the outermost."""
    site: list[Any] = []
    inside = False
    for path in paths:
        loops = source.loops_on(path)
        inside = inside or bool(loops)
        site += loops if inside else path[-1:]
    return site


def _locals(frame: FrameType) -> Mapping[str, Any]:
    if not frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        return frame.f_locals
    snapshot = frame.f_locals
    found = dict(snapshot)
    if type(snapshot) is dict:  # before Python 3.13 the frame keeps this copy, and with it a step's tensors
        for name in found.keys() & {*frame.f_code.co_varnames, *frame.f_code.co_cellvars}:
            del snapshot[name]
    return found


def _frame_locals(codes: set[CodeType | None]) -> dict[CodeType | None, Mapping[str, Any]]:
    if codes <= {None}:
        return {}
    wanted = set(map(id, codes))
    return {frame.f_code: _locals(frame) for frame in _frames() if id(frame.f_code) in wanted}


def _read(place: Place, frames: Mapping[CodeType | None, Mapping[str, Any]]) -> Any:
    scope = place.scope
    value = frames[scope.code].get(place.name, UNKNOWN) if scope.code in frames else scope.get(place.name)
    for named, key in place.path:
        value = part_of(value, named, key)
    return value
