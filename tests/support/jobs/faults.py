"""Faults to inject into a training job.

Arguments after the kind: `loose` (the loader is not registered), `gpu` (train on the GPU of
LOCAL_RANK), `attempt` (steps are attempts), and
`fault=ACT:MOMENT:STEP:RANK`. ACT is kill (SIGKILL to itself) or drop (its process groups). MOMENT is the
point in the step: see `Fault`.
"""

import contextlib
import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

import record
import torch

from gridagent.train import CONTEXT, Session

WORDS = ("attempt", "torchdata", "wrapped", "workers", "loose", "gpu")


def is_option(word: str) -> bool:
    """Return whether this argument is a general option, not an argument of the kind."""
    return word in WORDS or word.startswith("fault=")


def attempt(session: Session) -> Any:
    """`session.attempt()`, or nothing where the job is not asked to use it."""
    return session.attempt() if "attempt" in record.MORE else contextlib.nullcontext()


def install(session: Session, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Install the faults that the arguments ask for; none in the undisturbed run, which has no agent."""
    if CONTEXT.link is None:
        return
    for word in record.MORE:
        if word.startswith("fault="):
            Fault(session, model, optimizer, *word.partition("=")[2].split(":"))


class Fault:
    """Happens once, in one rank, at one moment of one step.

    start: before DDP hands out buffers; forward: within the model; backward: as the first gradient is there,
    late: as the last is; tail: the optimizer has stepped; ended: the step is counted, and has no slot yet;
    slot: it has one.
    synced: before a forward pass that is not under `no_sync`; buffers: as DDP hands them out.
    device: like late, but only the GPU stops there, and the process dies a second later.
    A number: that fraction of the previous step's duration. The step "told" is read from FOLDER/strikes.
    If FOLDER/striking exists, only the "MOMENT:RANK" that it names happens in that step.
    """

    def __init__(
        self, session: Session, model: Any, optimizer: Any, act: str, moment: str, step: str, rank: str
    ) -> None:
        self.session, self.act, self.step = session, act, step
        self.is_counted = moment in ("ended", "slot")
        self.name = f"{moment}:{rank}"
        self.done = record.FOLDER / f"fault-{moment}-{step}-{rank}"
        self.due = session.rank == int(rank)
        self.begun_s: list[float] = []
        parameters = list(model.parameters())
        match moment:
            case "start":
                model.register_forward_pre_hook(self.hook)
            case "buffers":
                model._sync_buffers = self.around(model._sync_buffers, before=True)
            case "synced":
                model.register_forward_pre_hook(
                    lambda *_: self.hook() if model.require_backward_grad_sync else None
                )
            case "backward" | "late" if not hasattr(model, "module"):  # FSDP2, or any list of layers
                model[-2 if moment == "backward" else 1].register_full_backward_pre_hook(self.hook)
            case "forward":
                (model.module if hasattr(model, "module") else model[-1]).register_forward_pre_hook(self.hook)
            case "backward":
                parameters[-1].register_hook(self.hook)
            case "late" | "device":
                parameters[0].register_hook(self.hook if moment == "late" else self.stall_device)
            case "ended" | "slot":
                slots = session.snapshots.slots
                slots.step_ended = self.around(slots.step_ended, before=moment == "ended")  # type: ignore[method-assign]
            case "tail":
                optimizer.register_step_post_hook(self.hook)
            case _:
                model.register_forward_pre_hook(lambda *_: self.set_timer(float(moment)))

    def now(self) -> bool:
        step = record.number("strikes", -1) if self.step == "told" else int(self.step)
        is_at_step = self.session.step == step + self.is_counted
        if not self.due or not self.session.is_owner or not is_at_step or self.done.exists():
            return False
        striking = record.FOLDER / "striking"
        return not striking.exists() or striking.read_text() == self.name

    def set_timer(self, share: float) -> None:
        """Use a kernel timer: a thread would run only where the training releases the GIL."""
        self.begun_s.append(time.monotonic())
        if self.now():
            self.done.touch()
            libc, timer = ctypes.CDLL(None), ctypes.c_void_p()
            event = (ctypes.c_int * 16)(0, 0, signal.SIGKILL)  # struct sigevent
            after_ns = 1 + int(share * (self.begun_s[-2] - self.begun_s[-3]) * 1e9)
            assert libc.timer_create(time.CLOCK_MONOTONIC, event, ctypes.byref(timer)) == 0
            assert (
                libc.timer_settime(timer, 0, (ctypes.c_long * 4)(0, 0, *divmod(after_ns, 10**9)), None) == 0
            )

    def stall_device(self, _gradient: Any) -> None:
        if self.now():
            self.done.touch()
            torch.get_device_module()._sleep(10**11)
            threading.Timer(1.0, os.kill, (os.getpid(), signal.SIGKILL)).start()

    def hook(self, *_: Any) -> None:
        if not self.now():
            return
        self.done.touch()
        if self.act == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        CONTEXT.registry.tolerate_failures().fail("dropped on purpose")

    hook.__module__ = "gridagent.drill"  # so that plans do not report it as a hook of the script

    def around(self, function: Callable[..., None], *, before: bool) -> Callable[..., None]:
        def call(*args: Any) -> None:
            if before:
                self.hook()
            function(*args)
            if not before:
                self.hook()

        return call
