"""Keep torch.compile out of the Python that C++ calls back.

In `torch.compile(DDP(model))` the reducer calls our process groups while Dynamo inspects every new frame.
`torch.compiler.disable` would import Dynamo, for seconds, and add frames between a collective and its caller.
"""

from types import FunctionType
from typing import Any, TypeVar

import torch

T = TypeVar("T", bound=type)

_waiting: list[type] = []
_installed = False


def untraced(kind: T) -> T:
    """Make Dynamo skip the class's methods, and everything that they call, once `install` was called."""
    _waiting.append(kind)
    if _installed:
        install()
    return kind


def install() -> None:
    """Tell Dynamo of the `untraced` classes. A torch that lacks the private means for it traces them."""
    global _installed
    _installed = True
    native: Any = torch._C
    try:
        frames = native._dynamo.eval_frame
        set_strategy = frames.set_code_exec_strategy
        skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    except (AttributeError, TypeError):
        return
    while _waiting:
        for method in vars(_waiting.pop()).values():
            if isinstance(method, FunctionType):
                set_strategy(method.__code__, skip)
