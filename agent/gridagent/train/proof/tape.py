"""The recording of a rank's steps: what its collectives sent and returned, and its state after each step.

It goes from the rank to a spare while the rank trains, and never to disk.
"""

import hashlib
import os
import sys
import threading
import traceback
from collections.abc import Collection
from types import CodeType
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

import gridagent
from gridagent.train.collectives.failures import OUTPUT_FIRST, tensors_in
from gridagent.train.proof.comparison import Mark, PendingMark
from gridagent.train.rank.inventory import RankState, StateEntry
from gridagent.train.state.modules import unwrap
from gridagent.train.state.rng import Rng
from gridagent.train.state.tensors import parts
from gridagent.train.transport import partial
from gridagent.train.transport.interface import Transport

#: What a rank holds that the spare does not have yet. Beyond it the rank waits for the link.
RANK_BYTES_MAX = 256 << 20
#: A spare keeps this much for a repeat, or twice the rank's state if that is more.
SPARE_BYTES_MIN = 1 << 30
_OWN, _TORCH = os.path.dirname(gridagent.__file__) + os.sep, os.path.dirname(torch.__file__) + os.sep
#: A spare saves no distributed checkpoint.
_NOT_RECORDED = (_TORCH + "distributed/checkpoint/",)
_OWN_PLUMBING = tuple(
    f"{_OWN}train/{part}"
    for part in ("collectives/", "proof/", "frameworks/", "engines/", "common/wrapping.py")
)
#: Wrappers that only pass a call on.
_PASSING = ("typing_extensions.py", "deepspeed/comm/torch.py", "deepspeed/comm/comm.py")
_FIGURES_MAX = 64
#: Code and line of each caller, innermost first.
_Stack = list[tuple[CodeType, int]]


class Call(msgspec.Struct, frozen=True, tag=True):
    """A collective. Its results follow it."""

    index: int
    name: str  #: equal on the rank and the spare
    sent: list[Mark]


class StepEnd(msgspec.Struct, frozen=True, tag=True):
    """The state after a step."""

    step: int
    calls: int  #: so far
    marks: dict[str, Mark]
    random: bytes


class End(msgspec.Struct, frozen=True, tag=True):
    """The recording's last message."""

    why: str = ""  #: it has fewer steps than were wanted
    may_retry: bool = False


Message = Call | StepEnd | End


def send(transport: Transport, message: Message, results: list[Tensor]) -> None:
    """Raises `ChannelError`."""
    entries = [StateEntry(str(index), "other", tensor) for index, tensor in enumerate(results)]
    partial.send_over(
        transport, partial.Head("tape"), [StateEntry("", "other", msgspec.msgpack.encode(message)), *entries]
    )


def receive(transport: Transport) -> tuple[Message, list[Tensor]]:
    """Return a message, and its results in host memory. Raises `ChannelError`, `TransferError`."""
    header, *entries = partial.receive_into(transport, partial.receive(transport.channel), {}).values()
    assert isinstance(header.data, bytes)
    message: Message = msgspec.msgpack.decode(header.data, type=Message)
    return message, [entry.data for entry in entries if isinstance(entry.data, Tensor)]


class Collective(NamedTuple):
    """A call as both ends see it."""

    name: str
    sent: list[Tensor]
    results: list[Tensor]
    is_figure: bool


def describe(
    group: Any, method: str, args: tuple[Any, ...], trainer: int, skipped: Collection[str]
) -> Collective | None:
    """Return None for one that is not recorded. `skipped`: files whose collectives a spare leaves out."""
    thread = threading.current_thread()
    if method.endswith("_coalescing") or (thread.ident != trainer and not thread.name.startswith("Dummy-")):
        return None  # autograd's threads are not Python's, and those are the script's own
    codes = [(frame.f_code, line) for frame, line in traceback.walk_stack(sys._getframe())]
    if any(code.co_filename.startswith(_NOT_RECORDED) or code.co_filename in skipped for code, _ in codes):
        return None
    callers = [(code, line) for code, line in codes if not code.co_filename.startswith(_OWN_PLUMBING)]
    outside = [(code, line) for code, line in callers if not code.co_filename.startswith(_TORCH)]
    sent, results = _tensors(group, method, args)
    by_torch = any(code.co_filename.startswith((_TORCH + "nn/", _TORCH + "autograd/")) for code, _ in callers)
    return Collective(
        f"{method} of group {group.group_name} {_place(outside)}",
        sent if _is_comparable(callers, outside) else [],
        results,
        bool(outside) and not by_torch and sum(tensor.numel() for tensor in sent) <= _FIGURES_MAX,
    )


def _tensors(group: Any, method: str, args: tuple[Any, ...]) -> tuple[list[Tensor], list[Tensor]]:
    """Return the tensors that this rank sends, and those that it receives."""
    first = list(tensors_in(args[:1]))
    if method.startswith(OUTPUT_FIRST):
        return list(tensors_in(args[1:2])), first
    if method == "broadcast":
        is_root = len(args) > 1 and getattr(args[1], "rootRank", args[1]) == group.rank()
        return (first, []) if is_root else ([], first)
    return first, [] if method == "send" else first


def _place(outside: _Stack) -> str:
    for code, line in outside:
        if not code.co_filename.endswith(_PASSING):
            return f"at {os.path.basename(code.co_filename)}:{line}"
    return "in the backward pass"


def _is_comparable(callers: _Stack, outside: _Stack) -> bool:
    """A pickle holds addresses and is padded with garbage, and gridagent's own callers exchange timings."""
    is_object = any(
        "_object" in code.co_name and code.co_filename.startswith(_TORCH) for code, _ in callers[:2]
    )
    is_own = any(code.co_filename.startswith(_OWN) and code.co_name != "batches" for code, _ in outside[:1])
    return not (is_object or is_own)


def mark_state(state: RankState, loss: Any) -> tuple[dict[str, PendingMark], bytes]:
    """Begin to mark a step's loss, parameters and buffers. Also return a digest of the random states."""
    markings = (
        {}
        if loss is None
        else {"the loss": PendingMark(torch.tensor(loss, dtype=torch.float64, device="cpu"))}
    )
    for name, module in state.modules.items():
        for key, tensor in (*unwrap(module).named_parameters(), *unwrap(module).named_buffers()):
            if not tensor.is_meta and (tensor.requires_grad or not isinstance(tensor, torch.nn.Parameter)):
                markings |= {path: PendingMark(part) for path, part in parts(tensor, f"{name}/{key}").items()}
    return markings, hashlib.blake2b(Rng.read(state.generators).pack(), digest_size=8).digest()
