"""Keep Trainer's best model when a recovery repeats a save.

An evaluation on GPUs need not repeat exactly. If the first one found a new best model, its rotation has
removed the best before, which the repeated one would go on naming.
"""

import contextlib
import json
import os
from pathlib import Path
from typing import Any

_FIELDS = ("best_metric", "best_global_step", "best_model_checkpoint")


def read_best(checkpoint: str) -> dict[str, Any]:
    """Return what a checkpoint's `TrainerState` says of the best model; nothing if it cannot be read."""
    with contextlib.suppress(OSError, ValueError):
        saved = json.loads(Path(checkpoint, "trainer_state.json").read_bytes())
        return {name: saved[name] for name in _FIELDS if name in saved}
    return {}


def keep_best(state: Any, saved: dict[str, Any]) -> None:
    """Take the best model from `read_best`, if the one that the `TrainerState` names is gone."""
    own = state.best_model_checkpoint
    if own and not os.path.isdir(own) and os.path.isdir(saved.get("best_model_checkpoint") or ""):
        vars(state).update(saved)
