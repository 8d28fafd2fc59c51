"""What belongs to a process or its node, and so never moves with a rank. Everything else does."""

import functools
import io
import logging
import os
import re
import socket
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

import msgspec

from gridagent.common.redact import is_secret
from gridagent.train.common.code_digest import is_installed

#: Packages that write logs, or send them somewhere.
TRACKERS = frozenset(
    "wandb tensorboard tensorboardX mlflow comet_ml neptune clearml aim trackio swanlab dvclive codecarbon"
    " huggingface_hub requests httpx urllib3 aiohttp boto3 botocore slack_sdk smtplib".split()
)
PROGRESS_BARS = frozenset(("tqdm", "rich", "progressbar", "alive_progress"))
_PACKAGES = frozenset(
    "gridagent loguru structlog matplotlib fsspec filelock psutil pynvml datasets pyarrow h5py lmdb pandas"
    " tokenizers sentencepiece jinja2 regex hydra".split()
).union(TRACKERS, PROGRESS_BARS, sys.stdlib_module_names)
_MODULES = (
    *("torch._", "torch.distributed.", "torch.cuda.", "torch.xpu.", "torch.autograd.", "torch.profiler."),
    *("torch.utils.hooks.", "torch.utils.tensorboard.", "torch.utils.weak.", "torch.fx.", "torch.jit."),
    *("torch.multiprocessing.", "torch.backends.", "torch.amp.autocast_mode.", "accelerate.state."),
    *(
        "accelerate.tracking.",
        "accelerate.logging.",
        "transformers.integrations.",
    ),
)
#: Not the script, even from a checkout.
_FRAMEWORKS = ("transformers", "accelerate", "lightning", "pytorch_lightning", "lightning_fabric")
_NOT_THESE = ("torch.distributed.algorithms.", "torch._dynamo.eval_frame.")
_BASES = (
    io.IOBase,
    threading.Thread,
    threading.local,
    logging.Filterer,
    logging.LoggerAdapter,
    socket.socket,
)
#: Names of numbers and strings that say where a process runs, or what it has opened.
_PLACE = re.compile(
    r"(^|_)(fd|fileno|pid|tid|port|handle|ptr|address|host|hostname|node_name|node_rank|local_?rank"
    r"|local_process_index|is_local_\w+|device|device_id|device_ids|device_index|gpu|gpu_id)$",
    re.IGNORECASE,
)
_STARTED_S = time.monotonic()
#: A script may have read the clock before it imported this module.
_IMPORTS_S = 600.0


def package_of(module: object) -> str:
    """Return the top-level package of a module's name."""
    return str(module).partition(".")[0]


def is_script(namespace: Mapping[str, Any]) -> bool:
    """Return whether the module with these globals is the script's, rather than an installed library."""
    file = namespace.get("__file__")
    return _is_script(str(namespace.get("__name__")), file if isinstance(file, str) else "")


@functools.cache
def _is_script(name: str, file: str) -> bool:
    is_library = package_of(name) in (*sys.stdlib_module_names, "gridagent", "torch", *_FRAMEWORKS)
    return name == "__main__" or not (is_library or not file or is_installed(file))


def is_handle(kind: type) -> bool:
    """Return whether objects of this class are the process's: files, threads, clients, torch's machinery."""
    module = f"{kind.__module__}."
    is_listed = package_of(module) in _PACKAGES or module.startswith(_MODULES)
    is_listed |= any(base.__name__ in ("PreTrainedTokenizerBase", "tqdm") for base in kind.__mro__)
    return (is_listed and not module.startswith(_NOT_THESE)) or issubclass(kind, _BASES)


def names_a_place(key: object) -> bool:
    """Return whether a variable's name says that its value is the process's own."""
    return isinstance(key, str) and _PLACE.search(key) is not None


def may_be_secret(key: object, value: object) -> bool:
    """Return whether a value from the script's start-up must stay out of snapshots and checkpoints."""
    return isinstance(value, str | bytes) and isinstance(key, str) and is_secret(key)


class Process(msgspec.Struct, frozen=True):
    """The facts by which a value is recognised as a process's own, whatever its name."""

    numbers: list[int]
    texts: list[str]
    started_s: float  #: on its monotonic clock
    boot_unix_s: float  #: when that clock read 0

    @classmethod
    def this(cls) -> "Process":
        local_rank = os.environ.get("LOCAL_RANK", "")
        numbers = [os.getpid(), os.getppid(), int(local_rank) if local_rank.isdecimal() else -1]
        texts = [socket.gethostname(), str(os.getpid()), f":{local_rank}"]
        return cls(numbers, texts, _STARTED_S - _IMPORTS_S, time.time() - time.monotonic())

    def translated(self, theirs: Any, ours: Any, other: "Process") -> Any:
        """Return what a value of `other` is in this process, which has `ours` in its place."""
        if type(theirs) is not type(ours):
            return theirs
        if type(theirs) is int:
            return ours if (theirs, ours) in zip(other.numbers, self.numbers, strict=False) else theirs
        if type(theirs) is float:
            shift_s = other.boot_unix_s - self.boot_unix_s
            return (
                theirs + shift_s if abs(shift_s) > 1 and other._read(theirs) and self._read(ours) else theirs
            )
        if isinstance(theirs, str | PurePath):
            text = str(theirs)
            for their_text, our_text in zip(other.texts, self.texts, strict=False):
                text = text.replace(their_text, our_text)
            return ours if text == str(ours) else theirs
        return theirs

    def _read(self, number: float) -> bool:
        """Return whether the process's monotonic clock can have shown this. On a new node it shows little."""
        return max(self.started_s, _IMPORTS_S) <= number <= time.time() - self.boot_unix_s


def is_local_path(theirs: Any, ours: Any) -> bool:
    """Return whether both name a file or folder that only its own node has."""
    both = isinstance(theirs, str | PurePath) and isinstance(ours, str | PurePath)
    return both and os.path.exists(ours) and not os.path.exists(theirs)
