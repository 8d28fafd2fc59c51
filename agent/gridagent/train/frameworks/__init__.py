"""Adapters that give a framework's training loop a `Session`, so that its scripts need no change.

To add a framework: write a module with `install(module)`, built on `run.Run`, and list it in `_ADAPTERS`.
"""

import importlib
import importlib.abc
import importlib.util
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from torch.optim.optimizer import register_optimizer_step_post_hook

from gridagent.train.context import CONTEXT
from gridagent.train.support import NOTICES

#: The module that holds a framework's trainer -> its adapter.
_ADAPTERS = {
    "transformers.trainer": "hf_trainer",
    "lightning.pytorch": "lightning",
    "pytorch_lightning": "lightning",
    "torchtitan": "torchtitan",
}


def enable() -> None:
    """Give this script's `transformers.Trainer`, Lightning or torchtitan trainer a session. Idempotent.

    Call it before the process group is made. Without an agent it changes nothing.
    """
    if any(isinstance(finder, _AfterImport) for finder in sys.meta_path):
        return
    if not (os.environ.get("GRIDAGENT_SOCKET") or CONTEXT.registry.fake_group_factory):
        NOTICES.warn_no_handover("there is no agent here (start the script with `gridagent exec`)")
        return
    sys.meta_path.insert(0, _AfterImport())
    for name in _ADAPTERS.keys() & sys.modules.keys():
        _install(sys.modules[name])

    def stepped(*_: Any) -> None:
        if CONTEXT.session is None and not NOTICES.given:
            NOTICES.warn_no_handover(
                "this script trains with neither transformers.Trainer nor Lightning"
                " (see docs/train/frameworks.md for other loops)"
            )

    register_optimizer_step_post_hook(stepped)


def _install(module: ModuleType) -> None:
    importlib.import_module(f"{__name__}.{_ADAPTERS[module.__name__]}").install(module)


class _AfterImport(importlib.abc.MetaPathFinder):
    """Installs an adapter once the script has imported its framework: importing one takes seconds."""

    def __init__(self) -> None:
        self._finding: set[str] = set()

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: Any = None) -> ModuleSpec | None:
        if name not in _ADAPTERS or name in self._finding:
            return None
        self._finding.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._finding.remove(name)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_install(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:
                _install(module)

        vars(spec.loader)["exec_module"] = execute_and_install
        return spec
