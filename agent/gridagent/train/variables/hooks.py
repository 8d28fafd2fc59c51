"""Read the hooks of a module or an optimizer. They cannot move, since torch numbers them in each process."""

import types
from typing import Any

from torch import nn

from gridagent.train.variables.process import is_script

_OF_MODULES = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
_OF_OPTIMIZERS = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")
_OF_TENSORS = ("_backward_hooks", "_post_accumulate_grad_hooks")
#: A second one changes nothing. transformers adds one whenever gradient checkpointing is switched on again.
_IDEMPOTENT = ("PreTrainedModel.enable_input_require_grads.<locals>.make_inputs_require_grads",)


def of(owner: Any) -> list[object]:
    """Return a list that changes with the hooks of the object, and of its own parameters."""
    attributes = vars(owner)
    tables = _OF_MODULES if isinstance(owner, nn.Module) else _OF_OPTIMIZERS
    hooks = [hook for table in tables for hook in attributes.get(table, {}).values()]
    hooks += [hook for hook, _ in attributes.get("_comm_hooks", ())]
    found: list[object] = []
    for hook in hooks:
        name = getattr(hook, "__qualname__", "")
        is_ours = str(getattr(hook, "__module__", "")).startswith("gridagent.")
        if not (is_ours or name in found):
            found.append(name if name in _IDEMPOTENT else id(hook))
    for parameter in attributes.get("_parameters", {}).values():
        found += _scripts_hooks(parameter)
    return found


def _scripts_hooks(parameter: Any) -> list[types.CodeType]:
    """FSDP and DeepSpeed add and remove theirs all the time."""
    hooks = (hook for table in _OF_TENSORS for hook in (getattr(parameter, table, None) or {}).values())
    functions = (getattr(hook, "__func__", getattr(hook, "func", hook)) for hook in hooks)
    return [
        one.__code__ for one in functions if type(one) is types.FunctionType and is_script(one.__globals__)
    ]
