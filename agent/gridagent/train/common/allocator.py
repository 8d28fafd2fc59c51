"""Give a spare the job's allocator settings. torch has read those variables when the spare was parked."""

import os
from typing import Any

import torch

from gridagent.common.local.environment import ALLOCATOR_VARIABLES
from gridagent.train.common.wrapping import wrap

_refused: list[str] = []


def follow_environment() -> None:
    """From now on apply each value that the rank's launch, or the script's first lines, give them."""
    wrap(os, "putenv", _put)


def _put(put: Any, name: Any, value: Any) -> None:
    put(name, value)
    if os.fsdecode(name) in ALLOCATOR_VARIABLES and value:
        _apply(os.fsdecode(name), os.fsdecode(value))


def _apply(name: str, value: str) -> None:
    options = [option for option in value.replace(" ", "").split(",") if option != "backend:native"]
    is_async = torch.cuda.is_available() and torch.cuda.get_allocator_backend() != "native"
    if any(option.startswith("backend:") for option in options) and not is_async:
        _refused.append(f"{name} chooses the allocator, which a parked spare has done already")
    try:
        settings = ",".join(option for option in options if not option.startswith("backend:"))
        torch._C._accelerator_setAllocatorSettings(settings)
    except (AttributeError, RuntimeError, ValueError) as error:
        _refused.append(f"this spare cannot apply {name}: {str(error).splitlines()[0]}")


def unverified() -> list[str]:
    """Return why this spare would manage its memory otherwise than the rank."""
    return [f"{text}. Park the spare with the job's value" for text in dict.fromkeys(_refused)]
