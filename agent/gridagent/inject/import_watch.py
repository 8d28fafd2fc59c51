"""Act when the script imports a module, without importing it earlier."""

from __future__ import annotations

import sys

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from types import ModuleType


class ImportWatch:
    """Calls a function before or after the first import of a module."""

    def __init__(self) -> None:
        self.before: dict[str, Callable[[], None]] = {}
        self.after: dict[str, Callable[[ModuleType], None]] = {}
        self._finding: set[str] = set()

    def when_loaded(self, name: str, then: Callable[[ModuleType], None]) -> None:
        """Call a function once a module is loaded, which may be now. Its import must not be under way."""
        if name in sys.modules:
            then(sys.modules[name])
        else:
            self.after[name] = then

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in self.before and (name not in self.after or name in self._finding):
            return None
        from importlib.util import find_spec  # which asks all finders, also that of an editable install

        if name in self.before:
            first = sys.meta_path[0]
            self.before.pop(name)()
            if sys.meta_path[0] is not first:  # this search has passed the place of a new finder
                return find_spec(name)
            if name not in self.after:
                return None
        self._finding.add(name)
        try:
            spec = find_spec(name)
        finally:
            self._finding.remove(name)
        if spec and spec.loader:
            execute = spec.loader.exec_module
            then = self.after[name]

            def execute_and_call(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:  # a loader may serve several modules
                    then(module)

            vars(spec.loader)["exec_module"] = execute_and_call
        return spec
