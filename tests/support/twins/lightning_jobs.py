"""Jobs of Lightning, drawn from the signatures of its `Trainer` and of its callbacks."""

import functools
from typing import Any

from support.twins import loop_jobs
from support.twins.options import GPU, NETWORK, Dice, Options, lacks, parameters_of

HABITS = (
    "subclass",
    "writing_callback",
    "manual_optimization",
    "returns_numbers",
    "ends_epochs_early",
    "data_module",
    "metrics",
    "tests_and_predicts",
    "stream",
    "two_loaders",
    "loader_workers",
    "sparse_batches",
    "resumes",
    "second_trainer",
    "trains_again",
    "resumes_itself",
    "asks_for_steps",
)
_SAMPLES = {
    "accelerator": ["auto"],
    "devices": ["ranks as text"],
    "num_nodes": [1],
    "logger": ["two CSV loggers"],
    "fast_dev_run": [3],
    "max_epochs": [1, 4],
    "min_epochs": [2],
    "max_steps": [1, 13, 40],
    "min_steps": [10],
    "max_time": ["00:10:00:00"],
    "limit_train_batches": [5, 0.5],
    "limit_val_batches": [0, 1, 0.5],
    "limit_test_batches": [1],
    "limit_predict_batches": [1],
    "overfit_batches": [3, 0.5],
    "val_check_interval": [3, 0.5],
    "check_val_every_n_epoch": [2, None],
    "num_sanity_val_steps": [0, -1],
    "log_every_n_steps": [1, 7],
    "accumulate_grad_batches": [2, 3, 5],
    "gradient_clip_val": [0.1],
    "gradient_clip_algorithm": ["norm", "value"],
    "profiler": ["simple", "advanced", "pytorch"],
    "plugins": ["TorchCheckpointIO", "AsyncCheckpointIO"],
    "reload_dataloaders_every_n_epochs": [1, 2],
    "default_root_dir": ["results/run 1", None],
}
_QUIET = {"logger": False, "log_every_n_steps": 0, "enable_progress_bar": False}
_NEEDS = {
    "gradient_clip_algorithm": {"gradient_clip_val": 0.1},
    "check_val_every_n_epoch=None": {"val_check_interval": 5},
    "barebones=True": _QUIET,
}
_BASE = {
    "accelerator": "cpu",
    "strategy": "ddp",
    "max_epochs": 3,
    "log_every_n_steps": 4,
    "default_root_dir": "out",
}
#: What a callback cannot do without. The script adds the arguments that are functions.
_CALLBACK_BASE: dict[str, dict[str, Any]] = {
    "BackboneFinetuning": {"unfreeze_backbone_at_epoch": 1},
    "BatchSizeFinder": {"max_trials": 2},
    "EarlyStopping": {"monitor": "val_loss", "patience": 1},
    "GradientAccumulationScheduler": {"scheduling": [[0, 3], [1, 2]]},
    "LearningRateFinder": {"num_training_steps": 25},
    "ModelPruning": {"pruning_fn": "l1_unstructured", "amount": 0.2},
    "OnExceptionCheckpoint": {"dirpath": "out"},
    "StochasticWeightAveraging": {"swa_lrs": 0.01, "swa_epoch_start": 1, "annealing_epochs": 1},
    "Timer": {"duration": "00:10:00:00"},
}
_CALLBACK_SAMPLES = {
    "dirpath": ["out/saved"],
    "filename": ["{step}"],
    "monitor": ["val_loss"],
    "save_top_k": [-1, 0],
    "every_n_train_steps": [5],
    "every_n_epochs": [2],
    "min_delta": [0.5],
    "max_depth": [-1],
    "refresh_rate": [5],
    "update_every_n_steps": [2],
    "interval": ["epoch"],
}


@functools.cache
def arguments() -> Options:
    from lightning.pytorch import Trainer
    from lightning.pytorch.strategies import StrategyRegistry

    listed = parameters_of(Trainer.__init__)
    listed["strategy"] = ["auto", *StrategyRegistry]
    del listed["callbacks"]  # see `callbacks`
    excluded = {"model_registry": NETWORK, "sync_batchnorm=True": GPU}
    excluded |= {f"precision={name}": GPU for name in listed["precision"] if "engine" in str(name)}
    reasons = dict.fromkeys(("spawn", "fork", "notebook"), "starts its own ranks, so is no job for torchrun")
    reasons |= dict.fromkeys(("fsdp", "xla", "tpu"), GPU)
    reasons["deepspeed"] = GPU
    reasons["single_device"] = "is what auto chooses for one rank, and wrong for two"
    for name in listed["strategy"]:
        excluded |= {f"strategy={name}": why for part, why in reasons.items() if part in name}
    return Options(listed, _SAMPLES, excluded, _NEEDS)


@functools.cache
def callbacks() -> dict[str, Options]:
    """Return each of Lightning's callbacks with its options. The script derives from the abstract ones."""
    from lightning.pytorch import callbacks as kinds

    return {
        name: Options(parameters_of(getattr(kinds, name).__init__), _CALLBACK_SAMPLES)
        for name in kinds.__all__
        if not (name.startswith("Rich") and lacks("rich"))
    }


def draw(dice: Dice, habits: list[str]) -> dict[str, Any]:
    drawn = _BASE | arguments().draw(dice.within("arguments"), 0.09, often=("strategy",))
    if dice.happens("another precision", 0.25):
        drawn["precision"] = dice.pick("precision", arguments().values("precision"))
    chosen = {
        name: _CALLBACK_BASE.get(name, {}) | options.draw(dice.within(name), 0.2)
        for name, options in callbacks().items()
        if dice.happens(name, 0.5 if name == "ModelCheckpoint" else 0.11)
    }
    return {
        "package": dice.weighted("package", {"lightning.pytorch": 4, "pytorch_lightning": 1}),
        "arguments": drawn,
        "callbacks": chosen,
        "scheduler_interval": dice.pick("scheduler_interval", ("step", "epoch")),
        **loop_jobs.draw_optimization(dice),
    }
