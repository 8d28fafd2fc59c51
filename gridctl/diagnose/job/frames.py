"""Tell a script's own frames from those of libraries. A frame reads "/home/ann/train.py:41 in load". Pure."""

import re
import sys
from collections.abc import Mapping, Sequence
from typing import TypeVar

from gridctl.rules.diagnosis import clean

_Thread = TypeVar("_Thread")

_OF_LIBRARY = re.compile(r"/(?:site|dist)-packages/|/lib(?:64)?/python[0-9.]+t?/|/gridagent/|^<")
#: Up to a package's or the standard library's own name.
_ROOT = re.compile(r"^.*/(?:(?:site|dist)-packages|lib(?:64)?/python[0-9.]+t?)/")
#: A rank that is here waits for others, or for its device.
_WAITS = re.compile(
    r"/torch/(?:distributed/|autograd/|nn/parallel/distributed|cuda/.* in synchronize)|/gridagent/train/"
)
_FETCHES = re.compile(r"/torch/utils/data/")
#: From Python 3.11 on, py-spy puts the class before a method's name.
_AWAITS_THREAD = re.compile(r"/(?:threading|concurrent/futures/_base)\.py:\S+ in (?:\w+\.)?(?:join|result)$")
#: py-spy cuts a path down to its package, so only that name shows a library.
_PACKAGES = sys.stdlib_module_names | {
    *("torch", "torchvision", "torchdata", "transformers", "accelerate", "datasets", "deepspeed", "megatron"),
    *("lightning", "lightning_fabric", "pytorch_lightning", "ray", "jax", "numpy", "tqdm", "wandb", "triton"),
    *("trl", "peft", "apex", "transformer_engine", "fsspec", "filelock", "urllib3", "requests", "PIL"),
}


def frame_text(file: str, line: object, function: str) -> str:
    """Return a frame in the usual form, also if its path has been cut down."""
    if file.partition("/")[0].removesuffix(".py") in _PACKAGES:
        file = f"/site-packages/{file}"
    return f"{file}:{line} in {function}"


def own_frames(frames: Sequence[str]) -> list[str]:
    """Return those of the script's own code."""
    return [frame for frame in frames if not _OF_LIBRARY.search(frame)]


def last_own(frames: Sequence[str]) -> str:
    """Return the innermost of the script's own frames, or else the innermost of all; "" if there is none."""
    return next(iter(own_frames(frames) or frames), "")


def is_waiting(frames: Sequence[str]) -> bool:
    """Return whether a stack, innermost first, ends where a rank waits for others."""
    return bool(frames and _WAITS.search(frames[0]))


def is_fetching(frames: Sequence[str]) -> bool:
    """Return whether a stack is within a `DataLoader`."""
    return any(map(_FETCHES.search, frames))


def short(frame: str) -> str:
    """Return a frame with as little of its path as identifies it."""
    return clean(_ROOT.sub("", frame) if _ROOT.match(frame) else frame.rpartition("/")[2])


def training_thread(stacks: Mapping[_Thread, Sequence[str]], main: _Thread) -> _Thread:
    """Return the main thread, unless that only waits for another which runs the script, as in Ray."""
    if own_frames(stacks[main]) and not any(map(_AWAITS_THREAD.search, stacks[main])):
        return main
    others = [thread for thread, frames in stacks.items() if thread != main and own_frames(frames)]
    return max(others, key=lambda one: any("/torch/" in frame for frame in stacks[one]), default=main)
