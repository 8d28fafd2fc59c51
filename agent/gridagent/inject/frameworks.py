"""The frameworks that gridctl adapts: the list from which the launcher, the hook and the adapters work."""

from __future__ import annotations

import importlib

from gridagent.inject.constants import LIGHTNING, RESTART, TRAINER

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from types import ModuleType


class Framework:
    """One framework.

    Args:
        name: What messages and `GRIDAGENT_FRAMEWORK` call it.
        modules: Those that hold its trainer. Its adapter is installed once the script has imported one.
        adapter: The module of `gridagent.train.frameworks` that gives it a session.
        callback: The module of `framework_saves/` with which it saves in its own format; "": it has none.
        tested: For each of its packages, the releases on which the tests have run.
        built_on_by: Other packages whose trainers are its own.
        is_model_library: Scripts also import it without using its trainer.
    """

    def __init__(
        self,
        name: str,
        modules: tuple[str, ...],
        adapter: str,
        callback: str,
        tested: dict[str, tuple[str, ...]],
        *,
        built_on_by: tuple[str, ...] = (),
        is_model_library: bool = False,
    ) -> None:
        self.name = name
        self.modules = modules
        self.adapter = adapter
        self.callback = callback
        self.tested = tested
        self.built_on_by = built_on_by
        self.is_model_library = is_model_library
        self.packages = tuple(module.partition(".")[0] for module in modules)


#: If a script imports several, the last one here trains: the others often only give it a model.
FRAMEWORKS = (
    Framework(
        TRAINER,
        ("transformers.trainer",),
        "hf_trainer",
        "trainer",
        {"transformers": ("4.57", "5.0", "5.27"), "accelerate": ("1.0", "1.16")},
        built_on_by=("trl", "sentence_transformers"),
        is_model_library=True,
    ),
    Framework(
        LIGHTNING,
        ("lightning.pytorch", "pytorch_lightning"),
        "lightning",
        "lightning",
        {"lightning": ("2.2", "2.5", "2.6"), "pytorch_lightning": ("2.2", "2.5", "2.6")},
        is_model_library=True,
    ),
    # Its patch releases rearrange the trainer too.
    Framework("torchtitan", ("torchtitan",), "torchtitan", "", {"torchtitan": ("0.2.2",)}),
)
BY_NAME = {framework.name: framework for framework in FRAMEWORKS}
BY_MODULE = {module: framework for framework in FRAMEWORKS for module in framework.modules}


def add_callback(module: ModuleType) -> None:
    """Give the trainer of a module its callback, if there is one for it. Never raises."""
    from gridagent.inject.report import one_line, tell_runner

    if not (callback := BY_MODULE[module.__name__].callback):
        return
    try:
        importlib.import_module(f"gridagent.inject.framework_saves.{callback}").install(module)
    except Exception as error:
        tell_runner(
            level=RESTART, why=f"gridagent's callback does not fit {module.__name__} ({one_line(error)})"
        )
