"""Let a launcher compute what it would start, and end it at that moment.

The answer is a file with a command, its environment, and the options that torchrun has got.
"""

from __future__ import annotations

import json
import os
import sys

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from types import FrameType
    from typing import Any, NoReturn

    from gridagent.inject.import_watch import ImportWatch

#: These parts of torchrun's line are in the command that it has made of them.
_IN_COMMAND = ("training_script", "training_script_args", "module", "no_python", "run_path", "help")


class DryRun:
    """Watches this Python.

    Args:
        answer: The file to write.
        last_word: Of the user's line. A command that has it starts the training, and others only help.
        package: The launcher's. A command that runs a part of it starts the training too.
    """

    def __init__(self, answer: str, last_word: str, package: str) -> None:
        self._answer = answer
        self._last_word = last_word
        self._package = package

    def begin(self, imports: ImportWatch) -> None:
        sys.addaudithook(self._on_event)
        imports.after["torch.distributed.launcher.api"] = self._patch_torchrun
        imports.after["torch.optim.optimizer"] = self._patch_optimizer

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in ("subprocess.Popen", "os.exec") or isinstance(arguments[1], (str, bytes)):
            return
        words = [os.fsdecode(word) for word in arguments[1]]
        is_own = any(
            word.startswith(f"{self._package}.") or f"/{self._package}/cli/" in word for word in words
        )
        if is_own or self._last_word in (word.strip("'\"") for word in words):
            self._end(words, arguments[-1] or os.environ)

    def _patch_torchrun(self, api: Any) -> None:
        def launch_agent(_config: Any, entrypoint: Any, args: list[Any], *_: Any, **__: Any) -> NoReturn:
            program = entrypoint if isinstance(entrypoint, str) else sys.executable  # else --run-path
            words = [str(word).replace("${local_rank}", "0") for word in args]
            self._end([program, *words], os.environ, _torchrun_options(sys._getframe()))

        api.launch_agent = launch_agent

    def _patch_optimizer(self, module: Any) -> None:
        """A launcher that makes an optimizer trains in its own process."""
        module.Optimizer.__init__ = lambda *_, **__: self._end([], {})

    def _end(self, command: list[str], environ: Mapping[Any, Any], options: Sequence[str] = ()) -> NoReturn:
        variables = {os.fsdecode(name): os.fsdecode(value) for name, value in environ.items()}
        with open(self._answer, "w", encoding="utf-8") as file:
            json.dump({"command": command, "environ": variables, "options": options}, file)
        os._exit(0)


def _torchrun_options(frame: FrameType | None) -> list[str]:
    """Return the options that differ from their defaults, from the call of torchrun's `run(args)`."""
    while frame is not None and not (frame.f_code.co_name == "run" and "get_args_parser" in frame.f_globals):
        frame = frame.f_back
    if frame is None:
        return []
    given = vars(frame.f_locals["args"])
    options = []
    for action in frame.f_globals["get_args_parser"]()._actions:
        value = given.get(action.dest)
        if (
            action.dest not in _IN_COMMAND
            and value not in (None, "", [])
            and str(value) != str(action.default)
        ):
            name = "--" + action.dest.replace("_", "-")
            text = ",".join(value) if isinstance(value, list) else value
            options += [] if value is False else [name if value is True else f"{name}={text}"]
    return options
