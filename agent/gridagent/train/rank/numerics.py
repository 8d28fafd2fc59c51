"""The settings that affect a process's numerics. A spare with other values cannot promise bit identity."""

import functools
import sys
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from gridagent.train.common import device
from gridagent.train.state.instances import instances

_FP32_BACKENDS = ("cuda.matmul", "cudnn.conv", "cudnn.rnn", "mkldnn.matmul", "mkldnn.conv", "mkldnn.rnn")


def numeric_facts(gpu_index: int | None = None) -> dict[str, str]:
    """Return the settings, with those of the GPU if the process has one."""
    backends: Any = torch.backends
    facts = {
        "torch": str(torch.__version__),
        "threads": str(torch.get_num_threads()),
        "interop_threads": str(torch.get_num_interop_threads()),
        "cpu": backends.cpu.get_cpu_capability(),
        "mkldnn": str(backends.mkldnn.enabled),
        "deterministic": str(torch.are_deterministic_algorithms_enabled()),
        "matmul_precision": _older_setting(torch.get_float32_matmul_precision),
        "fp32_precision": " ".join(attrgetter(name)(backends).fp32_precision for name in _FP32_BACKENDS),
        "default_dtype": str(torch.get_default_dtype()),
    }
    if gpu_index is not None:
        facts |= {
            "cuda": str(torch.version.cuda or torch.version.hip),
            "gpu": device.module().get_device_name(gpu_index),
            "cudnn": str(backends.cudnn.version()),
            "cudnn_benchmark": str(backends.cudnn.benchmark),
            "tf32_matmul": _older_setting(lambda: backends.cuda.matmul.allow_tf32),
            "tf32_cudnn": _older_setting(lambda: backends.cudnn.allow_tf32),
        }
        if dist.is_nccl_available():
            nccl: Any = dist.ProcessGroupNCCL
            facts["nccl"] = ".".join(map(str, nccl.get_runtime_nccl_version()))
    return facts


def _older_setting(read: Callable[[], object]) -> str:
    try:
        return str(read())
    except RuntimeError:  # torch refuses once a script has used the newer way
        return "see fp32_precision"


def unverified_numerics(modules: Iterable[nn.Module]) -> list[str]:
    """Return why another process may compute differently, even if it has the same settings."""
    found: list[str] = []
    if not device.current():
        return found
    if torch.backends.cudnn.benchmark:
        found.append(
            "torch.backends.cudnn.benchmark is on, so a spare may choose other convolution algorithms"
        )
    parts = (part for module in modules for part in module.modules())
    if torch.backends.cudnn.enabled and any(isinstance(part, nn.RNNBase) and part.dropout for part in parts):
        found.append(
            "cuDNN keeps the random state of an RNN's dropout, which cannot move: use nn.Dropout between"
            " single layers"
        )
    return found


def is_autotuned() -> bool:
    """Return whether Inductor or Triton has picked kernels by timing them: a spare may pick others."""
    if not device.current():
        return False
    inductor, dynamo = (sys.modules.get(f"torch.{name}") for name in ("_inductor.config", "_dynamo.utils"))
    if dynamo and dynamo.counters.get("inductor") and not getattr(inductor, "deterministic", False):
        return True
    return any(getattr(tuner, "cache", None) for tuner in _triton_tuners(len(sys.modules)))


@functools.lru_cache(maxsize=1)
def _triton_tuners(_modules: int) -> list[Any]:
    """Imports make them, and the search takes long. One fills its cache only if it has had a choice."""
    return instances("triton.runtime.autotuner", "Autotuner")
