"""Have `transformers.Trainer` save for gridctl in its own format, where its adapter cannot run.

A callback sets `control.should_save`, and for that one save points the arguments at gridctl's folder. So the
save neither rotates the script's checkpoints, nor becomes its best one, nor is shown to its callbacks.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import json
import math
import os
from collections.abc import Callable, Collection
from types import ModuleType
from typing import Any

from gridagent.inject import workers
from gridagent.inject.constants import TRAINER
from gridagent.inject.framework_saves import fallback
from gridagent.inject.framework_saves.saves import TRAINER_STATE, RunSaves, Save
from gridagent.inject.framework_saves.saving import FrameworkSaver, Unprotected, count_bytes, give_up
from gridagent.inject.framework_saves.shield import SaveErrorTrap, changed
from gridagent.inject.report import say, tell_runner
from gridagent.inject.resume import resume_check
from gridagent.inject.start_up import START_UP


def install(module: ModuleType) -> None:
    """Have each `Trainer.train()` resume from the job's newest checkpoint, and save for gridctl."""
    train = module.Trainer.train
    callback_class = type("GridctlCheckpoints", (_Checkpoints, module.TrainerCallback), {})

    @functools.wraps(train)
    def train_with_callback(
        trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        wanted = resume_from_checkpoint

        def resume(saves: RunSaves, is_first_run: bool) -> Save | None:
            nonlocal resume_from_checkpoint
            newer = _newer_than_scripts(trainer, saves, resume_from_checkpoint, is_first_run)
            resume_from_checkpoint = newer.path if newer else resume_from_checkpoint
            return newer

        def attach(saves: RunSaves, resumed: Save | None) -> None:
            callback = callback_class(trainer, saves, resumed)
            workers.install()
            trainer.add_callback(callback)
            ends.callback(callback.close)

        def make_check(saves: RunSaves) -> resume_check.ResumeCheck:
            check = resume_check.ResumeCheck(
                saves, trainer, trainer.model, lambda: [trainer.optimizer] if trainer.optimizer else []
            )
            check.resumed_path = _path_of(resume_from_checkpoint, trainer.args.output_dir)
            check.is_our_resume = not _is_same_path(
                check.resumed_path, _path_of(wanted, trainer.args.output_dir)
            )
            return check

        run = fallback.with_callback(
            trainer.args.output_dir,
            lambda: _check(trainer, module),
            resume,
            attach,
            (trainer.callback_handler, "on_train_begin"),
            make_check,
        )
        with contextlib.ExitStack() as ends, run:
            return train(trainer, resume_from_checkpoint, *args, **kwargs)

    on_save = module.CallbackHandler.on_save

    @functools.wraps(on_save)
    def on_save_with_fingerprint(handler: Any, args: Any, state: Any, *more: Any, **named: Any) -> Any:
        control = on_save(handler, args, state, *more, **named)
        if check := resume_check.of_running_run():
            check.keep(os.path.join(args.output_dir, f"checkpoint-{state.global_step}"))
        return control

    module.Trainer.train = train_with_callback
    module.CallbackHandler.on_save = on_save_with_fingerprint


def _path_of(wanted: Any, output: str) -> str:
    """Return the checkpoint that a value of `resume_from_checkpoint` stands for; "" if there is none."""
    from transformers.trainer_utils import get_last_checkpoint

    with contextlib.suppress(OSError, TypeError):
        path = get_last_checkpoint(output) if wanted is True else wanted
        return os.fspath(path) if path and os.path.isdir(path) else ""
    return ""


def _is_same_path(one: str, other: str) -> bool:
    return bool(one and other) and os.path.realpath(one) == os.path.realpath(other)


def _check(trainer: Any, module: ModuleType) -> None:
    """Raise `Unprotected` if a save for gridctl could disturb this trainer."""
    if trainer.hp_search_backend is not None:
        raise Unprotected("a hyperparameter search starts the training several times")
    if trainer.args.world_size != int(os.environ.get("WORLD_SIZE", "1")):
        raise Unprotected("each of its ranks trains alone")
    name = "_get_output_dir"
    if getattr(type(trainer), name, None) is not getattr(module.Trainer, name, None):
        raise Unprotected(f"{type(trainer).__name__} chooses the folder of its checkpoints by itself")


def _newer_than_scripts(trainer: Any, saves: RunSaves, wanted: Any, is_first_run: bool) -> Save | None:
    """Return the job's newest save, unless the script is about to resume from a later step by itself."""
    ours, own = saves.newest(is_first_run=is_first_run)
    if own and not _can_resume_from(own.path, trainer.args):
        own = None
    # A script with state of its own may add that to its checkpoints, and loads it only from those.
    newest = (
        own
        if own and wanted and saves.has_script_state()
        else max(filter(None, (ours, own)), key=lambda save: save.step, default=None)
    )
    if newest is None:
        return None
    with contextlib.suppress(OSError, ValueError, TypeError):  # the script's may be torn, or gone by now
        path = _path_of(wanted, trainer.args.output_dir)
        if path and _read_state(path)["global_step"] > newest.step:
            return None
    say(f"Trainer resumes from step {newest.step}, in {newest.path}")
    tell_runner(is_busy=True)
    START_UP.is_resuming = True
    return newest


def _can_resume_from(path: str, args: Any) -> bool:
    """Return whether a checkpoint of the script's is whole, and Trainer would not overrun its end.

    A rank writes its random state last. With `save_only_model` there is none, and no optimizer either.
    """
    names = [f"rng_state_{rank}.pth" for rank in range(args.world_size)]
    wanted = {TRAINER_STATE, *(names if args.world_size > 1 else ["rng_state.pth"])}
    if not wanted <= set(os.listdir(path)):
        return False
    state = _read_state(path)
    control = (state.get("stateful_callbacks") or {}).get("TrainerControl", {}).get("args", {})
    is_last = state["global_step"] >= state["max_steps"] or control.get("should_training_stop")
    return not is_last or _has_no_epoch_left(state)


def _has_no_epoch_left(state: dict[str, Any]) -> bool:
    """Trainer looks for its end only after a step, and so takes one more unless it has no epoch to begin."""
    return bool((state.get("epoch") or 0) >= (state.get("num_train_epochs") or math.inf))


def _parameters_of(function: Any) -> Collection[str]:
    return inspect.signature(function).parameters if function else ()


def _read_state(path: str) -> dict[str, Any]:
    with open(os.path.join(path, TRAINER_STATE), encoding="utf-8") as file:
        return dict(json.load(file))


class _Checkpoints:
    """The callback. It is the last in the list, and so sees what the others want done after a step."""

    def __init__(self, trainer: Any, saves: RunSaves, resumed: Save | None) -> None:
        self._trainer = trainer
        self._saves = saves
        self._resumed = resumed
        self._saver: FrameworkSaver | None = None
        self._loss: float | None = None
        self._passes = 0  #: over the data, that this process has begun
        self._changes = contextlib.ExitStack()  #: of the save that is under way
        self._shield: SaveErrorTrap | None = None  #: of that save
        self._until_called = contextlib.ExitStack()  #: ends once the loop has called back at a step

    def close(self) -> None:
        self._until_called.close()
        self._changes.close()
        if self._saver and self._saver.is_on:
            self._saver.close()
        with contextlib.suppress(ValueError):  # the script has removed it
            self._trainer.remove_callback(self)

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        trainer = self._trainer
        self._saver = FrameworkSaver(TRAINER, self._saves, args.device, self._count_bytes, state.global_step)
        if trainer.is_fsdp_enabled and (args.save_only_model or args.save_strategy == "no"):
            self._saver.refuse("with FSDP, Trainer's save may gather the optimizer, which the script avoids")
        with self._saver.guard():
            if self._resumed and not args.restore_callback_states_from_checkpoint:
                self._restore_callbacks(_read_state(self._resumed.path).get("stateful_callbacks") or {})
            self._watch_for_silent_loop(state.global_step)

    def _watch_for_silent_loop(self, first_step: int) -> None:
        """Give up if steps pass without a callback, as in a subclass's own loop. No save could be made."""
        from torch.optim.optimizer import register_optimizer_step_post_hook

        def after_update(*_: Any) -> None:
            if self._saver and self._saver.is_on and self._trainer.state.global_step > first_step + 1:
                give_up(Unprotected(f"the loop of {type(self._trainer).__name__} calls no callbacks"))
                self._saver.close()

        self._until_called.enter_context(register_optimizer_step_post_hook(after_update))

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._passes += 1

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._saver and self._shield:  # the script's own saves must not go to our folder
            self._shield = None
            self._changes.close()
            control.should_save = False
            self._saver.close()
            give_up(Unprotected(f"{type(self._trainer).__name__} does not save when a callback asks for it"))

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        assert self._saver is not None
        self._until_called.close()
        self._saver.step_ended(state.global_step, self._loss)
        if self._saver.is_due and control.should_log:  # callbacks may write into the output folder then
            self._changes.enter_context(changed(self._trainer, log=self._log_and_ask))
        elif self._saver.is_due:
            self._ask_for_save(control)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        if isinstance(logs, dict) and isinstance(logs.get("loss"), float):
            self._loss = logs["loss"]

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        would_overrun = control.should_training_stop and not _has_no_epoch_left(vars(state))
        if self._saver and not (args.save_only_model or would_overrun):
            path = os.path.join(args.output_dir, f"checkpoint-{state.global_step}")
            self._saver.script_has_saved(state.global_step, path)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._saver:
            self._saver.finish(state.global_step)

    def _count_bytes(self) -> int:
        """Trainer saves only the adapter of a PEFT model."""
        trainer = self._trainer
        return count_bytes(
            trainer.model, [trainer.optimizer], only_trained=hasattr(trainer.model, "peft_config")
        )

    def _lost_place(self) -> str:
        """Trainer finds its place in a stream by skipping all the batches so far, within one pass."""
        trainer = self._trainer
        is_stream = not hasattr(trainer.train_dataset, "__len__") and not trainer.args.ignore_data_skip
        return "its place in a later pass of the stream" if is_stream and self._passes > 1 else ""

    def _restore_callbacks(self, states: dict[str, Any]) -> None:
        """Give callbacks such as early stopping their counters back, which Trainer does only on request."""
        for callback in self._trainer.callback_handler.callbacks:
            state = states.get(type(callback).__name__)
            if isinstance(state, dict):
                vars(callback).update(state.get("attributes", {}))

    def _log_and_ask(self, *args: Any, **kwargs: Any) -> None:
        """Stands in for one call of the trainer's `log`. Unlike `on_log`, that runs on every rank."""
        self._changes.close()
        self._trainer.log(*args, **kwargs)
        self._ask_for_save(self._trainer.control)

    def _ask_for_save(self, control: Any) -> None:
        """Have Trainer save for gridctl after this step. If the step is not fit for that, try after the next.

        An evaluation or a save of the script's needs its own output folder. And Trainer does not repeat the
        end of an epoch when it resumes, so a save waits for the next epoch unless each has only one step.
        """
        assert self._saver is not None
        state = self._trainer.state
        ends_epoch = control.should_epoch_stop or float(state.epoch).is_integer()
        is_taken = control.should_evaluate or control.should_save or control.should_training_stop
        must_wait = is_taken or (ends_epoch and state.max_steps > state.num_train_epochs)
        if self._saver.begin_save(state.global_step, must_wait=bool(must_wait)):
            self._redirect()
            control.should_save = True

    def _redirect(self) -> None:
        trainer = self._trainer
        state = trainer.state
        arguments = {
            "output_dir": self._saves.new_path(),
            "save_strategy": type(trainer.args.save_strategy)("no"),
            "save_total_limit": None,
            "save_only_model": False,
            "save_on_each_node": False,
            "push_to_hub": False,
        }
        kept = {"total_flos": state.total_flos, "stateful_callbacks": copy.deepcopy(state.stateful_callbacks)}
        self._shield = SaveErrorTrap(self._saves.new_path())
        methods = {"current_flos": trainer.current_flos, **self._shielded_methods(self._shield)}
        for owner, values in ((trainer.args, arguments), (state, kept), (trainer, methods)):
            self._changes.enter_context(changed(owner, **values))
        save: Any = getattr(trainer.model, "save_pretrained", None)
        if "save_original_format" in _parameters_of(save):
            # Otherwise it writes the names of older releases, which Trainer's resume does not convert back.
            with_present_names = functools.partial(save, save_original_format=False)
            self._changes.enter_context(changed(trainer.model, save_pretrained=with_present_names))
        self._changes.enter_context(changed(trainer.callback_handler, on_save=self._end_save))

    def _shielded_methods(self, shield: SaveErrorTrap) -> dict[str, Callable[..., None]]:
        """Return stand-ins for Trainer's saving methods that keep an error, such as a full disk, in `shield`.

        Trainer has no public way to do so. In a release without these methods, the writes are still shielded.
        """
        trainer = self._trainer
        is_sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
        methods = {}
        if hasattr(trainer, "_save"):  # the weights, which one rank writes
            methods["_save"] = shield.around(trainer._save)
        if hasattr(trainer, "_save_checkpoint"):
            methods["_save_checkpoint"] = shield.around(trainer._save_checkpoint, is_sharded=is_sharded)
        if is_sharded or "_save_checkpoint" not in methods:
            self._changes.enter_context(shield.over_writes())
        return methods

    def _end_save(self, args: Any, state: Any, control: Any, **_: Any) -> Any:
        """Stands in for the handler's `on_save`."""
        assert self._saver is not None
        assert self._shield is not None
        error = self._shield.error
        self._shield = None
        self._changes.close()
        control.should_save = False
        path = os.path.join(self._saves.new_path(), f"checkpoint-{state.global_step}")
        if check := resume_check.of_running_run():
            check.keep(path, self._lost_place())
        self._saver.end_save(state.global_step, path, error)
        return control
