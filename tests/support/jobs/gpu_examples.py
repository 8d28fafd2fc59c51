"""One of docs/examples on GPUs. usage: gpu_examples.py FOLDER trainer|accelerate|deepspeed|megatron ARGS

These frameworks have lists of vendors, or name `torch.cuda` outright. So they are told of the simulated GPU.
"""

import contextlib
import os
import runpy
import sys
from pathlib import Path

import torch

framework = sys.argv.pop(2)
torch.use_deterministic_algorithms(True, warn_only=True)  # their losses are compared bit for bit


def own_device(*_):
    return torch.device("sim", torch.accelerator.current_device_index())


def for_accelerate():
    import accelerate

    state = accelerate.PartialState
    state._prepare_backend = lambda *_: ("nccl", accelerate.DistributedType.MULTI_GPU)
    state.set_device = lambda self: vars(self).update(device=own_device())
    init = accelerate.Accelerator.__init__
    accelerate.Accelerator.__init__ = lambda self, **more: init(self, **more | {"cpu": False})


def for_trainer():
    import transformers

    for_accelerate()
    init = transformers.TrainingArguments.__init__
    transformers.TrainingArguments.__init__ = lambda self, **more: init(self, **more | {"use_cpu": False})


def for_deepspeed():
    import deepspeed

    vars(deepspeed.get_accelerator()).update(
        _name="sim",
        _communication_backend_name="nccl",
        device_name=lambda index=None: "sim" if index is None else f"sim:{index}",
        current_device_name=lambda: str(own_device()),
        current_device=own_device,
        set_device=torch.sim.set_device,
        device_count=torch.sim.device_count,
        synchronize=torch.sim.synchronize,
        on_accelerator=lambda tensor: tensor.device.type == "sim",
        is_synchronized_device=lambda: False,
        resolves_data_dependency=lambda: False,
        handles_memory_backpressure=lambda: False,
        stream=torch.sim.stream,
        current_stream=torch.sim.current_stream,
        default_stream=torch.sim.current_stream,
    )
    kind = type(deepspeed.get_accelerator())
    kind.Stream, kind.Event = torch.Stream, torch.Event
    init = deepspeed.init_distributed
    deepspeed.init_distributed = lambda _, **more: init("nccl", **more)


def for_megatron():
    from megatron.core.tensor_parallel import random

    def on_device(make):
        def call(*args, **more):
            return make(*args, **more | ({"device": "sim"} if "cuda" in str(more.get("device")) else {}))

        return call

    def type_name(tensor, *args, own=torch.Tensor.type, **more):
        return own(tensor, *args, **more) if args or more else own(tensor).replace(".sim.", ".cuda.")

    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    torch._dynamo.config.disable = True
    for name in ("synchronize", "set_device", "Stream", "stream", "current_stream"):
        setattr(torch.cuda, name, getattr(torch.sim, name))
    torch.cuda.current_device, torch.cuda.default_stream = own_device, torch.sim.current_stream
    torch.cuda.get_rng_state = random._get_cuda_rng_state = lambda *_, **__: torch.sim.get_rng_state()
    torch.cuda.set_rng_state = random._set_cuda_rng_state = lambda to, *_, **__: torch.sim.set_rng_state(to)
    torch.cuda.manual_seed = torch.sim.manual_seed_all
    torch.cuda.nvtx.range = lambda *_: contextlib.nullcontext()
    torch.Tensor.cuda = lambda self, *_, **__: self.to(own_device())
    torch.Tensor.type = type_name
    for name in ("tensor", "zeros", "ones", "empty", "full", "arange"):
        setattr(torch, name, on_device(getattr(torch, name)))


if hasattr(torch, "sim"):
    globals()[f"for_{framework}"]()
runpy.run_path(str(Path(__file__).parents[3] / f"docs/examples/train_{framework}.py"), run_name="__main__")
assert not hasattr(torch, "sim") or torch.sim.contexts(), "it has trained on the CPU"
