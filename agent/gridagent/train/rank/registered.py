"""Tell the walk of `variables/` what moves in another way: registered tensors, and the loaders' positions."""

from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset

from gridagent.train.common import trace
from gridagent.train.loaders.adapters import ReplayedLoader, generators_of, unwrapped
from gridagent.train.loaders.parts import EPOCH_NAMES, PARTS, parts_of
from gridagent.train.state.modules import unwrap
from gridagent.train.state.optimizers import indexed
from gridagent.train.state.packing import SCALARS, pack
from gridagent.train.variables.kinds import Registered

#: A registered object's smaller tensors are also moved by the walk, which keeps their aliases.
_SMALL_BYTES = 64 << 10
#: FSDP2 keeps a process's own state on a module, under a random name that begins like this.
_COMPOSABLE_KEY = "__composable_api_state_key"


def add_module(found: Registered, name: str, module: nn.Module) -> None:
    """Note a registered module's tensors."""
    for part in module.modules():
        found.owners.add(id(part))
        if hasattr(part, "_get_fsdp_state"):
            found.skipped[id(part)] = {key for key in vars(part) if key.startswith(_COMPOSABLE_KEY)}
    for key, tensor in (*unwrap(module).named_parameters(), *unwrap(module).named_buffers()):
        found.add(f"{name}/{key}", tensor)


def add_optimizer(found: Registered, name: str, optimizer: Optimizer) -> None:
    """Note a registered optimizer's groups and state."""
    found.owners.add(id(optimizer))
    found.add(f"{name}.state", optimizer.state)
    found.add(f"{name}.param_groups", optimizer.param_groups)
    for number, group in enumerate(optimizer.param_groups):
        found.add(f"{name}.param_groups[{number}]", group)
        found.left_alone |= {id(item): item for item in group.values() if isinstance(item, Tensor | list)}
    for index, parameter in enumerate(indexed(optimizer)):
        if isinstance(slots := optimizer.state.get(parameter), dict):  # `state_dict()` refers to these
            found.add(f"{name}.state[{index}]", slots)
            for key, item in slots.items():
                if isinstance(item, Tensor | dict):
                    found.add(f"{name}/{index}/{key}", item)


def add_tree(found: Registered, tree: Any) -> None:
    """Note the memory of a registered object's large tensors."""
    tensors: list[Tensor] = []
    try:
        pack(tree if isinstance(tree, dict) else tree.state_dict(), tensors)
        inner = (getattr(tensor, "_local_tensor", tensor) for tensor in tensors)
        found.moved_memory |= {tensor.data_ptr(): tensor for tensor in inner if tensor.nbytes > _SMALL_BYTES}
    except Exception:  # then all of it is the walk's
        trace.debug("skipped the tensors of a registered %s", type(tree).__name__, exc_info=True)


def add_loader(found: Registered, name: str, loader: Any) -> None:
    """Note what is part of a loader's position. Its data set's settings and its collator are the walk's."""
    roots = loader.roots() if isinstance(loader, ReplayedLoader) else [unwrapped(loader)]
    found.left_alone |= {id(generator): generator for generator in generators_of(roots).values()}
    for path, part in parts_of(roots):
        attributes = getattr(part, "__dict__", {})
        if isinstance(part, DataLoader):
            found.skipped[id(part)] = attributes.keys() - {*PARTS, "collate_fn"}
        elif hasattr(type(part), "state_dict"):
            found.add(f"{name}/{path}", part)
        elif isinstance(part, IterableDataset):  # its running `__iter__` may have other names for its buffers
            found.skipped[id(part)] = {
                *EPOCH_NAMES,
                *(k for k, v in attributes.items() if type(v) not in SCALARS),
            }
        elif hasattr(type(part), "set_epoch"):
            found.skipped[id(part)] = EPOCH_NAMES
