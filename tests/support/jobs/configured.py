"""Run one of docs/examples unchanged, with its framework set up for DeepSpeed on CPUs.

usage: configured.py FOLDER trainer|accelerate|lightning zero1|zero2|zero3 [bf16]
       configured.py FOLDER deepspeed ARGS: also with fp16, which DeepSpeed refuses on most CPUs
"""

import functools
import os
import runpy
import sys
from pathlib import Path

import deepspeed
import torch

framework, sharding, *options = sys.argv[2:]
sys.argv[2:] = [sharding, *options] if framework == "deepspeed" else []
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
zero = {"stage": int(sharding[-1]), "reduce_bucket_size": 1000, "stage3_param_persistence_threshold": 100}
config = {"zero_optimization": zero, "bf16": {"enabled": "bf16" in options}, "gradient_clipping": 1.0}
automatic = dict.fromkeys(("train_micro_batch_size_per_gpu", "gradient_accumulation_steps"), "auto")


def with_arguments(kind, **more):
    init = kind.__init__
    kind.__init__ = functools.wraps(init)(lambda self, *args, **kwargs: init(self, *args, **kwargs | more))


if framework in ("trainer", "accelerate"):
    import accelerate

    accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_CPU)
if framework == "deepspeed":
    deepspeed.get_accelerator().is_fp16_supported = lambda: True
elif framework == "trainer":
    import transformers

    with_arguments(
        transformers.TrainingArguments, use_cpu=False, deepspeed=config | automatic, optim="adamw_torch"
    )
elif framework == "accelerate":
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    plugin = accelerate.DeepSpeedPlugin(hf_ds_config=config | automatic, zero3_init_flag=False)
    with_arguments(accelerate.Accelerator, cpu=False, deepspeed_plugin=plugin)
else:
    import lightning
    from lightning.pytorch import strategies

    strategies.deepspeed._validate_device_index_selection = lambda _: None

    class DeepSpeedOnCpus(strategies.DeepSpeedStrategy):
        setup_environment = strategies.DDPStrategy.setup_environment  # its own insists on a GPU
        root_device = torch.device("cpu", 0)

    strategy = DeepSpeedOnCpus(config=config | {"train_micro_batch_size_per_gpu": 8})
    with_arguments(lightning.Trainer, strategy=strategy, accelerator="cpu")
runpy.run_path(str(Path(__file__).parents[3] / f"docs/examples/train_{framework}.py"), run_name="__main__")
