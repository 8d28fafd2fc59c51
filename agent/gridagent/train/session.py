"""The training session: gridctl's API for a training script. It takes five lines.

    from gridagent.train import Session
    session = Session(model=model, optimizer=optimizer, loader=loader)
    for epoch in session.epochs(10):
        for batch in session.batches(loader):
            with session.attempt(end_step=True):
                ...  # zero_grad, forward, backward, optimizer.step()

The end of a step is a boundary, at which a rank may move to another node. If a peer dies within an attempt,
the job goes on once that rank has a new process (see `gridagent.train.step.attempt`).

At the level `checkpoint`, a session only reports steps, takes checkpoints and resumes from them, on torch's
own process groups. Without an agent, the script trains as it would without a session.
"""

import functools
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist

from gridagent import wire
from gridagent.common.local.environment import hold_s, resumes_by_itself
from gridagent.common.local.names import job_name_error
from gridagent.common.local.surroundings import seal
from gridagent.common.notice import print_notice
from gridagent.common.plural import plural
from gridagent.node.output.capture import label
from gridagent.runner.hook import read_settings
from gridagent.runner.reports import RankReport, keep_reporting
from gridagent.train.checkpoint.resuming import CheckpointRestorer
from gridagent.train.checkpoint.saving import CheckpointSaver
from gridagent.train.checkpoint.slot_rounds import SlotRounds
from gridagent.train.collectives.group import ForwardingGroup
from gridagent.train.collectives.mismatch import MismatchWatch
from gridagent.train.collectives.startup import ProcessPhase
from gridagent.train.common import device, gpu_choice, trace
from gridagent.train.common.costs import GUARD_TIME, CostMeter
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.common.support import NOTICES, untested
from gridagent.train.data.feeds import Feeds
from gridagent.train.data.loops import Loops
from gridagent.train.data.resizing import Resizing
from gridagent.train.engines import state_of
from gridagent.train.errors import SessionError
from gridagent.train.handover import startup_transfer
from gridagent.train.handover.parts import SessionParts
from gridagent.train.handover.requests import Handovers
from gridagent.train.handover.standby import Standbys
from gridagent.train.injected import FILE_GUARD, START_UP, FilePhase, tell_runner
from gridagent.train.loaders.adapters import unwrapped
from gridagent.train.preemption.stopping import Preemptions
from gridagent.train.proof.proving import Proofs
from gridagent.train.quorum.eligibility import refuse
from gridagent.train.rank.context import CONTEXT
from gridagent.train.rank.exit import close_at_exit, note_end, requeue
from gridagent.train.rank.inventory import RankState, digests
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rehearsal.tracer import tracer_for
from gridagent.train.replication.snapshots import RankNeeds, Snapshots
from gridagent.train.reporting.doubts import SaveWarnings
from gridagent.train.reporting.report import ModeWatch, StructureWatch, build_hello, describe
from gridagent.train.reporting.step_reports import StepReporter, as_number
from gridagent.train.slots.overlap import Overlap
from gridagent.train.slots.taking import Slots
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.fsdp import fully_sharded, has_replicas
from gridagent.train.step.mode import ModeChoice, choose_mode
from gridagent.train.step.rebalance import Rebalancer
from gridagent.train.step.shrink import Shares
from gridagent.train.step.skips import Skips
from gridagent.train.step.warm_up import WarmUp
from gridagent.train.supervisors import REPORTER
from gridagent.train.transport.partial import diverged_entry
from gridagent.wire import levels
from gridagent.wire.losses import LossWatch
from gridagent.wire.sizes import SizeLimits

_log = logging.getLogger("gridagent.train")
_DRAIN_S = 5.0
#: How long closing a session waits for running commands, e.g. for a cutover that the close aborts.
_SETTLE_S = 2.0
#: See `Variables.effort`.
_EFFORT_WITH_BUDGET = 0.2
#: While the snapshots rest, the log gets its news after at most so many steps.
_NOTICE_STEPS = 8


class Session:
    """One rank's membership in the job, with the objects that make up the rank's state.

    The script's other variables move with the rank too. Register an object if an exported checkpoint should
    have it, such as a scheduler, a grad scaler, an EMA or a dict.

    Create it on every rank, after `init_process_group` and before the first step, once the script has built
    these objects and loaded its own checkpoint. A process has one at a time.

    Example:
        session = Session(model=model, optimizer=optimizer, loader=loader, scheduler=scheduler)

    Args:
        model: the model, or DeepSpeed's engine, which stands for its model and its optimizer.
        objects: further models, the optimizers, and the data loader as `loader`. Each needs the same name
            on all ranks.

    Raises:
        SessionError: there is no process group, or it is not one of gridagent's, or there is a session.
        StateError: a number or a string is passed.
    """

    is_adapted = False  #: a framework's loop ends the steps, not the script's
    framework = levels.SESSION  #: as in `LevelReport`
    is_watched = False  #: the script does not know of it: see `watcher/`

    def __new__(cls, *args: Any, **objects: Any) -> Any:
        if not CONTEXT.takes_quorum_steps:
            return super().__new__(cls)
        from gridagent.train.quorum.session import QuorumSession

        if cls is not Session:
            refuse(cls.__name__, "use Session in a loop of your own")
        _check_group()
        if CONTEXT.session is not None:
            raise SessionError("this process already has a Session")
        _bind_device(state := state_of({**dict(zip(["model"], args, strict=False)), **objects}))
        return QuorumSession(state)

    def __init__(self, model: Any = None, /, **objects: Any) -> None:
        if not (unsupported_reason := self._unsupported_reason()) and not self.is_adapted:
            _check_group()
        if CONTEXT.session is not None:
            raise SessionError("this process already has a Session")
        # Attributes that docs/train/own-loop.md does not name are for the framework adapters.
        self.state = state_of(objects if model is None else {"model": model, **objects})
        _bind_device(self.state)
        self.runtime = runtime = Runtime(
            CONTEXT, self.state, self.hello, self._enter_generation, self._on_restore
        )
        self.rank = runtime.rank
        self.world_size = runtime.world_size
        self.job = runtime.job
        self.tenant = runtime.tenant
        self._warm_up = WarmUp(CONTEXT, self.state)
        runtime.untested = untested(*(engine.package for engine in self.state.engines if engine.package))
        for engine in self.state.engines:
            engine.is_rehearsing = self._warm_up.is_past_first_step
        self._callbacks: list[Callable[[], None]] = []
        self.starting: Callable[[], None] = lambda: None  #: a framework adapter's hook, called on takeover
        self.restored: Callable[[], None] = lambda: None  #: likewise, once the rank's state is in place
        self.is_closed = False
        self._final_digests: dict[str, str] | None = None
        self._reporting = ErrorBoundary("report to the agent")
        self._watching_signals = ErrorBoundary("watch for a preemption")
        self._batches_taken = 0  #: batches since the last step ended
        self._resizing = self._make_resizing()
        self._resizing.adopt_engines(self.state.engines)
        self._make_parts()
        self._tracer = tracer_for(runtime)
        CONTEXT.registry.begin_session()
        CONTEXT.read_script()
        CONTEXT.session = self  # from here on the link's thread calls into the session
        CONTEXT.is_catching_up = False
        self._connect(unsupported_reason)
        NOTICES.has_own_session = not self.is_adapted
        tell_runner(level=CONTEXT.level if runtime.link else levels.RESTART, framework=self.framework)
        if resumes_by_itself():
            with self._watching_signals:
                self._preemptions.watch()
        close_at_exit()
        START_UP.reaches_training()
        if self.runtime.is_owner:
            if not self.is_watched:  # that may yet be left to its own checkpoints
                START_UP.end()
            runtime.written_files.begin()
        else:
            if runtime.resuming and self.rank == 0:
                print_notice("until its checkpoint is loaded, ignore the steps that the script prints")
            START_UP.hand_over()
            FILE_GUARD.enter(FilePhase.WARM_UP)

    def _make_parts(self) -> None:
        runtime = self.runtime
        self.feeds = Feeds(self.state, runtime.registry)  #: what the script reads through `batches`
        self.loops = Loops()
        self.doubts = SaveWarnings(runtime, self.feeds)
        self._is_starting_up = True
        self.state.own_objects.append(self)
        self.state.after_earlier = self.loops.reassign
        self._meter = CostMeter(runtime.send_hello)
        self._overlap = Overlap(self.state)
        self._slots = Slots(runtime, self._meter, self._overlap)
        self.snapshots = Snapshots(runtime, self._meter, self._slots, self._overlap)
        self.saver = CheckpointSaver(runtime)
        self._slot_rounds = SlotRounds(runtime, self.saver, self._slots, self._meter)
        self.rebalancer = Rebalancer(runtime)
        self.attempts = Attempts(runtime, self.feeds, self.loops, self.snapshots, self._meter.in_step)
        self.standbys = Standbys(runtime, self.feeds, self.attempts, self._slots)
        self.sharing = Shares(runtime, self.attempts.passes.trail)
        self._is_sharded = not has_replicas(self.state, self.world_size)
        self.proofs = Proofs(
            runtime, self.feeds, self.attempts, self.standbys.check_loaders, lambda: CONTEXT.session is None
        )
        self._structure = StructureWatch(runtime, self.proofs)
        self._modes = ModeWatch(runtime, is_replacement=CONTEXT.spare is not None)
        if CONTEXT.last_run:
            self.saver.status, self.saver.taken = CONTEXT.last_run.checkpoints
        self._is_unsaved_run = bool(self.saver.status and self.saver.status.order.schedule.every_steps)
        self._resuming = CheckpointRestorer(
            runtime, self.feeds, self.saver, lambda: CONTEXT.session, is_watched=self.is_watched
        )
        self._preemptions = Preemptions(runtime, self.saver)
        self._losses = LossWatch(self._has_bad_weights, self.feeds.position)
        self._reporter = StepReporter(CONTEXT, runtime, self._resizing, self.saver, self._losses)
        self._skips = Skips(runtime, self.proofs.interrupt)
        self._parts = SessionParts(
            runtime,
            self.feeds,
            self.attempts,
            self.standbys,
            self.snapshots,
            self.saver,
            self.sharing,
            self.proofs,
            self._losses,
            self._meter,
        )
        self.handovers = Handovers(self._parts)

    def _make_resizing(self) -> Resizing:
        resizing = Resizing()
        if self.state.loaders:
            resizing.adopt_loaders(map(unwrapped, self.state.loaders.values()))
        return resizing

    def _unsupported_reason(self) -> str:
        """Return why the script must train without handover even if there is an agent, else ""."""
        return ""

    def _follow_script(self) -> None:
        self.state.follow_script(installed_too=not self.is_adapted)

    def _end_start_up(self) -> None:
        """What a script sets between its `Session` and its loop is not the work of training."""
        if self._is_starting_up and not self.is_adapted:
            self._is_starting_up = False
            self.state.note_start()

    def _live_handlers(self) -> dict[str, Callable[[dict[str, Any]], Any]]:
        """Return the handlers of the commands that need gridagent's process groups."""
        handlers: dict[str, Callable[[dict[str, Any]], Any]] = {
            "shadow": self.standbys.begin,
            "prove": self.proofs.prove,
            "startup": functools.partial(
                startup_transfer.send, self.runtime.agent, CONTEXT.registry.recording, self.rank
            ),
            "replicate": self.snapshots.replicate,
            "convert": lambda args: self.runtime.at_boundary(lambda: self._convert(args), hold_s()),
            **self.handovers.handlers,
        }
        return handlers if CONTEXT.is_live else dict.fromkeys(handlers, _refuse_below_live)

    def _connect(self, unsupported_reason: str) -> None:
        if flaw := job_name_error(self.job):
            unsupported_reason = f"GRIDAGENT_JOB: {flaw}"
        self.runtime.link = None if unsupported_reason else CONTEXT.connect()
        self.runtime.has_agent = CONTEXT.link is not None
        if unsupported_reason:
            _log.warning("%s. Training runs without handover", unsupported_reason)
        elif CONTEXT.level == levels.RESTART:
            _log.warning(
                "at the level restart, a Session takes no checkpoints: training runs without handover"
            )
        elif self.runtime.link is None:
            _log.warning("no gridagent found (GRIDAGENT_SOCKET is not set): training runs without handover")
        else:
            self.runtime.link.handlers |= {
                "describe": lambda _args: wire.plain(
                    self.runtime.at_boundary(self._describe, self._patience_s())
                ),
                "digest": lambda _args: self.runtime.at_boundary(self._digest),
                "portions": self.rebalancer.request_counts,
                "checkpoint": self.saver.configure,
                "seal": lambda args: seal(
                    self.job, args, read_settings(os.environ).wrapper, CONTEXT.identity.seat.program
                ),
                "preempt": self._preemptions.handle,
                "requeue": self.handovers.requeue,
                **self._live_handlers(),
            }
            if resuming := self.resuming:
                self.runtime.link.handlers |= {
                    "load": resuming.load,
                    "load_slots": resuming.load_slots,
                    "probe": resuming.probe,
                    "resume": resuming.resume,
                }
            self.saver.note_start()
            self._follow_script()  # only now: it takes a while, and a command may be on its way
            if CONTEXT.warms_up_for is None:
                self.runtime.send_hello()
            _report_to_launchers(
                self.runtime,
                lambda: self.ranks,
                lambda: self.attempts.enabled and CONTEXT.session is self,
                self._resizing.limits,
            )

    # ----------------------------------------------------------------------- what a script calls

    @property
    def step(self) -> int:
        """The steps done, which is the index of the running step."""
        return self.runtime.step

    @step.setter
    def step(self, step: int) -> None:
        self.runtime.step = step
        self._skips.prepare()

    @property
    def micro(self) -> int:
        """The batch's index within its step, from 0."""
        return self.runtime.micro

    @property
    def generation(self) -> int:
        """The job's generation, which rises with each handover."""
        return self.runtime.generation

    @property
    def first_generation(self) -> int:
        """The generation in which all processes of the job started this run together."""
        return self.runtime.first_generation

    @property
    def is_owner(self) -> bool:
        """Whether this process holds its rank. A spare that is warming up does not."""
        if self.runtime.is_owner:
            return True
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if self.proofs.is_replaying and not caller.startswith("gridagent."):
            self.proofs.replaying.asked_if_owner = True
        return False

    @property
    def takeovers(self) -> int:
        """How often this process has taken a rank over. Iterators made before a takeover are stale."""
        return self.runtime.takeovers

    @property
    def attention(self) -> bool:
        """Whether a request is waiting for the end of the step."""
        return self.runtime.mailbox.has_requests

    @property
    def is_blocked(self) -> bool:
        """Whether the training thread is blocked, at a boundary or in an aborted step."""
        return self.runtime.mailbox.blocked

    @property
    def stores(self) -> list[Any]:
        """The live generation's store, and its server if this process hosts it."""
        return self.runtime.stores

    @property
    def resuming(self) -> CheckpointRestorer | None:
        """The checkpoint loader while this process waits for a checkpoint, else None."""
        return self._resuming if self.runtime.resuming else None

    def on_takeover(self, callback: Callable[[], None]) -> None:
        """Register a function to call when this process has taken its rank over from another.

        A spare must not write the job's files before that. So open logs, writers and trackers there.
        Register it before the first step, on the ranks that need it. It runs in the training thread, and
        never in a process that has started with its rank.

        Args:
            callback: takes no arguments. If it raises, the error is logged and training continues.
        """
        self._callbacks.append(callback)

    def attempt(self, *, end_step: bool = False) -> Attempts:
        """Return a context manager for all the work of one batch.

        Use it on every rank, for every training batch. Call `end_step()` as the last line of the block, in
        the last batch of a step. If a peer dies, the step is aborted: the block is left without an error,
        and `batches` or `steps` yields the step again.

        Example:
            with session.attempt():
                loss = train_on(batch)
                session.end_step(loss=loss)

        Args:
            end_step: end the step at the end of the block; with DeepSpeed, if its engine has updated.

        Raises:
            SessionError: on entering, if another attempt is running.
        """
        if not (self.attempts.used or self.is_adapted):
            self._end_start_up()
            self.doubts.check_own_resume()
        self.attempts.ends_step = self._end_if_updated if end_step else None
        return self.attempts

    def _end_if_updated(self) -> None:
        engines = [engine for engine in self.state.engines if engine.loss is not None]
        if not engines or any(engine.has_stepped for engine in engines):
            for engine in engines:
                engine.has_stepped = False
            self.end_step(engines[0].loss if engines else None)

    def epochs(self, stop: int, *, start: int = 0) -> Iterator[int]:
        """Yield the data's epochs, like `range(start, stop)`.

        Use it on every rank, as the loop around `batches`. A process that takes a rank over continues in
        that rank's epoch.

        Args:
            stop: the first epoch that is not run.
            start: the first epoch that is run, such as the one after the script's own checkpoint.
        """
        self.state.trees.setdefault("session.epochs", self.loops)
        self._end_start_up()
        return self.loops.epochs(start, stop)

    def steps(self, stop: int) -> Iterator[int]:
        """Yield the index of each step, for a loop without epochs.

        Use it on every rank. Only `end_step` advances the index. A process that takes a rank over continues
        at that rank's step. An aborted step is yielded again.

        Example:
            for step in session.steps(10_000):
                with session.attempt(end_step=True):
                    train_on(get_batch(step))

        Args:
            stop: the first step that is not run.
        """
        self._end_start_up()
        return self.loops.steps(lambda: self.runtime.step, stop)

    def batches(self, loader: Any) -> Iterator[Any]:
        """Iterate over `loader`, and continue at the right batch after a takeover.

        Use it on every rank, as the loop around `attempt`. The batches of an aborted step are yielded again.

        Args:
            loader: the loader that was given to the session, or another one, such as an evaluation's.
        """
        self._end_start_up()
        feed = self.attempts.open(loader)
        try:
            while True:
                try:
                    batch = self.attempts.next(feed)
                except StopIteration:
                    return
                if not self.attempts.used:
                    self.runtime.micro = self._batches_taken
                    self._batches_taken += 1
                yield batch
        finally:
            self.attempts.passes.close(feed)

    def accumulation(self, at_full_size: int = 1) -> int:
        """Return how many batches make a step, so that the global batch is the same at every size.

        Call it on every rank, before the first step. A job with `--nnodes MIN:MAX` changes its size only if
        its loop follows this number.

        Args:
            at_full_size: how many batches make a step on MAX nodes.

        Raises:
            SessionError: that is not a positive whole number.
        """
        if not isinstance(at_full_size, int) or at_full_size < 1:
            raise SessionError(f"session.accumulation({at_full_size!r}): a step has one batch or more")
        return self._resizing.accumulation(at_full_size)

    def shares(self, batch: Any, loader_of: Callable[[int], Any]) -> Iterator[Any]:
        """Let a DDP job continue without a dead rank when no spare is left.

        Call it on every rank, within `attempt`. It yields `batch`. Once the job has shrunk, some ranks first
        yield dead ranks' batches. Run forward and backward for each, and the optimizer after the loop.

        Args:
            batch: this rank's own.
            loader_of: given a rank, builds a loader the way that rank built its own.
        """
        self.sharing.loader_of = loader_of
        return self.sharing.batches(batch)

    def portion(self, micro_batches: Sequence[Any]) -> Iterator[tuple[Any, float]]:
        """Yield this rank's share of a step's micro-batches, each with its weight. All ranks pass the same.

        Run forward and `(loss * weight).backward()` for each: the gradient is that of the mean over all,
        however `gridctl degrade shares` has distributed them. Raises `SessionError` without DDP.
        """
        return self.rebalancer.portion(micro_batches)

    @property
    def ranks(self) -> list[int]:
        """The ranks whose batches this process computes: its own, and dead ones once the job has shrunk."""
        return [self.rank, *self.sharing.ranks]

    def weigh(self, samples: int) -> None:
        """Add samples or tokens to this rank's weight in a quorum step. Synchronous ranks weigh the same."""

    def end_step(self, loss: Any = None, grad_norm: Any = None) -> None:
        """Mark the boundary after an optimizer step.

        Call it on every rank, once for each step, after the optimizer and the scheduler. It may block while
        a rank moves. In a process that gives its rank away, it does not return.

        A tensor on a GPU costs a synchronisation. If that matters, pass None in most steps.

        Args:
            loss: a float or a tensor of one element. The console shows it, and a recovery compares it.
            grad_norm: likewise.

        Raises:
            SessionError: the script uses `attempt`, and calls this outside of one, or twice in one.
        """
        if self._skips.is_skipping:
            self._skips.step_ending()
            loss = grad_norm = None
        loss = self._prefetched(loss)
        grad_norm = self._prefetched(grad_norm)
        if self.attempts.used:
            self.attempts.end_step()
            self.sharing.check_step()
        self._check_variables()
        now_s = time.perf_counter()
        step_s = now_s - self.runtime.boundary_s
        self.runtime.boundary_s = now_s
        self.runtime.step += 1
        CONTEXT.registry.recording.phase = ProcessPhase.TRAINING
        self._batches_taken = 0
        if self.attempts.used:
            self.attempts.ended()
        with self.runtime.tracking:
            self.feeds.step_ended(self.runtime.step)
            if self.state.gradients.steps_left:
                self.state.gradients.step_ended(self.state.modules.values())
        if self.runtime.link is not None:
            loss = self._number(loss)
            grad_norm = self._number(grad_norm)
            with self._meter.in_step, self._reporting:
                self._reporter.step_ended(step_s, loss, grad_norm)
            self._protect(loss, step_s)
        if self._tracer is not None:
            self._tracer.step_ended(as_number(loss))
        takeovers = self.runtime.takeovers
        if self.resuming is not None:
            self.resuming.step_ended(as_number(loss))
        elif self._warm_up.is_running:
            self._end_warm_up_step()
        elif self.proofs.replaying.is_in_pass:
            self.proofs.replaying.step_ended(loss)
        elif self.runtime.mailbox.has_requests:
            self._at_boundary()
        if self.runtime.takeovers != takeovers:
            self.loops.resume(self.runtime.step)
        with self._meter.in_step:
            with self._watching_signals:
                self._preemptions.watch()
            self._skips.prepare()
            self.attempts.between_steps()
            self._guard_repeated_save()
            self.attempts.end_step_returns()

    def _guard_repeated_save(self) -> None:
        if self.runtime.is_owner and self.resuming is None:
            self.runtime.saved_files.at_boundary(self.runtime.step)
            self.runtime.written_files.at_boundary()

    def _has_bad_weights(self) -> bool:
        try:
            return bool(diverged_entry(self.state.inventory(loaders=False)))
        except Exception:  # from a registered object's own code
            return False

    def _prefetched(self, value: Any) -> Any:
        if self.runtime.link is not None and type(value) is torch.Tensor and not value.is_cpu:
            with self._reporting:
                return device.prefetched(value.detach())
        return value

    def _number(self, value: Any) -> float | None:
        if value is not None:
            with self._reporting:
                return as_number(value)
        return None

    def _check_variables(self) -> None:
        if self.runtime.link is None:
            return
        variables = self.state.variables
        with self.runtime.tracking:
            if not self.runtime.is_live:  # each save takes a close look, and there are no proofs
                variables.step_ended(looks=False)
                return
            is_budgeted = self.snapshots.is_budgeted  # each snapshot then takes a close look
            variables.effort = _EFFORT_WITH_BUDGET if is_budgeted else 1.0
            began_s = GUARD_TIME.now_s()
            has_looked = variables.step_ended(looks=not is_budgeted)
            self._structure.step_ended(has_looked=has_looked)
            GUARD_TIME.count_since(began_s)

    def _protect(self, loss: float | None, step_s: float) -> None:
        """Pass the state at this boundary on to a slot, a snapshot, a standby and a checkpoint,"""
        if self.runtime.is_owner:
            self._measure_and_take_snapshot()
        if self.standbys.leader is not None:
            with self.standbys.guard:
                self.standbys.step_ended()
        with self.saver.guard:
            self._take_checkpoint(loss, step_s)
        if not self.is_watched:  # that gives up in this case
            with self._reporting:
                self.doubts.name_what_saves_lack()
        with self.proofs.guard:
            self.proofs.step_ended(loss)
        if self.runtime.is_owner:
            self.snapshots.leave_boundary()

    def _take_checkpoint(self, loss: float | None, step_s: float) -> None:
        self.saver.note_step(loss)
        if self._is_unsaved_run:  # a script that skips finished runs could not load an earlier one's
            self._is_unsaved_run = False
            self.saver.save_now(loss, step_s)
        elif not self._preemptions.step_ended(loss, step_s) and self.saver.status is not None:
            self.saver.step_ended(loss, step_s)

    def _measure_and_take_snapshot(self) -> None:
        with self._reporting:
            self._meter.step_ended()
        is_healthy = self._losses.bad_loss is None
        is_resting = self.snapshots.is_resting
        with self.snapshots.guard:
            if not is_resting:
                self.snapshots.step_ended(self._rank_needs(), is_healthy=is_healthy)
            if is_healthy:
                self.snapshots.take_slot()
            if not self.attempts.enabled:
                self._slot_rounds.step_ended(is_healthy=is_healthy)
        if not (is_resting and self.runtime.step % _NOTICE_STEPS and self._modes.choice):
            with self._reporting:
                self._modes.step_ended(self._mode(), speaks_for_job=0 in self.ranks)
                if 0 in self.ranks:
                    self._modes.name_slots(self._slots.working_steps)

    def _rank_needs(self) -> RankNeeds:
        return RankNeeds(
            can_meet=self.attempts.enabled,
            needs_each_step=self.standbys.stays,
            needs_whole=self.sharing.possible,  # a dead rank's stripe would have no process to pass it on
            waits_for_all=self.attempts.is_often_held,
        )

    def _mode(self) -> ModeChoice:
        return choose_mode(
            why_no_waiting=self.attempts.why_not_enabled or self.attempts.loop_blocker,
            why_no_slots=self._slots.why_not if self.snapshots.replication else "its agent keeps none",
            has_snapshots=self.snapshots.are_taken,
        )

    def saved(self, path: str | os.PathLike[str], size_bytes: int | None = None) -> None:
        """Report a checkpoint of the steps done so far to the console and the history. Call it on one rank.

        Call it once the files are complete, and after the `end_step` of the last step that they hold.
        Nothing is read or verified, and the call does not wait. The report is lost if the agent is down.
        gridctl soon takes a snapshot, so that a recovery does not repeat the save.

        Args:
            path: the checkpoint's file or folder.
            size_bytes: its size, if the script knows that.
        """
        self.follow_save()
        if self.runtime.is_owner:
            with self._reporting:
                self.runtime.report_saved(path, size_bytes)
            if not self.is_adapted:
                self.doubts.note_own_save()

    def follow_save(self) -> None:
        """Have a snapshot and a checkpoint follow a save that the script has just made."""
        if self.runtime.is_owner:
            for part in (self.snapshots, self.saver):
                part.own_saves.note(self.runtime.step, time.perf_counter() - self.runtime.boundary_s)

    def close(self) -> dict[str, str]:
        """End the session after the last step and return the digests of the final state, by category.

        Call it on every rank, before `destroy_process_group`. A second call returns the same digests. They
        also go to the agent, as proof of the run's result, and are empty if part of the state cannot be
        digested. A script that has no use for them need not call this.
        """
        self.finish(with_digests=not self.is_adapted)  # a framework's adapter has no use for them
        return self._final_digests or {}

    def finish(self, *, with_digests: bool = False) -> None:
        """End the session. Digests are optional, since they read the whole state."""
        was_closed = self.is_closed
        if not was_closed:
            self._close_parts()
        if with_digests and self._final_digests is None:
            self._final_digests = {}
            with ErrorBoundary("digest of the final state"):
                self._final_digests = digests(self.state.inventory())
        if not was_closed:
            self._leave_job()

    def withdraw(self) -> None:
        """End the session while the script trains on. The runner then speaks for the rank."""
        self._close_parts(has_finished=False)
        self._leave_job(wire.WITHDRAWN)
        keep_reporting(RankReport)

    def _close_parts(self, *, has_finished: bool = True) -> None:
        if self.resuming is not None:
            self.resuming.closing()
        self.handovers.refuse("training has finished")
        closing = ErrorBoundary("clean-up")
        for part in (self._preemptions, self._skips, self.standbys, self.proofs, self.snapshots):
            with closing:
                part.close()
        close_slots = self._slots.leave if self.saver.has_failed() else self._slots.close
        for close in (
            close_slots,
            self._overlap.close,
            self._reporter.close,
            *([self.saver.save_final] if has_finished else []),
            self.saver.close,
        ):
            with closing:
                close()
        self.runtime.saved_files.close()
        self.runtime.written_files.close()
        if self.runtime.link is not None:
            self.runtime.link.wait_for_commands(_SETTLE_S)

    def _leave_job(self, reason: str = "finished") -> None:
        runtime = self.runtime
        if runtime.link is not None and runtime.is_owner and not runtime.leaving:
            with self._reporting:
                note_end(reason)
            farewell = wire.Farewell(
                reason=reason,
                step=runtime.step,
                epoch=runtime.generation,
                digests=self._final_digests or {},
            )
            with self._reporting:
                runtime.link.close(farewell)
        closing = ErrorBoundary("clean-up")
        for close in (self.attempts.stop, self.state.variables.release):
            with closing:
                close()
        CONTEXT.session = None
        self.is_closed = True

    def end_run(self) -> None:
        """After `close`, or in place of it if the run is skipped: let the next run have a session."""
        runtime = self.runtime
        ranks = self.ranks
        if runtime.is_owner:
            status = self.saver.status
            runtime.checkpoints = status and wire.Saving(status.order), self.saver.taken
            if runtime.link is not None:
                runtime.link.handlers.clear()
            CONTEXT.link = None
            CONTEXT.last_run = runtime
        self.attempts.drop_references()
        _report_to_launchers(runtime, lambda: ranks, bool, lambda: None)
        CONTEXT.session = None
        runtime.drop_references()

    # ----------------------------------------------------------------------- the step boundary

    def _at_boundary(self) -> None:
        """Serve the agent's requests and stop at a handover's boundary: the slow path of `end_step`."""
        self.runtime.mailbox.serve(self.runtime.step)
        if self.runtime.mailbox.blocked:
            self.drain()
            self.handovers.reached(self.runtime.step)
            self.runtime.mailbox.run_jobs()
            CONTEXT.registry.open_gate()

    def drain(self) -> None:
        """Close the groups to side threads and wait until no collective is in flight."""
        registry = CONTEXT.registry
        registry.close_gate()
        device.synchronize()  # the host may be a whole step ahead
        deadline_s = time.monotonic() + _DRAIN_S
        while registry.in_flight():
            if time.monotonic() > deadline_s:
                self.handovers.refuse(
                    f"{plural(registry.in_flight(), 'collective')} still in flight at the boundary"
                )
                return
            time.sleep(0.0002)
        device.synchronize_all()

    # ----------------------------------------------------------------------- warm-up and takeover

    def _end_warm_up_step(self) -> None:
        self._warm_up.step_ended(self.feeds)
        if not self._warm_up.is_running:
            # This returns once the process has its rank; otherwise the process exits.
            self.runtime.mailbox.run_jobs()

    def _on_restore(self) -> None:
        self._losses.go_back(self.runtime.step)
        self.runtime.saved_files.go_back(self.runtime.step)
        self._guard_repeated_save()
        FILE_GUARD.follow_renames(self.state.variables.renamed)
        self.doubts.has_loaded = True
        for engine in self.state.engines:
            engine.restored()
        self.restored()

    def _enter_generation(self, generation: int) -> None:
        """Enter the generation that has just started. A spare becomes the owner of its rank."""
        self.runtime.generation = generation
        trace.info("entered generation %s", generation)
        is_after_block = self.attempts.is_aborted and not self.attempts.adapter_repeats_step
        self.runtime.written_files.commit(is_after_block=is_after_block)
        if generation > self.runtime.first_generation:
            _watch_for_mismatches()
        if not self.runtime.is_owner:
            self.runtime.is_owner = True
            self.standbys.follower = None
            self.runtime.send_hello()
            if CONTEXT.spare:
                label(self.job, self.rank, "move")
            print_notice(
                f"this process has taken over rank {self.rank} of {self.job} at step {self.runtime.step}"
            )
            self.starting()
            self.state.checks.after_start_hooks()
            self.doubts.note_load()  # only now: the start hooks make some variables
            self.state.variables.end_takeover()
            FILE_GUARD.release()
            with FILE_GUARD.suspended():
                for callback in self._callbacks:
                    self._run_callback(callback)
        else:
            self.doubts.note_load()
            if not self.attempts.is_aborted:  # otherwise the hello is sent on leaving the aborted step
                self.runtime.send_hello()
        self._skips.prepare()
        self._guard_repeated_save()

    def _run_callback(self, callback: Callable[[], None]) -> None:
        """Run a script's callback. This process owns the rank by now, so an error must not end the job."""
        try:
            callback()
        except Exception:
            _log.exception("a takeover callback of rank %s failed; training continues without it", self.rank)

    # ----------------------------------------------------------------------- reports

    def hello(self) -> wire.Hello:
        """Return the first frame to the agent, also after a reconnect."""
        return build_hello(
            self._parts,
            self._modes.choice,
            portion=self.rebalancer.uneven,
            diverged=self._reporter.diverged,
            is_sharded=self._is_sharded,
        )

    def report(self) -> wire.SessionReport:
        """Return what the pre-flight compares. Runs in the training thread, at a boundary."""
        return describe(
            self._parts,
            self.rebalancer,
            buckets=self._warm_up.buckets(),
            step_times_s=self._reporter.step_times_s,
        )

    def _patience_s(self) -> float:
        return 60.0 + 2 * max(self._reporter.step_times_s.copy(), default=0.0)

    def _describe(self) -> wire.SessionReport:
        if self.runtime.is_owner and not self.attempts.is_aborted:
            self.feeds.request_probes(self.runtime.step)
        return self.report()

    def _convert(self, args: dict[str, Any]) -> dict[str, Any]:
        from gridagent.train.checkpoint.from_snapshot import write_shard

        # An evaluation leaves FSDP2's parameters gathered, and those do not show their sharding.
        if self.attempts.blocked_between and list(fully_sharded(self.state)):
            raise SessionError("the rank is blocked between two steps")
        wanted = msgspec.convert(args, wire.Snapshot)
        shard = self.saver.earlier_shard(wanted.rank, wanted.step)
        write_shard(self.runtime, shard, *self.snapshots.load(wanted))
        return {}

    def _digest(self) -> dict[str, Any]:
        return {
            "step": self.runtime.step,
            "epoch": self.runtime.generation,
            "digests": digests(self.state.inventory()),
        }


def _report_to_launchers(
    runtime: Runtime,
    ranks: Callable[[], list[int]],
    recoverable: Callable[[], bool],
    size_limits: Callable[[], SizeLimits | None],
) -> None:
    def pod_report() -> RankReport:
        has_rank = (runtime.is_owner or CONTEXT.spare is None) and not runtime.frozen
        held = [runtime.rank, *runtime.absent] if has_rank else []
        # A launcher ends a rank that is behind its peers.
        generation = max(runtime.generation, runtime.admitted_generation)
        about = (held, generation, recoverable(), CONTEXT.identity.session_id, runtime.aborted)
        program = CONTEXT.identity.seat.program
        return RankReport(*about, leaving=runtime.leaving, program=program, size_limits=size_limits())

    REPORTER.start(runtime, ranks, recoverable)
    keep_reporting(pod_report)


@functools.cache
def _watch_for_mismatches() -> None:
    """Start the process's one watch."""

    def position() -> tuple[int, int, bool]:
        if (session := CONTEXT.session) is None:
            raise LookupError("training has ended")
        return session.generation, session.step, session.snapshots.is_meeting

    def found(text: str) -> None:
        if (session := CONTEXT.session) is not None:
            requeue(session.runtime, text)

    MismatchWatch(CONTEXT.registry, position, found)


def _refuse_below_live(_args: dict[str, Any]) -> None:
    raise SessionError(f"the job runs at the level {CONTEXT.level}, without spares, snapshots or proofs")


def _check_group() -> None:
    if not dist.is_initialized():
        raise SessionError("call torch.distributed.init_process_group() before creating a Session")
    if CONTEXT.needs_forwarding_groups and not isinstance(dist.group.WORLD, ForwardingGroup):
        raise SessionError("import gridagent.train before init_process_group(), and use gloo or nccl")


def _bind_device(state: RankState) -> None:
    """Make the model's device the rank's. Raises `SessionError` on a spare that was parked on another."""
    own = next(iter(gpu_choice.devices_of(state.modules.values())), device.current())
    gpu = next((gpu for gpu in gpu_choice.visible_gpus() if gpu.index == own.index), None) if own else None
    if gpu and (parked := CONTEXT.identity.seat.gpu) and CONTEXT.spare and gpu.uuid != parked.uuid:
        raise SessionError(
            f"the script put its model on {own}, but this spare has GPU {parked.index}: choose the device by"
            " LOCAL_RANK, or park the spare with only its own GPU in CUDA_VISIBLE_DEVICES"
        )
    device.bind(own if gpu else None)
    CONTEXT.identity.use_gpu(gpu)
    if gpu and (socket := CONTEXT.agent_socket):
        gpu_choice.claim(gpu, Path(socket).parent)
