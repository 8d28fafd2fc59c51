"""Faults to inject into a training job, and a recovery that only rebuilds the process groups.

Arguments after the kind: `loose` (the loader is not registered), `gpu` (train on the GPU of
LOCAL_RANK), `attempt` (steps are attempts), `regroup` (no rank dies: see `Regroup`), and
`fault=ACT:MOMENT:STEP:RANK`. ACT is kill (SIGKILL to itself) or drop (its process groups). MOMENT is the
point in the step: see `Fault`.
"""

import contextlib
import ctypes
import json
import os
import signal
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import record
import torch
from torch.distributed import PrefixStore, TCPStore

from gridagent.train import CONTEXT, Session

WORDS = ("attempt", "regroup", "torchdata", "wrapped", "workers", "loose", "gpu")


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
    if "regroup" in record.MORE:
        threading.Thread(target=Regroup(session).run, daemon=True).start()


class Fault:
    """Happens once, in one rank, at one moment of one step.

    start: before DDP hands out buffers; forward: within the model; backward: as the first gradient is there,
    late: as the last is; memory: before the exchange that precedes the vote; vote: between the two;
    voted: the vote has succeeded everywhere, here it counts as failed; tail: the optimizer has stepped.
    synced: before a forward pass that is not under `no_sync`; buffers: as DDP hands them out.
    device: like late, but only the GPU stops there, and the process dies a second later.
    A number: that fraction of the previous step's duration. The step "told" is read from FOLDER/strikes.
    If FOLDER/striking exists, only the "MOMENT:RANK" that it names happens in that step.
    """

    def __init__(
        self, session: Session, model: Any, optimizer: Any, act: str, moment: str, step: str, rank: str
    ) -> None:
        self.session, self.act, self.step = session, act, step
        self.name = f"{moment}:{rank}"
        self.done = record.FOLDER / f"fault-{moment}-{step}-{rank}"
        self.due = session.rank == int(rank)
        self.begun_s: list[float] = []
        parameters = list(model.parameters())
        attempts, memory = session.attempts, session.attempts.buddy_exchange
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
            case "memory":
                memory.exchange = self.around(memory.exchange, before=True)  # type: ignore[method-assign]
            case "vote":
                memory.exchange = self.around(memory.exchange, before=False)  # type: ignore[method-assign]
            case "voted":
                voting = attempts._voting_steps
                voting._try_vote = self.spoil(voting._try_vote)  # type: ignore[method-assign]
            case "tail":
                optimizer.register_step_post_hook(self.hook)
            case _:
                model.register_forward_pre_hook(lambda *_: self.set_timer(float(moment)))

    def now(self) -> bool:
        step = record.number("strikes", -1) if self.step == "told" else int(self.step)
        if not self.due or not self.session.is_owner or self.session.step != step or self.done.exists():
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

    def spoil(self, function: Callable[..., str]) -> Callable[..., str]:
        def call(*args: Any) -> str:
            why = function(*args)
            if self.now():
                self.done.touch()
                if self.act == "kill":
                    os.kill(os.getpid(), signal.SIGKILL)
                return "spoilt on purpose"
            return why

        return call


class Regroup:
    """Once all ranks are stalled, gives them new groups over a fresh store and lets them continue."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.stores: list[Any] = []

    def run(self) -> None:
        number = 0
        while True:
            while not (self.session.attempts.is_aborted and self.session.is_blocked):
                time.sleep(0.002)
            self.once(number)
            number += 1
            while self.session.attempts.is_aborted:
                time.sleep(0.0005)

    def once(self, number: int) -> None:
        session, registry = self.session, CONTEXT.registry
        attempts = session.attempts
        self.write(f"void-{number}-{session.rank}", [session.step, attempts.entered])
        told = [self.read(f"void-{number}-{rank}") for rank in range(session.world_size)]
        furthest = max(step for step, _ in told)
        store = self.store(number)
        inners = registry.build(PrefixStore(f"again/{number}", store), timedelta(seconds=60))

        def switch() -> None:
            if session.step < furthest:
                attempts.apply()
            registry.switch(inners, store)

        session.runtime.mailbox.jobs.put(switch)
        session.runtime.mailbox.cancel_stop()

    def store(self, number: int) -> TCPStore:
        if self.session.rank == 0:
            store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
            self.write(f"store-{number}", store.port)
        else:
            store = TCPStore("127.0.0.1", self.read(f"store-{number}"), is_master=False)
        self.stores.append(store)
        return store

    def write(self, name: str, value: Any) -> None:
        draft = record.FOLDER / f"{name}.draft"
        draft.write_text(json.dumps(value))
        draft.rename(record.FOLDER / name)

    def read(self, name: str) -> Any:
        path = record.FOLDER / name
        while not path.exists():
            time.sleep(0.002)
        return json.loads(path.read_text())
