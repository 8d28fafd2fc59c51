"""Make torch.distributed.checkpoint work on a warming spare: it loads on its own, and saves nothing."""

import functools
import importlib
from collections.abc import Callable
from typing import Any


def install(warming: Callable[[], bool]) -> None:
    """Replace parts of DCP for as long as `warming()` holds."""

    def replace(owner: Any, name: str, instead: Callable[..., Any]) -> None:
        real = getattr(owner, name)

        @functools.wraps(real)
        def call(*args: Any, **kwargs: Any) -> Any:
            return (instead if warming() else real)(*args, **kwargs)

        setattr(owner, name, call)

    saver: Any = importlib.import_module("torch.distributed.checkpoint.state_dict_saver")
    replace(saver, "_save_state_dict", lambda *_, **__: saver.Metadata({}))
    # A subprocess would make real process groups, and write.
    replace(saver, "_ProcessBasedAsyncCheckpointExecutor", saver._ThreadBasedAsyncCheckpointExecutor)
    # A load plan depends on no other rank, so the spare is its own coordinator.
    replace(saver._DistWrapper, "reduce_scatter", lambda _self, _step, local, merge: merge([local()])[0])
