"""Follow a scheduler's notice, and the command `preempt`.

A rank that gets a signal trains on. Once all ranks have one, or the controller's order to stop, they write a
checkpoint and the signal takes its course. A rank that stays alone with it can be moved meanwhile.
If they are slow to reach a common boundary, `slot_checkpoint.py` saves an earlier step.
"""

import atexit
import functools
import os
import signal
import threading
import time
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.local.environment import hold_s, resumes_by_itself
from gridagent.common.notice import print_notice
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.runner.options import read_options
from gridagent.train.checkpoint.saving import CheckpointSaver
from gridagent.train.injected import HeldSignals, flush_files
from gridagent.train.preemption.boundary import CommonCheckpoint
from gridagent.train.preemption.slot_checkpoint import Boundary, SlotCheckpoint
from gridagent.train.rank.exit import note_end, requeue
from gridagent.train.rank.runtime import Runtime
from gridagent.wire import plain
from gridagent.wire.preemption import Preempt, Preemption

#: How long a rank holds a signal that the others lack, unless the controller has a use for it.
PATIENCE_S = 10.0
_POLL_S = 0.05


class Preemptions:
    """Stops a session's rank on a preemption. Create it before any other part sets a signal's handler."""

    def __init__(self, runtime: Runtime, saver: CheckpointSaver) -> None:
        self._runtime, self._saver = runtime, saver
        self._signals = _signals_of_process()
        self._signals.report_to(self._on_signal)
        self._lock = threading.Lock()
        self._open: tuple[CommonCheckpoint, ...] = ()  #: replaced as a whole, for the training thread
        self._stop: CommonCheckpoint | None = None
        self._from_slots: SlotCheckpoint | None = None
        self._step_s = 0.0
        self._left = (0, saver.begun_at)  #: the first fields of `Boundary`
        self._number = 0  #: the signal to pass on; 0: none has arrived
        self._is_ordered = self._is_closed = False
        self._patient_until_s = 0.0
        self._verdict, self._is_saved = "", False
        self._judged = threading.Event()
        self._pid = os.getpid()
        self._resumes_by_itself = resumes_by_itself()
        atexit.register(self._exit_if_leaving)

    def watch(self) -> None:
        """Hold the signals for as long as that may be of use. Call it at each boundary."""
        runtime = self._runtime
        if runtime.link is None:
            return
        self._left = (runtime.step, self._saver.begun_at)
        resumes = self._resumes_by_itself and (runtime.is_owner or runtime.resuming)
        if resumes or (runtime.is_owner and (runtime.identity.seat.home or self._takes_checkpoints())):
            self._signals.hold()
        else:
            self._signals.let_through()

    def step_ended(self, loss: float | None, step_s: float) -> bool:
        """Take the checkpoint that is due here, and return whether there is one.

        To stop, it may not return.
        """
        self._step_s = step_s
        if not self._open:
            return False
        reached = [one for one in self._open if one.step_ended(loss, step_s)]
        for one in reached:
            one.may_go_on.wait()
        if self._stop in reached:
            self._judged.wait()
            self._leave()
        return bool(reached)

    def close(self) -> None:
        """Training has ended, so a signal that is held back now waits only for the script's last lines."""
        self._is_closed = True
        self._signals.let_through()
        if (from_slots := self._from_slots) and self._saver.has_failed():  # perhaps over a peer's death
            from_slots.finish(has_failed=True)
        elif from_slots:
            from_slots.cancel()

    def handle(self, args: dict[str, Any]) -> Any:
        """Handle the command `preempt`. Raises `CheckpointError`."""
        order = msgspec.convert(args, Preempt)
        if order.action == "save":
            return plain(self._save(order))
        if order.action == "stop":
            self._begin(order.why, 0)
        elif order.action == "warn":
            print_notice(f"warning: {order.why}")
        else:
            self._patient_until_s = time.monotonic() + order.wait_s
        return {}

    def _takes_checkpoints(self) -> bool:
        status = self._saver.status
        return status is not None and bool(status.order.schedule.every_steps or resumes_by_itself())

    def _add(self, name: str) -> CommonCheckpoint:
        checkpoint = CommonCheckpoint(self._runtime, self._saver, name)
        with self._lock:
            self._open = (*self._open, checkpoint)
        return checkpoint

    def _remove(self, checkpoint: CommonCheckpoint) -> None:
        with self._lock:
            self._open = tuple(one for one in self._open if one is not checkpoint)

    def _save(self, order: Preempt) -> Any:
        if self._saver.status is None or not self._runtime.is_owner:
            raise CheckpointError("this process has no checkpoint settings: run `gridctl checkpoint now`")
        checkpoint, began_s = self._add(f"save-{order.name}"), time.monotonic()
        pause_s = 0.0
        if order.pause_s:
            checkpoint.may_go_on.clear()
        try:
            if checkpoint.all_ready(0, lambda: time.monotonic() < began_s + PATIENCE_S) is None:
                raise CheckpointError("not all ranks are training, or not all have got the request")
            saved = checkpoint.write(
                lambda: not self._is_closed and time.monotonic() < began_s + order.wait_s
            )
            pause_s = order.pause_s
            return saved
        finally:
            self._remove(checkpoint)
            release = threading.Timer(pause_s, checkpoint.may_go_on.set)
            release.daemon = True
            release.start()

    # ------------------------------------------------------------------------------------------ stopping

    def _on_signal(self, number: int) -> None:
        self._begin(f"it has received {signal.Signals(number).name}", number)

    def _begin(self, why: str, number: int) -> None:
        runtime = self._runtime
        with self._lock:
            if number:
                self._number = self._number or number
            else:
                self._is_ordered = True
            before = runtime.preemption
            if before and (number or before.stopping):  # a signal comes more than once
                return
            runtime.preemption = replace(before or Preemption(why, time.time()), stopping=not number)
            self._patient_until_s = max(self._patient_until_s, time.monotonic() + PATIENCE_S)
        if before is None:
            note_end("stop", "" if number else f"stopped: {why}", -number if number else None)
            self._judged.clear()
            self._watch_slots()
            threading.Thread(target=self._run, name="gridagent-preemption", daemon=True).start()
        runtime.send_hello()

    def _watch_slots(self) -> None:
        if self._is_closed:
            return
        self._runtime.send_hello()  # the agent gives slots only to a rank with a notice
        self._from_slots = SlotCheckpoint(
            self._runtime,
            self._saver,
            lambda: Boundary(*self._left, self._step_s),
            lambda: not self._takes_checkpoints() or bool((stop := self._stop) and stop.is_reached_by_all),
        )
        self._from_slots.start()

    def _run(self) -> None:
        is_at_boundary = False
        try:
            while not (self._is_closed or self._runtime.aborted) and self._is_patient():
                if self._runtime.is_owner and not self._runtime.frozen and self._try_to_stop():
                    is_at_boundary = bool(self._stop and self._stop.is_reached)
                    break
                time.sleep(_POLL_S)
            while self._is_closed and self._is_patient():
                time.sleep(_POLL_S)
        finally:
            self._judged.set()
            if not is_at_boundary:
                self._leave()

    def _is_patient(self) -> bool:
        return time.monotonic() < self._patient_until_s and not self._runtime.resuming

    def _try_to_stop(self) -> bool:
        """Return False if it is worth trying again."""
        runtime = self._runtime
        self._stop = checkpoint = self._add("stop")
        try:
            number = checkpoint.all_ready(self._number, lambda: self._is_patient() and not self._is_closed)
            if number is None:
                return checkpoint.is_hopeless
            # A handler may use collectives, so every rank runs the same one.
            self._number, self._is_ordered = number, self._is_ordered or not number
            runtime.preemption = replace(runtime.preemption or Preemption("", time.time()), stopping=True)
            runtime.send_hello()
            while self._saver.is_order_coming() and not (self._is_closed or runtime.aborted):
                time.sleep(_POLL_S)
            if self._takes_checkpoints():
                until_s = time.monotonic() + hold_s()
                checkpoint.watch_others(lambda: checkpoint in self._open)
                saved = checkpoint.write(lambda: not self._is_closed and time.monotonic() < until_s)
                self._is_saved, self._verdict = True, f"checkpoint {saved.checkpoint} is written"
                if saved.trouble:
                    self._verdict += f", but {saved.trouble}"
            elif resumes_by_itself():
                self._verdict = "no checkpoint is written, since the controller has not set them up yet"
                # Lightning's handler has a collective, and would block if a peer were in another one.
                until_s = time.monotonic() + PATIENCE_S
                checkpoint.reach(lambda: not self._is_closed and time.monotonic() < until_s, saves=False)
        except CheckpointError as error:
            if self._takes_checkpoints():
                self._verdict = f"no checkpoint could be written at a common step: {error}"
            if checkpoint.is_outdated or runtime.frozen:
                self._patient_until_s = time.monotonic() + PATIENCE_S
                return False
        finally:
            self._remove(checkpoint)
        return True

    def _leave(self) -> None:
        """End the process, or hand it to the script's handler. Runs in either thread."""
        runtime, number = self._runtime, self._number or signal.SIGTERM
        if runtime.preemption is None:
            return
        if (from_slots := self._from_slots) and self._is_saved:
            from_slots.cancel()
        elif from_slots:
            from_slots.finish()
        why = "; ".join(filter(None, (runtime.preemption.why, self._verdict)))
        is_common, is_handled = runtime.preemption.stopping, self._signals.is_handled(number)
        is_stuck = runtime.aborted or runtime.resuming  # no handler would run in time
        is_ours = not is_handled and (self._is_saved or self._is_ordered)
        if (is_common and is_ours) or (resumes_by_itself() and (is_common or runtime.resuming)):
            runtime.leaving = why
        if runtime.leaving and (is_stuck or not is_handled):
            self._exit_if_leaving()
        if self._verdict:
            print_notice(f"rank {runtime.rank}, step {runtime.step}: {why}")
        if runtime.leaving:  # a further step would be repeated
            for optimizer in runtime.state.optimizers.values():
                optimizer.register_step_pre_hook(lambda *_: self._exit_if_leaving())
            threading.Thread(target=self._exit_once_stalled, name="gridagent-leaving", daemon=True).start()
        else:
            with self._lock:
                runtime.preemption, self._number, self._is_ordered = None, 0, False
                self._verdict, self._is_saved, self._stop = "", False, None
            runtime.send_hello()
        self._signals.pass_on(number)

    def _exit_once_stalled(self) -> None:
        """A peer may exit before this rank does, and nobody will replace it."""
        while not self._runtime.aborted:
            time.sleep(_POLL_S)
        self._exit_if_leaving()

    def _exit_if_leaving(self) -> None:
        if self._runtime.leaving and os.getpid() == self._pid:
            flush_files()  # no later run repeats the steps whose lines are still in their buffers
            requeue(self._runtime, self._runtime.leaving)


@functools.cache
def _signals_of_process() -> HeldSignals:
    return HeldSignals(_held_despite_handler())


def _held_despite_handler() -> set[int]:
    """A script's handler of USR1 may do anything, so it runs at once unless Slurm's --signal is meant."""
    numbers: set[int] = {signal.SIGTERM}
    if resumes_by_itself() and "SLURM_JOB_ID" in os.environ:
        options = read_options(os.environ)
        numbers |= {signal.SIGUSR1, signal.SIGUSR2} - {options and options.checkpoint_signal}
    return numbers
