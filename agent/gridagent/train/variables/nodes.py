"""What a baseline remembers of one object."""

from dataclasses import dataclass
from typing import Any

from gridagent.train.variables.kinds import Kind

#: Stands for a value that a node does not keep, and that therefore counts as changed.
GONE = object()


@dataclass(slots=True, eq=False)
class Node:
    """An object of the baseline."""

    name: str
    value: Any
    kind: Kind
    attributes: dict[str, Any]
    items: Any  #: a copy
    content: Any  #: of an array: its digest
    sample: list[Any] | None = None  #: of a large container
    has_changed: bool = False  #: an array's values, or a large container's
