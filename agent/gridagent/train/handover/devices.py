"""Connect NCCL among the next generation's members, and prove that it works before the cutover.

Connecting launches no kernel, and runs beside training. The proof does launch kernels, and NCCL demands that
all communicators' kernels run in the same order on all devices. So the ranks agree on a step boundary, and
wait there for the proof.
"""

import threading
import time
import zlib
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from typing import Any

import torch
import torch.distributed as dist

from gridagent.train.collectives import nccl
from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.common import device
from gridagent.train.errors import HandoverError
from gridagent.train.rank.runtime import Runtime

_POLL_S = 0.05
#: Groups are told apart by a hash of this size. One that collides with a used one is connected needlessly.
_SLOTS = 1 << 16
_FABRIC = "Check the spare's fabric"


class DeviceConnection:
    """Connects and tests the NCCL communicators of the next generation.

    Args:
        registry: The job's process groups.
        inners: The next generation's groups, by the key of the group that each will serve.
        runtime: The runtime of this process if its rank trains meanwhile, else None.
    """

    def __init__(self, registry: GroupRegistry, inners: Mapping[str, Any], runtime: Runtime | None) -> None:
        self._groups = [(group, inners[group.key]) for group in registry.groups() if group.has_nccl]
        world = inners[registry.groups()[0].key]
        self._world = getattr(world, "survivors_group", world)
        self._runtime = runtime
        self._boundary = 0
        self._shortage = ""
        self._agreed = threading.Event()
        self._arrived = threading.Event()
        self._over = threading.Event()

    def run(self, abort_reason: Callable[[], str], timeout_s: float) -> None:
        """Connect and test the communicators, and block until that is done.

        NCCL would otherwise connect at its first use, when the handover can no longer be rolled back. Raises
        `HandoverError` on a failure, after `timeout_s`, or as soon as `abort_reason` returns a reason.
        """
        outcome: Future[str] = Future()

        def connect() -> None:  # in a thread, because nothing interrupts NCCL while it connects
            try:
                with device.after(None, "proofs"):
                    self._connect_and_prove()
                outcome.set_result("")
            except Exception as error:
                outcome.set_result(" ".join(str(error).splitlines()[:2]) or repr(error))

        threading.Thread(target=connect, name="gridagent-connect", daemon=True).start()
        until_s = time.monotonic() + timeout_s
        why = ""
        while not why and not wait([outcome], _POLL_S).done:
            why = abort_reason() or ("it timed out" if time.monotonic() > until_s else "")
        if why := why or outcome.result():
            nccl.abort_in_background([inner for _, inner in self._groups])
        for event in (self._over, self._agreed, self._arrived):
            event.set()
        if why:
            advice = self._shortage and f"On rank {dist.get_rank()}, {self._shortage}"
            raise HandoverError(f"NCCL does not work among the new members: {why}. {advice or _FABRIC}")

    def _connect_and_prove(self) -> None:
        # A communicator takes device memory, and a spare cannot know which ones the job uses.
        used = self._used_by_any_member()
        self._shortage = nccl.make_room(len(used))
        for group, inner in used:
            if not self._over.is_set():
                nccl.connect(inner, eager=group.eager)
        self._wait_for_boundary()
        for _, inner in used:
            if not self._over.is_set():
                nccl.prove(inner)

    def _used_by_any_member(self) -> list[tuple[Any, Any]]:
        """Agree over the world's gloo: a subgroup would have to connect its own for that."""
        slots = [zlib.crc32(group.key.encode()) % _SLOTS for group, _ in self._groups]
        marks = torch.zeros(_SLOTS, dtype=torch.uint8, device="cpu")
        for slot, (group, _) in zip(slots, self._groups, strict=True):
            if group.used_nccl or group.eager:
                marks[slot] = 1
        options: Any = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.MAX
        self._world.allreduce([marks], options).wait()
        return [pair for slot, pair in zip(slots, self._groups, strict=True) if marks[slot]]

    def _wait_for_boundary(self) -> None:
        if (runtime := self._runtime) is not None:
            # Register first, so that training cannot pass the step that the next line reads.
            runtime.mailbox.at_each_boundary(self._hold_training)
        self._boundary = _largest(self._world, runtime.step + 1 if runtime else 0)
        self._agreed.set()
        if runtime is not None:
            self._arrived.wait()
        _largest(self._world, 0)  # a kernel that waited for the others would hold up a standby

    def _hold_training(self, step: int) -> bool:
        """Block the training thread at the agreed boundary until the proof is over.

        Returns False before that boundary, in order to be called again at the next step.
        """
        self._agreed.wait()
        if step < self._boundary and not self._over.is_set():
            return False
        device.synchronize_all()
        self._arrived.set()
        return self._over.wait()


def _largest(inner: Any, value: int) -> int:
    """Return the largest of the members' values, over gloo."""
    options: Any = dist.AllreduceOptions()
    options.reduceOp = dist.ReduceOp.MAX
    found = torch.tensor([int(value)], device="cpu")
    getattr(inner, "survivors_group", inner).allreduce([found], options).wait()
    return int(found.item())
