"""Keep torch.compile out of the Python that C++ calls back.

In `torch.compile(DDP(model))` the reducer calls our process groups while Dynamo inspects every new frame.
`torch.compiler.disable` would import Dynamo, for seconds, and add frames between a collective and its caller.
"""

from types import FunctionType
from typing import TypeVar

from torch._C._dynamo.eval_frame import _FrameAction, _FrameExecStrategy, set_code_exec_strategy

T = TypeVar("T", bound=type)


def untraced(kind: T) -> T:
    """Make Dynamo skip the methods that the class has now, and everything that they call."""
    for method in vars(kind).values():
        if isinstance(method, FunctionType):
            set_code_exec_strategy(method.__code__, _FrameExecStrategy(_FrameAction.SKIP, _FrameAction.SKIP))
    return kind
