"""The spare's end of a hot standby: it steps its own optimizers with a rank's gradients. See `leader.py`."""

import threading
from contextlib import suppress
from typing import Any

import torch
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.environment import hold_s
from gridagent.train.common import device
from gridagent.train.data.feeds import Feeds
from gridagent.train.rank.exit import end_process
from gridagent.train.rank.inventory import (
    StateEntry,
    StateError,
    is_sharded,
    like_parameter,
    local,
    received_tree,
)
from gridagent.train.rank.runtime import Runtime
from gridagent.train.replication.standby_slots import StandbySlots
from gridagent.train.state.optimizers import indexed, put_back_groups
from gridagent.train.state.tensors import is_wrapper
from gridagent.train.transport import partial
from gridagent.train.transport.encrypted import ChannelError
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.partial import Head


class Follower:
    """Follows a rank in its own thread. Other threads may touch the rank's state only after `stop`."""

    def __init__(self, runtime: Runtime, feeds: Feeds, transport: Transport, status: wire.Following) -> None:
        self.status, self.transport = status, transport
        self.settled = threading.Event()  #: set once the standby is hot or orphaned
        self.last_header = Head("ended")  #: the rank's header for the last boundary that was received in full
        self.parts: dict[str, StateEntry] = {}  #: the state at that boundary
        self.sums: dict[str, str] = {}  #: our own checksums at that boundary
        self._runtime, self._feeds, self._channel = runtime, feeds, transport.channel
        self._slots = StandbySlots()
        self._gradients: dict[str, dict[str, StateEntry]] = {}  #: optimizer -> receive buffers
        self._has_updated = False  #: since that boundary
        self._compared: tuple[dict[str, StateEntry], dict[str, str]] = ({}, {})
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gridagent-shadow", daemon=True)
        self._channel.settimeout(None)  # a rank may evaluate for an hour

    def start(self) -> None:
        """Start following."""
        self._runtime.send_hello()
        self._thread.start()

    def stop(self) -> None:
        """Stop following. The message in progress is applied in full or not at all."""
        self._stopped.set()
        self.transport.close()
        self._thread.join()

    def has_state_at(self, boundary: int) -> bool:
        """Return whether the standby has the rank's whole state at `boundary`."""
        return bool(self.last_header.digests) and self.last_header.step == boundary and not self._has_updated

    def slot(self, wanted: wire.Snapshot) -> tuple[Head, dict[str, StateEntry]] | None:
        """Return its own copy of a slot of the rank, if it has that one. Call `stop` first."""
        return self._slots.get(wanted)

    def follow(self) -> Head:
        """Follow in the calling thread, and return the rank's farewell. Raises whatever ends that."""
        with device.selected():
            try:
                while (head := partial.receive(self._channel)).kind != "farewell":
                    self._handle(head)
            finally:
                device.synchronize()  # the training thread may have another stream
        return head

    def _run(self) -> None:
        try:
            self.follow()
        except Exception as error:  # also from the script's own optimizer
            if not isinstance(error, ChannelError):
                self.last_header = Head("ended")  # it may have stopped half way
                with suppress(ChannelError):
                    partial.send(self._channel, Head("failed", about=f"{type(error).__name__}: {error}"))
            self.transport.close()
            if not self._stopped.is_set():
                self._set_status("orphaned", str(error))
            if self._stopped.wait(hold_s(self._runtime.startup.took_s)):  # as long as a stalled job waits
                return
        end_process(self._runtime, "retired", 0)

    def _handle(self, head: Head) -> None:
        sums: dict[str, str] = {}
        match head.kind:
            case "update":
                gradients = partial.receive_into(self.transport, head, self._gradient_buffers(head))
                partial.send(self._channel, Head("done"))
                self._update(head.about, gradients)
                return
            case "compare":
                live = partial.residents(self._runtime.state)
                sums = partial.checksums(live.values(), head.step)
                self._compared = (live, sums)
            case "ended":
                self._on_step_ended(head)
        partial.send(self._channel, Head("done", sums=sums))
        if head.kind == "ended" and head.digests:  # after the answer: the rank does not wait for this
            self._keep_slot(head)
            self._feeds.follow(self.parts)

    def _keep_slot(self, head: Head) -> None:
        if head.slot_generation >= 0:
            self._slots.keep(head, self.parts, self.sums)
            self._set_status("hot")

    def _gradient_buffers(self, head: Head) -> dict[str, StateEntry]:
        """Return the gradients' receive buffers: laid out like their parameters, and reused every step."""
        parameters = indexed(self._runtime.state.optimizers[head.about])
        places = self._gradients.setdefault(head.about, {})
        for wanted in head.manifest:
            if wanted.name.isdecimal() and wanted.name not in places:
                shard = local(parameters[int(wanted.name)])
                if is_wrapper(shard):  # its gradient is a plain tensor
                    buffer = torch.empty(shard.shape, dtype=shard.dtype, device=shard.device)
                else:
                    buffer = torch.empty_like(shard)
                places[wanted.name] = StateEntry(wanted.name, wanted.category, buffer)
        return places

    def _update(self, name: str, received: dict[str, StateEntry]) -> None:
        self._has_updated = True
        if not self.parts:  # nothing is copied yet, and the rank may have added groups
            return
        optimizer = self._runtime.state.optimizers[name]
        groups, scaled = received_tree("settings", received)
        put_back_groups(optimizer, groups)
        parameters = indexed(optimizer)
        before = [parameter.grad for parameter in parameters]  # they may be views of DDP's buckets
        for index, parameter in enumerate(parameters):
            gradient: Any = received[str(index)].data if str(index) in received else None
            sharded = gradient is not None and is_sharded(parameter)
            parameter.grad = like_parameter(gradient, parameter) if sharded else gradient
        vars(optimizer).update(scaled)
        try:
            optimizer.step()
        finally:
            for key in scaled:
                delattr(optimizer, key)
            for parameter, grad in zip(parameters, before, strict=True):
                parameter.grad = grad

    def _on_step_ended(self, head: Head) -> None:
        live, sums = self._compared
        # During the first copy there is no whole state yet that an interruption could spoil.
        receive = partial.receive_beside if self.last_header.digests else partial.receive_into
        received = receive(self.transport, head, live)
        self.parts = {name: live[name] for name in head.kept} | received
        self.sums = sums | partial.checksums(received.values(), head.step)
        partial.check_fit(self.parts, live)
        self._runtime.state.apply_optimizers(self.parts)
        if head.digests and partial.digests_from_sums(self.parts.values(), self.sums) != head.digests:
            raise StateError(f"the standby's state before step {head.step} differs from what was sent")
        self.last_header = head
        self._has_updated = False
        if head.digests and self.status.state == "copying" and not self.status.standby:
            self._set_status("hot")

    def _set_status(self, state: str, why: str = "") -> None:
        step = self.last_header.step if self.last_header.digests else -1
        self.status = replace(self.status, state=state, step=step, slots=self._slots.boundaries, why=why)
        self._runtime.send_hello()
        self.settled.set()
