"""`torch.sim`, the simulated accelerator's device module. It has the names and manners of `torch.cuda`."""

import contextlib
import itertools
import os
import sys
import uuid
from datetime import timedelta
from types import SimpleNamespace

import _simulated_gpu as native
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

Stream, Event = torch.Stream, torch.Event
current_device, current_stream = torch.accelerator.current_device_index, torch.accelerator.current_stream
set_device, set_stream = torch.accelerator.set_device_index, torch.accelerator.set_stream
synchronize, empty_cache = torch.accelerator.synchronize, torch.accelerator.empty_cache
mem_get_info = torch.accelerator.get_memory_info
_sleep = native.sleep
#: The node's devices that this process sees. Fixed by the first use of one.
_visible = None


def register():
    """torch calls this at the end of its import."""
    torch.utils.rename_privateuse1_backend("sim")
    torch._register_device_module("sim", sys.modules[__name__])
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
    dist.ProcessGroupNCCL = c10d.ProcessGroupNCCL = native.ProcessGroupNCCL
    if hasattr(native, "ProcessGroupNCCL2"):
        dist.ProcessGroupNCCL2 = c10d.ProcessGroupNCCL2 = native.ProcessGroupNCCL2
        c10d._nccl2_device = _device_of_group
    c10d._NCCL_AVAILABLE, c10d.default_pg_nccl_timeout = True, timedelta(minutes=10)
    dist.Backend.backend_capability["nccl"] = ["sim"]
    dist.Backend.default_device_backend_map["sim"] = "nccl"
    torch._C._nccl_version, torch._C._nccl_version_suffix = int, bytes  # for torch's log records
    torch._C._distributed_c10d._dump_nccl_trace = torch._C._distributed_c10d._dump_fr_trace


def _device_of_group(options):
    """Bind a group that has no device to one, as torch does for CUDA alone."""
    group = options.process_group
    if group.bound_device_id is None:
        ranks = options.global_ranks_in_group or range(options.group_size)
        index = int(os.environ.get("LOCAL_RANK", ranks[options.group_rank]))
        group.bound_device_id = torch.device("sim", index % device_count())
    return group.bound_device_id


def _uuid(number):
    return uuid.UUID(int=number, version=4)  # as the stub of NVML has them


def _devices():
    """SIM_CGROUP lists the devices that the process may open; the driver numbers them from 0."""
    if _visible is not None:
        return _visible
    allowed = [int(word) for word in os.environ.get("SIM_CGROUP", "").split()] or [*range(native.DEVICES)]
    if (listed := os.environ.get("CUDA_VISIBLE_DEVICES")) is None:
        return allowed
    names = {str(index): number for index, number in enumerate(allowed)}
    names |= {f"GPU-{_uuid(number)}": number for number in allowed}
    return [names[name] for name in itertools.takewhile(names.__contains__, listed.split(","))]


def _lazy_init():
    global _visible
    _visible = _devices()
    native.set_visible_count(len(_visible))


def _index(which):
    _lazy_init()
    index = torch.device(which).index if isinstance(which, str | torch.device) else which
    if index is not None and index >= device_count():
        raise AssertionError("Invalid device id")
    return current_device() if index is None else index


def is_initialized():
    return _visible is not None


def is_available():
    return device_count() > 0


def device_count():
    return len(_devices())


def device(which):
    return torch.accelerator.device_index(_index(which))


def get_device_properties(which=None):
    number = _devices()[_index(which)]
    return SimpleNamespace(name="Simulated GPU", uuid=_uuid(number), total_memory=16 << 30)


def get_device_name(which=None):
    return get_device_properties(which).name


@contextlib.contextmanager
def stream(chosen):
    before = current_stream()
    set_stream(chosen or before)
    try:
        yield
    finally:
        set_stream(before)


def cudart():
    return SimpleNamespace(cudaHostRegister=native.host_register, cudaHostUnregister=native.host_unregister)


def is_current_stream_capturing():
    return False


def get_rng_state(device=None):
    return native.generator(_index(device)).get_state()


def set_rng_state(new_state, device=None):
    native.generator(_index(device)).set_state(new_state)


def manual_seed_all(seed):
    for index in range(native.DEVICES):
        native.generator(index).manual_seed(seed)


def get_amp_supported_dtype():
    return [torch.float16, torch.bfloat16]


def _is_in_bad_fork():
    return False


def contexts():
    """Return the devices that this process has used. On a GPU each costs some hundred MB."""
    return [index for index in range(native.DEVICES) if native.contexts() >> index & 1]
