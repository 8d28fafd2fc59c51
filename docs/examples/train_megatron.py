"""A GPT on Megatron-Core. The five marked lines are all that gridctl needs.

usage: gridagent exec -- python train_megatron.py FOLDER [tensor] [pipeline] [distributed] [overlap] [bf16]
"""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from megatron.core import distributed, parallel_state, tensor_parallel
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module

from gridagent.train import Session  # gridctl

folder, options = Path(sys.argv[1]), sys.argv[2:]
tensor, pipeline = 1 + ("tensor" in options), 1 + ("pipeline" in options)
is_sharded, overlaps, bf16 = "distributed" in options, "overlap" in options, "bf16" in options
dtype = torch.bfloat16 if bf16 else torch.float32
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group()
parallel_state.initialize_model_parallel(tensor, pipeline)
torch.manual_seed(1)
tensor_parallel.model_parallel_cuda_manual_seed(1)
config = TransformerConfig(
    num_layers=2,
    hidden_size=16,
    num_attention_heads=2,
    use_cpu_initialization=True,
    bf16=bf16,
    params_dtype=dtype,
    pipeline_dtype=dtype,
    tensor_model_parallel_size=tensor,
    pipeline_model_parallel_size=pipeline,
    finalize_model_grads_func=distributed.finalize_model_grads,
)
first, last = parallel_state.is_pipeline_first_stage(), parallel_state.is_pipeline_last_stage()
model = GPTModel(config, get_gpt_layer_local_spec(), 32, 8, pre_process=first, post_process=last).cuda()
settings = distributed.DistributedDataParallelConfig(
    use_distributed_optimizer=is_sharded, overlap_grad_reduce=overlaps, overlap_param_gather=overlaps
)
model = distributed.DistributedDataParallel(config, settings, Float16Module(config, model) if bf16 else model)
config.no_sync_func = model.no_sync if overlaps else None
optimizer = get_megatron_optimizer(
    OptimizerConfig(
        lr=0.01,
        min_lr=0.0,
        bf16=bf16,
        params_dtype=dtype,
        use_distributed_optimizer=is_sharded,
        overlap_param_gather=overlaps,
    ),
    [model],
)
scheduler = OptimizerParamScheduler(optimizer, 0.0, 0.01, 0.0, 5, 70, "cosine", 0.1, 0.1, 70, "constant")
source = torch.Generator().manual_seed(parallel_state.get_data_parallel_rank())
mask, positions = torch.ones(1, 1, 8, 8, dtype=torch.bool).triu(1).cuda(), torch.arange(8).expand(2, 8).cuda()
log = (folder / f"losses-{dist.get_rank()}.txt").open("w")


def forward_step(batches, model):
    tokens = next(batches).cuda()
    output = model(tokens, positions, mask, labels=tokens)
    return output, lambda losses: (losses.mean(), {"loss": losses.mean().item()})


session = Session(model=model, optimizer=optimizer)  # gridctl
for step in session.steps(70):  # gridctl: was range(70)
    with session.attempt():  # gridctl
        model.zero_grad_buffer()
        optimizer.zero_grad()
        losses = get_forward_backward_func()(
            forward_step_func=forward_step,
            data_iterator=iter(torch.randint(8, (2, 2, 8), generator=source)),
            model=model,
            num_microbatches=2,
            seq_length=8,
            micro_batch_size=2,
        )
        _, grad_norm, _ = optimizer.step()
        scheduler.step(1)
        print(step, [one["loss"].hex() for one in losses], float(grad_norm).hex(), file=log, flush=True)
        session.end_step(loss=losses[-1]["loss"] if losses else None)  # gridctl
