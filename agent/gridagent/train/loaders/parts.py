"""Walk from a data loader to its samplers and its dataset."""

from collections.abc import Iterable, Iterator
from typing import Any

PARTS = ("base_dataloader", "_dataloader", "batch_sampler", "sampler", "data_sampler", "dataset")
EPOCH_NAMES = ("epoch", "_epoch", "iteration")
_DEPTH_MAX = 6


def parts_of(roots: Iterable[Any]) -> Iterator[tuple[str, Any]]:
    """Yield loaders and their samplers and datasets by path, outer ones first."""
    level, seen = [(str(index), root) for index, root in enumerate(roots)], set()
    for _ in range(_DEPTH_MAX):
        below = []
        for path, part in level:
            if id(part) not in seen:
                seen.add(id(part))
                yield path, part
                inside = getattr(part, "__dict__", {})
                below += [(f"{path}.{key}", inside[key]) for key in PARTS if inside.get(key) is not None]
        if not below:
            return
        level = below
