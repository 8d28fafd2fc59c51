"""Accelerate's `dispatch_batches`, the default for a stream: rank 0 reads the batches of all ranks.

Accelerate broadcasts within its iterator, so that no rank could skip ahead alone. Here the iterator is local,
and `deliver` has the collectives. The ranks get the same batches.
"""

import importlib
from collections.abc import Callable, Iterator
from typing import Any

from gridagent.train.common.wrapping import replaced
from gridagent.train.loaders.adapters import PreparedLoader
from gridagent.train.rank.context import CONTEXT


def dispatches(loader: Any) -> bool:
    """Return whether it is Accelerate's dispatcher, in a job that has only data parallelism."""
    is_stock = type(loader).__name__ == "DataLoaderDispatcher" and hasattr(loader, "slice_fn")
    return is_stock and getattr(loader, "torch_device_mesh", None) is None


class DispatchedLoader(PreparedLoader):
    """Any prepared loader. If it dispatches, its items are whole batches on rank 0, and numbers elsewhere."""

    def __init__(self, loader: Any) -> None:
        super().__init__(loader)
        self._is_over = False  #: rank 0 has sent the epoch's last batch

    def open(self, skipped: int) -> Iterator[Any]:
        if not dispatches(self.wrapped):
            return super().open(skipped)
        self._is_over = False
        return self._counted() if self.wrapped.state.process_index else self._read()

    def _can_jump(self) -> bool:
        return not dispatches(self.wrapped) and super()._can_jump()

    def _read(self) -> Iterator[Any]:
        loader, module = self.wrapped, importlib.import_module("accelerate.data_loader")
        own, batches, is_first = loader.slice_fn, self._iterate(loader), True

        def all_ranks(batch: Any, part: slice, **more: Any) -> Any:
            # The first call takes the samples with which a last batch is filled up.
            nonlocal is_first
            was_first, is_first = is_first and not getattr(loader, "_drop_last", False), False
            return own(batch, part, **more) if was_first else batch

        while True:
            with (
                replaced(module, "broadcast", lambda batch, **_: batch),
                replaced(module, "broadcast_object_list", lambda *_: None),
                replaced(loader, "slice_fn", all_ranks),
            ):
                if (batch := next(batches, None)) is None:
                    return
            yield batch, loader.end_of_dataloader, loader.remainder

    def _counted(self) -> Iterator[int]:
        loader, count = self.wrapped, 0
        loader.begin()
        loader.set_epoch(loader.iteration)
        iter(loader.base_dataloader)  # it draws a seed
        while not self._is_over:
            yield (count := count + 1)
        loader.iteration += 1

    def fetch_together(self, fetch: Callable[[], list[Any]]) -> list[Any]:
        """Return the items that `fetch` reads, in an epoch that may have none. All ranks call it.

        Otherwise the other ranks learn of an epoch's end only with its last batch.
        """
        if not dispatches(self.wrapped):
            return fetch()
        broadcast = importlib.import_module("accelerate.utils").broadcast_object_list
        if self.wrapped.state.process_index:
            (self._is_over,) = broadcast([None])
            return fetch()
        items = fetch()
        broadcast([not items])
        return items

    def deliver(self, item: Any) -> Any:
        """Return this rank's batch for an item. All ranks call it, again for a step that is repeated."""
        if not dispatches(loader := self.wrapped):
            return item
        tools, state = importlib.import_module("accelerate.utils"), loader.state
        session = CONTEXT.session
        if CONTEXT.spare and state.process_index and not (session.is_owner or session.proofs.is_replaying):
            return tools.send_to_device(next(iter(loader.base_dataloader)), state.device)  # nobody sends one
        head = [None] if state.process_index else [(tools.get_data_structure(item[0]), *item[1:])]
        structure, self._is_over, loader.remainder = tools.broadcast_object_list(head)[0]
        loader.end_of_dataloader = self._is_over
        whole = tools.initialize_tensors(structure) if state.process_index else item[0]
        whole = tools.broadcast(tools.send_to_device(whole, state.device))
        size = tools.find_batch_size(whole) // state.num_processes
        part = slice(state.process_index * size, (state.process_index + 1) * size)
        return loader.slice_fn(
            whole, part, process_index=state.process_index, num_processes=state.num_processes
        )

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | ({"is_over": self._is_over} if dispatches(self.wrapped) else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._is_over = False
        super().load_state_dict(state)
        self._is_over = state.get("is_over", False)
