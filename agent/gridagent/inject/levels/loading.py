"""Load what a process's level needs, at the moment at which its script imports torch or a framework.

Nothing is imported before the script's first line, so that whatever the script sets there takes effect.
"""

from __future__ import annotations

import contextlib
import faulthandler
import functools
import importlib
import importlib.machinery
import os
import sys

from gridagent.inject.constants import (
    CHECKPOINT,
    FRAMEWORK,
    FRAMEWORK_SAVES,
    LEVEL,
    LIVE,
    LOWERED,
    RESTART,
    SESSION,
    WATCHES_LOOP,
)
from gridagent.inject.frameworks import BY_MODULE, FRAMEWORKS, add_callback
from gridagent.inject.start_up import LIBRARIES, START_UP

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec

    from gridagent.inject.import_watch import ImportWatch

_LIBRARY = "gridagent.train"


class Loader:
    """Chooses the level of this process when it is first needed, and loads the adapters or the callbacks."""

    def __init__(self, imports: ImportWatch) -> None:
        self._imports = imports
        self._level = ""
        self._has_adapted = False
        if LEVEL in os.environ and "GRIDAGENT_TRIAL" not in os.environ:
            sys.meta_path.insert(0, _SessionFinder(self))
            sys.meta_path.append(_EmptyAgent())

    def guard_start_up(
        self, words: Sequence[str], *, is_rank: bool, may_train: bool, is_command: bool
    ) -> None:
        """See `StartUp`."""
        START_UP.is_command = is_command
        START_UP.begin(words, is_rank=is_rank, may_train=may_train)
        for name in LIBRARIES if START_UP.is_active or _is_warm(words) else ():
            self._imports.after[name] = lambda _: START_UP.library_is_loaded()

    def adapt_after_torch(self) -> None:
        """Adapt a process that is known to be the rank. It may join its group before it imports a trainer."""

        def adapt(_module: object = None) -> None:
            self._adapt(os.environ.get(FRAMEWORK, ""))

        for module in ("torch", _LIBRARY):
            self._imports.after[module] = adapt
        # If one of these is the first to import torch, it is only half loaded at that moment.
        for module in BY_MODULE:
            self._imports.before[module] = adapt

    def adapt_before_framework(self) -> None:
        """Adapt a process below a wrapper, where most Pythons with torch do not train."""
        if os.environ.get(WATCHES_LOOP):  # only torch shows that a plain loop may follow
            self.adapt_after_torch()
        for framework in FRAMEWORKS:
            for package in framework.packages:
                self._imports.before[package] = functools.partial(self._adapt, framework.name)

    def level_for(self, framework: str) -> str:
        """Return the level of this process. The first call chooses it, and tells the runner."""
        from gridagent.inject.report import one_line, tell_runner

        if self._level or LEVEL not in os.environ:
            return self._level or LIVE
        try:
            from gridagent.inject.levels.choosing import choose

            self._level, why, framework_saves = choose(os.environ[LEVEL], framework)
            os.environ[FRAMEWORK_SAVES] = "1" if framework_saves else ""
        except Exception as error:
            self._level, why = RESTART, f"gridagent cannot choose a level ({one_line(error)})"
        os.environ[LEVEL] = self._level
        if self._level == RESTART:
            START_UP.end()
        elif not faulthandler.is_enabled():
            with contextlib.suppress(OSError, RuntimeError):  # a crash then shows whether it was in our code
                faulthandler.enable(2, all_threads=False)
        tell_runner(loaded=self._level, why=why, level=RESTART if self._level == RESTART else "")
        return self._level

    def _adapt(self, framework: str) -> None:
        if self._has_adapted:
            return
        library = sys.modules.get(_LIBRARY)
        if library is not None and not hasattr(library, "enable"):  # its own import has brought us here
            return
        self._has_adapted = True
        if self.level_for(framework) == RESTART:
            return
        if os.environ.get(FRAMEWORK_SAVES) or not self._enable_adapters():
            os.environ[FRAMEWORK_SAVES] = "1"
            for name in (name for name, one in BY_MODULE.items() if one.callback):
                self._imports.when_loaded(name, add_callback)

    def _enable_adapters(self) -> bool:
        from gridagent.inject.report import one_line, say, tell_runner

        try:
            importlib.import_module(_LIBRARY).enable()
        except Exception as error:
            why = f"{sys.executable} cannot load gridagent ({one_line(error)})"
            say(f"ranks cannot move live, since {why}: see docs/train/containers.md")
            if LEVEL in os.environ:
                self._level = os.environ[LEVEL] = CHECKPOINT
            tell_runner(why=why)
            return False
        return True


def _is_warm(words: Sequence[str]) -> bool:
    """Return whether this Python waits for a script, and learns only then whether it continues a job."""
    return any(word.endswith(("gridagent_warm", "gridagent_warm.py")) for word in words[:3])


class _SessionFinder:
    """Has the level chosen before a script imports `gridagent.train`, and stands in for that if need be."""

    def __init__(self, loader: Loader) -> None:
        self._loader = loader

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name != _LIBRARY:
            return None
        from importlib.util import spec_from_file_location

        level = self._loader.level_for(SESSION)
        if level != RESTART or (path and not os.environ.get(LOWERED)):
            return None
        return spec_from_file_location(name, os.path.join(os.path.dirname(__file__), "plain_session.py"))


class _EmptyAgent:
    """Gives a Python that lacks gridagent an empty one, in which `_SessionFinder` can put its stand-in."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return importlib.machinery.ModuleSpec(name, None, is_package=True) if name == "gridagent" else None
