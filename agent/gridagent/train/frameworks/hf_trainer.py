"""Adapter for `transformers.Trainer`.

A step ends just before the callbacks' `on_step_end`; logging, evaluation and saving lie between two steps.
Trainer keeps its position in local variables. So after a take-over or an aborted step its loop over epochs is
left, and entered again with the variables that a resume from a checkpoint would have.
"""

import contextlib
import dis
import functools
import inspect
import itertools
import json
import sys
from collections.abc import Callable, Iterator
from types import FrameType, ModuleType, SimpleNamespace
from typing import Any

from torch import Tensor

from gridagent.train.checkpoint import runs
from gridagent.train.collectives.failures import StepAborted
from gridagent.train.common.support import NOTICES
from gridagent.train.common.wrapping import replaced, wrap, wrapped
from gridagent.train.data.dispatch import DispatchedLoader
from gridagent.train.data.feeds import Feed
from gridagent.train.data.resizing import Resizing
from gridagent.train.frameworks.eval_workers import EvalWorkers
from gridagent.train.frameworks.run import (
    Counters,
    Restart,
    Run,
    is_lost,
    is_shadowing,
    is_warming,
    session_blocker,
    train_without_handover,
    uses_tracker,
    warn_on_train,
    without_moves,
)
from gridagent.train.frameworks.set_up import SetUp, Unsupported, require
from gridagent.train.frameworks.start_hooks import observing
from gridagent.train.frameworks.trainer_best import keep_best, read_best
from gridagent.train.injected import note_own_save
from gridagent.train.state import earlier
from gridagent.train.variables.bytecode import position_in
from gridagent.train.variables.interpreter import call_from_line, variables_of

_MODULE = "transformers.trainer"
_METHODS = (
    "_inner_training_loop _maybe_log_save_evaluate _evaluate _load_rng_state _save_checkpoint _get_output_dir"
    " get_batch_samples"
)
_LOG_ARGUMENTS = ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")
_VARIABLES = "epochs_trained steps_trained_in_current_epoch resume_from_checkpoint num_train_epochs"
#: A subclass may lay out its batches by the number of ranks there, as for several answers to one prompt.
_LOADER_METHODS = ("get_train_dataloader", "_get_train_sampler")
_CONFIGS = ("config", "generation_config")
_START_EVENTS = ("on_init_end", "on_train_begin", "on_epoch_begin")
#: Set on the callback handler while it has only the callbacks that may run now.
_SELECTED = "_gridagent_selected"
_OWN_STATE = ("is_local_process_zero", "is_world_process_zero")
#: A run's outcome has Trainer's state without these, and with so many of the last entries of its log.
_NOT_OUTCOME, _LOGS = (*_OWN_STATE, "stateful_callbacks"), 256
#: From these Trainer counts its averages. A script that resumes by itself gives each process other ones.
_ORIGINS = ("_initial_global_step", "_initial_num_input_tokens_seen", "_globalstep_last_logged")
_TRACKERS = "transformers.integrations"


def install(module: ModuleType) -> None:
    """Give `Trainer.train()` a session."""
    with SetUp("transformers") as set_up:
        require(
            "transformers",
            (module.Trainer, f"{_METHODS} training_step"),
            (module, "skip_first_batches CallbackHandler TrainOutput"),
        )
        enter = _entrance(inspect.unwrap(module.Trainer._inner_training_loop))
        wrap(module.CallbackHandler, "call_event", _call_event)
        wrap(module.Trainer, "train", _train_without_lost_checkpoint)
        wrap(module.Trainer, "_inner_training_loop", functools.partial(_train, module, enter))
    if set_up.why:
        warn_on_train(module.Trainer, "train", set_up.why)


def _train_without_lost_checkpoint(
    train: Callable[..., Any], trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any
) -> Any:
    if is_lost(resume_from_checkpoint):
        resume_from_checkpoint = None
    return train(trainer, resume_from_checkpoint, *args, **kwargs)


class _Probe:
    """Stands for the first epoch's number, and leaves Trainer's loop as soon as that reads it."""

    def __index__(self) -> int:
        raise Restart


def _entrance(loop: Any) -> Callable[..., Any]:
    """Return a function that runs Trainer's method from its loop over epochs on. Raises `Unsupported`.

    It is tried here: a run that has left the loop could not go on if the entrance failed.
    """
    found = SimpleNamespace(**dict.fromkeys(loop.__code__.co_varnames + loop.__code__.co_cellvars))
    require("transformers", (found, f"{_VARIABLES} train_dataloader {' '.join(_LOG_ARGUMENTS)}"))
    line = _line_of_epochs(loop.__code__)
    if line and loop.__globals__.get("__name__") == _MODULE:
        enter = functools.partial(call_from_line, loop, line)
        try:
            enter({"epochs_trained": _Probe(), "num_train_epochs": 0})
        except Restart:
            return enter
    raise Unsupported("Trainer has no loop over epochs that gridagent knows")


def _line_of_epochs(code: Any) -> int:
    """Return the line of the outermost `for epoch in`; 0 if there is none."""
    for at, after in itertools.pairwise(
        op for op in dis.get_instructions(code) if op.opname != "EXTENDED_ARG"
    ):
        name = after.argval[0] if isinstance(after.argval, tuple) and after.argval else after.argval
        if at.opname == "FOR_ITER" and name == "epoch":
            loop = position_in(code, after.offset).loops[-1]
            return 0 if loop.slot else loop.line
    return 0


def _variables_beside(name: str) -> dict[str, Any]:
    """Return the variables of the nearest of Trainer's running methods that has one of this name."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_globals.get("__name__") == _MODULE and name in frame.f_code.co_varnames:
            return variables_of(frame)
        frame = frame.f_back
    return {}


def _train(
    module: ModuleType, enter: Callable[..., Any], loop: Any, trainer: Any, *args: Any, **kwargs: Any
) -> Any:
    begun: list[_TrainerRun] = []
    variables: dict[str, Any] = {}
    output = None
    resizing = Resizing(runs.number(), ranks_min=2)
    with SetUp("transformers") as set_up:
        if why := session_blocker() or _unsupported(module, trainer):
            raise Unsupported(why)
        runs.begin(trainer.args.output_dir)

    def begin(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not (set_up.why or begun or runs.has_ended()):
            with set_up:
                begun.append(_TrainerRun(trainer, module, resizing))
        if set_up.why:
            train_without_handover(set_up.why)
        return call(*args, **kwargs)

    def leave(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if set_up.why or variables:
            return call(*args, **kwargs)
        variables.update(_variables_beside("num_train_epochs"))
        raise Restart

    def take(outcome: dict[str, Any]) -> None:
        nonlocal output
        vars(trainer.state).update(outcome["state"])
        output = module.TrainOutput(*outcome["output"])

    handler = trainer.callback_handler
    with (
        wrapped(handler, "on_train_begin", begin),
        wrapped(handler, "on_epoch_begin", leave),
        _at_present_size(module, trainer, resizing),
        _own_call_event_held_back(module, handler),
    ):
        with contextlib.suppress(Restart):
            output = loop(trainer, *args, **kwargs)
        for run in begun:
            with contextlib.suppress(runs.SkipRun), _ending_if_too_large(run, trainer):
                output = output or run.run(enter, variables)
            state = {key: value for key, value in vars(trainer.state).items() if key not in _NOT_OUTCOME}
            state["log_history"] = state["log_history"][-_LOGS:]
            runs.keep_weights(trainer.model)
            run.end({"state": state, "output": [*(output or ())]})
    if not set_up.why and runs.has_ended():
        with runs.skipping(take, trainer.model):
            output = output or enter(variables | {"num_train_epochs": 0})
    return output


@contextlib.contextmanager
def _ending_if_too_large(run: Run, trainer: Any) -> Iterator[None]:
    """With `auto_find_batch_size`, a lack of memory ends the run, and the next one has smaller batches."""
    from accelerate.utils.memory import should_reduce_batch_size

    try:
        yield
    except RuntimeError as error:
        if trainer.args.auto_find_batch_size and should_reduce_batch_size(error):
            run.end_in_error(error)
        raise


@contextlib.contextmanager
def _at_present_size(module: ModuleType, trainer: Any, resizing: Resizing) -> Iterator[None]:
    """Scale the accumulation once the loader is made: Trainer then derives the same schedule from both."""

    def make_loader(make: Callable[[], Any]) -> Any:
        if resizing.is_followed:  # a callback asks for a loader of its own
            return make()
        loader = make()
        resizing.adopt_loaders([loader])
        batches = resizing.accumulation(trainer.args.gradient_accumulation_steps)
        changes.enter_context(replaced(trainer.args, "gradient_accumulation_steps", batches))
        return loader

    for name in _LOADER_METHODS:
        if getattr(type(trainer), name, None) is not getattr(module.Trainer, name, None):
            resizing.rule_out(f"{type(trainer).__name__} has a {name} of its own")
    with contextlib.ExitStack() as changes:
        if resizing.has_range:
            changes.enter_context(wrapped(trainer, "get_train_dataloader", make_loader))
        yield


def _call_event(call: Callable[..., Any], handler: Any, event: str, *args: Any, **kwargs: Any) -> Any:
    """Call the callbacks, except on a spare. They also trigger logging, evaluation and saving."""
    if is_warming() and not vars(handler).get(_SELECTED):
        return args[2]
    if event == "on_train_begin" and not (NOTICES.given or vars(handler).get(_SELECTED)):
        train_without_handover("this Trainer has an _inner_training_loop of its own")
    if event not in _START_EVENTS:
        return call(handler, event, *args, **kwargs)
    with observing(handler.model):
        return call(handler, event, *args, **kwargs)


def _own_call_event_held_back(module: ModuleType, handler: Any) -> contextlib.AbstractContextManager[None]:
    """Some libraries replace the handler's `call_event`, and with it `_call_event`."""
    if getattr(handler.call_event, "__func__", None) is module.CallbackHandler.call_event:
        return contextlib.nullcontext()

    def call(own: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return _call_event(lambda _handler, *rest, **more: own(*rest, **more), handler, *args, **kwargs)

    return wrapped(handler, "call_event", call)


def _unsupported(module: ModuleType, trainer: Any) -> str:
    if trainer.hp_search_backend is not None:
        return "a hyperparameter search starts the training several times"
    if _replaces(type(trainer), module.Trainer, "_run_epoch"):  # it would find the loop's loader empty
        return f"{type(trainer).__name__} has a _run_epoch of its own"
    if getattr(trainer.args, "use_vllm", False) and getattr(trainer.args, "vllm_mode", "server") == "server":
        return without_moves("a spare would send its own weights to the job's vLLM server")
    if trainer.args.auto_find_batch_size:
        return without_moves(
            "ranks cannot move with auto_find_batch_size, which may start the training again"
        )
    return ""


def _replaces(kind: type, base: type, method: str) -> bool:
    """Return whether a class overrides a method of its base, and does not call the base's."""
    owners = kind.__mro__[: kind.__mro__.index(base)]
    overrides = [inspect.unwrap(vars(owner)[method]) for owner in owners if method in vars(owner)]
    return any(method not in override.__code__.co_names for override in overrides)


class _Loader(DispatchedLoader):
    """The training loader. In the epoch in which the script resumed, Trainer reads a shortened copy."""

    def __init__(self, loader: Any, shorten: Callable[[Any, int], Any]) -> None:
        super().__init__(loader)
        self.whole, self._shorten, self.left_out = loader, shorten, 0

    def leave_out(self, batches: int) -> None:
        """Make the next iteration begin `batches` batches into the epoch."""
        if batches != self.left_out:
            self.close()
            self.wrapped = self._shorten(self.whole, batches) if batches else self.whole
            self.left_out = batches

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "left_out": self.left_out}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = self.at_this_size(state)
        self.leave_out(state["left_out"])
        super().load_state_dict(state)


class _Position:
    """Local variables of Trainer's loop that outlive a step."""

    def __init__(self) -> None:
        self.epoch = 0
        self.updates = 0  #: optimizer steps done in the epoch
        self.learning_rate: float | None = None


class _NoBatches:
    """What Trainer's loop has for a loader. It passes `set_epoch` and the like on to `target`."""

    def __init__(self, loader: Any, opened: Callable[[], None]) -> None:
        self._loader, self._opened = loader, opened
        self.target = loader  #: None while an epoch that is under way is entered again

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        if self.target is not None:
            self._opened()
        self.target = self._loader
        return iter(())

    def __getattr__(self, name: str) -> Any:
        return getattr(self.target, name)


class _TrainerRun(Run):
    def __init__(self, trainer: Any, module: ModuleType, resizing: Resizing) -> None:
        self._trainer, self._position, model = trainer, _Position(), trainer.model_wrapped
        self._step = SimpleNamespace(grad_norm=None)  #: what the last step has measured
        self._eval_workers = EvalWorkers(self._eval_loaders, self._step)
        resumer = (trainer, "get_resumed_dataloader")
        resumer = resumer if hasattr(*resumer) else (module, "skip_first_batches")
        self._loader = _Loader(trainer.callback_handler.train_dataloader, getattr(*resumer))
        self._no_batches = _NoBatches(self._loader.whole, self._open_epoch)
        self._variables: dict[str, Any] = {}  #: of the loop, as its first epoch began
        self._feed: Feed | None = None
        self._attempt = contextlib.ExitStack()
        self._loss: Tensor | None = None  #: the sum over the step's batches so far
        self._in_step = self._reentered = self._has_epoch_begun = self._has_epoch_ended = False
        self._saved_best: dict[str, Any] = {}  #: of the save that is being repeated
        self._starting: list[Any] | None = None
        counters = {"state": trainer.state, "position": self._position}
        objects = {
            "optimizer": getattr(trainer.optimizer, "optimizer", trainer.optimizer),
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
            "loader": self._loader,
            "counters": Counters(counters, skip=_OWN_STATE),
            "trainer": trainer,
            "step": self._step,
        }
        callbacks = trainer.callback_handler.callbacks
        self._reporting = [one for one in callbacks if _only_reports(one) or uses_tracker(one)]
        earlier_entries = self._earlier_entries(model)
        wrappers = [(*resumer, self._skip_batches), *self._wrappers()]
        require("transformers", *((owner, name) for owner, name, _ in wrappers))
        super().__init__("transformers", model, objects, step=trainer.state.global_step, resizing=resizing)
        state = self.session.state
        state.own_objects += filter(_only_reports, callbacks)
        state.own_attributes += [
            (trainer, ("_eval_dataloaders", "_memory_tracker", "_created_lr_scheduler")),
            (trainer.callback_handler, ("eval_dataloader", _SELECTED)),
            (trainer.accelerator, ("_dataloaders",)),
        ]
        self.hold_back(one for one in self._reporting if not _only_reports(one))
        state.earlier_entries |= earlier_entries
        for owner, name, wrapper in wrappers:
            self.wrap(owner, name, wrapper)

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

    def _wrappers(self) -> list[tuple[Any, str, Callable[..., Any]]]:
        trainer = self._trainer
        return [
            (trainer, "get_batch_samples", self._begin_step),
            (trainer, "training_step", self._training_step),
            (trainer, "_maybe_log_save_evaluate", self._log_save_evaluate),
            (trainer, "_evaluate", self._evaluate),
            (trainer, "get_eval_dataloader", self._get_eval_loader),
            (trainer, "_load_rng_state", lambda call, path: None if self._reentered else call(path)),
            (trainer, "_save_checkpoint", self._save),
            (trainer.callback_handler, "on_epoch_begin", self._on_epoch_begin),
            (trainer.callback_handler, "on_step_end", self._on_step_end),
            (trainer.callback_handler, "call_event", self._call_some),
        ]

    # The loop.

    def run(self, enter: Callable[..., Any], variables: dict[str, Any]) -> Any:
        """Run the loop over epochs, and enter it again after each takeover or aborted step."""
        restored, self._variables = False, variables
        self._keep(variables)
        while True:
            with contextlib.suppress(Restart, StepAborted), self._attempt:
                if restored:
                    self._after_restore()
                place = self._place()
                if place.get("steps_trained_in_current_epoch"):  # until `_skip_batches`
                    self._attempt.enter_context(replaced(self._trainer.args, "ignore_data_skip", False))
                return enter(self._variables | place)
            self._reentered = self._has_epoch_begun = True
            self._in_step = self._has_epoch_ended = False
            self._no_batches.target, restored = None, self.was_restored()

    def _place(self) -> dict[str, Any]:
        """Return the variables with which the loop continues where the rank is. A spare's never ends."""
        epochs = self._trainer.state.num_train_epochs if self.session.is_owner else sys.maxsize
        place = {"train_dataloader": self._no_batches, "num_train_epochs": epochs}
        if self._reentered or not self.session.is_owner:
            batches = self._position.updates * self._trainer.args.gradient_accumulation_steps
            place |= zip(
                _VARIABLES.split(), (self._position.epoch, batches, "" if batches else None), strict=False
            )
        return place | ({"tr_loss": self._step.tr_loss} if hasattr(self._step, "tr_loss") else {})

    def _on_epoch_begin(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._starting is not None:
            return call(*args, **kwargs)
        variables = _variables_beside("num_train_epochs")
        if self._has_epoch_begun:
            self._has_epoch_begun = False
            return self._trainer.control
        self._position.epoch, self._position.updates = variables["epoch"], 0
        self._reentered = self._has_epoch_ended = False
        control = call(*args, **kwargs)
        if self._feed is not None:
            self.session.feeds.close(self._feed)
        self._loader.leave_out(0)
        self._feed = None
        return control

    def _skip_batches(self, _skip: Callable[..., Any], loader: Any, batches: int) -> Any:
        self._attempt.close()
        if not self._reentered:
            self._loader.leave_out(batches)
            self._no_batches.target = self._loader.wrapped
            self._position.updates = batches // self._trainer.args.gradient_accumulation_steps
        return loader

    def _open_epoch(self) -> None:
        self._feed = self.session.feeds.open(self._loader)

    def _keep(self, variables: dict[str, Any]) -> None:
        """Keep those that outlive a step. Later releases have the sum of the losses in an attribute."""
        self._step.grad_norm = variables.get("grad_norm")
        self._position.learning_rate = variables.get("learning_rate")
        if "tr_loss" in variables:
            self._step.tr_loss = variables["tr_loss"]
        if self.session.is_owner:  # a state without them must not get those of a warm-up
            own = vars(self._trainer)
            origins = tuple([(name, own[name]) for name in _ORIGINS if name in own])
            if origins != getattr(self._step, "origins", None):  # a new object would count as a change
                self._step.origins = origins

    def _after_restore(self) -> None:
        """Run what follows a step's end."""
        vars(self._trainer).update(getattr(self._step, "origins", ()))
        self._event("on_step_end")
        values = {**self._variables, "epoch": self._position.epoch}
        loss = self._step.tr_loss if hasattr(self._step, "tr_loss") else self._trainer._tr_loss
        if (runtime := self.session.runtime).is_resized:
            # The sum since the last log lacks ranks. Trainer's own resume also begins a new one.
            runtime.is_resized = False
            loss.zero_()
            self._trainer._globalstep_last_logged = self._trainer.state.global_step
        self._trainer._maybe_log_save_evaluate(loss, None, *(values[name] for name in _LOG_ARGUMENTS))

    def _begin_step(self, collect: Callable[..., Any], _iterator: Any, count: int, *args: Any) -> Any:
        self._attempt.close()
        if self._reentered and (count := self._batches_left(count)) <= 0:
            return [], None
        batches = self._batches()
        first = self._first_of(batches)
        if first:  # else the data has run out before Trainer expected it
            self.unmute()
            self._attempt.enter_context(self.session.attempt())
            self._loss = None
            self._in_step = True
        return collect(map(self._loader.deliver, itertools.chain(first, batches)), count, *args)

    def _first_of(self, batches: Iterator[Any]) -> list[Any]:
        """Return the next batch, if there is one. A script that resumes may skip all of a stream's."""

        def fetch() -> list[Any]:
            return list(itertools.islice(batches, 1))

        is_resuming = self._loader.left_out and not (self.session.attempts.used or self._reentered)
        return self._loader.fetch_together(fetch) if is_resuming and self.session.is_owner else fetch()

    def _batches_left(self, wanted: int) -> int:
        """Before release 5.2, a loop that resumes counts the steps of a whole epoch."""
        trainer = self._trainer
        if trainer.control.should_epoch_stop or trainer.control.should_training_stop:
            return 0
        with contextlib.suppress(TypeError):  # a stream
            taken: int = self._position.updates * trainer.args.gradient_accumulation_steps
            return min(wanted, len(self._loader.whole) - taken)
        return wanted

    def _batches(self) -> Iterator[Any]:
        assert self._feed is not None
        while True:
            try:
                yield self.session.attempts.next(self._feed)
            except StopIteration:
                return

    def _training_step(self, step: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        loss = step(*args, **kwargs)
        self._loss = loss if self._loss is None else self._loss + loss
        return loss

    def _on_step_end(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._in_step:
            self._in_step = False
            self._position.updates += 1
            self._keep(_variables_beside("grad_norm"))
            self.end_step(self._loss)
            self._attempt.close()
            # Not earlier: a checkpoint restores only what has changed since the first step.
            self._eval_workers.note()
        return call(*args, **kwargs)

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if is_warming():
            return {}
        try:
            return evaluate(*args, **kwargs)
        finally:
            self._eval_workers.note()

    def _eval_loaders(self) -> dict[str, Any]:
        kept = getattr(self._trainer, "_eval_dataloaders", {})
        return {key: getattr(loader, "base_dataloader", loader) for key, loader in kept.items()}

    def _get_eval_loader(self, get: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._eval_workers.note()
        loader = get(*args, **kwargs)
        self._eval_workers.start_inherited()
        return loader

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
        # Before the evaluation, since rank 0 writes that checkpoint again after it.
        repeated = self.session.runtime.saved_files.repeated_at(self.session.step)
        self._saved_best = read_best(repeated[0]) if repeated else {}
        call(loss, self._step.grad_norm if grad_norm is None else grad_norm, *args, **kwargs)
        is_last = self.session.is_owner and self._position.epoch + 1 >= self._trainer.state.num_train_epochs
        if self._has_epoch_ended and (is_last or self._trainer.control.should_training_stop):
            self.finish()

    def _save(self, save: Callable[..., None], model: Any, trial: Any, *args: Any, **kwargs: Any) -> None:
        if self._saved_best:
            keep_best(self._trainer.state, self._saved_best)
        with self.session.proofs.unrecorded():
            save(model, trial, *args, **kwargs)
        self.session.follow_save()
        trainer = self._trainer
        if trainer.is_world_process_zero() and not self.muted:
            path = f"{trainer._get_output_dir(trial)}/checkpoint-{trainer.state.global_step}"
            self.session.saved(path)
            # Trainer would train past its end if it resumed from its last checkpoint.
            if not (trainer.args.save_only_model or trainer.control.should_training_stop):
                note_own_save(trainer.args.output_dir, trainer.state.global_step, path)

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
        self._has_epoch_ended |= event == "on_epoch_end"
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
