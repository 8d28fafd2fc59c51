"""Jobs with a loop of their own, drawn from torch's optimizers and schedulers, and DDP's flags."""

import functools
from typing import Any

from support.twins.options import GPU, Dice, Options, lacks, parameters_of

HABITS = (
    "stream",
    "loader_workers",
    "sparse_batches",
    "resumes",
    "evaluates",
    "averages_weights",
    "autocast",
    "clips",
    "accumulates",
    "reduces_by_hand",
    "keeps_its_group",
    "gets_harder",
)
_SCHEDULER_ARGUMENTS: dict[str, dict[str, Any]] = {
    "StepLR": {"step_size": 5},
    "MultiStepLR": {"milestones": [2, 9]},
    "ExponentialLR": {"gamma": 0.95},
    "CosineAnnealingLR": {"T_max": 20},
    "CosineAnnealingWarmRestarts": {"T_0": 7},
    "CyclicLR": {"base_lr": 0.001, "max_lr": 0.02, "cycle_momentum": False},
    "OneCycleLR": {"max_lr": 0.02, "total_steps": 2000, "cycle_momentum": False},
    "ReduceLROnPlateau": {"patience": 0},
}
_OPTIMIZER_SAMPLES = {"weight_decay": [0.01], "momentum": [0.9]}
_OPTIMIZER_EXCLUDED = {"capturable": GPU, "differentiable": "is for differentiating through an optimizer"}


def _subclasses(module: Any, base: type) -> list[str]:
    found = {name: getattr(module, name) for name in module.__all__}
    return [name for name, kind in found.items() if isinstance(kind, type) and base in kind.__mro__[1:]]


@functools.cache
def optimizers() -> dict[str, Options]:
    import torch

    found = {
        name: Options(
            parameters_of(getattr(torch.optim, name).__init__),
            _OPTIMIZER_SAMPLES,
            _OPTIMIZER_EXCLUDED,
            {"nesterov=True": {"momentum": 0.9}},
        )
        for name in _subclasses(torch.optim, torch.optim.Optimizer)
    }
    if not lacks("torchao"):
        found["torchao.AdamW8bit"] = Options({})
    return found


def schedulers() -> list[str]:
    from torch.optim import lr_scheduler

    return _subclasses(lr_scheduler, lr_scheduler.LRScheduler)


@functools.cache
def ddp_flags() -> Options:
    from torch.nn.parallel import DistributedDataParallel

    return Options(parameters_of(DistributedDataParallel.__init__), {"bucket_cap_mb": [0.001]})


def draw_optimization(dice: Dice) -> dict[str, Any]:
    optimizer = dice.pick("optimizer", optimizers())
    scheduler = dice.pick("scheduler", [None, *schedulers()])
    return {
        "optimizer": optimizer,
        "optimizer_arguments": optimizers()[optimizer].draw(dice.within("optimizer"), 0.25),
        "scheduler": scheduler,
        "scheduler_arguments": _SCHEDULER_ARGUMENTS.get(scheduler, {}),
        "batch_norm": dice.happens("batch_norm", 0.4),
    }


def draw(dice: Dice, habits: list[str]) -> dict[str, Any]:
    return {"ddp": ddp_flags().draw(dice.within("ddp"), 0.2), **draw_optimization(dice)}
