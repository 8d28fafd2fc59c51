"""Adapters that give a framework's training loop a `Session`, so that its scripts need no change.

To add a framework: write a module with `install(module)`, built on `run.Run`, and list it in
`inject/frameworks.py`.
"""

import importlib
import os
import sys
from types import ModuleType
from typing import Any

from torch.optim.optimizer import register_optimizer_step_post_hook

from gridagent.train.common.support import NOTICES
from gridagent.train.injected import (
    BY_MODULE,
    FRAMEWORK_SAVES,
    SAVES_FOLDER,
    WATCHES_LOOP,
    ImportWatch,
    add_callback,
)
from gridagent.train.rank.context import CONTEXT
from gridagent.wire.levels import LIVE, RESTART, level_of

#: Importing a framework takes seconds, so its adapter is installed only once the script has done that.
_IMPORTS = ImportWatch()


def enable() -> None:
    """Give this script's `transformers.Trainer`, Lightning or torchtitan trainer a session. Idempotent.

    Call it before the process group is made. Without an agent, or at the level `restart`, it does nothing.
    """
    if _IMPORTS in sys.meta_path or level_of(os.environ) == RESTART or os.environ.get(FRAMEWORK_SAVES):
        return
    if not (os.environ.get("GRIDAGENT_SOCKET") or CONTEXT.registry.fake_group_factory):
        NOTICES.warn_no_handover("there is no agent here (start the script with `gridagent exec`)")
        return
    sys.meta_path.insert(0, _IMPORTS)
    is_live = level_of(os.environ) == LIVE
    for name, framework in BY_MODULE.items():
        if is_live or framework.callback:
            _IMPORTS.when_loaded(name, _install)

    def stepped(*_: Any) -> None:
        if CONTEXT.session is None and not (NOTICES.given or NOTICES.is_trainer_at_work):
            NOTICES.warn_no_handover(
                "this script trains with neither transformers.Trainer nor Lightning"
                " (`gridctl launch --protect checkpoint` saves any other loop)"
            )

    if os.environ.get(WATCHES_LOOP):
        from gridagent.train.frameworks.plain_loop import LoopWatcher

        LoopWatcher().install()
    elif is_live:
        register_optimizer_step_post_hook(stepped)


def _install(module: ModuleType) -> None:
    importlib.import_module(f"{__name__}.{BY_MODULE[module.__name__].adapter}").install(module)
    if SAVES_FOLDER in os.environ:  # for a run that the adapter cannot serve
        add_callback(module)
