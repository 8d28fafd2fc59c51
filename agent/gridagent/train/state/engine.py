"""A library's own update around a torch optimizer, such as DeepSpeed's. `engines/` has the subclasses."""

from collections.abc import Callable, Collection
from typing import Any

from torch import Tensor

from gridagent.train.state.packing import SCALARS
from gridagent.train.state.partitions import Partition


class CountsBatches:
    """A part of a rank's state whose counters depend on the job's size."""

    def resized(self) -> None:
        """Convert the counters of a state that was just loaded from another number of ranks."""


class Engine(CountsBatches):
    """What a session must know besides the modules and torch optimizers that are registered in its place."""

    package = ""  #: "": it is part of torch

    def __init__(self) -> None:
        self.roots: dict[str, Any] = {}  #: of the walk, which moves their numbers and flags
        self.own_attributes: list[tuple[Any, Collection[str]]] = []
        self.blocker = ""  #: why it cannot move
        self.connected_by = ""  #: a part of it that has communicators of its own
        self.has_stepped = False  #: since the session's last step
        self.loss: Any = None  #: the last that it has seen
        self.before_update: Callable[[], None] = lambda: None  #: confirms the gradients
        self.is_rehearsing: Callable[[], bool] = lambda: False  #: a spare warms up, and needs no update

    def tensors(self) -> dict[str, Tensor]:
        """Return the state that is in no module or optimizer, such as weights in full precision."""
        return {}

    def why_size_is_fixed(self, ranks_min: int) -> str:
        """Return why its state would not load on every number of ranks from `ranks_min`; "" if it would."""
        return f"{self.package or 'FSDP1'} splits its state in a way that gridctl cannot redo"

    def partitions(self, rank: int, ranks: int) -> dict[int, Partition]:
        """Return what its split tensors would hold on one of so many ranks, by the live tensor's id."""
        return {}

    def accumulation(self) -> int:
        """Return how many batches make one of its steps; 0 if it leaves that to the script."""
        return 0

    def set_accumulation(self, batches: int) -> None:
        """Change how many batches make one of its steps. Call it before the first."""

    def release(self) -> None:
        """Drop the parameters that an evaluation or an aborted step has left gathered."""

    def drop_gradients(self) -> None:
        """Forget the gradients of an aborted step. It calls no collective."""

    def restored(self) -> None:
        """Follow a state that was just loaded."""

    def leave_machinery(self, owner: Any, moved: Collection[str]) -> None:
        """Let only the numbers and flags of `owner` move, and `moved`: the rest are buckets and timers."""
        plain = SCALARS - {type(None)}
        names = {name for name, value in vars(owner).items() if type(value) not in plain}
        self.own_attributes.append((owner, names - {"_modules", *moved}))
