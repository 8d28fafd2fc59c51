"""Detect training libraries whose state gridagent cannot move. Imports none of them, and not torch."""

import sys
from collections.abc import Iterable

#: Name, the package of its engine's classes, and a module variable that it sets when it starts.
#: An import alone proves nothing: transformers and Accelerate import these wherever they are installed.
_LIBRARIES = (
    ("DeepSpeed", "deepspeed.runtime.", "deepspeed.comm.comm", "cdb"),
    ("Megatron-Core", "megatron.core.", "megatron.core.parallel_state", "_DATA_PARALLEL_GROUP"),
)


def unsupported(objects: Iterable[object] = ()) -> str:
    """Return why this process cannot be handed over; "" if no such library is in use.

    Args:
        objects: models, their submodules and optimizers, whose classes are checked too.
    """
    modules = {kind.__module__ for obj in objects for kind in type(obj).__mro__}
    for name, package, module, variable in _LIBRARIES:
        started = getattr(sys.modules.get(module), variable, None) is not None
        if started or any(str(path).startswith(package) for path in modules):
            return (
                f"{name} is not supported: it keeps training state where gridagent cannot read it. Restart"
                " from its own checkpoints, or use DDP, FSDP2 and torch's tensor and pipeline parallelism"
            )
    return ""
