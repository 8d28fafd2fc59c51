"""What a session tells its agent after each step."""

import time
from collections import deque
from typing import Any

import torch

from gridagent import wire
from gridagent.train.checkpoint.saving import CheckpointSaver
from gridagent.train.common import device
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.data.resizing import Resizing
from gridagent.train.rank.process import Context
from gridagent.train.rank.runtime import Runtime
from gridagent.train.reporting.divergence import WeightWatch, nan_parameter
from gridagent.train.step.process_age import process_age_s
from gridagent.wire.losses import LossWatch

#: Every spare warms up for at least so many steps.
_LAYOUT_STEPS = 2


class StepReporter:
    """Reports each step's time and loss, and notes what is known only after the first steps."""

    def __init__(
        self,
        context: Context,
        runtime: Runtime,
        resizing: Resizing,
        saver: CheckpointSaver,
        losses: LossWatch,
    ) -> None:
        self._runtime = runtime
        self._resizing = resizing
        self._saver = saver
        self._losses = losses
        self.step_times_s: deque[float] = deque(maxlen=64)
        #: The next report is the job's first, and so says how long the start took.
        self._starting_up = context.spare is None and not context.registry.recording.run
        self._has_announced_size = runtime.rank != 0 or context.warms_up_for is not None
        # One for each, since a job whose steps are not reported looks hung.
        self._step_guard = ErrorBoundary("report of the steps")
        self._loss_guard = ErrorBoundary("watch of the loss")
        self._weight_guard = ErrorBoundary("watch of the weights")
        self._weights = WeightWatch(lambda: nan_parameter(runtime.state))

    def step_ended(self, step_s: float, loss: float | None, grad_norm: float | None) -> None:
        """Note a step that has been counted, and report it if this process holds its rank."""
        runtime = self._runtime
        self.step_times_s.append(step_s)
        if len(self.step_times_s) <= _LAYOUT_STEPS or not self._has_announced_size:
            with runtime.tracking:
                self._note_first_steps(step_s)
        if not runtime.is_owner:
            return
        with self._step_guard:
            entry = self._entry(step_s, loss, grad_norm)
            runtime.agent.step(runtime.job, runtime.rank, runtime.generation, entry)
        with self._weight_guard:
            if self._weights.step_ended(runtime.step - 1, loss):
                runtime.send_hello()
        if loss is None:
            return
        with self._loss_guard:
            before = self._losses.bad_loss
            self._losses.take(runtime.step - 1, loss, time.time())
            if self._losses.bad_loss != before:
                runtime.send_hello()

    def close(self) -> None:
        """Have the agent keep the rank's last status, with the verdict on its final weights."""
        runtime = self._runtime
        if runtime.link is not None and runtime.is_owner and self.step_times_s:
            self._weights.look()
            runtime.send_hello()

    @property
    def diverged(self) -> str:
        """As in `Protection`."""
        return self._weights.diverged

    def _note_first_steps(self, step_s: float) -> None:
        runtime = self._runtime
        startup = runtime.startup
        startup.took_s = startup.took_s or max(step_s, process_age_s() - startup.parked_s)
        if len(self.step_times_s) == 1:  # by now the optimizer has its state, and the loop its accumulation
            self._resizing.adopt_state(runtime.state)
        if len(self.step_times_s) == _LAYOUT_STEPS:
            runtime.state.note_layout()
        if runtime.is_owner and not self._has_announced_size:
            self._has_announced_size = True
            self._resizing.announce()

    def _entry(self, step_s: float, loss: float | None, grad_norm: float | None) -> wire.StepEntry:
        startup_s = max(step_s, process_age_s()) if self._starting_up else None
        self._starting_up = False
        return wire.StepEntry(
            self._runtime.step - 1, time.time(), step_s, loss, grad_norm, self._saver.total_stall_s, startup_s
        )


def as_number(value: Any) -> float | None:
    """Return a loss or a norm as a float. For a tensor on a GPU, this waits for its value."""
    if value is None or type(value) is float:
        return value
    return float(device.on_host(value).item() if isinstance(value, torch.Tensor) else value)
