"""Record a rehearsed rank's losses and final state, and keep it at the step that the controller allows.

Without the wait, a fast script would be finished before a spare had warmed up.
"""

import os
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist

from gridagent.train.common import device
from gridagent.train.common.wrapping import wrap
from gridagent.train.loaders.adapters import ReplayedLoader
from gridagent.train.rank.inventory import digests, tree_entries
from gridagent.train.rank.runtime import Runtime
from gridagent.wire.rehearsal import (
    FOLDER_VARIABLE,
    NO_STEP,
    PACE_FILE,
    SETTINGS,
    FinalState,
    Pace,
    TracedStep,
)

_POLL_S = 0.02
#: Parts of a replayed loader's state with copies of the global generators, which are compared by themselves.
_GENERATOR_COPIES = ("opened", "draws")
#: Backward passes before the first step ends. With a Session, they may be accumulating gradients.
_PASSES_MAX, _PASSES_WITH_SESSION_MAX = 20, 2048


class _Passes:
    """Watches `backward()`: for a loss that the script does not report, and for a loop that ends no step."""

    def __init__(self) -> None:
        self._loss: torch.Tensor | None = None
        self._count: int | None = 0  #: None once a step has ended
        self.count_max = _PASSES_MAX

    def backward(self, original: Callable[..., Any], loss: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        if self._count is not None:
            self._count += 1
            if self._count > self.count_max:
                why = "" if dist.is_initialized() else ", and torch.distributed is not initialized"
                sys.exit(f"gridagent: {NO_STEP} in {self._count - 1} backward passes{why}")
        if type(loss) is torch.Tensor and loss.numel() == 1 and loss.is_floating_point():
            self._loss = loss.detach().clone()
        return original(loss, *args, **kwargs)

    def end_step(self) -> float | None:
        """Return the loss of the step's last backward pass."""
        loss, self._loss, self._count = self._loss, None, None
        return None if loss is None else float(loss)


_PASSES = _Passes()
if FOLDER_VARIABLE in os.environ:
    wrap(torch.Tensor, "backward", _PASSES.backward)


class Tracer:
    """Writes RANK.PID.steps and RANK.PID.final for the agent. Files outlast a process that is killed."""

    def __init__(self, runtime: Runtime, folder: Path) -> None:
        self._runtime, self._folder = runtime, folder
        self._stem = f"{folder}/{runtime.rank}.{os.getpid()}"
        _PASSES.count_max = _PASSES_WITH_SESSION_MAX
        self._step_began_s = time.perf_counter()

    def step_ended(self, loss: float | None) -> None:
        """Record the step and wait until the next may begin. After the last one this never returns."""
        runtime, now_s = self._runtime, time.perf_counter()
        seen = _PASSES.end_step()
        if not runtime.is_owner:
            return
        loss = seen if loss is None else loss
        loss_hex = "" if loss is None else loss.hex()
        step = TracedStep(runtime.step - 1, runtime.generation, loss_hex, now_s - self._step_began_s)
        with open(f"{self._stem}.steps", "ab") as file:
            file.write(msgspec.json.encode(step) + b"\n")
        if runtime.step >= self._pace().steps:
            part = Path(f"{self._stem}.part")
            part.write_bytes(msgspec.json.encode(self._final_state()))
            part.replace(f"{self._stem}.final")
        if self._must_wait():
            runtime.send_hello()
            while self._must_wait():
                runtime.mailbox.run_boundary_jobs()
                time.sleep(_POLL_S)
        self._step_began_s = time.perf_counter()
        runtime.boundary_s += self._step_began_s - now_s

    def _pace(self) -> Pace:
        return msgspec.json.decode((self._folder / PACE_FILE).read_bytes(), type=Pace)

    def _must_wait(self) -> bool:
        runtime, pace = self._runtime, self._pace()
        handover_is_armed = runtime.mailbox.stop_at >= 0
        return runtime.step >= (pace.steps if runtime.generation or handover_is_armed else pace.wait_at)

    def _final_state(self) -> FinalState:
        state, parts = self._runtime.state, defaultdict(list)
        for entry in state.inventory():
            name = entry.name.partition("#")[0] if entry.category in ("rng", "other") else entry.category
            parts[name].append(entry)
        for name, loader in state.loaders.items():
            if isinstance(loader, ReplayedLoader):
                position = sorted(
                    item for item in loader.state_dict().items() if item[0] not in _GENERATOR_COPIES
                )
                parts[name] = tree_entries(name, "other", position)
        found = {name: digests(entries)[entries[0].category] for name, entries in parts.items()}
        facts = {
            "device": own.type if (own := device.current()) else "cpu",
            "backend": str(dist.get_backend()),
        }
        settings = {name: os.environ[name] for name in SETTINGS if name in os.environ}
        return FinalState(found, self._runtime.identity.facts() | facts | settings)


def tracer_for(runtime: Runtime) -> Tracer | None:
    """Return a tracer if a rehearsal has started this process."""
    folder = os.environ.get(FOLDER_VARIABLE)
    return Tracer(runtime, Path(folder)) if folder else None
