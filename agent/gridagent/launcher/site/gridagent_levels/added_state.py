"""Find the state that a script adds to Trainer's checkpoints, such as an average of the weights.

Trainer does not load it, and a save for gridctl would lack it. So such a script must find its own checkpoint,
and continue from exactly that one.
"""

from __future__ import annotations

import contextlib
import os
import re

from .saves import TRAINER_STATE

_STATE = re.compile(r"\.(pt|pth|bin|safetensors|ckpt|pkl|npy|npz)$")
_OF_TRAINER = re.compile(
    r"(model|pytorch_model|adapter_model|optimizer|rank[0-9]+-of-[0-9]+-\w+|rng_state"
    r"|scheduler|scaler|training_args)(_fsdp)?([-_][0-9]+(-of-[0-9]+)?)?\.\w+$"
)
#: This may also be a folder, or lie beside the checkpoints.
_AVERAGE = re.compile(r"(^|[\W_])(ema|swa)([\W_]|$)", re.IGNORECASE)


def added_to(checkpoint: str) -> list[str]:
    """Return the names of such files; none unless this is a checkpoint of Trainer's."""
    with contextlib.suppress(OSError):
        names = os.listdir(checkpoint)
        if TRAINER_STATE in names:
            inside = [name for name in names if _STATE.search(name) and not _OF_TRAINER.match(name)]
            beside = filter(_STATE.search, os.listdir(os.path.dirname(checkpoint)))
            return sorted({*inside, *filter(_AVERAGE.search, [*names, *beside])})
    return []
