"""Questions about registered modules."""

import os
from collections.abc import Iterator
from typing import Any

from torch import nn

from gridagent.train.common.set_variables import set_variables

_ALLOW_FP8_STATE = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"


def unwrap(module: nn.Module) -> nn.Module:
    """Return the user's module inside DistributedDataParallel."""
    if isinstance(module, nn.parallel.DistributedDataParallel):
        inner: nn.Module = module.module
        return inner
    return module


def with_extra_state(module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield (path, module) for every submodule that has extra state."""
    for path, child in module.named_modules():
        if type(child).get_extra_state is not nn.Module.get_extra_state:
            yield path, child


def load_extra_state(module: nn.Module, state: Any) -> None:
    """Call `set_extra_state`. Transformer Engine takes back its FP8 scales only while a variable is set.

    A user who has set that variable, to any value, keeps that choice.
    """
    is_ours = _ALLOW_FP8_STATE not in os.environ
    if is_ours:
        set_variables({_ALLOW_FP8_STATE: "1"})
    try:
        module.set_extra_state(state)
    finally:
        if is_ours:
            os.environ.pop(_ALLOW_FP8_STATE, None)


def unreduced_parameters(replica: nn.parallel.DistributedDataParallel) -> list[nn.Parameter]:
    """Return those that were frozen when DDP was made. It never reduces their gradients."""
    frozen = [parameter for parameter in replica.parameters() if not parameter.requires_grad]
    trained = sum(parameter.requires_grad for parameter in replica.parameters())
    reduced = (
        replica._get_ddp_logging_data().get("num_parameter_tensors", trained) if replica.logger else trained
    )
    return frozen if trained >= reduced else []
