"""Adapter for Lightning's `Trainer.fit`, under both of its package names.

A step ends just before the callbacks' `on_train_batch_end`; logging, validation and checkpoints lie between
two steps. Lightning keeps its position in attributes, so setting them moves its loop.
"""

import contextlib
import csv
import functools
import importlib
import inspect
import os
import sys
import time
from collections.abc import Callable, Iterator
from types import ModuleType, SimpleNamespace
from typing import Any

from gridagent.train.checkpoint import runs
from gridagent.train.collectives.failures import StepAborted
from gridagent.train.common.support import NOTICES
from gridagent.train.common.wrapping import replaced, wrap
from gridagent.train.data.feeds import Feed
from gridagent.train.frameworks import lightning_folders, lightning_sizes
from gridagent.train.frameworks.eval_workers import EvalWorkers
from gridagent.train.frameworks.lightning_state import Fetcher, FitOutcome, Results, note_openings
from gridagent.train.frameworks.run import (
    Counters,
    Restart,
    Run,
    gets_state_from_gridctl,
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
from gridagent.train.injected import EFFECT_GUARD, checkpoint_folders, note_own_save
from gridagent.train.rank.context import CONTEXT
from gridagent.train.state import earlier
from gridagent.train.variables.process import package_of

#: What Lightning keeps on the script's module while it calls it.
_MODULE_INTERNALS = ("forward", "_current_fx_name", "_compiler_ctx", "training_step", "validation_step")
#: A new process makes the loaders itself.
_LOADER_ATTRIBUTES = ("_last_val_dl_reload_epoch", "_combined_loader", "_data_fetcher")
_LOOP_METHODS = {
    "_FitLoop": "on_advance_start on_advance_end on_run_end setup_data",
    "_TrainingEpochLoop": "advance on_advance_end _should_check_val_fx _should_accumulate"
    " _update_learning_rates reset on_run_start",
    "_AutomaticOptimization": "_make_closure",
}
_KEYWORDS_FOR_PATHS = ("best", "last", "hpc", "registry")
_TUNER_RUNS = "ranks cannot move after Lightning's tuner, whose search a spare cannot repeat"
_START_HOOKS = ("on_fit_start", "on_train_start", "on_train_epoch_start")


def install(package: ModuleType) -> None:
    """Give `Trainer.fit()` a session."""
    name = package.__name__.partition(".")[0]
    with SetUp(name) as set_up:
        hooks = importlib.import_module(f"{package.__name__}.trainer.call")
        loops = importlib.import_module(f"{package.__name__}.loops")
        require(
            name,
            (package.Trainer, "_run_stage"),
            (hooks, "_call_setup_hook _call_callback_hooks _call_lightning_module_hook"),
            *((loops, loop) for loop in _LOOP_METHODS),
            *((getattr(loops, loop, None), methods) for loop, methods in _LOOP_METHODS.items()),
        )
        adapter = _Adapter(package, hooks)
        note_openings(package)
        lightning_sizes.install(package)
        wrap(hooks, "_call_setup_hook", adapter.setup)
        wrap(hooks, "_call_callback_hooks", adapter.call_callbacks)
        wrap(package.Trainer, "fit", _fit_without_lost_checkpoint)
        wrap(package.Trainer, "_run_stage", adapter.run_stage)
    if set_up.why:
        warn_on_train(package.Trainer, "fit", set_up.why)


def _fit_without_lost_checkpoint(fit: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    if is_lost(kwargs.get("ckpt_path")) and kwargs["ckpt_path"] not in _KEYWORDS_FOR_PATHS:
        kwargs["ckpt_path"] = None
    return fit(*args, **kwargs)


class _Adapter:
    """Handles Lightning's hooks before there is a session, and outside the session's run."""

    def __init__(self, package: ModuleType, hooks: ModuleType) -> None:
        self.package, self.hooks = package, hooks
        self.name = package.__name__.partition(".")[0]
        self.call_hooks = hooks._call_callback_hooks  #: Lightning's own
        self.rank_zero_only = package.utilities.rank_zero_only
        self._run: _FitRun | None = None

    def setup(self, setup: Callable[[Any], None], trainer: Any) -> None:
        NOTICES.is_trainer_at_work = True  # a tuner takes steps before `run_stage` gives the notice
        if self.tuners(trainer) and trainer.state.fn == "fit":
            without_moves(_TUNER_RUNS)
        if gets_state_from_gridctl():
            self._open_held_loggers(trainer)
            self.rank_zero_only.rank = max(1, trainer.global_rank)  # loggers then open and write nothing
        with contextlib.ExitStack() as muted:
            for callback in self._config_savers(trainer) if CONTEXT.warms_up_for else ():
                muted.enter_context(replaced(callback.parser, "save", lambda *_, **__: None))
            for callback in self._config_savers(trainer) if CONTEXT.waits_for_checkpoint else ():
                muted.enter_context(replaced(callback, "overwrite", True))
            setup(trainer)

    def tuners(self, trainer: Any) -> list[Any]:
        """Return the callbacks that search for a setting. They do so in `on_fit_start`, before the run."""
        kinds = self.package.callbacks
        return [
            one
            for one in trainer.callbacks
            if isinstance(one, kinds.LearningRateFinder | kinds.BatchSizeFinder)
        ]

    def _open_held_loggers(self, trainer: Any) -> None:
        """Lightning names the folder of checkpoints after their runs, which `inject/effects/` holds back."""
        kinds = self.package.loggers
        self.rank_zero_only.rank = trainer.global_rank
        for logger in trainer.loggers if EFFECT_GUARD.held else ():
            if isinstance(logger, kinds.WandbLogger | kinds.MLFlowLogger):
                _ = logger.experiment

    def _config_savers(self, trainer: Any) -> list[Any]:
        """LightningCLI's callback fails if its file exists, and the rank has written that."""
        kind = getattr(sys.modules.get(f"{self.package.__name__}.cli"), "SaveConfigCallback", ())
        return [callback for callback in trainer.callbacks if isinstance(callback, kind)]

    def call_callbacks(
        self, call: Callable[..., None], trainer: Any, hook: str, *args: Any, **kwargs: Any
    ) -> None:
        if hook == "on_train_batch_end" and self._run is not None:
            self._run.batch_ended(args[0])
        # `setup` may build parts of the model, as the script's own start-up code does.
        if hook == "setup" or not is_warming():
            if hook not in _START_HOOKS:
                call(trainer, hook, *args, **kwargs)
                return
            with observing(trainer.lightning_module):
                call(trainer, hook, *args, **kwargs)
        elif is_shadowing() and self._run is not None:
            with self._run.only_callbacks(reporting=False), self._run.guarding_proof():
                call(trainer, hook, *args, **kwargs)

    def run_stage(self, run_stage: Callable[[Any], Any], trainer: Any) -> Any:
        if not trainer.training:
            return run_stage(trainer)
        with SetUp(self.name) as set_up:
            if why := session_blocker() or self._unsupported(trainer):
                raise Unsupported(why)
            counters = Counters(_counters(trainer), _LOADER_ATTRIBUTES)
            outcome = FitOutcome(trainer, self.package.callbacks, counters)
            runs.begin((trainer.default_root_dir, getattr(trainer.checkpoint_callback, "dirpath", None)))
            self._run = None if runs.has_ended() else _FitRun(self, trainer)
        if set_up.why:
            train_without_handover(set_up.why)
            self.rank_zero_only.rank = trainer.global_rank
            return run_stage(trainer)
        if (run := self._run) is not None:
            try:
                with contextlib.suppress(runs.SkipRun):
                    run_stage(trainer)
            finally:
                self._run = None
                run.unwrap()
            runs.keep_weights(trainer.lightning_module)
            run.end(outcome.state_dict())
        if runs.has_ended():
            with runs.skipping(outcome.load_state_dict, trainer.lightning_module):
                trainer.fit_loop.setup_data()  # the next fit of this trainer finds the loop as the rank does
        return None

    def _unsupported(self, trainer: Any) -> str:
        strategies = self.package.strategies
        strategy = trainer.strategy
        names = ("DDPStrategy", "FSDPStrategy", "ModelParallelStrategy")
        is_alone = isinstance(strategy, strategies.SingleDeviceStrategy) and not CONTEXT.is_live
        if not is_alone and not isinstance(strategy, tuple(getattr(strategies, name, ()) for name in names)):
            return f"{type(strategy).__name__} is not supported; use {', '.join(names)} or DeepSpeedStrategy"
        if getattr(strategy, "_start_method", "popen") != "popen":
            return "ddp_spawn and ddp_fork start their ranks themselves; use strategy='ddp'"
        for tuner in self.tuners(trainer):
            if CONTEXT.is_live:
                return _TUNER_RUNS
            if _has_training_hooks(tuner, self.package.Callback):
                return f"{type(tuner).__name__} may start its search in the middle of the training"
        signature = importlib.import_module(f"{self.package.__name__}.utilities.signature_utils")
        if signature.is_param_in_hook_signature(
            trainer.lightning_module.training_step, "dataloader_iter", True
        ):
            return "a training_step that takes dataloader_iter is not supported"
        return ""


class _FitRun(Run):
    def __init__(self, adapter: _Adapter, trainer: Any) -> None:
        self._adapter, self._trainer, self._loop = adapter, trainer, trainer.fit_loop.epoch_loop
        self._step = SimpleNamespace(output=None, began_unix_s=0.0)  #: what the code after a step needs
        self._closure = None
        self._loader = Fetcher(trainer.fit_loop, self._opened)
        self._feed: Feed | None = None
        self._attempt = contextlib.ExitStack()
        self._stepped = False
        self._is_within_epoch = False  #: the epoch's loop is entered again, after the job has gone back
        self._redone_unix_s = (0.0, 0.0)  #: checkpoints from this time span are saved again
        model, resizing = trainer.strategy.model, lightning_sizes.resizing_of(trainer)
        updaters = {
            "optimizer": trainer.optimizers,
            "scheduler": [c.scheduler for c in trainer.lr_scheduler_configs],
        }
        objects = {
            **{
                f"{kind}{i or ''}": value
                for kind, values in updaters.items()
                for i, value in enumerate(values)
            },
            "scaler": getattr(trainer.precision_plugin, "scaler", None),
            "loader": self._loader,
            "counters": lightning_sizes.LoopCounters(_counters(trainer), _LOADER_ATTRIBUTES, self._loader),
            "results": Results(adapter.package.__name__, trainer),
            "trainer": trainer,
            "step": self._step,
            "validation": _Validation(self._loop.val_loop, trainer),
        }
        self._validation = objects["validation"]
        self._eval_workers = EvalWorkers(self._validation.loaders, self._step)
        for owner in (trainer.datamodule, trainer.lightning_module):
            getattr(owner, "hparams", None)  # made at first use, for which a spare saves no checkpoint
        own_objects, own_attributes = self._own_parts()
        wrappers = self._wrappers()
        require(adapter.name, *((owner, name) for owner, name, _ in wrappers))
        self._advance_end = self._loop.on_advance_end
        earlier_entries = self._earlier_entries()
        kinds = adapter.package.callbacks
        quiet = (kinds.ProgressBar, kinds.Checkpoint, kinds.ModelSummary, kinds.DeviceStatsMonitor)
        self._reporting = [one for one in trainer.callbacks if isinstance(one, quiet) or uses_tracker(one)]
        super().__init__(
            adapter.name, model, objects, step=self._loop._batches_that_stepped, resizing=resizing
        )
        self.session.state.own_objects += own_objects
        self.session.state.own_attributes += own_attributes
        self.session.state.earlier_entries |= earlier_entries
        self.hold_back(one for one in self._reporting if not isinstance(one, quiet))
        self.session.proofs.replaying.skipped_files.add(inspect.getfile(kinds.ModelCheckpoint))
        self._wrapped.enter_context(self._loader.attached())
        for owner, name, wrapper in wrappers:
            self.wrap(owner, name, wrapper)
        for optimizer in trainer.optimizers:
            _pass_for_method(optimizer.step)

    def _own_parts(self) -> tuple[list[Any], list[tuple[Any, tuple[str, ...]]]]:
        """Return the objects and the attributes that stay with the process."""
        trainer, kinds = self._trainer, self._adapter.package.callbacks
        bars = [one for one in trainer.callbacks if isinstance(one, kinds.ProgressBar)]
        loops = (trainer.fit_loop, self._loop, self._loop.val_loop)
        objects = [
            *bars,
            trainer.profiler,
            trainer._signal_connector,
            *filter(None, [getattr(trainer.strategy, "cluster_environment", None)]),  # one device has none
        ]
        attributes = [
            (trainer.lightning_module, _MODULE_INTERNALS),
            (trainer.lightning_module, ("_metric_attributes",)),  # its keys are this process's addresses
            (trainer._checkpoint_connector, ("_loaded_checkpoint",)),
            (trainer.strategy, ("_parallel_devices", "_launcher")),
            *((loop, (*_LOADER_ATTRIBUTES, "_results")) for loop in loops),
            *((logger, ("_experiment",)) for logger in trainer.loggers),
        ]
        return objects, attributes

    def _earlier_entries(self) -> dict[str, Callable[[Any], None]]:
        trainer, bar = self._trainer, self._adapter.package.callbacks.ProgressBar
        parts = [part for part in (*trainer.callbacks, *trainer.loggers) if not isinstance(part, bar)]
        named = {f"{index} {type(part).__name__}": part for index, part in enumerate(parts)}
        return {
            "callbacks": functools.partial(earlier.set_objects, named),
            "trainer": functools.partial(
                earlier.set_objects, {"logged": trainer._logger_connector, "step": self._step}
            ),
            "globals": lambda changed: earlier.set_globals(
                self.session.state.variables.objects() | {"datamodule": trainer.datamodule}, changed
            ),
        }

    def _wrappers(self) -> list[tuple[Any, str, Callable[..., Any]]]:
        trainer, loop = self._trainer, self._loop
        return [
            (loop, "reset", self._unless_within_epoch),
            (loop, "on_run_start", self._unless_within_epoch),
            (loop, "advance", self._advance),
            (loop, "on_advance_end", lambda *_: None),  # `_advance` calls it
            (loop, "_should_check_val_fx", self._should_validate),
            (loop.val_loop, "run", self._validate),
            (loop, "_update_learning_rates", self._update_learning_rates),
            (loop.automatic_optimization, "_make_closure", self._make_closure),
            (trainer.fit_loop, "on_advance_start", self._begin_epoch),
            (trainer.fit_loop, "on_advance_end", self._end_epoch),
            (trainer.fit_loop, "on_run_end", self._run_end),
            (trainer, "save_checkpoint", self._save),
            *(
                (optimizer, "step", functools.partial(self._optimizer_step, optimizer))
                for optimizer in trainer.optimizers
            ),
            (self._adapter.package.callbacks.ModelCheckpoint, "file_exists", self._file_exists),
        ]

    def unwrap(self) -> None:
        """Restore the trainer's original methods."""
        self._wrapped.close()

    # The loop.

    def _opened(self) -> None:
        """Open a feed when Lightning starts reading its loader, at first or for a new epoch."""
        if self._feed is not None:
            self.session.feeds.close(self._feed)
        self._feed = self.session.feeds.open(self._loader)

    def _advance(self, advance: Callable[[Any], None], _fetcher: Any) -> None:
        """Run one batch and what follows it, or what follows the step that this process was restored to."""
        module, finished = self._trainer.lightning_module, False
        forward = vars(module).get("forward")
        self.unmute()
        if self._feed is None:  # Lightning had opened its loader before there was a session
            with self._loader.as_when_opened():
                self._opened()
        with contextlib.suppress(Restart, StepAborted), self._attempt:
            self._attempt.enter_context(self.session.attempt())
            self._stepped, self._step.began_unix_s = False, time.time()
            advance(_Batches(self._next))
            self._advance_end(self._loader.fetcher)
            finished = True
        if finished:
            return
        # DDP calls `training_step` through a replaced `forward`, which an aborted step leaves behind.
        vars(module).pop("forward", None)
        vars(module).update({"forward": forward} if forward else {})
        self._follow_restores()

    def _follow_restores(self) -> None:
        """Leave whatever was interrupted, and run what follows the step that the rank has gone back to."""
        while True:
            self._trainer.training, self._trainer.lightning_module._current_fx_name = True, None
            if not self.was_restored():
                return
            self._loop.val_loop._results.clear()  # the sums of a validation that was cut short
            with contextlib.suppress(Restart, StepAborted):
                self._after_restore()

    def _begin_epoch(self, begin: Callable[[], None]) -> None:
        while not self._completes(begin):
            self._trainer.fit_loop.on_advance_end()

    def _end_epoch(self, end: Callable[[], None]) -> None:
        while not self._completes(end):
            pass

    def _completes(self, between_epochs: Callable[[], None]) -> bool:
        """Run it and return True. If the job goes back meanwhile, finish the epoch that it is in then."""
        with contextlib.suppress(StepAborted):
            between_epochs()
            return True
        self._follow_restores()
        self._is_within_epoch = True
        try:
            self._loop.run(self._loader.fetcher)
        finally:
            self._is_within_epoch = False
        return False

    def _unless_within_epoch(self, prepare_epoch: Callable[..., None], *args: Any) -> None:
        if not self._is_within_epoch:
            prepare_epoch(*args)

    def _should_validate(self, check: Callable[[Any], bool], fetcher: Any) -> bool:
        is_due = (self.session.is_owner or is_shadowing()) and check(fetcher)
        if is_due:
            self.session.proofs.interrupt("the trainer validates")
        return is_due and self.session.is_owner

    def _validate(self, validate: Callable[[], Any]) -> Any:
        if self._trainer.sanity_checking:
            return validate()
        self._eval_workers.note()
        try:
            return validate()
        finally:
            self._eval_workers.note()

    def _next(self) -> Any:
        assert self._feed is not None
        return self.session.attempts.next(self._feed)

    def _after_restore(self) -> None:
        """Run the part of `advance` that follows the end of a step."""
        trainer, loop, hooks = self._trainer, self._loop, self._adapter.hooks
        self._redone_unix_s = (self._step.began_unix_s, time.time())
        (batch, *_), _ = self._loader.last
        with self.without_effects():
            batch = trainer.precision_plugin.convert_input(batch)
            batch = trainer.strategy.batch_to_device(
                trainer.lightning_module._on_before_batch_transfer(batch)
            )
        arguments = (self._step.output, batch, loop.batch_idx)
        loop._results.batch, self._stepped = arguments[1], False
        hooks._call_callback_hooks(trainer, "on_train_batch_end", *arguments)
        hooks._call_lightning_module_hook(trainer, "on_train_batch_end", *arguments)
        trainer._logger_connector.on_batch_end()
        loop.batch_progress.increment_completed()
        trainer._logger_connector.update_train_step_metrics()
        self._advance_end(self._loader.fetcher)

    def batch_ended(self, output: Any) -> None:
        """End the step if an optimizer has stepped in this batch. Raises `Restart`."""
        if not self._stepped:
            return
        self._stepped = False
        if not self._trainer.lightning_module.automatic_optimization:
            self._step.output = output
        if self.session.attention and self._trainer.is_global_zero:
            for logger in self._trainer.loggers:  # buffered metrics are lost if the process exits
                logger.save()
                if flush := getattr(getattr(logger, "_experiment", None), "flush", None):
                    flush()
        loss = output.get("loss") if isinstance(output, dict) else None
        self.end_step(loss if loss is not None and loss.numel() == 1 else None)
        self._attempt.close()
        # Not earlier: a checkpoint restores only the variables that have changed since the first step.
        if self.session.is_owner:
            self._eval_workers.note()
            if not hasattr(self._step, "folders"):
                self._step.folders = lightning_folders.read(self._trainer)

    def _make_closure(self, make: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._closure = make(*args, **kwargs)
        self._stepped = not self._loop._should_accumulate()  # also where a grad scaler skips the optimizer
        return self._closure

    def _optimizer_step(
        self, optimizer: Any, step: Callable[..., Any], closure: Any = None, **kwargs: Any
    ) -> Any:
        """Step the optimizer. Lightning computes gradients in its closure, so they are confirmed there."""

        def evaluate() -> Any:
            loss = closure() if closure else None
            if (result := getattr(self._closure, "_result", None)) is not None:
                self._step.output = {} if result.loss is None else result.asdict()
            return loss

        if self.session.standbys.follower is not None or self.session.proofs.replaying.is_following:
            return step(**kwargs)  # a standby applies its rank's gradients
        self._stepped = True
        kind = type(optimizer)
        if closure is None or (kind.__module__.startswith("torch.optim.") and kind.__name__ != "LBFGS"):
            loss = evaluate()
            step(**kwargs)
            return loss

        def evaluate_and_confirm() -> Any:
            loss = evaluate()
            self.session.attempts.confirm_gradients()
            return loss

        return step(closure=evaluate_and_confirm, **kwargs)

    def _update_learning_rates(self, update: Callable[..., None], **arguments: Any) -> None:
        if self.session.is_owner or is_shadowing() or not arguments["update_plateau_schedulers"]:
            update(**arguments)

    def _run_end(self, end: Callable[[], None]) -> None:
        self.finish()
        end()

    # Callbacks and loggers.

    def _save(self, save: Callable[..., None], filepath: Any, *args: Any, **kwargs: Any) -> None:
        if not self.session.is_owner:
            return
        with self.session.proofs.unrecorded():
            save(filepath, *args, **kwargs)
        self.session.follow_save()
        if self._trainer.is_global_zero and not self.muted:
            self.session.saved(filepath)
            if not (args[0] if args else kwargs.get("weights_only")):
                trainer = self._trainer
                folders = checkpoint_folders(trainer)
                note_own_save(trainer.default_root_dir, trainer.global_step, str(filepath), folders)

    def _file_exists(self, exists: Callable[..., bool], callback: Any, filepath: Any, trainer: Any) -> bool:
        """Check for a checkpoint file, such that one that is saved again keeps its name, without "-v1"."""
        since_s, until_s = self._redone_unix_s
        saved_since = os.path.exists(filepath) and since_s <= os.path.getmtime(filepath) <= until_s
        return exists(callback, f"{filepath}.absent" if saved_since else filepath, trainer)

    @contextlib.contextmanager
    def only_callbacks(self, *, reporting: bool) -> Iterator[None]:
        """Let the trainer call only those that save or report, or only the others."""
        everyone = self._trainer.callbacks
        self._trainer.callbacks = [one for one in everyone if (one in self._reporting) == reporting]
        try:
            yield
        finally:
            self._trainer.callbacks = everyone

    def start_callbacks(self, *, reporting: bool) -> None:
        lightning_folders.put_back(self._trainer, getattr(self._step, "folders", {}))
        if reporting:
            self._validation.set_up()
            self._eval_workers.note()
            self._eval_workers.start_inherited()
        with self.only_callbacks(reporting=reporting):
            tuners = self._adapter.tuners(self._trainer)  # this process has had its search
            self._trainer.callbacks = [one for one in self._trainer.callbacks if one not in tuners]
            for hook in _START_HOOKS:
                self._adapter.call_hooks(self._trainer, hook)

    def unmute(self) -> None:
        if self.muted and self.session.is_owner:
            self._adapter.rank_zero_only.rank = self._trainer.global_rank
            for logger in self._trainer.loggers if self._trainer.is_global_zero else ():
                if isinstance(logger, self._adapter.package.loggers.CSVLogger):
                    _continue_csv(logger)
        super().unmute()


def _has_training_hooks(callback: Any, base: type) -> bool:
    """Return whether a callback has a hook of its own that Lightning's tuners lack."""
    own = (
        kind for kind in type(callback).__mro__ if package_of(kind.__module__) != package_of(base.__module__)
    )
    return any(name.startswith("on_") and name != "on_fit_start" for kind in own for name in vars(kind))


def _pass_for_method(step: Any) -> None:
    """Give a wrapped `optimizer.step` the `__func__` that torch's schedulers read when one is made."""
    step.__func__ = lambda _optimizer, *args, **kwargs: step(*args, **kwargs)


def _counters(trainer: Any) -> dict[str, Any]:
    loop = trainer.fit_loop.epoch_loop
    optimizer = loop.automatic_optimization.optim_progress.optimizer
    progress = {
        "epochs": trainer.fit_loop.epoch_progress,
        "batches": loop.batch_progress,
        "schedulers": loop.scheduler_progress,
        "steps": optimizer.step,
        "zero_grad": optimizer.zero_grad,
        "manual_steps": loop.manual_optimization.optim_step_progress,
        "validation": loop.val_loop.batch_progress,
    }
    trackers = {
        f"{name}.{kind}": getattr(p, kind) for name, p in progress.items() for kind in ("total", "current")
    }
    return {**progress, **trackers, "fit": trainer.fit_loop, "epoch": loop, "val": loop.val_loop}


def _continue_csv(logger: Any) -> None:
    """Open the logger's writer without deleting the existing metrics, as it normally would."""
    writer = importlib.import_module(type(logger).experiment.fget.__module__).ExperimentWriter
    continuing = type("ExperimentWriter", (writer,), {"_check_log_dir_exists": lambda _: None})
    experiment = logger._experiment = continuing(log_dir=logger.log_dir)
    if experiment._fs.isfile(experiment.metrics_file_path):
        with experiment._fs.open(experiment.metrics_file_path, "r", newline="") as file:
            experiment.metrics_keys = next(csv.reader(file), [])


class _Batches:
    """Replaces the data fetcher in `advance`, so that an aborted step gets its batches again."""

    def __init__(self, take: Callable[[], Any]) -> None:
        self._take = take
        self.done = False

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        item, self.done = self._take()
        return item


class _Validation:
    """What the validation loop keeps between its runs, and the flag by which a callback stops the run."""

    def __init__(self, loop: Any, trainer: Any) -> None:
        self._loop, self._trainer = loop, trainer
        self._set_up = False

    def state_dict(self) -> dict[str, Any]:
        return {
            "set_up": self._set_up or self._loop._combined_loader is not None,
            "seen": dict(self._loop._seen_batches_per_dataloader),
            "should_stop": self._trainer.should_stop,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._set_up, self._trainer.should_stop = state["set_up"], state["should_stop"]
        self._loop._seen_batches_per_dataloader.clear()
        self._loop._seen_batches_per_dataloader.update(state["seen"])

    def loaders(self) -> dict[str, Any]:
        """Return those that exist, by their position."""
        flattened = getattr(self._loop._combined_loader, "flattened", ())
        return {str(at): loader for at, loader in enumerate(flattened)}

    def set_up(self) -> None:
        """Create the validation loaders if the other ranks have theirs: that takes collectives."""
        if self._set_up and self._loop._combined_loader is None:
            self._trainer.validating = True
            self._loop.setup_data()
            self._trainer.training = True
