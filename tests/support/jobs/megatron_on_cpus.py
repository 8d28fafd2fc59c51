"""Run a Megatron script without a GPU: it names the device and its generator itself.

usage: megatron_on_cpus.py FOLDER ARGS, as docs/examples/train_megatron.py.
"""

import os
import runpy
from pathlib import Path

import torch
from megatron.core.tensor_parallel import random


class Stream:
    def __init__(self, *args, **kwargs):
        pass

    wait_stream = synchronize = __init__


def on_host(make):
    def call(*args, **kwargs):
        return make(
            *args, **kwargs | ({"device": "cpu"} if str(kwargs.get("device")).startswith("cuda") else {})
        )

    return call


def type_name(tensor, *args, own=torch.Tensor.type, **kwargs):
    return own(tensor, *args, **kwargs) if args or kwargs else own(tensor).replace("torch.", "torch.cuda.")


os.environ["TORCHDYNAMO_DISABLE"] = "1"
torch._dynamo.config.disable = True
torch.cuda.current_device = lambda: "cpu"
torch.cuda.synchronize = torch.cuda.set_device = lambda *_: None
torch.cuda.Stream = torch.cuda.current_stream = torch.cuda.default_stream = Stream
torch.cuda.get_rng_state = random._get_cuda_rng_state = lambda *_, **__: torch.get_rng_state()
torch.cuda.set_rng_state = random._set_cuda_rng_state = lambda state, *_, **__: torch.set_rng_state(state)
torch.cuda.manual_seed = torch.default_generator.manual_seed
torch.Tensor.cuda = lambda self, *_, **__: self
torch.Tensor.type = type_name
for name in ("tensor", "zeros", "ones", "empty", "full", "arange"):
    setattr(torch, name, on_host(getattr(torch, name)))
runpy.run_path(str(Path(__file__).parents[3] / "docs/examples/train_megatron.py"), run_name="__main__")
