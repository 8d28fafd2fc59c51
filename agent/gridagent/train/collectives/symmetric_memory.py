"""Let torch's symmetric memory find a store and backends behind a forwarding group.

Its rendezvous looks the group up by name, in C++, which sees neither: in torch 2.13 a group that is
written in Python cannot even be given a store. So during that call each name stands for the inner group.
"""

import functools
import inspect
from typing import Any

import torch

from gridagent.train.collectives import own_connections
from gridagent.train.collectives.group import GroupError, GroupRegistry
from gridagent.train.collectives.inner import torchs_group

_native: Any = torch._C


def install(registry: GroupRegistry) -> None:
    """Hook the rendezvous, if this torch has one."""
    memory = getattr(_native._distributed_c10d, "_SymmetricMemory", None)
    if memory is None or not hasattr(memory, "rendezvous"):
        return
    rendezvous = inspect.unwrap(memory.rendezvous)

    @functools.wraps(rendezvous)
    def meet(*args: Any, **kwargs: Any) -> Any:
        own_connections.note("symmetric memory")
        if registry.fake_group_factory is not None:
            raise GroupError("a spare cannot join symmetric memory: restart the job instead")
        groups = registry.groups()  # all of them: a tensor may name its group itself
        try:
            for group in groups:
                _rename(group.group_name, torchs_group(group.inner))
            return rendezvous(*args, **kwargs)
        finally:
            for group in groups:
                _rename(group.group_name, group)

    memory.rendezvous = staticmethod(meet)


def _rename(name: str, group: Any) -> None:
    _native._distributed_c10d._unregister_process_group(name)
    _native._distributed_c10d._register_process_group(name, group)
