"""Keep Trainer's persistent evaluation workers in step with the rank's random state.

Such workers draw a seed from torch's generator when they start, and at no later evaluation. So a process that
takes a rank over must start them without that draw, and a rank that goes back must draw again.
"""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from gridagent.train.state.rng import Rng


class EvalWorkers:
    """`step` moves with the rank. Its `started_loaders` are the keys of the loaders that have drawn."""

    def __init__(self, trainer: Any, step: SimpleNamespace) -> None:
        self._trainer = trainer
        self._step = step
        self._noted: tuple[str, ...] = ()
        self._inherited: set[str] = set()  #: they have drawn in an earlier process

    def note(self) -> None:
        """Call it after each step, and before and after each evaluation."""
        loaders = self._loaders()
        restored = tuple(getattr(self._step, "started_loaders", ()))
        if restored != self._noted:
            self._inherited = set(restored)
            for key in loaders.keys() - self._inherited:
                loaders[key]._iterator = None
        running = {key for key, loader in loaders.items() if getattr(loader, "_iterator", None) is not None}
        self._noted = tuple(sorted(running | self._inherited))
        if self._noted != restored:
            self._step.started_loaders = self._noted

    def get_loader(self, get: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Wraps `Trainer.get_eval_dataloader`."""
        self.note()
        wanted = get(*args, **kwargs)
        for key, loader in self._loaders().items():
            if key in self._inherited and getattr(loader, "_iterator", True) is None:
                before = Rng.read({})
                iter(loader)
                before.put_back()
        return wanted

    def _loaders(self) -> dict[str, Any]:
        kept = getattr(self._trainer, "_eval_dataloaders", {})
        return {key: getattr(loader, "base_dataloader", loader) for key, loader in kept.items()}
