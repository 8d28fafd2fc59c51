"""Find what a fingerprint covers in a trainer of transformers or of Lightning. Any other object has none."""

from __future__ import annotations

from typing import Any

from gridagent.inject.fingerprints.fingerprint import TRAINING_DATA

#: These draw on the screen, or keep their connection to a tracker.
_REPORTING = ("transformers.integrations", "callbacks.progress", "utils.notebook")
#: What Lightning keeps on the script's module while it calls it.
SET_BY_LIGHTNING = ("_current_fx_name", "_metric_attributes", "_trainer", "training")
#: Lightning's resume leaves these out of its `ModelCheckpoint`. They do not change the training.
NOTES_OF_SAVES = ("_last_checkpoint_saved", "_last_global_step_saved", "_last_time_checked", "current_score")


def callbacks_of(trainer: Any) -> dict[str, object]:
    """Return the callbacks that may keep state, by the names of their classes."""
    holder = getattr(trainer, "callback_handler", trainer)
    found: dict[str, object] = {}
    for callback in getattr(holder, "callbacks", ()):
        kind = type(callback)
        modules = " ".join(base.__module__ for base in kind.__mro__)
        is_bar = any(base.__name__ == "ProgressCallback" for base in kind.__mro__)
        if not (is_bar or "gridagent" in modules or any(name in modules for name in _REPORTING)):
            name = kind.__name__
            while name in found:
                name += "'"
            found[name] = callback
    return found


def hooked_in(trainer: Any) -> list[object]:
    """Return what Lightning's start hooks change besides their callbacks."""
    return [
        getattr(trainer, name, None) for name in ("lightning_module", "datamodule", "lr_scheduler_configs")
    ]


def data_of(trainer: Any) -> dict[str, object]:
    """Return where it takes its data for training and for evaluation from."""
    if loop := getattr(trainer, "fit_loop", None):
        loops = (loop, loop.epoch_loop.val_loop)
        training, evaluation = (
            getattr(getattr(one, "_data_source", None), "instance", None) for one in loops
        )
    else:
        training, evaluation = (getattr(trainer, name, None) for name in ("train_dataset", "eval_dataset"))
    sources = {TRAINING_DATA: training, "evaluation data": evaluation}
    return {name: source for name, source in sources.items() if source is not None}
