"""Describe the software and the devices below a training script, and judge what is known to work on them."""

from __future__ import annotations

import contextlib
import glob
import os
import platform
import re
from collections.abc import Mapping
from typing import NamedTuple

from gridagent.inject.constants import CHECKPOINT, LIVE
from gridagent.inject.frameworks import FRAMEWORKS

#: The releases on which the tests have run. Any other needs the self-test, and a proof for a live move.
TESTED = {
    "python": ("3.11", "3.12", "3.13"),
    "torch": ("2.13", "2.14", "2.16"),
    **{package: releases for framework in FRAMEWORKS for package, releases in framework.tested.items()},
    "deepspeed": ("0.20",),
    "megatron.core": ("0.16",),
}
#: The self-test has a trial for each framework with a callback.
_PACKAGES = {framework.name: tuple(framework.tested) for framework in FRAMEWORKS if framework.callback}
_LIVE_TORCH_MIN = (2, 9)
#: The releases of torch with whose NCCL backend gridagent's process groups were compared. In 2.15, "nccl"
#: means the rewritten backend, while `ProcessGroupNCCL`, which those groups would use, is still the old one.
_KNOWN_NCCL = frozenset((2, minor) for minor in (9, 10, 11, 12, 13, 14, 16))


class Stack(NamedTuple):
    """One combination for which the self-test runs once."""

    framework: str
    versions: dict[str, str]  #: of Python, torch and the framework's packages
    gpu: str  #: the model and the driver; "": the job has CPUs only
    has_agent: bool  #: this Python can import gridagent

    @property
    def text(self) -> str:
        return ", ".join(f"{name} {version}" for name, version in self.versions.items())


def is_tested(package: str, version: str) -> bool:
    """Return whether the tests have run on this release of a package."""
    return any(f"{version}.".startswith(f"{tested}.") for tested in TESTED[package])


def needs_self_test(stack: Stack) -> bool:
    """Return whether the stack differs from all those on which the tests have run."""
    return bool(stack.gpu) or not all(is_tested(*release) for release in stack.versions.items())


def highest_level(stack: Stack) -> tuple[str, str]:
    """Return the highest level that is worth a self-test, and why it is not `LIVE`."""
    torch = stack.versions.get("torch", "")
    release = tuple(int(number) for number in re.findall("[0-9]+", torch)[:2])
    if not stack.has_agent:
        python = stack.versions["python"]
        return (
            CHECKPOINT,
            f"gridagent is not installed in the job's Python {python}, and cannot be lent to it",
        )
    if release and release < _LIVE_TORCH_MIN:
        return CHECKPOINT, f"ranks move live from torch 2.9 on, and the job has {torch}"
    if stack.gpu and release not in _KNOWN_NCCL:
        return CHECKPOINT, f"gridagent does not know the NCCL backend of torch {torch}"
    return LIVE, ""


def describe(framework: str) -> Stack:
    """Return this Python's stack, without importing any of it."""
    from importlib import metadata, util

    versions = {"python": platform.python_version()}
    for package in ("torch", *_PACKAGES.get(framework, ())):
        with contextlib.suppress(metadata.PackageNotFoundError):
            versions[package] = metadata.version(package)
    is_cpu_build = versions.get("torch", "").endswith("+cpu")
    agent = util.find_spec("gridagent")
    return Stack(
        framework=framework,
        versions=versions,
        gpu="" if is_cpu_build else visible_gpu(os.environ),
        has_agent=bool(agent and agent.origin),
    )


def visible_gpu(environ: Mapping[str, str]) -> str:
    """Return the model and driver of the GPUs that a process could use; "" if it has none.

    It reads only files, since a call of the driver would initialise it, and may hang.
    """
    if environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return ""
    if glob.glob("/dev/nvidia[0-9]*"):
        cards = glob.glob("/proc/driver/nvidia/gpus/*/information")
        lines = [*sorted({_first_line(card) for card in cards}), _first_line("/proc/driver/nvidia/version")]
        return " ".join(["NVIDIA", *lines])
    if os.path.exists("/dev/kfd"):
        return f"AMD {_first_line('/sys/module/amdgpu/version')}"
    return ""


def _first_line(path: str) -> str:
    with contextlib.suppress(OSError), open(path, errors="replace") as file:
        return " ".join(file.readline().split())
    return ""
