"""The model and the data of the scripts in this folder. Each computed batch leaves a line in `out`."""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import nn

SAMPLES, BATCH, STEPS_MAX, WARMUP_STEPS = 192, 2, 4000, 1000
_WIDTH = 8


def samples() -> list[dict]:
    inputs = torch.randn(SAMPLES, _WIDTH, generator=torch.Generator().manual_seed(1))
    return [{"index": index, "x": x, "y": x.flip(0).sin()} for index, x in enumerate(inputs)]


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(_WIDTH, 32), nn.Tanh(), nn.Linear(32, _WIDTH))

    def forward(self, index, x, y) -> dict:
        time.sleep(float(os.environ.get("GRIDCTL_DEMO_STEP_S", "0")))
        return {"loss": nn.functional.mse_loss(self.layers(x), y)}


def warm_up(step: int) -> float:
    return min(1.0, (step + 1) / WARMUP_STEPS)


def log(step: int, batch: dict, loss, optimizer) -> None:
    row = {
        "step": step,
        "samples": batch["index"].tolist(),
        "loss": loss.item(),
        "rate": optimizer.param_groups[0]["lr"],
        "ranks": int(os.environ["WORLD_SIZE"]),
        "attempt": int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")),
        "t_unix_s": time.time(),
    }
    with open(f"out/batches-{os.environ['RANK']}.jsonl", "a+") as file:
        file.write(json.dumps(row) + "\n")


def is_done(steps: int) -> bool:
    """Return whether so many steps are all that the file `stop` asks for."""
    return Path("stop").exists() and steps >= int(Path("stop").read_text())


def uses_deepspeed() -> bool:
    return any(word.startswith("zero") for word in sys.argv)


def deepspeed_config() -> dict:
    """Return what the script's arguments ask for."""
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    zero = {
        "stage": int(sys.argv[1][-1]),
        "reduce_bucket_size": 1000,
        "stage3_param_persistence_threshold": 100,
    }
    return {"zero_optimization": zero | dict.fromkeys(sys.argv[2:], True)}


def deepspeed_config_for_accelerate() -> dict:
    """Accelerate would use DeepSpeed only with a GPU."""
    import accelerate

    accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_CPU)
    automatic = ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "train_batch_size")
    return deepspeed_config() | dict.fromkeys(automatic, "auto")
