"""Have Lightning save for gridctl in its own format, where its adapter cannot run.

A callback calls `trainer.save_checkpoint` as a batch begins, when the step before is wholly done.
Lightning's own resume begins the epoch's data anew, with fresh random numbers. So each rank stores its random
state beside the checkpoint, and a resumed run passes over the batches that it has trained on.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import json
import os
import random
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import torch
from torch.utils.data import DataLoader

from gridagent.inject import workers
from gridagent.inject.constants import LIGHTNING
from gridagent.inject.framework_saves import epoch_averages, fallback, streams
from gridagent.inject.framework_saves.lightning_start import as_at_first
from gridagent.inject.framework_saves.saves import RunSaves, checkpoint_folders, lead_to
from gridagent.inject.framework_saves.saving import FrameworkSaver, Unprotected, count_bytes
from gridagent.inject.framework_saves.shield import SaveErrorTrap, changed
from gridagent.inject.report import say, tell_runner
from gridagent.inject.resume import resume_check
from gridagent.inject.start_up import START_UP

_CHECKPOINT_FILE = "state.ckpt"
#: Without it, a resumed `ModelCheckpoint` saves its last step again, as "-v1", while gradients accumulate.
_SAVED_STEP = "_last_global_step_saved"
#: These start the training several times, and restore it by themselves.
_TUNERS = ("LearningRateFinder", "BatchSizeFinder")
#: These have collectives within a save.
_SHARDING = ("FSDPStrategy", "ModelParallelStrategy", "DeepSpeedStrategy")


def install(module: ModuleType) -> None:
    """Have each `Trainer.fit()` resume from the job's newest checkpoint, and save for gridctl."""
    fit = module.Trainer.fit
    signature = inspect.signature(fit)
    callback_class = type("GridctlCheckpoints", (_Checkpoints, module.Callback), {"package": module.__name__})

    @functools.wraps(fit)
    def fit_with_callback(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        wanted = signature.bind(trainer, *args, **kwargs).arguments.get("ckpt_path")

        def resume(saves: RunSaves, is_first_run: bool) -> dict[str, Any] | None:
            nonlocal args, kwargs
            call = signature.bind(trainer, *args, **kwargs)
            position = _resume(call, saves, is_first_run=is_first_run)
            args = call.args[1:]
            kwargs = call.kwargs
            return position

        def attach(saves: RunSaves, position: dict[str, Any] | None) -> None:
            callback = callback_class(trainer, saves, position)
            workers.install()
            trainer.callbacks.append(callback)
            ends.callback(callback.close)

        def make_check(saves: RunSaves) -> resume_check.ResumeCheck:
            arguments = signature.bind(trainer, *args, **kwargs).arguments
            check = resume_check.ResumeCheck(saves, trainer, arguments["model"], lambda: trainer.optimizers)
            if (path := arguments.get("ckpt_path")) and os.path.exists(path):
                check.resumed_path = os.fspath(path)
            check.may_choose_path = not check.resumed_path
            check.is_our_resume = path != wanted
            return check

        run = fallback.with_callback(
            trainer.default_root_dir,
            lambda: _check(trainer),
            resume,
            attach,
            (trainer.fit_loop, "on_run_start"),
            make_check,
        )
        with contextlib.ExitStack() as ends, run, as_at_first(trainer):
            return fit(trainer, *args, **kwargs)

    save = module.Trainer.save_checkpoint

    @functools.wraps(save)
    def save_and_note(trainer: Any, filepath: Any, *args: Any, **kwargs: Any) -> Any:
        result = save(trainer, filepath, *args, **kwargs)
        is_whole = not (args[0] if args else kwargs.get("weights_only"))
        if is_whole and (check := resume_check.of_running_run()):
            check.keep(str(filepath))
        for callback in trainer.callbacks:
            if is_whole and isinstance(callback, _Checkpoints):
                callback.after_save(str(filepath))
        return result

    module.Trainer.fit = fit_with_callback
    module.Trainer.save_checkpoint = save_and_note


def _check(trainer: Any) -> None:
    """Raise `Unprotected` if a save for gridctl could disturb this trainer."""
    if any(kind.__name__ in _TUNERS for callback in trainer.callbacks for kind in type(callback).__mro__):
        raise Unprotected("a tuner starts the training several times")
    if trainer.fast_dev_run:
        raise Unprotected("it is only a trial run")
    starts_processes = getattr(trainer.strategy.launcher, "is_interactive_compatible", False) or (
        "MultiProcessing" in type(trainer.strategy.launcher).__name__
    )
    if starts_processes or trainer.world_size != int(os.environ.get("WORLD_SIZE", "1")):
        raise Unprotected("Lightning's processes are not the job's ranks")


def _resume(call: inspect.BoundArguments, saves: RunSaves, *, is_first_run: bool) -> dict[str, Any] | None:
    """Point the call at the job's newest checkpoint. Return this rank's position, if that one has it."""
    ours, own = saves.newest(is_first_run=is_first_run)
    newest = ours
    if own and own.step > (ours.step if ours else 0):
        if call.arguments.get("ckpt_path") and not own.path:
            return None  # the script resumes by itself, from a later step
        # Lightning would train on from its last checkpoint, also if the run had stopped early there.
        if own.path and not (ours and saves.has_finished()):
            newest = own
    if newest is None:
        return None
    _keep_folders(call.args[0], saves.folders())
    path = os.path.join(newest.path, _CHECKPOINT_FILE) if newest is ours else newest.path
    position = None
    with contextlib.suppress(OSError), open(_position_file(newest.path), encoding="utf-8") as file:
        position = {**json.load(file), "folder": newest.path}
    call.arguments["ckpt_path"] = path
    if "weights_only" in call.signature.parameters:  # the job has written it itself
        call.arguments["weights_only"] = False
    for callback in call.args[0].callbacks:
        if type(callback).__name__ == "SaveConfigCallback":  # it refuses the file that the job has written
            callback.overwrite = True
    say(f"Lightning resumes from step {newest.step}, in {path}")
    if position is None:
        say("that checkpoint has no random state and no place in the epoch, so later losses may differ")
        _count_last_epoch_once(call.args[0].fit_loop)
    tell_runner(is_busy=True)
    START_UP.is_resuming = True
    return position


def _count_last_epoch_once(loop: Any) -> None:
    """With `max_steps`, Lightning ends a saved epoch again, counts it twice, and so trains one epoch less."""

    def reset() -> None:
        del loop.reset
        if hasattr(loop, "update_restart_stage"):
            loop.update_restart_stage()
            if loop.restarted_on_epoch_end:
                loop._restarting = False  # as without `max_steps`, with which the setter refuses that
                loop.epoch_loop.restarting = False
        loop.reset()

    loop.reset = reset


def _keep_folders(trainer: Any, folders: list[str]) -> None:
    """Have the checkpoint callbacks save where they did: in another folder, they forget their best model.

    By default each process has another one, below its logger's next version.
    """
    own_folders = checkpoint_folders(trainer)
    if len(folders) != len(own_folders):
        return
    for callback, earlier, own in zip(trainer.checkpoint_callbacks, folders, own_folders):
        if earlier and earlier != own and os.path.isdir(earlier):
            callback.dirpath = earlier
            if own and os.path.realpath(own) != os.path.realpath(earlier):  # the script may look there
                with contextlib.suppress(OSError):
                    os.makedirs(os.path.dirname(own), exist_ok=True)
                lead_to(earlier, own)


def _overrides(owner: object, method: str) -> bool:
    """Return whether a callback or module has its own such method, and not Lightning's empty one."""
    return sum(method in vars(kind) for kind in type(owner).__mro__) > 1


def _numbers_of(metrics: dict[str, Any]) -> dict[str, float]:
    scalars = {
        name: value for name, value in metrics.items() if torch.is_tensor(value) and value.numel() == 1
    }
    return {name: float(value) for name, value in scalars.items()}


def _position_file(folder: str) -> str:
    return os.path.join(folder, f"position-{os.environ.get('RANK', '0')}.json")


def _generators(trainer: Any) -> dict[str, Any]:
    """Return the loader's own generators, by a name that is the same in every process."""
    loader = trainer.train_dataloader
    found = {name: getattr(owner, "generator", None) for name, owner in _parts_of(loader).items()}
    return {name: generator for name, generator in found.items() if isinstance(generator, torch.Generator)}


def _parts_of(loader: Any) -> dict[str, Any]:
    sampler = getattr(loader, "sampler", None)
    return {"loader": loader, "sampler": sampler, "batches": getattr(loader, "batch_sampler", None)}


def _read_random_state(trainer: Any) -> dict[str, Any]:
    state: dict[str, Any] = {"python": random.getstate(), "torch": torch.get_rng_state()}
    if (numpy := sys.modules.get("numpy")) is not None:
        state["numpy"] = numpy.random.get_state()
    if (device := trainer.strategy.root_device).type == "cuda":
        state["cuda"] = torch.cuda.get_rng_state(device)
    return {**state, **{name: generator.get_state() for name, generator in _generators(trainer).items()}}


def _set_random_state(trainer: Any, state: dict[str, Any]) -> None:
    """`state` is a result of `_read_random_state` that has been through JSON."""

    def as_tensor(name: str) -> torch.Tensor:
        return torch.tensor(state[name], dtype=torch.uint8, device="cpu")

    version, numbers, gauss = state["python"]
    random.setstate((version, tuple(numbers), gauss))
    torch.set_rng_state(as_tensor("torch"))
    if "numpy" in state and (numpy := sys.modules.get("numpy")) is not None:
        numpy.random.set_state(tuple(state["numpy"]))
    if "cuda" in state:
        torch.cuda.set_rng_state(as_tensor("cuda"), trainer.strategy.root_device)
    for name, generator in _generators(trainer).items():
        if name in state:
            generator.set_state(as_tensor(name))


def _keeps_its_position(loaders: Any) -> bool:
    """Return whether Lightning's checkpoint holds the position of a loader, or of each of several."""
    if isinstance(loaders, (list, tuple, dict)):
        return all(map(_keeps_its_position, loaders.values() if isinstance(loaders, dict) else loaders))
    return hasattr(loaders, "state_dict") and hasattr(loaders, "load_state_dict")


class _Checkpoints:
    """The callback."""

    package: str  #: Lightning has two names

    def __init__(self, trainer: Any, saves: RunSaves, position: dict[str, Any] | None) -> None:
        self._trainer = trainer
        self._saves = saves
        self._saver: FrameworkSaver | None = None
        self._position = position  #: to which a resumed run has yet to return
        self._epoch_state = position["epoch_state"] if position else None  #: the random state as it began
        self._fetch_state: dict[str, Any] | None = None  #: before the batch at which a save is due
        self._loader_states: Any = None
        self._has_stepped = True  #: the last batch has ended with an update
        self._step = 0
        self._is_saving = False
        self._averages = epoch_averages.Averages(trainer, position["folder"] if position else "")
        self._changes = contextlib.ExitStack()
        self._resumes_scripts_save = START_UP.is_resuming and position is None
        if position:
            self._pass_over_batches()

    def __reduce__(self) -> tuple[Any, ...]:
        """A script that pickles or copies its trainer gets one without this callback's state."""
        return type(self).__mro__[2], ()

    def close(self) -> None:
        self._changes.close()
        if self._saver and self._saver.is_on:
            self._saver.close()
        with contextlib.suppress(ValueError):
            self._trainer.callbacks.remove(self)

    def on_load_checkpoint(self, trainer: Any, model: Any, checkpoint: dict[str, Any]) -> None:
        if self._resumes_scripts_save:
            with contextlib.suppress(KeyError):  # another layout, so the stream begins anew
                count = streams.trained_batches(checkpoint, trainer.limit_train_batches)
                self._changes.enter_context(streams.passing_over(trainer, count))

    def on_train_start(self, trainer: Any, model: Any) -> None:
        self._step = trainer.global_step
        device = trainer.strategy.root_device
        size = functools.partial(count_bytes, model, trainer.optimizers)
        self._saver = FrameworkSaver(LIGHTNING, self._saves, device, size, trainer.global_step)
        loading = [one for one in trainer.callbacks if _overrides(one, "load_state_dict")]
        loading += [one for one in (*trainer.callbacks, model) if _overrides(one, "on_load_checkpoint")]
        self._saver.saved_owners = tuple("model" if one is model else type(one).__name__ for one in loading)

    def on_train_epoch_start(self, trainer: Any, model: Any) -> None:
        if self._saver and self._position is None:
            with self._saver.guard():
                # The first epoch's iterator exists by now. A new process makes the same one by itself.
                self._epoch_state = _read_random_state(trainer) if trainer.current_epoch else None
            self._note_state_before_fetch()

    def on_train_batch_start(self, trainer: Any, model: Any, batch: Any, batch_idx: int) -> None:
        if self._resumes_scripts_save:
            self._changes.close()
            self._resumes_scripts_save = False
        if self._position is not None:
            self._changes.close()
            _set_random_state(trainer, self._position["batch_state"])
            with self._guard():
                self._continue_epoch(self._position)
                self._averages.load()
            self._position = None
        if self._saver and self._saver.is_due:
            self._save(batch_idx)
            if trainer.received_sigterm:  # Lightning would raise it after this batch, which is not saved
                raise importlib.import_module(f"{self.package}.utilities.exceptions").SIGTERMException

    def on_train_batch_end(self, trainer: Any, model: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        with self._guard():
            self._averages.add_to_logged()
        self._has_stepped = trainer.global_step != self._step
        self._step = trainer.global_step
        if self._saver and self._has_stepped:
            self._saver.step_ended(trainer.global_step)
        self._note_state_before_fetch()

    def on_train_epoch_end(self, trainer: Any, model: Any) -> None:
        if self._resumes_scripts_save:  # the stream had no batch left
            self._changes.close()
        with self._guard():
            self._averages.end_epoch()

    def on_validation_end(self, trainer: Any, model: Any) -> None:
        self._note_state_before_fetch()

    def on_train_end(self, trainer: Any, model: Any) -> None:
        if self._saver:
            self._saver.finish(trainer.global_step)

    def on_save_checkpoint(self, trainer: Any, model: Any, checkpoint: dict[str, Any]) -> None:
        if not self._is_saving:
            return
        # The batch that has just been fetched is yet to be trained on.
        loop = checkpoint["loops"]["fit_loop"]
        progress = loop["epoch_loop.batch_progress"]
        progress["is_last_batch"] = False
        for counts in (progress["total"], progress["current"]):
            counts["ready"] = counts["completed"]
        if self._loader_states is not None:
            loop["state_dict"] = self._loader_states

    def after_save(self, path: str) -> None:
        """Follow a save of the script's, which lacks the random state and the position in the epoch.

        Lightning's saves end with a barrier, so all ranks are here.
        """
        if self._saver and self._saver.is_on and not self._is_saving:
            trainer = self._trainer
            with self._saver.guard():
                local = "" if "://" in path else path
                self._saver.script_has_saved(trainer.global_step, local, checkpoint_folders(trainer))
            self._saver.follow_scripts_save()
            self._note_state_before_fetch()

    def _guard(self) -> contextlib.AbstractContextManager[None]:
        assert self._saver is not None
        return self._saver.guard()

    def _continue_epoch(self, position: dict[str, Any]) -> None:
        """Restore what Lightning's checkpoint lacks, besides the random state and the averages."""
        if "metrics" not in position:  # an earlier release has saved it
            return
        trainer = self._trainer
        for callback, step in zip(trainer.checkpoint_callbacks, position["saved_steps"]):
            setattr(callback, _SAVED_STEP, step)
        for name, value in position["metrics"].items():
            trainer.callback_metrics.setdefault(
                name, torch.tensor(value, device=trainer.strategy.root_device)
            )
        # Lightning leaves out a resumed epoch's step of `ReduceLROnPlateau`, for lack of the metrics.
        trainer.fit_loop._restarting = False

    def _note_state_before_fetch(self) -> None:
        if self._saver and self._saver.is_due:
            with self._saver.guard():
                self._fetch_state = _read_random_state(self._trainer)
                if _keeps_its_position(self._trainer.train_dataloader):
                    self._loader_states = self._trainer.fit_loop.on_save_checkpoint()

    def _save(self, batch_index: int) -> None:
        assert self._saver is not None
        trainer = self._trainer
        loader = trainer.train_dataloader
        is_stateful = _keeps_its_position(loader)
        # Other loaders cannot be brought back to the middle of an epoch, and no loader to the start of one.
        can_return = bool(batch_index) if is_stateful else isinstance(loader, DataLoader) or not batch_index
        if not self._saver.begin_save(trainer.global_step, must_wait=not (can_return and self._has_stepped)):
            return
        folder = os.path.join(self._saves.new_path(), f"checkpoint-{trainer.global_step}")
        shield = SaveErrorTrap(folder)
        with shield.noting():
            os.makedirs(folder, exist_ok=True)
            position = {
                "batches": 0 if is_stateful else batch_index,
                "epoch_state": None if is_stateful else self._epoch_state,
                "metrics": _numbers_of(trainer.callback_metrics),
                "saved_steps": [getattr(one, _SAVED_STEP, 0) for one in trainer.checkpoint_callbacks],
                "fetch_state": self._fetch_state if batch_index else None,
                "batch_state": _read_random_state(trainer),
            }
            with open(_position_file(folder), "w", encoding="utf-8") as file:
                json.dump(position, file, default=lambda array: array.tolist())
            if batch_index:
                epoch_averages.save(trainer, folder)
        self._is_saving = True
        try:
            _save_within(shield, trainer, os.path.join(folder, _CHECKPOINT_FILE))
        finally:
            self._is_saving = False
        self._saver.end_save(trainer.global_step, folder, shield.error)

    def _pass_over_batches(self) -> None:
        """Until the first batch begins, have the training loader's iterators start at the saved position."""
        iterate = DataLoader.__iter__

        def iterate_from_position(loader: Any) -> Any:
            if loader is not self._trainer.train_dataloader or self._position is None:
                return iterate(loader)
            first = None if self._position["epoch_state"] else iterate(loader)
            return self._batches(self._position, lambda: iterate(loader) if first is None else first)

        DataLoader.__iter__ = iterate_from_position  # type: ignore[method-assign]
        self._changes.callback(setattr, DataLoader, "__iter__", iterate)

    def _batches(self, position: dict[str, Any], make_iterator: Any) -> Iterator[Any]:
        trainer = self._trainer
        if position["epoch_state"]:
            for part in (trainer.train_dataloader.sampler, trainer.train_dataloader.batch_sampler):
                for sampler in (part, getattr(part, "sampler", None)):
                    if sampler is not None and hasattr(sampler, "set_epoch"):
                        sampler.set_epoch(trainer.current_epoch)
            _set_random_state(trainer, position["epoch_state"])
        batches = make_iterator()
        for _ in range(position["batches"]):
            next(batches, None)
        if position["fetch_state"]:
            _set_random_state(trainer, position["fetch_state"])
        yield from batches


def _save_within(shield: SaveErrorTrap, trainer: Any, path: str) -> None:
    """Save, have the file written before this returns, and keep the errors in `shield`."""
    strategy = trainer.strategy
    is_sharded = any(kind.__name__ in _SHARDING for kind in type(strategy).__mro__)
    with shield.noting(is_sharded=is_sharded), contextlib.ExitStack() as changes:
        writer = strategy.checkpoint_io
        if below := getattr(writer, "checkpoint_io", None):  # an asynchronous one
            changes.callback(setattr, strategy, "checkpoint_io", writer)
            strategy.checkpoint_io = writer = below
        changes.enter_context(changed(writer, save_checkpoint=shield.around(writer.save_checkpoint)))
        if is_sharded:
            changes.enter_context(shield.over_writes())
        else:  # a rank with an error would miss it, and the ranks meet after the save anyway
            changes.enter_context(changed(strategy, barrier=lambda *_, **__: None))
        trainer.save_checkpoint(path)
