"""Libraries that keep part of the training state themselves. None of them is imported here."""

from collections.abc import Mapping
from operator import attrgetter
from typing import Any

from gridagent.train.engines import deepspeed, fsdp1, megatron
from gridagent.train.rank.inventory import RankState
from gridagent.train.state.optimizers import with_local_optimizers

_name = attrgetter("__name__")


def state_of(objects: Mapping[str, Any]) -> RankState:
    """Register a script's objects, with a library's wrappers replaced by what they hold.

    Raises `StateError`.
    """
    is_fabrics = {
        name for name, one in objects.items() if "_FabricOptimizer" in map(_name, type(one).__mro__)
    }
    found = with_local_optimizers(
        {name: one.optimizer if name in is_fabrics else one for name, one in objects.items()}
    )
    engines = [*deepspeed.unwrap(found), *megatron.unwrap(found), *fsdp1.find(found)]
    return RankState(found, engines)
