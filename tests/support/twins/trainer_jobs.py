"""Jobs of `transformers.Trainer`, drawn from the fields of `TrainingArguments`."""

import dataclasses
import functools
from typing import Any

from support.twins.options import GPU, NETWORK, Dice, Options, lacks, values_of_type

HABITS = (
    "subclass",
    "subclass_with_loader",
    "subclass_with_epoch",
    "writing_callback",
    "early_stopping",
    "stopping_callback",
    "own_optimizer",
    "model_init",
    "metrics",
    "predicts",
    "stream",
    "resumes",
    "second_trainer",
    "trains_again",
    "resumes_itself",
    "frozen_layers",
)
#: A part of an optimizer's name -> the package that it comes from.
_OPTIMIZER_PACKAGES = {
    "adamw_torch_4bit": "torchao",
    "adamw_torch_8bit": "torchao",
    "xla": "torch_xla",
    "npu": "torch_npu",
    "anyprecision": "torchdistx",
    "galore": "galore_torch",
    "apollo": "apollo_torch",
    "lomo": "lomo_optim",
    "grokadamw": "grokadamw",
    "schedule_free": "schedulefree",
    "stable_adamw": "optimi",
    "bit": "bitsandbytes",
    "bnb": "bitsandbytes",
    "ademamix": "bitsandbytes",
}
_SAMPLES = {
    "output_dir": ["results/run 1", "."],
    "per_device_train_batch_size": [1, 3, 4],
    "num_train_epochs": [1, 1.5, 3],
    "max_steps": [1, 13, 40],
    "learning_rate": [1e-4, 1e-2],
    "warmup_steps": [3, 0.25],
    "lr_scheduler_kwargs": [{}],
    "optim_args": ["momentum=0.9"],
    "weight_decay": [0.1],
    "adam_beta1": [0.0, 0.8],
    "adam_beta2": [0.95],
    "adam_epsilon": [1e-6],
    "gradient_accumulation_steps": [2, 3, 5],
    "max_grad_norm": [0.0, 0.1],
    "label_smoothing_factor": [0.1],
    "activation_checkpointing_kwargs": [{"use_reentrant": False}],
    "gradient_checkpointing_kwargs": [{"use_reentrant": True}, {"use_reentrant": False}],
    "torch_compile_backend": ["eager"],
    "torch_compile_mode": ["default"],
    "neftune_noise_alpha": [5.0],
    "torch_empty_cache_steps": [2],
    "logging_steps": [1, 3, 0.2],
    "include_num_input_tokens_seen": ["all", "non_padding"],
    "report_to": ["none", []],
    "run_name": ["twin"],
    "project": ["twins"],
    "eval_steps": [4, 0.3],
    "eval_delay": [1, 6],
    "per_device_eval_batch_size": [3, 5],
    "eval_accumulation_steps": [1, 2],
    "include_for_metrics": [["inputs"], ["loss"]],
    "save_steps": [4, 7, 0.4],
    "save_total_limit": [1, 2],
    "metric_for_best_model": ["loss"],
    "seed": [0, 7],
    "data_seed": [3],
    "dataloader_num_workers": [1, 2],
    "dataloader_prefetch_factor": [1, 4],
    "label_names": [["labels"]],
    "length_column_name": ["size"],
    "ddp_bucket_cap_mb": [1],
    "ddp_timeout": [900],
    "debug": ["underflow_overflow"],
    "resume_from_checkpoint": ["out/checkpoint-4"],
    "local_rank": [-1],
    "accelerator_config": [
        {"split_batches": True},
        {"dispatch_batches": True},
        {"dispatch_batches": False},
        {"even_batches": False},
        {"use_seedable_sampler": False},
        {"non_blocking": True},
        {"gradient_accumulation_kwargs": {"sync_each_batch": True}},
    ],
}
_EVALUATES = {"eval_strategy": "steps", "eval_steps": 4}
_KEEPS_BEST = {**_EVALUATES, "save_strategy": "steps", "save_steps": 8, "metric_for_best_model": "loss"}
_WORKERS = {"dataloader_num_workers": 1}
# Inductor would compile C++ for a minute. The other backends trace the same graph.
_COMPILES = {"torch_compile_backend": "eager"}
_NEEDS = {
    "lr_scheduler_type=reduce_lr_on_plateau": {**_EVALUATES, "metric_for_best_model": "loss"},
    "lr_scheduler_type=greedy": {**_EVALUATES, "metric_for_best_model": "loss"},
    "load_best_model_at_end=True": _KEEPS_BEST,
    "save_strategy=best": {**_EVALUATES, "metric_for_best_model": "loss"},
    "gradient_checkpointing_kwargs": {"gradient_checkpointing": True},
    "activation_checkpointing_kwargs": {"activation_checkpointing": True},
    "torch_compile=True": _COMPILES,
    "torch_compile_mode": _COMPILES,
    "dataloader_persistent_workers=True": _WORKERS,
    "dataloader_prefetch_factor": _WORKERS,
    # A worker that is not forked imports for seconds, so it is started only once.
    "dataloader_multiprocessing_context": {**_WORKERS, "dataloader_persistent_workers": True},
    # Several workers would deliver by chance, so that two runs under torchrun differ.
    "dataloader_in_order=False": _WORKERS,
}
_SCHEDULER_ARGUMENTS = {
    "cosine_with_min_lr": {"min_lr_rate": 0.1},
    "cosine_warmup_with_min_lr": {"min_lr_rate": 0.1},
    "warmup_stable_decay": {"num_decay_steps": 4},
    "reduce_lr_on_plateau": {"patience": 0},
}
_BASE = {
    "output_dir": "out",
    "use_cpu": True,
    "per_device_train_batch_size": 2,
    "num_train_epochs": 2,
    "learning_rate": 1e-3,
    "logging_steps": 5,
    "save_steps": 16,
}


def _excluded(optimizers: list[str]) -> dict[str, str]:
    online = "push_to_hub hub_token hub_private_repo hub_model_id hub_strategy hub_always_push hub_revision"
    online += " trackio_space_id trackio_bucket_id trackio_static_space_id"
    excluded = dict.fromkeys(online.split(), NETWORK)
    excluded |= dict.fromkeys(("tf32=True", "fsdp", "fsdp_config", "parallelism_config"), GPU)
    excluded |= {f"ddp_backend={name}": GPU for name in ("nccl", "xccl", "hccl", "cncl", "mccl")}
    excluded |= dict.fromkeys(("use_liger_kernel=True", "liger_kernel_config"), GPU)
    excluded["ddp_backend=mpi"] = "needs a torch that is built with MPI"
    excluded["deepspeed"] = "needs the package deepspeed"
    excluded["optim_target_modules"] = "needs the package galore_torch or apollo_torch"
    for name in optimizers:
        packages = [package for part, package in _OPTIMIZER_PACKAGES.items() if part in name]
        if packages:
            excluded[f"optim={name}"] = lacks(packages[0])
    return excluded


@functools.cache
def arguments() -> Options:
    from transformers import TrainingArguments

    listed = {
        one.name: [*values_of_type(one.type), *one.metadata.get("choices", ())]
        for one in dataclasses.fields(TrainingArguments)
        if one.init
    }
    return Options(listed, _SAMPLES, _excluded(listed["optim"]), _NEEDS)


def draw(dice: Dice, habits: list[str]) -> dict[str, Any]:
    often = ("optim", "lr_scheduler_type", "eval_strategy")
    drawn = _BASE | arguments().draw(dice.within("arguments"), 0.08, often)
    if drawn.get("lr_scheduler_type") in _SCHEDULER_ARGUMENTS:
        drawn["lr_scheduler_kwargs"] = _SCHEDULER_ARGUMENTS[drawn["lr_scheduler_type"]]
    if "early_stopping" in habits:
        drawn |= _KEEPS_BEST | {"load_best_model_at_end": True}
    if "stream" in habits:
        drawn.setdefault("max_steps", 80)
    return {"arguments": drawn}
