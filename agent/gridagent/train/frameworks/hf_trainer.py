"""Adapter for `transformers.Trainer`.

A step ends just before the callbacks' `on_step_end`; logging, evaluation and saving lie between two steps.
The position in an epoch is a local variable of `_run_epoch`. So after a take-over or an aborted step that
method is left, and entered again the way a resume from a checkpoint enters it.
"""

import contextlib
import functools
import itertools
import json
from collections.abc import Callable, Iterator
from types import ModuleType, SimpleNamespace
from typing import Any

from torch import Tensor

from gridagent.train.collectives.failures import StepAborted
from gridagent.train.data.feeds import Feed
from gridagent.train.data.loaders import PreparedLoader
from gridagent.train.frameworks.run import (
    Counters,
    Restart,
    Run,
    is_shadowing,
    is_warming,
    session_blocker,
    uses_tracker,
    warn_on_train,
    wrap,
)
from gridagent.train.frameworks.start_hooks import observing
from gridagent.train.frameworks.support import NOTICES, untested
from gridagent.train.state import earlier

_PRIVATE = (
    "_prepare_for_training _run_epoch _finalize_training _maybe_log_save_evaluate _evaluate _get_grad_norm"
    " _get_learning_rate _load_rng_state get_resumed_dataloader get_batch_samples"
)
_CONFIGS = ("config", "generation_config")
_START_EVENTS = ("on_init_end", "on_train_begin", "on_epoch_begin")
#: Set on the callback handler while it has only the callbacks that may run now.
_SELECTED = "_gridagent_selected"
_TRACKERS = "transformers.integrations"


def install(module: ModuleType) -> None:
    """Give the first `Trainer.train()` of this process a session."""
    why = untested("transformers", "accelerate", needs=[(module.Trainer, _PRIVATE)])
    if why:
        warn_on_train(module.Trainer, "train", why)
        return
    wrap(module.Trainer, "_prepare_for_training", _prepare)
    wrap(module.CallbackHandler, "call_event", _call_event)


def _call_event(call: Callable[..., Any], handler: Any, event: str, *args: Any, **kwargs: Any) -> Any:
    """Call the callbacks, except on a spare. They also trigger logging, evaluation and saving."""
    if is_warming() and not vars(handler).get(_SELECTED):
        return args[2]
    with observing(handler.model) if event in _START_EVENTS else contextlib.nullcontext():
        return call(handler, event, *args, **kwargs)


def _prepare(prepare: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
    model, loader = prepare(trainer, *args, **kwargs)
    if why := session_blocker() or _unsupported(trainer):
        NOTICES.warn_no_handover(why)
    else:
        _TrainerRun(trainer, model, loader)
    return model, loader


def _unsupported(trainer: Any) -> str:
    if trainer.is_deepspeed_enabled:
        return "DeepSpeed is not supported"
    if trainer.is_fsdp_enabled and getattr(trainer.accelerator.state.fsdp_plugin, "fsdp_version", 1) != 2:
        return "FSDP 1 is not supported; use fsdp_version 2"
    if trainer.args.auto_find_batch_size or trainer.hp_search_backend is not None:
        return "auto_find_batch_size and hyperparameter searches start the training several times"
    if trainer.args.ignore_data_skip:
        return "with ignore_data_skip Trainer cannot continue in the middle of an epoch"
    return ""


class _Loader(PreparedLoader):
    """The training loader. In the epoch in which the script resumed, Trainer reads a shortened copy."""

    def __init__(self, loader: Any, shorten: Callable[[Any, int], Any]) -> None:
        super().__init__(loader)
        self._whole, self._shorten, self._left_out = loader, shorten, 0

    def leave_out(self, batches: int) -> None:
        """Make the next iteration begin `batches` batches into the epoch."""
        if batches != self._left_out:
            self.close()
            self.wrapped = self._shorten(self._whole, batches) if batches else self._whole
            self._left_out = batches

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "left_out": self._left_out}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.leave_out(state["left_out"])
        super().load_state_dict(state)


class _Position:
    """Local variables of Trainer's loop that outlive a step."""

    def __init__(self) -> None:
        self.epoch = 0
        self.updates = 0  #: optimizer steps done in the epoch
        self.learning_rate: float | None = None


class _TrainerRun(Run):
    def __init__(self, trainer: Any, model: Any, loader: Any) -> None:
        self._trainer, self._position = trainer, _Position()
        self._step = SimpleNamespace(grad_norm=None)  #: what the running step has measured so far
        self._loader = _Loader(loader, trainer.get_resumed_dataloader)
        self._feed: Feed | None = None
        self._attempt = contextlib.ExitStack()
        self._loss: Any = 0.0
        self._in_step = self._reentered = self._stops = False
        self._starting: list[Any] | None = None
        counters = {"state": trainer.state, "position": self._position}
        objects = {
            "optimizer": getattr(trainer.optimizer, "optimizer", trainer.optimizer),
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
            "loader": self._loader,
            "counters": Counters(counters, skip=("is_local_process_zero", "is_world_process_zero")),
            "trainer": trainer,
            "step": self._step,
        }
        super().__init__("transformers", model, objects, step=trainer.state.global_step)
        callbacks, state = trainer.callback_handler.callbacks, self.session.state
        state.own_objects += filter(_only_reports, callbacks)
        state.own_attributes += [
            (trainer, ("_eval_dataloaders", "_memory_tracker", "_created_lr_scheduler")),
            (trainer.callback_handler, ("eval_dataloader", _SELECTED)),
            (trainer.accelerator, ("_dataloaders",)),
        ]
        self._reporting = [one for one in callbacks if _only_reports(one) or uses_tracker(one)]
        self.hold_back(one for one in self._reporting if not _only_reports(one))
        state.earlier_entries |= self._earlier_entries(model)
        self._wrap_loop()

    def _earlier_entries(self, model: Any) -> dict[str, Callable[[Any], None]]:
        trainer = self._trainer
        found = (getattr(part, name, None) for part in model.modules() for name in _CONFIGS)
        configs = {id(config): config for config in found if hasattr(config, "to_json_file")}
        parts = {f"config {index}": config for index, config in enumerate(configs.values())}
        callbacks = {
            f"{i} {type(one).__name__}": one for i, one in enumerate(trainer.callback_handler.callbacks)
        }
        return {
            "trainer": functools.partial(
                earlier.set_objects, parts | {"trainer": trainer, "step": self._step}
            ),
            "callbacks": functools.partial(earlier.set_objects, callbacks),
            "control": lambda flags: vars(trainer.control).update(flags),
            "log_history": lambda log: setattr(
                trainer.state, "log_history", [*map(json.loads, log["lines"].splitlines())]
            ),
        }

    def _wrap_loop(self) -> None:
        trainer = self._trainer
        wrap(trainer, "_run_epoch", self._run_epochs)
        wrap(trainer, "get_batch_samples", self._begin_step)
        wrap(trainer, "training_step", self._training_step)
        wrap(trainer, "_get_grad_norm", self._grad_norm)
        wrap(trainer, "_get_learning_rate", self._learning_rate)
        wrap(trainer, "_maybe_log_save_evaluate", self._log_save_evaluate)
        wrap(trainer, "_evaluate", lambda call, *a, **k: {} if is_warming() else call(*a, **k))
        wrap(trainer, "_load_rng_state", lambda call, path: None if self._reentered else call(path))
        wrap(trainer, "get_resumed_dataloader", lambda _call, loader, _batches: loader)
        wrap(trainer, "_save_checkpoint", self._save)
        wrap(trainer, "_finalize_training", self._finalize)
        wrap(trainer.callback_handler, "on_step_end", self._on_step_end)
        wrap(trainer.callback_handler, "call_event", self._call_some)

    # The loop.

    def _run_epochs(self, run_epoch: Callable[..., None], **arguments: Any) -> None:
        """Run all epochs that are left: Trainer's own loop over them could not be set to the rank's."""
        trainer, position = self._trainer, self._position
        accumulation = trainer.args.gradient_accumulation_steps
        resumed = arguments["resume_from_checkpoint"] is not None and self.session.is_owner
        skipped = arguments["steps_trained_in_current_epoch"] if resumed else 0
        position.epoch, position.updates = arguments["epoch"] if resumed else 0, skipped // accumulation
        while True:
            self._open_epoch(skipped, arguments["resume_from_checkpoint"] if resumed else None)
            self._run_epoch(run_epoch, arguments, resumed=bool(skipped))
            last = position.epoch + 1 >= trainer.state.num_train_epochs and self.session.is_owner
            if last or trainer.control.should_training_stop:
                break
            position.epoch, position.updates, skipped, resumed = position.epoch + 1, 0, 0, False
            self._step.grad_norm = position.learning_rate = None
            self._event("on_epoch_begin")
        self._stops, trainer.control.should_training_stop = trainer.control.should_training_stop, True

    def _open_epoch(self, skipped: int, checkpoint: str | None) -> None:
        if self._feed is not None:
            self.session.feeds.close(self._feed)
        self._loader.leave_out(skipped)
        self._reentered = False
        if checkpoint and not skipped:
            self._trainer._load_rng_state(checkpoint)
        loader = self._loader.wrapped
        for part in (loader, getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)):
            if part is not None and hasattr(part, "set_epoch"):
                part.set_epoch(self._position.epoch)
        self._feed = self.session.feeds.open(self._loader)

    def _run_epoch(self, run_epoch: Callable[..., None], arguments: dict[str, Any], *, resumed: bool) -> None:
        """Run the rest of the epoch, entering Trainer's loop again after each takeover or aborted step."""
        trainer, position, restored = self._trainer, self._position, False
        self._reentered = not resumed
        while True:
            with contextlib.suppress(Restart, StepAborted), self._attempt:
                updates = self._after_restore(arguments) if restored else position.updates
                batches = updates * trainer.args.gradient_accumulation_steps
                run_epoch(
                    **{
                        **arguments,
                        "epoch": position.epoch,
                        "epochs_trained": position.epoch,
                        "train_dataloader": (),  # `_begin_step` reads the real one
                        "steps_trained_in_current_epoch": batches,
                        "resume_from_checkpoint": (arguments["resume_from_checkpoint"] or "")
                        if batches
                        else None,
                    }
                )
                return
            self._reentered, self._in_step, restored = True, False, self.was_restored()

    def _after_restore(self, arguments: dict[str, Any]) -> int:
        """Run what follows a step's end. Return the update step at which the loop continues."""
        trainer, position = self._trainer, self._position
        self._event("on_step_end")
        names = ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")
        values = {**arguments, "epoch": position.epoch}
        trainer._maybe_log_save_evaluate(trainer._tr_loss, None, *(values[name] for name in names))
        stops = trainer.control.should_epoch_stop or trainer.control.should_training_stop
        return int(arguments["num_update_steps_per_epoch"]) if stops else position.updates

    def _begin_step(self, collect: Callable[..., Any], _iterator: Any, count: int, device: Any) -> Any:
        self._attempt.close()
        batches = self._batches()
        first = list(itertools.islice(batches, 1))
        if first:  # else the data has run out before Trainer expected it
            self.unmute()
            self._attempt.enter_context(self.session.attempt())
            self._loss, self._in_step = 0.0, True
        return collect(itertools.chain(first, batches), count, device)

    def _batches(self) -> Iterator[Any]:
        assert self._feed is not None
        while True:
            try:
                yield self.session.attempts.next(self._feed)
            except StopIteration:
                return

    def _training_step(self, step: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        loss = step(*args, **kwargs)
        self._loss = self._loss + loss
        return loss

    def _grad_norm(self, measure: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._step.grad_norm = measure(*args, **kwargs)
        return self._step.grad_norm

    def _learning_rate(self, read: Callable[[], float]) -> float:
        rate = read()
        if self._in_step:
            self._position.learning_rate = rate
        return rate

    def _on_step_end(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._in_step:
            self._in_step = False
            self._position.updates += 1
            self.end_step(self._loss)
            self._attempt.close()
        return call(*args, **kwargs)

    def _log_save_evaluate(
        self, call: Callable[..., None], loss: Tensor, grad_norm: Any, *args: Any, **kwargs: Any
    ) -> None:
        """Log, save and evaluate with the last gradient norm and learning rate, which re-entry loses."""
        if kwargs.get("learning_rate") is None:
            kwargs["learning_rate"] = self._position.learning_rate
        control = self._trainer.control
        if control.should_evaluate:
            self.session.proofs.interrupt("the trainer evaluates")
        if is_warming():
            control.should_evaluate = control.should_save = False
        call(loss, self._step.grad_norm if grad_norm is None else grad_norm, *args, **kwargs)

    def _save(self, save: Callable[..., None], model: Any, trial: Any) -> None:
        with self.session.proofs.unrecorded():
            save(model, trial)
        trainer = self._trainer
        if trainer.is_world_process_zero() and not self.muted:
            self.session.saved(f"{trainer._get_output_dir(trial)}/checkpoint-{trainer.state.global_step}")

    def _finalize(self, finalize: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._trainer.control.should_training_stop = self._stops
        self.session.attempts.stop()
        if self.session.resuming is not None:
            self.session.resuming.closing()
        self.unmute()
        output = finalize(*args, **kwargs)
        self.session.close()
        for owner in (self._trainer, self._trainer.callback_handler):
            for name in [name for name, value in vars(owner).items() if _is_ours(value)]:
                delattr(owner, name)
        return output

    # Callbacks.

    def _event(self, name: str) -> None:
        trainer = self._trainer
        trainer.control = getattr(trainer.callback_handler, name)(
            trainer.args, trainer.state, trainer.control
        )

    def _call_some(self, call: Callable[..., Any], event: str, *args: Any, **kwargs: Any) -> Any:
        """Call the callbacks that may run in this process now."""
        handler = self._trainer.callback_handler
        everyone = handler.callbacks
        if self._starting is not None:
            chosen = self._starting
        elif is_shadowing():
            chosen = [one for one in everyone if one not in self._reporting]
        elif self.muted and self.session.is_owner and event not in _START_EVENTS:
            chosen = [one for one in everyone if not type(one).__module__.startswith(_TRACKERS)]
        else:
            return call(event, *args, **kwargs)
        vars(handler).update({"callbacks": chosen, _SELECTED: True})
        try:
            with self.guarding_proof():
                return call(event, *args, **kwargs)
            return args[2]
        finally:
            vars(handler).update({"callbacks": everyone, _SELECTED: False})

    def start_callbacks(self, *, reporting: bool) -> None:
        callbacks = self._trainer.callback_handler.callbacks
        self._starting = [one for one in callbacks if (one in self._reporting) == reporting]
        try:
            for event in _START_EVENTS:
                self._event(event)
        finally:
            self._starting = None


def _only_reports(callback: Any) -> bool:
    """Return whether it is one of Trainer's reporting callbacks, which start afresh in a new process."""
    own = type(callback).__name__ in ("ProgressCallback", "PrinterCallback", "NotebookProgressCallback")
    return own or type(callback).__module__.startswith(_TRACKERS)


def _is_ours(value: Any) -> bool:
    return callable(value) and getattr(value, "__module__", "") == wrap.__module__
