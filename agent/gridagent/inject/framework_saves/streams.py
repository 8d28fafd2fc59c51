"""Continue a stream of data where a checkpoint of Lightning's own has left it.

Lightning begins such a stream anew, and trains until it ends. The resumed epoch would get longer.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset


def trained_batches(checkpoint: dict[str, Any], limit: float) -> int:
    """Return how many batches the checkpoint's epoch has had; 0 if that epoch is over.

    `limit` is the trainer's `limit_train_batches`.
    """
    loop = checkpoint["loops"]["fit_loop"]
    epochs = loop["epoch_progress"]["current"]
    batches = loop["epoch_loop.batch_progress"]
    count: int = batches["current"]["ready"]
    is_at_limit = isinstance(limit, int) and count >= limit
    is_over = batches["is_last_batch"] or is_at_limit or epochs["processed"] >= epochs["started"]
    return 0 if is_over else count


@contextlib.contextmanager
def passing_over(trainer: Any, count: int) -> Iterator[None]:
    """Meanwhile, have the iterators of the training stream leave out their first `count` batches."""
    iterate = DataLoader.__iter__

    def iterate_rest(loader: Any) -> Any:
        is_stream = isinstance(loader.dataset, IterableDataset) and not hasattr(loader, "load_state_dict")
        if is_stream and loader is trainer.train_dataloader:
            return itertools.islice(iterate(loader), count, None)
        return iterate(loader)

    DataLoader.__iter__ = iterate_rest  # type: ignore[method-assign]
    try:
        yield
    finally:
        DataLoader.__iter__ = iterate  # type: ignore[method-assign]
