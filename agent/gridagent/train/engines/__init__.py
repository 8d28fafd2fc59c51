"""Libraries that keep part of the training state themselves. None of them is imported here."""

from collections.abc import Mapping
from typing import Any

from gridagent.train.engines import deepspeed, megatron
from gridagent.train.state.inventory import RankState
from gridagent.train.state.optimizers import with_local_optimizers


def state_of(objects: Mapping[str, Any]) -> RankState:
    """Register a script's objects, with a library's wrappers replaced by what they hold.

    Raises `StateError`.
    """
    found = with_local_optimizers(dict(objects))
    engines = [*deepspeed.unwrap(found), *megatron.unwrap(found)]
    return RankState(found, engines)
