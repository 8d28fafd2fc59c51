"""DeepSpeed's engine, with any stage of ZeRO.

Its optimizer holds a torch optimizer, whose parameters are this rank's flat partitions in full precision.
"""

import contextlib
import math
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from gridagent.train.common.support import missing
from gridagent.train.common.wrapping import replaced, wrap
from gridagent.train.engines.zero_layout import ZeroLayout
from gridagent.train.state.engine import Engine
from gridagent.train.state.instances import instances
from gridagent.train.state.optimizers import indexed, mark_wrapped
from gridagent.train.state.partitions import Partition

_MOVED = ("_is_gradient_accumulation_boundary", "_global_grad_norm", "loss_scaler", "loss_scale_config")
_TRACE = "_PartitionedParameterCoordinator__"
#: After so many times 1 / (1 - beta) steps, 1 - beta ** step is 1 in single precision.
_BIAS_HORIZON = 20


def unwrap(objects: dict[str, Any]) -> list[Engine]:
    """Replace the engines among the objects, or those of their modules, by module and torch optimizer."""
    engines: list[Engine] = []
    alive = instances("deepspeed.runtime.engine", "DeepSpeedEngine")
    for name, value in list(objects.items()):
        parts = set(map(id, value.modules())) if alive and isinstance(value, nn.Module) else set()
        for engine in [one for one in alive if id(one.module) in parts]:
            alive.remove(engine)
            optimizer = engine.optimizer
            for other in [key for key, one in objects.items() if one is optimizer is not None]:
                del objects[other]
            objects[name] = engine.module if value is engine else value
            engines.append(_DeepSpeed(f"{name}#deepspeed{len(engines) or ''}", engine, objects))
    return engines


def _why_not(engine: Any) -> str:
    zero = engine.optimizer
    if engine.pipeline_parallelism:
        return "DeepSpeed's pipeline engine is not supported"
    if getattr(zero, "swap_optimizer", False) or getattr(zero, "params_in_nvme_and_cpu", False):
        return "DeepSpeed's offload to NVMe is not supported"
    if getattr(zero, "backup_optimizer", None) or getattr(engine, "zenflow", False):
        return "DeepSpeed's partial and asynchronous offloads are not supported"
    stage, needs = engine.zero_optimization_stage(), []
    if stage == 3:
        needs = [(zero, "_update_scale _get_norm_groups fp32_partitioned_groups_flat parameter_offload")]
    elif stage == 2:
        needs = [(zero, "_update_scale scaled_global_norm")]
    if why := missing("deepspeed", needs):
        return why
    if stage == 3:
        names = " ".join(
            _TRACE + name for name in ("trace_mode", "submodule_order", "param_order", "step_id")
        )
        return missing("deepspeed", [(getattr(zero.parameter_offload, "param_coordinator", None), names)])
    return ""


class _DeepSpeed(Engine):
    package = "deepspeed"

    def __init__(self, name: str, engine: Any, objects: dict[str, Any]) -> None:
        super().__init__()
        self._name, self._engine, self._zero = name.replace("#", "."), engine, engine.optimizer
        self._inner = getattr(self._zero, "optimizer", self._zero)
        self._masters: list[Tensor] = []
        self._gathered = [p for p in engine.module.parameters() if hasattr(p, "ds_status")]
        self._persistent = list(getattr(self._zero, "persistent_parameters", ()))
        self.roots[name] = engine
        if getattr(engine, "is_deepcompile_enabled", bool)():
            self.connected_by = "DeepCompile"
        self.leave_machinery(engine, (*_MOVED, "lr_scheduler"))
        if engine.training_dataloader is not None:
            self.own_attributes.append((engine.training_dataloader, ("data", "dataloader", "tput_timer")))
        if not self._trains:
            return  # it only runs a model forward
        self.blocker = _why_not(engine)
        objects[f"{self._name}.optimizer"] = self._inner
        if self.blocker:
            return
        if self._zero is not self._inner:
            self._masters = list(getattr(self._zero, "fp32_partitioned_groups_flat", indexed(self._inner)))
            mark_wrapped(self._inner, self._masters)
            self.roots[f"{name}.zero"] = self._zero
            self.leave_machinery(self._zero, _MOVED)
        if self._gathered:
            # It pads what it sends with whatever is in memory, which shadow steps would take for a
            # difference.
            vars(sys.modules.get("deepspeed.runtime.comm.coalesced_collectives", self))["torch"] = (
                _ZeroFilling()
            )
            objects[f"{self._name}.trace"] = _Trace(self._zero.parameter_offload.param_coordinator, engine)
        wrap(engine, "step", self._step)
        wrap(engine, "backward", self._backward)

    def tensors(self) -> dict[str, Tensor]:
        masters = {f"{self._name}/master{index}": one for index, one in enumerate(self._masters)}
        return masters | {f"{self._name}/whole{at}": one.data for at, one in enumerate(self._persistent)}

    def why_size_is_fixed(self, ranks_min: int) -> str:
        try:
            return self.blocker or self._layout().why_fixed(ranks_min)
        except AttributeError:  # another release
            return super().why_size_is_fixed(ranks_min)

    def partitions(self, rank: int, ranks: int) -> dict[int, Partition]:
        return self._layout().partitions(rank, ranks)

    def _layout(self) -> ZeroLayout:
        return ZeroLayout(self._engine, self._masters, self._gathered)

    def accumulation(self) -> int:
        return int(self._engine.gradient_accumulation_steps()) if self._trains and self._is_managed else 0

    def set_accumulation(self, batches: int) -> None:
        engine = self._engine
        engine.set_train_batch_size(batches * engine.train_micro_batch_size_per_gpu() * engine.dp_world_size)
        if hasattr(self._zero, "gradient_accumulation_steps"):
            self._zero.gradient_accumulation_steps = batches

    @property
    def _trains(self) -> bool:
        return isinstance(self._inner, torch.optim.Optimizer) and type(self._inner).__name__ != "DummyOptim"

    @property
    def _is_managed(self) -> bool:
        return bool(getattr(self._engine, "managed_gradient_accumulation", lambda: True)())

    def _backward(self, backward: Callable[..., Any], loss: Any, *args: Any, **kwargs: Any) -> Any:
        self.loss = loss.detach()
        return backward(loss, *args, **kwargs)

    def _step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._is_managed and not self._engine.is_gradient_accumulation_boundary():
            return step(*args, **kwargs)
        self.before_update()
        self.has_stepped = True
        # What a spare's discarded step leaves behind shows in its shadow steps.
        with (
            self._keeping_persistent(),
            self._as_overflow() if self.is_rehearsing() else contextlib.nullcontext(),
        ):
            return step(*args, **kwargs)

    @contextlib.contextmanager
    def _keeping_persistent(self) -> Iterator[None]:
        """Small parameters of ZeRO-3 stay whole between steps, so that a new process needs no collective."""
        before = [(one, one.data, one.ds_status) for one in self._persistent if _status(one) == "AVAILABLE"]
        yield
        for parameter, data, available in before:
            if _status(parameter) == "NOT_AVAILABLE":  # there was no update
                parameter.data, parameter.ds_status = data, available

    @contextlib.contextmanager
    def _as_overflow(self) -> Iterator[None]:
        """Have ZeRO skip its update as after an overflow: only it knows all places that hold gradients."""
        zero, norm = self._zero, torch.tensor(math.inf)
        answers = {
            "check_overflow": lambda *_, **__: None,
            "scaled_global_norm": lambda *_, **__: norm,
            "_get_norm_groups": lambda: [norm],
            "_update_scale": lambda *_: setattr(zero, "overflow", True),
        }
        with contextlib.ExitStack() as stack:
            for name in filter(lambda name: self._is_zero and hasattr(zero, name), answers):
                stack.enter_context(replaced(zero, name, answers[name]))
            yield

    @property
    def _is_zero(self) -> bool:
        return hasattr(self._zero, "check_overflow") and hasattr(self._zero, "_update_scale")

    def release(self) -> None:
        left = (one for one in self._gathered if _status(one) != "NOT_AVAILABLE" and not one.ds_persist)
        if next(left, None) is not None:
            with self._keeping_persistent():
                getattr(self._zero, "parameter_offload", self._zero).partition_all_parameters()

    def drop_gradients(self) -> None:
        self.has_stepped = False
        if self._masters and self._is_zero:
            with self._keeping_persistent(), self._as_overflow():
                type(self._zero).step(self._zero)
        if self._masters:
            self._zero.zero_grad()

    def restored(self) -> None:
        self.release()
        if hasattr(self._inner, "ds_opt_adam"):
            _count_up(self._inner)

    def resized(self) -> None:
        if batches := self.accumulation():  # it finds the end of a step by counting batches
            self._engine.micro_steps = self._engine.global_steps * batches


class _ZeroFilling:
    """torch, except that `empty` gives zeros."""

    def __getattr__(self, name: str) -> Any:
        return getattr(torch, "zeros" if name == "empty" else name)


def _status(parameter: Any) -> str:
    return str(parameter.ds_status.name)


def _count_up(adam: Any) -> None:
    """Take DeepSpeedCPUAdam through its steps: it multiplies up beta ** step, which rounds unlike a power."""
    steps = max((int(slots.get("step", 0)) for slots in adam.state.values()), default=0)
    betas, scratch = adam.param_groups[0]["betas"], [torch.zeros(1, device="cpu") for _ in range(4)]
    for step in range(steps + 1) if steps * (1 - max(betas)) < _BIAS_HORIZON else ():
        adam.ds_opt_adam.adam_update(adam.opt_id, step, 0.0, *betas, 1.0, 0.0, False, *scratch)


class _Trace:
    """The order of modules by which ZeRO-3 prefetches. It decides which collectives a rank calls."""

    def __init__(self, coordinator: Any, engine: Any) -> None:
        self._coordinator, self._module = coordinator, engine.module

    def state_dict(self) -> dict[str, Any]:
        own = vars(self._coordinator)
        order = [module.ds_id for module in own[f"{_TRACE}submodule_order"]]
        return {"mode": own[f"{_TRACE}trace_mode"].name, "modules": order}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state == self.state_dict():
            return
        coordinator, own = self._coordinator, vars(self._coordinator)
        modes, modules = type(own[f"{_TRACE}trace_mode"]), {one.ds_id: one for one in self._module.modules()}
        coordinator._clear_trace_structures()
        own[f"{_TRACE}trace_mode"] = modes["RECORD"]
        for own[f"{_TRACE}step_id"], number in enumerate(state["modules"]):
            coordinator.record_module(modules[number])
        if state["mode"] == "COMPLETE":
            coordinator.construct_parameter_trace_from_module_trace()
        own[f"{_TRACE}trace_mode"] = modes[state["mode"]]
