"""A loop on DeepSpeed's engine. The five marked lines are all that gridctl needs.

usage: gridagent exec -- python train_deepspeed.py FOLDER [STAGE] [bf16|fp16] [offload] [cpu_adam]
"""

import sys
from pathlib import Path

import deepspeed
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from gridagent.train import Session  # gridctl

folder, options = Path(sys.argv[1]), [word for word in sys.argv[2:] if not word.startswith("--local_rank")]
if not torch.cuda.is_available():  # else it compiles a backend that works only within one node
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
deepspeed.init_distributed("nccl" if torch.cuda.is_available() else "gloo", auto_mpi_discovery=False)
torch.manual_seed(0)
inputs = torch.randn(168, 16)
dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 32), nn.Linear(32, 1))
groups = [
    {"params": [p for p in model.parameters() if p.dim() > 1]},
    {"params": [p for p in model.parameters() if p.dim() == 1], "weight_decay": 0.0},
]
config = {
    "train_micro_batch_size_per_gpu": 4,
    "gradient_accumulation_steps": 2,
    "gradient_clipping": 1.0,
    "optimizer": {"type": "AdamW", "params": {"lr": 0.01, "torch_adam": "cpu_adam" not in options}},
    "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 60, "warmup_max_lr": 0.01}},
    "bf16": {"enabled": "bf16" in options},
    "fp16": {"enabled": "fp16" in options, "loss_scale_window": 4, "hysteresis": 1},
    "zero_force_ds_cpu_optimizer": False,
    "zero_optimization": {
        "stage": int(options[0]) if options else 2,
        "reduce_bucket_size": 1000,
        "stage3_param_persistence_threshold": 100,
        "offload_optimizer": {"device": "cpu" if "offload" in options else "none"},
    },
}
engine, *_ = deepspeed.initialize(model=model, model_parameters=groups, config=config)
dtype = next(engine.parameters()).dtype
loader = DataLoader(dataset, 4, sampler=DistributedSampler(dataset))
log = (folder / f"losses-{engine.global_rank}.txt").open("w")
torch.manual_seed(1 + engine.global_rank)


def error_on(x, y):
    return (engine(x.to(engine.device, dtype)).float() - y.to(engine.device)).square().mean()


session = Session(engine, loader=loader)  # gridctl
for epoch in session.epochs(10):  # gridctl: was range(10)
    loader.sampler.set_epoch(epoch)
    engine.train()
    for x, y in session.batches(loader):  # gridctl: was loader
        with session.attempt(end_step=True):  # gridctl
            loss = error_on(x, y)
            engine.backward(loss)
            is_last = engine.is_gradient_accumulation_boundary()
            engine.step()
            if is_last:
                print(epoch, loss.item().hex(), file=log, flush=True)
    engine.eval()
    with torch.no_grad():
        print(epoch, "test", error_on(*dataset[:32]).item().hex(), file=log, flush=True)
