"""Keep the weights with which a training run has ended, for the processes that will skip that run.

Only the next run shows that anybody needs them, and by then the script may have changed or dropped the model.
So rank 0 keeps a copy in memory, and writes it to the job's folder when the next run begins.
"""

import contextlib
import json
import logging
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import Tensor, nn

from gridagent.train.injected import SAVE_SPACE, SAVES_ARE_LOCAL, SAVES_FOLDER
from gridagent.train.state.packing import memory_of
from gridagent.train.variables.values import dtype_named

#: Every job pays for the copy, also one with a single run.
_COPY_BYTES_MAX = 2 << 30
#: These files take at most this share of the space for checkpoints, and of the free space.
_SHARE = 0.25
_log = logging.getLogger("gridagent.train")


class FinalWeights:
    """One per process. No method raises."""

    def __init__(self) -> None:
        self._unwritten: tuple[Path, dict[str, Tensor]] | None = None

    def copy(self, run: int, model: nn.Module) -> None:
        """Call when a run has ended in this process."""
        self._unwritten = None
        if (file := _file_of(run)) is None or os.environ.get("RANK", "0") != "0":
            return
        try:
            tensors = _trained(model)
            if tensors and _size_bytes(tensors.values()) <= _COPY_BYTES_MAX:
                self._unwritten = file, {name: t.detach().to("cpu", copy=True) for name, t in tensors.items()}
        except Exception:
            _log.debug("cannot copy the final weights", exc_info=True)

    def write(self) -> None:
        """Call when the next run begins."""
        if self._unwritten is None:
            return
        (file, tensors), self._unwritten = self._unwritten, None
        draft = file.with_suffix(".new")
        try:
            if _has_room(file.parent, _size_bytes(tensors.values())):
                _write(draft, tensors)
                draft.replace(file)
        except Exception:
            _log.debug("cannot write the final weights", exc_info=True)
            with contextlib.suppress(OSError):
                draft.unlink()

    def load(self, run: int, model: nn.Module) -> bool:
        """Give the model a run's final weights. Return False, with no change, unless all of them fit."""
        if (file := _file_of(run)) is None:
            return False
        try:
            saved = _read(file)
            live = _all_of(model)
            fits = all(name in live and live[name].shape == one.shape for name, one in saved.items())
            if not (fits and _trained(model).keys() <= saved.keys()):
                return False
            with torch.no_grad():
                for name, one in saved.items():
                    live[name].copy_(one)
        except Exception:
            _log.debug("cannot load the final weights", exc_info=True)
            return False
        return True


def _write(file: Path, tensors: dict[str, Tensor]) -> None:
    """Write a line of JSON that lists the tensors, and then their bytes."""
    listed = [(name, str(one.dtype).removeprefix("torch."), one.shape) for name, one in tensors.items()]
    with file.open("wb") as opened:
        opened.write(f"{json.dumps(listed)}\n".encode())
        for one in map(Tensor.contiguous, tensors.values()):
            opened.write(memory_of(one))


def _read(file: Path) -> dict[str, Tensor]:
    tensors = {}
    with file.open("rb") as opened:
        for name, dtype, shape in json.loads(opened.readline()):
            one = tensors[name] = torch.empty(shape, dtype=dtype_named(dtype), device="cpu")
            if opened.readinto(memory_of(one)) != one.nbytes:
                raise EOFError(file)
    return tensors


def _file_of(run: int) -> Path | None:
    """None unless all ranks see the file. With different weights they might take different branches."""
    folder = os.environ.get(SAVES_FOLDER)
    is_seen = not os.environ.get(SAVES_ARE_LOCAL) or os.environ.get("WORLD_SIZE", "1") == "1"
    return Path(folder, f"final-weights-{run}.bin") if folder and is_seen else None


def _all_of(model: nn.Module) -> dict[str, Tensor]:
    return dict((*model.named_parameters(), *model.named_buffers()))


def _trained(model: nn.Module) -> dict[str, Tensor]:
    """Return what training may have changed; nothing if a rank has only a part of that."""
    parameters = dict(model.named_parameters())
    is_sharded = any(hasattr(one, "ds_id") or hasattr(one, "placements") for one in parameters.values())
    if is_sharded or any(type(part).__name__ == "FullyShardedDataParallel" for part in model.modules()):
        return {}
    tensors = _all_of(model)
    # A frozen parameter may be an average of others. But a large base would leave no room for the rest.
    if _size_bytes(tensors.values()) <= _COPY_BYTES_MAX // 16:
        return tensors
    return {name: one for name, one in tensors.items() if one.requires_grad or name not in parameters}


def _size_bytes(tensors: Iterable[Tensor]) -> int:
    return sum(one.nbytes for one in tensors)


def _has_room(folder: Path, size_bytes: int) -> bool:
    used_bytes = sum(file.stat().st_size for file in folder.glob("final-weights-*"))
    free_bytes = shutil.disk_usage(folder).free
    space_bytes = int(os.environ.get(SAVE_SPACE) or 0) or free_bytes
    return used_bytes + size_bytes <= _SHARE * min(space_bytes, free_bytes + used_bytes)


FINAL_WEIGHTS = FinalWeights()
