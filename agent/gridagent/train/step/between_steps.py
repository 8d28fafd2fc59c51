"""Collectives between two steps (logging, evaluation, saving), recorded so that they can be repeated.

A survivor that loses a peer during such a collective blocks inside it. It cannot leave the script's own code,
so the other ranks go back to the end of its last step, and call these collectives again. That survivor sends
what it sent before, and then returns to its script.
"""

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from gridagent.train.collectives.device_work import DeviceWork
from gridagent.train.collectives.failures import (
    OUTPUT_FIRST,
    CollectiveError,
    FailureHandler,
    finished_work,
    tensors_in,
)

#: What is sent between two steps is kept until the next one ends.
_BYTES_MAX = 256 << 20
#: Waiting for each of these immediately could deadlock, or is not possible.
_NOT_REPEATED = ("send", "recv", "monitored_barrier", "_start_coalescing", "_end_coalescing")


@dataclass(frozen=True, slots=True)
class _Output:
    """A tensor that a collective only writes to."""

    shape: torch.Size
    dtype: torch.dtype
    device: torch.device


@dataclass(frozen=True, slots=True)
class _Call:
    group: Any
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class _Interrupted(BaseException):
    """A rank was replaced in the middle of `run_once`."""


class CollectiveLog:
    """Records the collectives since the last step ended, and sends them again after a recovery.

    Args:
        failures: Records failures.
        block: Blocks the training thread until the process groups have been rebuilt.
        give_up: Ends the process with a reason.
    """

    def __init__(
        self, failures: FailureHandler, block: Callable[[], None], give_up: Callable[[str], None]
    ) -> None:
        self.recording = False
        self.incomplete = ""  #: why a new process could not repeat the recorded collectives
        self._failures = failures
        self._block = block
        self._give_up = give_up
        self._sent: list[_Call] = []  #: the calls that completed over the current groups
        self._to_resend: deque[_Call] = deque()  #: sent over groups that have failed since
        self._bytes = 0
        self._interrupts = False  #: a failed collective raises `_Interrupted` in its caller

    def begin(self) -> None:
        """Start recording: a step has ended."""
        self.recording = True
        self.incomplete = ""
        self._bytes = 0
        self._sent = []
        self._to_resend = deque()

    def repeat(self) -> None:
        """Mark all collectives for resending over new groups. The script may repeat the first ones itself."""
        self.recording = True
        self._to_resend = deque([*self._sent, *self._to_resend])
        self._sent = []

    def end(self) -> None:
        """Resend the outstanding collectives and stop recording: the next step begins."""
        self._send_until(len(self._sent) + len(self._to_resend))
        self.recording = False

    def run_once(self, work: Callable[[], object]) -> None:
        """Run `work` on all ranks until one has completed it; its collectives are never sent again.

        For a distributed checkpoint: a new process would not send the same sizes, and must not rewrite a
        complete one. Only the all-reduce that asks whether it is complete stays in the log.
        """
        count = len(self._sent)
        done = False
        while True:
            dist.all_reduce(flag := torch.tensor([int(done)], device="cpu"), dist.ReduceOp.MAX)
            if flag.item():
                return
            self._interrupts = True
            try:
                work()
                done = True
            except _Interrupted:
                pass
            finally:
                self._interrupts = False
            del self._sent[count:]
            if not done:
                self._to_resend.clear()
                self.repeat()
                self._send_until(count)

    def forward(self, group: Any, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Record a collective, run it to its end, and return finished work.

        Returns None if the collective cannot be recorded: the caller then runs it as usual.
        """
        ours = threading.get_ident() == self._failures.trainer
        if self._to_resend and ours and not method.startswith(_NOT_REPEATED):
            if (self._to_resend[0].group, self._to_resend[0].method) != (group, method):
                self._give_up("the script calls different collectives between two steps than the first time")
        elif not self._record(group, method, args, kwargs):
            return None
        results = list(tensors_in(self._send_until(len(self._sent) + 1)[:1]))
        places = list(tensors_in(args[:1]))
        if [result.shape for result in results] != [place.shape for place in places]:
            self._give_up("the script sends different shapes between two steps than the first time")
        with torch.no_grad():
            for place, result in zip(places, results, strict=True):
                place.data.copy_(result)
        return finished_work(args)

    def _record(self, group: Any, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        written = int(method.startswith(OUTPUT_FIRST))
        self._bytes += sum(tensor.nbytes for tensor in tensors_in(args[written:]))
        if threading.get_ident() != self._failures.trainer:
            self.incomplete = "in another thread"
        elif method.startswith(_NOT_REPEATED):
            self.incomplete = f"such as {method}"
        elif self._bytes > _BYTES_MAX:
            self.incomplete = f"of more than {_BYTES_MAX >> 20} MiB"
        else:
            outputs = _map_tensors(
                args[:written], lambda tensor: _Output(tensor.shape, tensor.dtype, tensor.device)
            )
            self._to_resend.append(
                _Call(group, method, outputs + _map_tensors(args[written:], _fresh), kwargs)
            )
            return True
        return False

    def _send_until(self, count: int) -> tuple[Any, ...]:
        """Send until `count` calls have completed over the current groups. Return the last one's args."""
        args: tuple[Any, ...] = ()
        while len(self._sent) < count:
            call = self._to_resend[0]
            args = _map_tensors(call.args, _fresh)
            if self._completes(call, args):
                self._sent.append(self._to_resend.popleft())
            else:
                self._block()
                if self._interrupts:
                    raise _Interrupted
                self.repeat()
        return args

    def _completes(self, call: _Call, args: tuple[Any, ...]) -> bool:
        failures = self._failures
        if failures.failure or call.group.inner is None:
            return False
        try:
            work = call.group.start(call.method, args, call.kwargs)
        except Exception as error:
            if not failures.is_failure(call.method, error):
                self._to_resend.popleft()  # the script's own mistake
                raise
            why = str(error)
        else:
            call.group.blocked_in = call.method
            why = _failure(failures, work, call.method)
            call.group.blocked_in = ""
            del work  # it keeps its group's sockets open
            if failures.is_wrong_call(wrong := RuntimeError(why)):
                self._to_resend.popleft()
                raise wrong
        if why:
            failures.fail(f"{call.method}: {why}")
        return not why


def _failure(failures: FailureHandler, work: Any, method: str) -> str:
    try:
        if isinstance(work, DeviceWork):
            failures.guarded.add(work)
            work.wait()
            failures.confirm_device()
        elif work is not None:
            failures.wait_for(work, method)
    except (CollectiveError, dist.DistError) as error:
        return str(error)
    return ""


def _fresh(value: Tensor | _Output) -> Tensor:
    if isinstance(value, _Output):
        return torch.empty(value.shape, dtype=value.dtype, device=value.device)
    return value.detach().clone()


def _map_tensors(value: Any, change: Callable[[Any], Any]) -> Any:
    if isinstance(value, Tensor | _Output):
        return change(value)
    if isinstance(value, list | tuple):
        return type(value)(_map_tensors(item, change) for item in value)
    return value
