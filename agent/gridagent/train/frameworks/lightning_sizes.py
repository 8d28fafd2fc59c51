"""Keep Lightning's training the same in a job that is smaller than its full size.

Lightning counts batches, not steps. So its settings and its progress are scaled with the accumulation.
"""

import importlib
import os
from collections.abc import Callable, Collection, Mapping
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from gridagent.runner.options import read_sizes
from gridagent.train.checkpoint import runs
from gridagent.train.common.wrapping import wrap
from gridagent.train.data.resizing import Resizing
from gridagent.train.frameworks.run import Counters
from gridagent.train.loaders.adapters import ReplayedLoader
from gridagent.train.state.engine import CountsBatches

#: By their owners' names in `LoopCounters`. None: all of its numbers.
_BATCH_COUNTS = {"batches.total": None, "batches.current": None, "fit": ("max_batches",)}

_resizings: WeakKeyDictionary[Any, Resizing] = WeakKeyDictionary()


def install(package: ModuleType) -> None:
    """Wrap the place where Lightning gives a training loader its sampler."""
    fit_loop = importlib.import_module(f"{package.__name__}.loops.fit_loop")
    if not hasattr(fit_loop, "_process_dataloader"):
        return

    def process(call: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
        loader = call(trainer, *args, **kwargs)
        if resizing_of(trainer).has_range:
            _adopt(package, trainer, loader)
        return loader

    wrap(fit_loop, "_process_dataloader", process)
    wrap(package.Trainer, "__init__", _with_present_nodes)


def resizing_of(trainer: Any) -> Resizing:
    """Return the one of all fits of a trainer."""
    if trainer not in _resizings:
        _resizings[trainer] = Resizing(runs.number())
    return _resizings[trainer]


def _with_present_nodes(construct: Callable[..., None], trainer: Any, *args: Any, **kwargs: Any) -> None:
    """Lightning refuses a `num_nodes` that does not match the number of ranks."""
    sizes = read_sizes(os.environ)
    if sizes and kwargs.get("num_nodes") == sizes.nodes_max:
        kwargs["num_nodes"] = int(os.environ["WORLD_SIZE"]) // sizes.ranks_per_node
    construct(trainer, *args, **kwargs)


def _adopt(package: ModuleType, trainer: Any, loader: Any) -> None:
    resizing = resizing_of(trainer)
    if why := _obstacle(package, trainer):
        resizing.rule_out(why)
    resizing.adopt_loaders([loader])
    if resizing.is_followed:  # the script has made its loader anew
        return
    at_full_size = trainer.accumulate_grad_batches
    has_deepspeed = trainer.strategy.handles_gradient_accumulation
    if has_deepspeed and not resizing.ends_epochs_with_step(at_full_size):
        resizing.rule_out("DeepSpeed accumulates across the end of its epochs")
    trainer.accumulate_grad_batches = resizing.accumulation(at_full_size)
    if has_deepspeed and (factor := resizing.accumulation_factor) != 1:
        # Lightning and DeepSpeed both divide the loss by the accumulation. Only one may follow the size.
        wrap(trainer.strategy, "backward", lambda call, loss, *args, **kw: call(loss * factor, *args, **kw))
    if trainer.accumulate_grad_batches != at_full_size and isinstance(trainer.val_check_interval, int):
        trainer.val_check_interval = resizing.scaled(trainer.val_check_interval)


def _obstacle(package: ModuleType, trainer: Any) -> str:
    if not trainer.lightning_module.automatic_optimization:
        return "with manual optimization, Lightning accumulates no gradients"
    if any(isinstance(one, package.callbacks.GradientAccumulationScheduler) for one in trainer.callbacks):
        return "a GradientAccumulationScheduler sets its accumulation"
    if isinstance(trainer.limit_train_batches, int) or trainer.limit_train_batches != 1.0:
        return "limit_train_batches would end its epochs at other samples"
    return ""


class LoopCounters(Counters, CountsBatches):
    """The counters of Lightning's loops. Those of batches are converted if the job's size has changed."""

    def __init__(self, objects: Mapping[str, Any], skip: Collection[str], loader: ReplayedLoader) -> None:
        super().__init__(objects, skip)
        self._loader = loader

    def resized(self) -> None:
        counters = self.state_dict()
        for name, keys in _BATCH_COUNTS.items():
            counts = counters[name]
            # A step ends before Lightning calls its last batch completed. That is one batch at any size.
            pending = counts.get("processed", 0) - counts.get("completed", 0)
            for key in keys or list(counts):
                if isinstance(counts[key], int):  # a stream has infinitely many batches
                    counts[key] = int(counts[key] * self._loader.count_factor)
            if "completed" in counts:
                counts["completed"] = counts["processed"] - pending
        self.load_state_dict(counters)
