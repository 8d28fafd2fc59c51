"""Lightning's data fetcher and its running `self.log` results, as registered objects."""

import contextlib
import importlib
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import torch

from gridagent.train.collectives.fake_group import FakeGroup
from gridagent.train.common.wrapping import wrap, wrapped
from gridagent.train.frameworks.set_up import Unsupported, require
from gridagent.train.loaders.adapters import LoaderSettings, ReplayedLoader, with_samplers
from gridagent.train.loaders.sampler_state import noting_changes
from gridagent.train.rank.context import CONTEXT
from gridagent.train.state.rng import Rng

_META = (
    *("fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "enable_graph", "add_dataloader_idx"),
    *("dataloader_idx", "metric_attribute"),
)
_VALUES = ("cumulated_batch_size", "_forward_cache", "_computed", "has_reset", "_update_count")

#: The attribute of a fetcher that has the random states and the loaders' settings with which it was opened.
_OPENED = "_gridagent_opened"


def note_openings(package: ModuleType) -> None:
    """Have each fetcher remember how it was opened. `estimated_stepping_batches` does that before the fit."""

    def iterate(original: Callable[[Any], Any], fetcher: Any) -> Any:
        vars(fetcher).pop(_OPENED, None)
        with contextlib.ExitStack() as noting:
            try:
                loaders = list(fetcher.combined_loader.flattened)
                rng, settings = Rng.read({}), LoaderSettings(loaders).state_dict()
                changed = noting.enter_context(noting_changes(loaders))
            except Exception:  # a fit that needs the note finds it missing, and runs without handover
                rng = None
            iterator = original(fetcher)
        if rng is not None:
            vars(fetcher)[_OPENED] = rng, with_samplers(settings, changed)
        return iterator

    wrap(
        importlib.import_module(f"{package.__name__}.loops.fetchers")._PrefetchDataFetcher,
        "__iter__",
        iterate,
    )


class Fetcher(ReplayedLoader):
    """The fit loop's fetcher. Its items are (what the fetcher gave, whether that was the epoch's last).

    `opened` is called instead of Lightning's `iter(fetcher)`, and must lead to `begin`.
    """

    def __init__(self, fit_loop: Any, opened: Callable[[], None]) -> None:
        super().__init__(fit_loop)
        self._loop, self._opening = fit_loop, False
        self._loaded_epoch = -1
        self._opened = opened
        require(type(fit_loop).__module__.partition(".")[0], (fit_loop, "_data_fetcher _combined_loader"))
        fetchers = importlib.import_module(type(fit_loop).__module__.replace("fit_loop", "fetchers"))
        self._kind = fetchers._PrefetchDataFetcher
        if self.fetcher is not None and _OPENED not in vars(self.fetcher):
            raise Unsupported("gridagent could not read the state with which the training loader was opened")

    @property
    def fetcher(self) -> Any:
        """The current fetcher: Lightning makes a new one whenever it reloads the loaders."""
        return self._loop._data_fetcher

    def attached(self) -> contextlib.AbstractContextManager[None]:
        """Take control of the fetcher from Lightning for the duration of a block."""

        def iterate(original: Callable[[Any], Any], fetcher: Any) -> Any:
            if self._opening or fetcher is not self.fetcher:
                return original(fetcher)
            self._loaded_epoch = -1  # Lightning may have made new loaders
            self._opened()
            return fetcher

        return wrapped(self._kind, "__iter__", iterate)

    @contextlib.contextmanager
    def as_when_opened(self) -> Iterator[None]:
        """Let the block open the fetcher once more as Lightning has, without any effect on the training."""
        now, fetched = Rng.read({}), self.fetcher.fetched
        rng, settings = vars(self.fetcher)[_OPENED]
        epochs = self._settings()["epochs"]
        rng.put_back()
        self._apply(settings)
        for loader in self._torch_loaders():
            loader._iterator = None  # persistent workers draw their seed only when they start
        yield
        self._apply({"epochs": epochs, "generators": {}})
        now.put_back()
        self.fetcher.fetched = fetched

    def roots(self) -> list[Any]:
        return list(getattr(self._loop._combined_loader, "flattened", ()))

    def open(self, skipped: int) -> Iterator[Any]:
        self._opening = True
        try:
            iter(self.fetcher)
        finally:
            self._opening = False
        self.fetcher.fetched += skipped
        return self._items(self.fetcher)

    def _items(self, fetcher: Any) -> Iterator[Any]:
        while (item := next(fetcher, None)) is not None:
            yield (item[0], 0, 0), fetcher.done  # `advance` counts the batches itself

    def state_dict(self) -> dict[str, Any]:
        state = {**super().state_dict(), "fetched": getattr(self.fetcher, "fetched", 0)}
        reloads = self._loop.trainer.reload_dataloaders_every_n_epochs
        return state | ({"loaded_in_epoch": self._loop._last_train_dl_reload_epoch} if reloads else {})

    def _reload(self, epoch: int) -> None:
        """Have the script make the loaders of that epoch."""
        progress = self._loop.epoch_progress.current
        present, progress.processed = progress.processed, epoch
        self.close()
        self._loop._combined_loader, self._opening, self._loaded_epoch = None, True, epoch
        try:
            with CONTEXT.registry.answering_locally(FakeGroup):
                self._loop.setup_data()
        finally:
            progress.processed, self._opening = present, False

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = self.at_this_size(state)
        if "loaded_in_epoch" in state and (self.differs or state["loaded_in_epoch"] != self._loaded_epoch):
            self._reload(state["loaded_in_epoch"])
        # After a resume from a checkpoint Lightning counts batches that it has not read.
        self.fetcher.fetched = self._position["batches"]
        super().load_state_dict(state)
        self.fetcher.fetched = state["fetched"]
        if self.fetcher.length is not None:
            self.fetcher.done = state["fetched"] >= self.fetcher.length


class Results:
    """The training loop's `self.log` results, with the running means of the epoch."""

    def __init__(self, package: str, trainer: Any) -> None:
        self._kinds = importlib.import_module(f"{package}.trainer.connectors.logger_connector.result")
        self._trainer, self._results = trainer, trainer.fit_loop.epoch_loop._results

    def state_dict(self) -> dict[str, Any]:
        return {key: _describe(result) for key, result in self._results.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        before = dict(self._results)
        self._results.clear()  # their order is that of their collectives
        for key, (meta, values) in state.items():
            result: Any = before[key] if key in before else self._build_result(meta, values)
            self._results[key] = result
            device = self._trainer.strategy.root_device
            result.__dict__.update({k: v.to(device) if torch.is_tensor(v) else v for k, v in values.items()})

    def _build_result(self, described: tuple[Any, ...], values: dict[str, Any]) -> Any:
        *fields, reduce_fx, syncs, rank_zero_only = described
        meta = self._kinds._Metadata(**dict(zip(_META, fields, strict=True)), reduce_fx=reduce_fx)
        reduce = self._trainer.strategy.reduce
        meta.sync = self._kinds._Sync(_should=syncs, fn=reduce, rank_zero_only=rank_zero_only)
        result = self._kinds._ResultMetric(meta, "value" in values)
        if not result.is_tensor:
            result.value = self._trainer.lightning_module.get_submodule(meta.metric_attribute)
        return result


def _describe(result: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    meta, attributes = result.meta, vars(result)
    fields = (*(getattr(meta, name) for name in _META), meta.reduce_fx.__name__)
    names = ("value", *_VALUES) if result.is_tensor else _VALUES  # else it is a metric of the module
    values = {name: attributes[name] for name in names if name in attributes}
    return (*fields, meta.sync.should, meta.sync.rank_zero_only), values


class FitOutcome:
    """What a script may read after a fit: the progress, the last metrics, and the best checkpoint's path."""

    def __init__(self, trainer: Any, kinds: Any, counters: Any) -> None:
        self._trainer, self._counters = trainer, counters
        watching = (kinds.ModelCheckpoint, kinds.EarlyStopping)
        self._callbacks = [one for one in trainer.callbacks if isinstance(one, watching)]
        self.state_dict()  # a name that this release lacks must show before the fit, not after it

    def state_dict(self) -> dict[str, Any]:
        return {
            "counters": self._counters.state_dict(),
            "callbacks": [one.state_dict() for one in self._callbacks],
            "metrics": dict(self._trainer._logger_connector._callback_metrics),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._counters.load_state_dict(state["counters"])
        for callback, saved in zip(self._callbacks, state["callbacks"], strict=False):
            vars(callback).update({"dirpath": saved["dirpath"]} if "dirpath" in saved else {})
            callback.load_state_dict(saved)
        self._trainer._logger_connector._callback_metrics.update(state["metrics"])
