"""The names that tensors have in a plain `state_dict`. Manifests record them, since an export has no model.

`state_dict()` itself is not called: its hooks may run collectives.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from torch import nn

from gridagent.train.state.inventory import RankState
from gridagent.train.state.modules import unwrap

#: Where torch.compile, activation checkpointing and FSDP keep the user's module.
_WRAPPERS = frozenset(("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"))


def plain_name(path: str) -> str:
    """Return a tensor's or module's path without wrappers."""
    return ".".join(part for part in path.split(".") if part and part not in _WRAPPERS)


def recorded_names(state: RankState) -> dict[str, dict[str, Any]]:
    """Return the `keys` or `groups` of items, by the item's name."""
    found: dict[str, dict[str, Any]] = {}
    owners: dict[int, tuple[str, str]] = {}
    for name, module in state.modules.items():
        keys = defaultdict(list)
        for key, tensor in _persistent(module, ""):
            keys[id(tensor)].append(key)
            owners.setdefault(id(tensor), (name, key))
        for path, tensor in (*unwrap(module).named_parameters(), *unwrap(module).named_buffers()):
            found[f"{name}/{path}"] = {"keys": keys[id(tensor)]}
    for name, optimizer in state.optimizers.items():
        groups = [[owners.get(id(p), ("", "")) for p in group["params"]] for group in optimizer.param_groups]
        if "" not in (modules := {owner for group in groups for owner, _ in group}):
            named = [[f"{owner}.{key}" if len(modules) > 1 else key for owner, key in g] for g in groups]
            found[f"{name}#scalars"] = {"groups": named}
    return found


def _persistent(module: nn.Module, prefix: str) -> Iterator[tuple[str, Any]]:
    module = unwrap(module)
    for name, tensor in (*module._parameters.items(), *module._buffers.items()):
        if tensor is not None and name not in module._non_persistent_buffers_set:
            yield prefix + name, tensor
    for name, child in module._modules.items():
        if child is not None:
            yield from _persistent(child, prefix if name in _WRAPPERS else f"{prefix}{name}.")
