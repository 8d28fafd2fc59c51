"""The rank's end of a hot standby: keeps a spare (`follower.py`) equal to the rank while it trains.

    update   the gradients that an optimizer is about to use. The standby steps its own, in parallel
    compare  at the boundary: the standby replies with the checksums of its tensors
    ended    everything that differs, and all small state. Acknowledged once its digests match ours

So a change to a tensor outside the optimizer (an EMA, a clamp, a closure) costs bandwidth, never
equality. A standby that fails or lags is dropped, and training continues.
"""

import logging
import statistics
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor

from gridagent import wire
from gridagent.train.common import device
from gridagent.train.rank.inventory import RankState, StateEntry, StateError, local, tree_entries
from gridagent.train.rank.runtime import Runtime
from gridagent.train.state.modules import unwrap
from gridagent.train.state.optimizers import SCALER_ATTRIBUTES, indexed, is_wrapped, plain_groups
from gridagent.train.state.tensors import parts
from gridagent.train.transport import partial as parcel
from gridagent.train.transport.encrypted import ChannelError
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.partial import Head
from gridagent.train.transport.splitting import Split

_log = logging.getLogger("gridagent.train")
#: The first copy is spread over `wire.COPY_STEPS` steps, with at least this many bytes in each.
_COPY_BYTES_MIN = 4 << 20
#: An unresponsive standby blocks training once: this many seconds, plus one per this many bytes of state.
_TIMEOUT_S, _TIMEOUT_BYTES_PER_S, _TIMEOUT_DEVICE_BYTES_PER_S = 10.0, 100e6, 2e9
#: The cost per step is the median of the newest steps: at least and at most this many.
_TIMED_STEPS_MIN, _TIMED_STEPS_MAX = 3, 20


class Leader:
    """Runs in the training thread. `settled` is set once the standby is hot or dropped (`drop_reason`)."""

    def __init__(
        self,
        runtime: Runtime,
        transport: Transport,
        broken: Callable[[], bool],
        slot_split: Callable[[], Split | None] | None = None,
    ) -> None:
        """`slot_split` is for a standby that stays: it returns the split of this boundary's slot, if any."""
        self._slot_split = slot_split
        self.drop_reason = ""
        self.settled = threading.Event()
        self.last_header = Head("ended")  #: the header sent at the last boundary
        self._runtime, self._channel, self._broken = runtime, transport.channel, broken
        self._transport = transport
        self.timed = threading.Event()  #: set once the cost per step is known
        self._sent_bytes, self._sent_s = 0, 0.0
        self._spent_s = 0.0  #: on the standby, in the running step
        self._step_costs_s: deque[float] = deque(maxlen=_TIMED_STEPS_MAX)
        self._groups = self._runtime.registry.created
        self._waiting = _units(runtime.state)
        self._last_gradient: dict[int, tuple[int, int]] = {}  #: by parameter: its step and bytes
        self._is_stepping = False
        state_bytes = sum(sum(unit.values()) for unit in self._waiting.values())
        self._copy_bytes = max(_COPY_BYTES_MIN, -(-state_bytes // wire.COPY_STEPS))
        bytes_per_s = _TIMEOUT_DEVICE_BYTES_PER_S if device.current() else _TIMEOUT_BYTES_PER_S
        self._channel.settimeout(_TIMEOUT_S + state_bytes / bytes_per_s)
        self._members = {
            name: _count_members(optimizer) for name, optimizer in runtime.state.optimizers.items()
        }
        self._hooks: list[Any] = []
        for name, optimizer in runtime.state.optimizers.items():
            offer = partial(self._offer, name)
            offer.__module__ = __name__  # so that the pre-flight does not take it for the script's hook
            before = optimizer.register_step_pre_hook(offer)
            self._hooks += [before, optimizer.register_step_post_hook(self._stepped)]

    def step_ended(self) -> None:
        """After a step, synchronise the standby's state as far as the first copy has come."""
        was_hot = self.settled.is_set()
        with self._drop_on_error(), self._timing():
            if self._groups != self._runtime.registry.created:
                raise StateError("process groups were created or destroyed after the standby warmed up")
            step = self._runtime.step
            self._members = {
                name: _count_members(one) for name, one in self._runtime.state.optimizers.items()
            }
            parcel.send(self._channel, Head("compare", step))
            entries = parcel.live_inventory(self._runtime.state)
            ours = parcel.checksums(entries, step)
            theirs = self._receive_reply().sums
            self._copy_next()
            uncopied = {name for unit in self._waiting.values() for name in unit}
            kept = {
                name for name in ours.keys() & theirs.keys() if name in uncopied or ours[name] == theirs[name]
            }
            digests = {} if uncopied else parcel.digests_from_sums(entries, ours)
            self.last_header = Head("ended", step, kept=sorted(kept), digests=digests)
            head = self._with_slot(self.last_header)
            self._send(head, [entry for entry in entries if entry.name not in kept])
            if digests and (self._slot_split is None or head.slot_generation >= 0):
                self.settled.set()
        if was_hot:
            self._step_costs_s.append(self._spent_s)
        if len(self._step_costs_s) >= _TIMED_STEPS_MIN:
            self.timed.set()
        self._spent_s = 0.0

    def _with_slot(self, head: Head) -> Head:
        if self._slot_split is None or (split := self._slot_split()) is None:
            return head
        head = replace(head, slot_generation=self._runtime.generation, t_unix_s=time.time())
        return replace(head, elsewhere=split.elsewhere, sharers=split.sharers)

    def measured(self) -> wire.Transferred:
        """Return what the standby has cost so far. Safe in any thread."""
        step_s = statistics.median(self._step_costs_s.copy() or [0.0])
        return replace(
            self._transport.describe(),
            sent_bytes=self._sent_bytes,
            sent_s=self._sent_s,
            standby_step_s=step_s,
        )

    def close(self) -> None:
        """Ask the standby to exit, if it is still connected. Do not call within an optimizer's step."""
        self.detach()
        self._stop("its rank has exited")

    def detach(self, about: str = "") -> None:
        """End the following, and leave the transport to the caller.

        Do not call within an optimizer's step.
        """
        with suppress(ChannelError):
            parcel.send(self._channel, Head("farewell", about=about))
        for hook in self._hooks:
            hook.remove()

    def _copy_next(self) -> None:
        """Pick what to copy next: stalest first, largest gradients last, as those then travel every step."""
        budget_bytes = self._copy_bytes
        for parameter in sorted(self._waiting, key=lambda key: self._last_gradient.get(key, (-1, 0))):
            if budget_bytes <= 0:
                return
            budget_bytes -= sum(self._waiting.pop(parameter).values())

    def _offer(self, name: str, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        closure = kwargs.get("closure") or any(args[1:])
        if self.drop_reason or self._is_stepping or closure or is_wrapped(optimizer) or self._broken():
            return
        if self._members.get(name) != _count_members(optimizer):  # the standby learns of them at the boundary
            return
        with self._drop_on_error(), self._timing():
            scaled = {
                key: value for key in SCALER_ATTRIBUTES if (value := vars(optimizer).get(key)) is not None
            }
            entries = tree_entries("settings", "other", [plain_groups(optimizer), scaled])
            entries += self._gradients(optimizer)
            self._send(Head("update", self._runtime.step, name), entries)
            self._is_stepping = True  # a subclass's step() that calls its parent's runs the hooks once more

    def _gradients(self, optimizer: Any) -> Iterator[StateEntry]:
        for index, parameter in enumerate(indexed(optimizer)):
            if parameter.grad is not None and parameter.grad.layout == torch.strided:
                entry = StateEntry(str(index), "buffers", local(parameter.grad))
                self._last_gradient[id(parameter)] = (self._runtime.step, entry.nbytes)
                if id(parameter) not in self._waiting:
                    yield entry

    def _stepped(self, *_: Any) -> None:
        self._is_stepping = False

    def _send(self, head: Head, entries: list[StateEntry]) -> None:
        """Send entries, and wait until the standby has them."""
        began_s = time.perf_counter()
        sent_bytes = parcel.send_over(self._transport, head, entries)
        self._receive_reply()
        if sent_bytes >= _COPY_BYTES_MIN or head.kind == "update":  # small state says nothing of the link
            self._sent_bytes += sent_bytes
            self._sent_s += time.perf_counter() - began_s

    @contextmanager
    def _timing(self) -> Iterator[None]:
        device.synchronize()  # the step's own work is not the standby's cost
        began_s = time.perf_counter()
        yield
        self._spent_s += time.perf_counter() - began_s

    def _receive_reply(self) -> Head:
        head = parcel.receive(self._channel)
        if head.kind == "failed":
            raise StateError(head.about)
        return head

    @contextmanager
    def _drop_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # also from a registered object's own code: training must not notice
            if not self.drop_reason:
                _log.warning("rank %d lost its hot standby: %s", self._runtime.rank, error)
            self._stop(str(error) or type(error).__name__)

    def _stop(self, drop_reason: str) -> None:
        self.drop_reason = self.drop_reason or drop_reason
        self._transport.close()
        self.settled.set()


def _count_members(optimizer: torch.optim.Optimizer) -> list[int]:
    return [len(group["params"]) for group in optimizer.param_groups]


def _units(state: RankState) -> dict[int, dict[str, int]]:
    """Return the units of copying, a parameter with its optimizer state: its id -> entry name -> bytes."""
    units: dict[int, dict[str, int]] = {}
    for name, module in state.modules.items():
        for key, parameter in unwrap(module).named_parameters():
            units.setdefault(id(parameter), {}).update(_sizes(parameter, f"{name}/{key}"))
    for name, optimizer in state.optimizers.items():
        for index, trained in enumerate(indexed(optimizer)):
            for key, value in optimizer.state.get(trained, {}).items():
                if isinstance(value, Tensor):
                    units.setdefault(id(trained), {}).update(_sizes(value, f"{name}/{index}/{key}"))
    return units


def _sizes(tensor: Tensor, name: str) -> dict[str, int]:
    return {path: part.nbytes for path, part in parts(tensor, name).items()}
