"""torchtitan's Llama 3 on CPUs: its debug model, or by default a smaller copy of that.

usage: titan.py FOLDER ASSETS ENTRY ARGS. ENTRY is "stock", or "example" for the docs' entry point where
there is an agent. ARGS go to torchtitan.

Only the GPU is stood in for: torchtitan gets a device module that answers for the CPU, and NCCL's sum
premultiplied by 1, which gloo lacks, is a plain sum. The metrics processor also writes what it logs to
FOLDER, exactly, with a running mean as a user's own would keep one.
"""

import os
import runpy
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch.distributed import ReduceOp
from torch.distributed.fsdp._fully_shard import _fsdp_collectives

folder, assets, entry = Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3]
# torchtitan reads its arguments as it is imported.
sys.argv[1:] = (
    f"--job.dump_folder {folder.parent / 'dump'} --job.save_config_file config.json --debug.seed 1"
    f" --model.name llama3 --model.flavor tiny --model.hf_assets_path {assets / 'tokenizer'}"
    f" --training.dataset c4_test --training.dataset_path {assets / 'text'} --training.steps 66"
    " --training.seq_len 16 --training.local_batch_size 2 --lr_scheduler.warmup_steps 5"
    " --metrics.log_freq 1 --metrics.enable_tensorboard --comm.train_timeout_seconds 300"
    " --checkpoint.enable --checkpoint.interval 7 --checkpoint.keep_latest_k 9"
    f" --validation.enable --validation.dataset c4_test --validation.dataset_path {assets / 'text'}"
    " --validation.freq 7 --validation.steps 1 --validation.seq_len 16 --validation.local_batch_size 2"
).split() + sys.argv[4:]
device_module = SimpleNamespace(
    set_device=lambda device: None,
    current_device=lambda: 0,
    synchronize=lambda: None,
    get_device_name=lambda device: "CPU",
    get_device_properties=lambda device: SimpleNamespace(total_memory=1 << 30),
    memory_stats=lambda device: {},
    reset_peak_memory_stats=lambda: None,
    empty_cache=lambda: None,
)
with patch.multiple(
    torch._utils, _get_available_device_type=lambda: "cpu", _get_device_module=lambda kind: device_module
):
    from torchtitan.components import metrics
    from torchtitan.models.llama3 import llama3_args
llama3_args["tiny"] = replace(llama3_args["debugmodel"], dim=32, n_layers=2, n_heads=2, vocab_size=256)
_fsdp_collectives.ReduceOp = SimpleNamespace(
    SUM=ReduceOp.SUM, AVG=ReduceOp.AVG, PREMUL_SUM={1.0: ReduceOp.SUM}.__getitem__
)


class Metrics(metrics.MetricsProcessor):
    losses_sum, lines = 0.0, 0

    def write(self, name, *values):
        with (folder / f"{name}-{os.environ['RANK']}.txt").open("a+") as file:
            print(*(value.hex() if isinstance(value, float) else value for value in values), file=file)

    def log(self, step, loss, max_loss, grad_norm, extra_metrics):
        self.losses_sum, self.lines = self.losses_sum + loss, self.lines + 1
        self.write("losses", step, loss, max_loss, grad_norm, self.losses_sum / self.lines, extra_metrics)
        super().log(step, loss, max_loss, grad_norm, extra_metrics)

    def log_validation(self, loss, step):
        self.write("validation", step, loss)
        super().log_validation(loss, step)


metrics.MetricsProcessor = Metrics
if entry == "example" and os.environ.get("GRIDAGENT_SOCKET"):
    runpy.run_path(str(Path(__file__).parents[3] / "docs/examples/train_torchtitan.py"), run_name="__main__")
else:
    runpy.run_module("torchtitan.train", run_name="__main__", alter_sys=True)
