"""Keeps torch.compile out of the Python that C++ calls back.

In `torch.compile(DDP(model))` the reducer reaches our process groups while Dynamo looks at every new frame.
`torch.compiler.disable` would import Dynamo, for seconds, and stand between a collective and its caller.
"""

from types import FunctionType
from typing import TypeVar

from torch._C._dynamo.eval_frame import _FrameAction, _FrameExecStrategy, set_code_exec_strategy

T = TypeVar("T", bound=type)


def untraced(kind: T) -> T:
    """The methods that this class has by now run as they are written, with all that they call."""
    for method in vars(kind).values():
        if isinstance(method, FunctionType):
            set_code_exec_strategy(method.__code__, _FrameExecStrategy(_FrameAction.SKIP, _FrameAction.SKIP))
    return kind
