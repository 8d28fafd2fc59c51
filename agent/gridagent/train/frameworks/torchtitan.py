"""Adapter for torchtitan's `Trainer`.

A step ends just after the schedulers' step; logging, saving and validation lie between two steps.
`python -m torchtitan.train` defines the trainer's class in `__main__`, where no import hook sees it. So the
trainer is found through its checkpoint manager, whose `load` is the first call of `train`.
"""

import contextlib
import functools
import importlib
import inspect
import logging
import os
import time
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from torch import Tensor, nn

from gridagent.train.collectives.failures import StepAborted
from gridagent.train.common.support import NOTICES, missing
from gridagent.train.common.wrapping import replaced, wrap
from gridagent.train.data.feeds import Feed
from gridagent.train.data.resizing import Resizing
from gridagent.train.frameworks.run import Run, is_shadowing, is_warming, session_blocker
from gridagent.train.injected import WATCHES_LOOP
from gridagent.train.loaders.adapters import LoaderWithEpochs
from gridagent.train.rank.context import CONTEXT
from gridagent.train.state import earlier
from gridagent.train.state.rng import Rng
from gridagent.train.step.fsdp import forget_step

_log = logging.getLogger("gridagent.train")
#: Attributes of the metrics processor and the validation data that measure this process or belong to it.
_LOCAL = (
    "ntokens_since_last_log",
    "data_loading_times",
    "time_last_log",
    "logger",
    "device_memory_monitor",
    "_data",
    "log",  # see `_update_last`
)


def install(_package: ModuleType) -> None:
    """Give the first `Trainer.train()` of this process a session."""
    names = ("components.checkpoint", "components.metrics", "config")
    try:
        checkpoint, metrics, config = (importlib.import_module(f"torchtitan.{name}") for name in names)
    except ImportError as error:
        _do_without(f"this torchtitan lacks a module that gridagent uses ({error})")
        return
    needs = [
        (checkpoint.CheckpointManager, "load save _should_save _create_checkpoint_id"),
        (metrics, "_build_metric_logger"),
        (config, "JobConfig"),
    ]
    if why := missing("torchtitan", needs):
        _do_without(why)
        return
    wrap(checkpoint.CheckpointManager, "load", _load)
    wrap(metrics, "_build_metric_logger", _build_tracker)
    wrap(config.JobConfig, "maybe_log", lambda call, job: None if is_warming() else call(job))


def _do_without(why: str) -> None:
    """The loop of another release is left to the watcher."""
    if not os.environ.get(WATCHES_LOOP):
        NOTICES.warn_no_handover(f"{why} (`gridctl launch --protect checkpoint` saves any other loop)")


def _load(load: Callable[..., bool], checkpointer: Any, *args: Any, **kwargs: Any) -> bool:
    """Load a checkpoint, except on a spare: it gets the rank's state, and the folder may be half written."""
    loaded = not is_warming() and load(checkpointer, *args, **kwargs)
    trainer = checkpointer.states.get("train_state")
    if why := session_blocker() or _unsupported(trainer):
        NOTICES.warn_no_handover(why)
    else:
        _TitanRun(trainer)
    return loaded


def _stock_globals(trainer: Any, method: str) -> dict[str, Any]:
    """Return the globals of `torchtitan.train` if that module defines the method; else nothing."""
    names = getattr(inspect.unwrap(getattr(type(trainer), method, None)), "__globals__", {})  # type: ignore[arg-type]
    return names if getattr(names.get("__spec__"), "name", "") == "torchtitan.train" else {}


def _unsupported(trainer: Any) -> str:
    for method in ("train", "batch_generator"):
        if not _stock_globals(trainer, method):
            return f"{type(trainer).__name__}.{method} is not torchtitan's own"
    config = trainer.job_config
    if config.checkpoint.enable and config.checkpoint.async_mode.lower() != "disabled":
        return "a rank could leave while it saves in the background; set checkpoint.async_mode to disabled"
    if config.optimizer.early_step_in_backward:
        return "with optimizer.early_step_in_backward a step cannot be repeated"
    if config.model.converters:
        return "model.converters keep state that gridagent cannot see, such as float8 scales"
    if config.validation.enable and config.validation.dataloader.persistent_workers:
        return "with validation.dataloader.persistent_workers the loader's position cannot be moved"
    return ""


class _Unopened:
    """Takes the place of TensorBoard and Weights & Biases until the process holds its rank."""

    def __init__(self, build: Callable[[], Any]) -> None:
        self.build = build

    def log(self, metrics: dict[str, Any], step: int) -> None:
        """Drop the event."""

    def close(self) -> None:
        """Do nothing: nothing is open."""


def _build_tracker(build: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    tracker = functools.partial(build, *args, **kwargs)
    return _Unopened(tracker) if is_warming() else tracker()


class _LateProfiler(contextlib.ExitStack):
    """A profiler that starts once the process holds its rank, and counts from the rank's step."""

    def __init__(self, start: Callable[..., Any], trainer: Any) -> None:
        super().__init__()
        self._start, self._trainer = start, trainer
        self._started = False
        self._profiler: Any = None

    def step(self) -> None:
        if self._profiler is not None:
            self._profiler.step()
        elif not (self._started or is_warming()):
            self._started = True
            self._profiler = self.enter_context(self._start(global_step=self._trainer.step))


class _Loader(LoaderWithEpochs):
    """torchtitan's loader. Its own state is serialised by Python, and lacks the epoch of a stream."""

    def __init__(self, loader: Any, base: Any) -> None:
        super().__init__(loader)
        self._base = base
        data = getattr(loader.dataset, "_data", None)
        self._stream = data if hasattr(data, "set_epoch") else None

    def state_dict(self) -> dict[str, Any]:
        epoch = 0 if self._stream is None else self._stream.epoch
        return {"loader": self._base.state_dict(self.wrapped), "stream_epoch": epoch}

    def load_state_dict(self, state: Any) -> None:
        if self._stream is not None:
            self._stream.set_epoch(state["stream_epoch"])
        self._base.load_state_dict(self.wrapped, state["loader"])


def _resumable(loader: Any) -> Any:
    stock = importlib.import_module("torchtitan.components.dataloader").ParallelAwareDataloader
    if getattr(type(loader), "state_dict", None) is not stock.state_dict:
        return loader
    return _Loader(loader, stock.__mro__[1])


class _TitanRun(Run):
    def __init__(self, trainer: Any) -> None:
        self._trainer, self._loader = trainer, _resumable(trainer.dataloader)
        self._feed: Feed | None = None
        self._loss: Any = 0.0
        #: The arguments of the last step's log line, which a new process may have to write.
        self._line: dict[str, Any] = {"call": None}
        parts = trainer.model_parts
        model = parts[0] if len(parts) == 1 else nn.ModuleList(parts)
        objects = {
            **{f"optimizer{index or ''}": optimizer for index, optimizer in enumerate(trainer.optimizers)},
            **{f"scheduler{index or ''}": scheduler for index, scheduler in enumerate(trainer.lr_schedulers)},
            "loader": self._loader,
            "counters": trainer,
            "log_line": self._line,
        }
        others = {"trainer": trainer, "metrics": trainer.metrics_processor}
        if trainer.job_config.validation.enable:
            others["validator"] = trainer.validator
            # Each validation continues with the tokens that the previous one left.
            loader = getattr(trainer.validator, "validation_dataloader", None)
            if hasattr(dataset := getattr(loader, "dataset", None), "__dict__"):
                others["validation_data"] = dataset
        resizing = Resizing()
        resizing.rule_out("torchtitan's loader splits its data by the number of ranks")
        super().__init__("torchtitan", model, objects, step=trainer.step, resizing=resizing)
        state = self.session.state
        state.own_objects.append(trainer.checkpointer)
        state.own_attributes += [(owner, _LOCAL) for owner in others.values()]
        # An attempt begins while `_update_last` has replaced these, so undoing it would put that back.
        state.own_attributes += [(owner, ("step",)) for owner in (trainer.optimizers, trainer.lr_schedulers)]
        state.earlier_entries["callbacks"] = functools.partial(earlier.set_objects, others)
        self._wrap_loop()

    def _wrap_loop(self) -> None:
        trainer = self._trainer
        wrappers: list[tuple[Any, str, Callable[..., Any]]] = [
            (trainer, "train_step", self._train_step),
            (trainer, "forward_backward_step", self._forward_backward),
            (trainer, "should_continue_training", self._continues),
            (trainer.checkpointer, "save", self._save),
        ]
        if trainer.job_config.validation.enable:
            wrappers.append((trainer.validator, "validate", self._validate))
        for owner, name, wrapper in wrappers:
            self.wrap(owner, name, wrapper)
        if not self.session.is_owner:
            names = _stock_globals(trainer, "train")
            for name in ("maybe_enable_profiling", "maybe_enable_memory_snapshot"):
                names[name] = functools.partial(self._late_profiler, names[name])

    # A step.

    def _train_step(self, train_step: Callable[..., None], _batches: Any) -> None:
        """Return when a step has ended or the state was replaced: the loop then saves and validates."""
        try:
            self._run_step(train_step)
        except _stock_globals(self._trainer, "train")["DataloaderExhaustedError"]:
            self._close()
            raise
        # The loop has counted one more if the job went back between two steps.
        if self.session.is_owner or is_shadowing():
            self._trainer.step = self.session.step
        self._log_step()

    def _run_step(self, train_step: Callable[..., None]) -> None:
        ended = False
        while not (self.was_restored() or ended):
            with contextlib.suppress(StepAborted), contextlib.ExitStack() as attempt:
                with self._update_last():
                    train_step(self._trainer.batch_generator(self._batches(attempt)))
                self.session.end_step(loss=self._loss)
                ended = True

    def _batches(self, attempt: contextlib.ExitStack) -> Iterator[Any]:
        """Yield the batches of one step, whose attempt begins with the first."""
        if self._feed is None:
            self._feed = self.session.feeds.open(self._loader)
        begun = False
        while True:
            try:
                inputs, labels = self.session.attempts.next(self._feed)
            except StopIteration:
                return
            if not begun:
                self.unmute()
                attempt.enter_context(self.session.attempt())
                begun, self._loss, self._line["call"] = True, 0.0, None
            yield dict(inputs), labels  # the step replaces the dict's tensors, and may need them again

    @contextlib.contextmanager
    def _update_last(self) -> Iterator[None]:
        """Postpone the update to the block's end, and the log line to after the step.

        torchtitan reduces the loss for its log line after the update, when a lost peer would end the job.
        Nothing that it reduces depends on the update. A subclass's `train_step` might, and keeps its order.
        """
        trainer = self._trainer
        postponed: list[Any] = []
        with contextlib.ExitStack() as stack:
            stack.enter_context(replaced(trainer.metrics_processor, "log", self._keep_line))
            if _stock_globals(trainer, "train_step"):
                for part in (trainer.optimizers, trainer.lr_schedulers):
                    stack.enter_context(replaced(part, "step", functools.partial(postponed.append, part)))
            yield
        for part in postponed:
            part.step()

    def _keep_line(self, *args: Any, **kwargs: Any) -> None:
        self._line["call"] = (args, kwargs)

    def _forward_backward(self, call: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        loss = call(*args, **kwargs)
        self._loss = self._loss + loss.detach()
        return loss

    # Between two steps.

    def _log_step(self) -> None:
        if is_warming() or self._line["call"] is None:
            return
        metrics, (args, kwargs) = self._trainer.metrics_processor, self._line["call"]
        if not metrics.data_loading_times:  # `log` takes their mean, and a restored state has had no batch
            metrics.data_loading_times.append(0.0)
        metrics.log(*args, **kwargs)
        self._flush()

    def _flush(self) -> None:
        """Flush TensorBoard: it buffers events for two minutes, and a departing process does not close it."""
        for tracker in getattr(self._trainer.metrics_processor.logger, "_loggers", ()):
            if hasattr(tracker, "writer"):
                tracker.writer.flush()

    def _save(self, save: Callable[..., None], step: int, last_step: bool = False) -> None:
        checkpointer = self._trainer.checkpointer
        if not checkpointer._should_save(step, last_step):
            return
        log = getattr(CONTEXT.registry.failures, "between", None)
        write = functools.partial(save, step, last_step=last_step)
        with self.session.proofs.unrecorded():
            saved = self._between(log.run_once, write) if log else self._between(write)
        self.session.follow_save()
        if saved and self.session.rank == 0 and not self.muted:
            self.session.saved(checkpointer._create_checkpoint_id(step))

    def _validate(self, validate: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self.session.proofs.interrupt("the trainer validates")
        self._between(validate, *args, **kwargs)
        self._flush()

    def _between(self, call: Callable[..., None], *args: Any, **kwargs: Any) -> bool:
        """Run what follows a step, if it is due in this process. Return whether it ran to its end."""
        if is_warming() or self.session.takeovers != self._takeovers:
            return False
        try:
            call(*args, **kwargs)
        except StepAborted:  # the job has gone back to a snapshot, which `_train_step` finds next
            forget_step(self.session.state)
            return False
        return True

    def _continues(self, call: Callable[[], bool]) -> bool:
        if self.session.takeovers != self._takeovers or call():
            return True
        self._close()
        return False

    def _close(self) -> None:
        self.finish()
        self.close()

    # A new process.

    def _late_profiler(self, start: Callable[..., Any], *args: Any, **kwargs: Any) -> _LateProfiler:
        profiler = _LateProfiler(functools.partial(start, *args, **kwargs), self._trainer)
        self.session.state.own_objects.append(profiler)  # the rank has None in its place, or a profiler
        return profiler

    def start_callbacks(self, *, reporting: bool) -> None:
        metrics = self._trainer.metrics_processor
        metrics.ntokens_since_last_log, metrics.time_last_log = 0, time.perf_counter()
        metrics.data_loading_times.clear()

    def unmute(self) -> None:
        super().unmute()
        metrics = self._trainer.metrics_processor
        if self.muted or not isinstance(metrics.logger, _Unopened):
            return
        rng, build = Rng.read({}), metrics.logger.build
        try:
            metrics.logger = build()
        except Exception:  # this process already holds the rank
            _log.exception("a tracker failed to start on rank %s; training continues", self.session.rank)
            metrics.logger = importlib.import_module("torchtitan.components.metrics").BaseLogger()
        rng.put_back()
