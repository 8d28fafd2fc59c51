"""Accelerate adapter: the session finds the prepared objects, wraps the loader, and ends steps itself."""

import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch.distributed as dist

from gridagent.train.common.support import NOTICES, missing, untested
from gridagent.train.common.wrapping import wrap
from gridagent.train.data.dispatch import DispatchedLoader, dispatches
from gridagent.train.data.resizing import Resizing
from gridagent.train.errors import SessionError
from gridagent.train.loaders.adapters import LoaderSettings
from gridagent.train.rank.inventory import RankState
from gridagent.train.session import Session
from gridagent.train.state.engine import CountsBatches
from gridagent.train.step.attempt import Attempts

_PRIVATE = "_models _optimizers _schedulers _dataloaders _custom_objects step gradient_state"


class AccelerateSession(Session):
    """A session of everything that `accelerator.prepare()` has returned. Make it after that call.

    `for batch in loader` stays as it is. A step ends where the loop's body, or its `attempt()`, ends after
    the optimizer has stepped.

    Args:
        accelerator: the script's `Accelerator`.
        loader: the prepared training loader; by default the first that was prepared.
        objects: further state, as for `Session`.
    """

    def __init__(self, accelerator: Any, *, loader: Any = None, **objects: Any) -> None:
        self._loader: Any = None
        self._stepped, self._loss = False, None
        self._resizing = Resizing(ranks_min=2)
        self._why_not = missing("accelerate", [(accelerator, _PRIVATE)]) or _unsupported(accelerator)
        if not self._why_not:
            if loader is None and not accelerator._dataloaders:
                raise SessionError(
                    "create the AccelerateSession after accelerator.prepare(model, optimizer, loader)"
                )
            self._loader = accelerator._dataloaders[0] if loader is None else loader
            objects = {**_prepared(accelerator, self._loader), **objects}
            for optimizer in accelerator._optimizers:
                wrap(optimizer, "step", lambda step, *a, **k: self._step(accelerator, step, *a, **k))
            wrap(accelerator, "backward", self._backward)
            if self._resizing.has_range:
                _follow_size(accelerator, self._loader, self._resizing, sys._getframe(1).f_code.co_names)
        super().__init__(**objects)
        if self._loader is not None:
            self.state.own_attributes.append((accelerator, ("_dataloaders",)))
            wrap(type(self._loader), "__iter__", self._iterate)
        self.runtime.untested = untested("accelerate") or self.runtime.untested
        if self.is_owner and self.runtime.link is not None and self.runtime.is_live:
            NOTICES.enabled("accelerate", "", self.rank, self.job, self.runtime.untested)

    def _make_resizing(self) -> Resizing:
        return self._resizing

    def _unsupported_reason(self) -> str:
        return self._why_not or ("" if dist.is_initialized() else "the training is not distributed")

    def attempt(self, *, end_step: bool = False) -> Attempts:
        """Enclose the loop's body, so that a step is repeated if a peer dies in it."""
        attempts = super().attempt()
        attempts.ends_step = self.end_step if end_step else self._end_if_stepped
        self._stepped = False  # an aborted step may have set it
        return attempts

    def end_step(self, loss: Any = None, grad_norm: Any = None) -> None:
        self._stepped = False
        super().end_step(self._loss if loss is None else loss, grad_norm)

    def batches(self, loader: Any) -> Iterator[Any]:
        final = None
        for batch in super().batches(loader):
            if loader is self._loader and dispatches(loader):
                batch = self.state.loaders["loader"].deliver(batch)
            elif loader is self._loader and hasattr(loader, "end_of_dataloader"):
                # A step's batches may be repeated, and only the last of them ends the epoch.
                final = self.state.loaders["loader"].last if loader.end_of_dataloader else final
                loader.end_of_dataloader = batch is final
            yield batch
            self._end_if_stepped()

    def _iterate(self, iterate: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        return self.batches(loader) if loader is self._loader and not self.is_closed else iterate(loader)

    def _step(self, accelerator: Any, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = step(*args, **kwargs)
        self._stepped |= accelerator.sync_gradients
        return result

    def _backward(self, backward: Callable[..., Any], loss: Any, **kwargs: Any) -> Any:
        self._loss = loss.detach() if loss.numel() == 1 else None
        return backward(loss, **kwargs)

    def _end_if_stepped(self) -> None:
        if self._stepped:
            self.end_step()


def _follow_size(accelerator: Any, loader: Any, resizing: Resizing, script_names: tuple[str, ...]) -> None:
    """Scale the accumulation, and step the schedulers as often as the full size would.

    Args:
        script_names: the attributes and globals that the function which makes the session uses.
    """
    groups = [group for optimizer in accelerator._optimizers for group in optimizer.param_groups]
    has_schedule = any("initial_lr" in group for group in groups)
    if "accumulate" not in script_names:
        resizing.rule_out("its loop does not use accelerator.accumulate()")
    elif has_schedule and not accelerator._schedulers:
        resizing.rule_out("its scheduler has not been through accelerator.prepare()")
    elif has_schedule and "num_processes" in script_names:
        resizing.rule_out("its schedule may depend on accelerator.num_processes")
    resizing.adopt_loaders([loader])
    at_full_size = accelerator.gradient_accumulation_steps
    accelerator.gradient_accumulation_steps = resizing.accumulation(at_full_size)
    for scheduler in accelerator._schedulers:
        # DeepSpeed steps its own schedulers, once in each step.
        if resizing.makes_up_for_ranks and type(scheduler).__name__ == "AcceleratedScheduler":
            wrap(scheduler, "step", functools.partial(_step_as_at_full_size, scheduler, resizing))


def _step_as_at_full_size(prepared: Any, resizing: Resizing, step: Callable[..., None], *args: Any) -> None:
    """Accelerate steps a scheduler once for each rank."""
    scheduler = prepared.scheduler
    before = scheduler.last_epoch
    step(*args)
    if prepared.step_with_optimizer and scheduler.last_epoch != before:
        for _ in range(resizing.full_ranks - resizing.ranks):
            if scheduler.last_epoch < getattr(scheduler, "total_steps", sys.maxsize):
                scheduler.step(*args)


def _unsupported(accelerator: Any) -> str:
    is_megatron = accelerator.distributed_type.value == "MEGATRON_LM"
    return "Accelerate's plugin for Megatron-LM is not supported" if is_megatron else ""


def _prepared(accelerator: Any, loader: Any) -> dict[str, Any]:
    """Return the accelerator's prepared objects, named as `Session` expects."""
    # The accelerator holds the inner modules, not their DistributedDataParallel wrappers.
    replicas = RankState({str(i): model for i, model in enumerate(accelerator._models)}).replicas
    wrapped = {id(replica.module): replica for replica in replicas}
    kinds = {
        "model": [wrapped.get(id(model), model) for model in accelerator._models],
        "optimizer": [optimizer.optimizer for optimizer in accelerator._optimizers],
        "scheduler": [getattr(one, "scheduler", one) for one in accelerator._schedulers],
        "custom": accelerator._custom_objects,
        "scaler": [accelerator.scaler],
        "loader": [DispatchedLoader(loader) if dispatches(loader) else loader],
        "accelerator": [_Accumulation(accelerator)],
        "other_loaders": [
            LoaderSettings([other for other in accelerator._dataloaders if other is not loader])
        ],
    }
    return {f"{kind}{i or ''}": value for kind, values in kinds.items() for i, value in enumerate(values)}


class _Accumulation(CountsBatches):
    """The accelerator's position in gradient accumulation."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._accelerator.step, "sync": self._accelerator.sync_gradients}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._accelerator.step = state["step"]
        self._accelerator.sync_gradients = state["sync"]

    def resized(self) -> None:
        self._accelerator.step = 0
