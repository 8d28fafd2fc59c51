"""Save a session's checkpoints in the background, one at a time. A late or failed one is reported."""

import contextlib
import functools
import importlib
import logging
import math
import os
import select
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.agent_link import LIVENESS_SOCKETS
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.train.checkpoint.finite import DivergedError, FiniteCheck
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.common.job_store import StoreTimeout, ask_store
from gridagent.train.injected import SAVE_EVERY, SAVES_FOLDER, say_size
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.rank.own_saves import OwnSaves
from gridagent.train.rank.provenance import provenance
from gridagent.train.rank.runtime import Runtime
from gridagent.train.state.shares import SHARES
from gridagent.train.step.fsdp import fully_sharded
from gridagent.train.step.shrink import share_entries
from gridagent.train.transport import partial
from gridagent.wire import Schedule
from gridagent.wire.checkpoint import CHECKPOINT_FORMAT

if TYPE_CHECKING:
    from gridagent.train.checkpoint.frozen import FrozenWeights
    from gridagent.train.checkpoint.shards import Layout
    from gridagent.train.checkpoint.staging import Stager, StagingBuffer
    from gridagent.train.checkpoint.writer import CheckpointWriter

_log = logging.getLogger("gridagent.train")
#: Training waits this long for the previous checkpoint, once for each; peers wait in a collective meanwhile.
WAIT_TIMEOUT_S = 20.0
#: The wait for a last checkpoint: this many seconds, plus one per this many bytes (ranks share a disk).
_LAST_S, _LAST_BYTES_PER_S = 600.0, 50e6
#: The first checkpoint also waits for its staging memory, a second per this many bytes.
_RESERVE_BYTES_PER_S = 500e6
_PARENTS_MAX, _CAVEATS_MAX = 64, 8
#: In place of a checkpoint's number: it is out of turn, goes to every tier, and waits for its copies.
_URGENT = -1
_SHRUNK = (
    "the job had shrunk: an absent rank has its own loader position and RNG, and all else from its adopter"
)
#: A launched job's controller has ordered checkpoints so long after the first step, if it ever does.
_ORDER_S, _ORDER_POLL_S = 15.0, 0.02


class Outline(NamedTuple):
    """What a shard needs to know of the live state, as of the last checkpoint. Any thread may read it."""

    layout: "Layout"
    caveats: list[str]


def _can_start_threads() -> bool:
    """Each command of the agent needs one, and Python 3.12 starts none while it ends."""
    try:
        threading.Thread(daemon=True).start()
    except RuntimeError:
        return False
    return True


class CheckpointSaver:
    """Takes the checkpoints of one rank. `status` is None until checkpointing is requested.

    An adopter also saves a shard for each `absent` rank, so the checkpoint restores the job at full size.
    """

    def __init__(self, runtime: Runtime, absent: int | None = None) -> None:
        self._rank = runtime.rank if absent is None else absent
        self._adopted: dict[int, CheckpointSaver] = {}  #: replaced as a whole, since other threads read it
        self.status: wire.Saving | None = None
        self.taken: list[tuple[int, str]] = []  #: step and name of the checkpoints in this state's history
        self.begun_at = (-1, -1)  #: generation and step of the last that it has begun to write
        self.outline: Outline | None = None  #: None until the first step under a schedule
        self.models = b""  #: on rank 0: the last `Manifest.models`
        self.own_saves = OwnSaves()
        self._runtime, self._clock, self._lock = runtime, CheckpointTimer(runtime.rank), threading.Lock()
        self._connection: RpcConnection | None = None
        self._buffer: StagingBuffer | None = None
        self._staged, self._free = threading.Event(), threading.Event()
        self._staged.set()
        self._free.set()
        self._prepared = self._waited = False
        self._overlap = True
        self._reserved_by_s = 0.0
        self._stall_s = 0.0
        self._urgent_at = (-1, -1)  #: generation and step
        self._urgent: Future[tuple[str, str]] = Future()
        self.finite = FiniteCheck()
        self._frozen: FrozenWeights | None = None
        self._recording = ErrorBoundary("record of the model's configuration")
        self._last_loss: float | None = None
        self._earlier_error_id = id(sys.exc_info()[1])  #: a script may train within an `except` block
        self._first_step_s: float | None = None
        self._is_server_older = False
        self._is_given_up = False  #: the last checkpoint has not ended in time
        self._stores_frozen = False  #: the running checkpoint has frozen weights to read, which takes long
        self._is_retry_wanted = False
        self.total_stall_s = 0.0  #: what all checkpoints have cost the training thread
        #: An error is reported as a missed checkpoint, and the next one is tried all the same.
        self.guard = ErrorBoundary("checkpoint", lambda text: self._missed(runtime.step, text), logs=False)

    @property
    def report(self) -> wire.Saving | None:
        """`status`, with the trouble of the adopted ranks' shards."""
        if (own := self.status) is None:
            return None
        every = [own, *filter(None, (saver.status for saver in self._adopted.values()))]
        trouble = next(filter(None, (status.trouble for status in every)), "")
        diverged = next(filter(None, (status.diverged for status in every)), "")
        missed = max(status.missed for status in every)
        return replace(own, missed=missed, trouble=trouble, diverged=diverged)

    def note_start(self) -> None:
        """Note the NaNs and infinities that the script has built its model with."""
        with ErrorBoundary("look at the first weights", logs=False):  # a checkpoint meets the same error
            self.finite.allow(self._runtime.state, nan_too=not self._runtime.registry.recording.run)

    def note_step(self, loss: float | None) -> None:
        """After the first step, note the infinities of callbacks and of the optimizer's new state."""
        self._last_loss = loss if self._runtime.is_owner else None
        if self._first_step_s is None:
            self._first_step_s = time.monotonic()
            with ErrorBoundary("look at the first weights", logs=False):
                self.finite.allow(self._runtime.state, nan_too=False)

    def configure(self, args: dict[str, Any]) -> Any:
        """Handle the command `checkpoint`."""
        request = msgspec.convert(args, wire.Checkpointing)
        importlib.import_module("gridagent.train.checkpoint.writer")
        with self._lock:
            self.status = replace(self.status, order=request) if self.status else wire.Saving(request)
        if not request.schedule.every_steps and self._free.wait(WAIT_TIMEOUT_S):
            self._release()
        self._runtime.send_hello()
        return {}

    def step_ended(self, loss: float | None, step_s: float) -> None:
        """Start a checkpoint if one is due after this step. Runs in the training thread."""
        status, runtime = self.status, self._runtime
        if status is None or not status.order.schedule.every_steps:
            return
        if self._prepared and not self._clock.looks(status.order.schedule, runtime.step):
            return
        is_wanted = self._free.is_set() and (
            self._is_retry_wanted or self.own_saves.is_due(status.stall_s, time.monotonic())
        )
        due = functools.partial(self._clock.due, status.order.schedule, runtime.step, is_wanted=is_wanted)
        self._save(status.order, loss, step_s, due)

    def save_now(self, loss: float | None, step_s: float) -> None:
        """Start a checkpoint for every tier of the schedule, unless this step has one. Likewise."""
        if self.status is not None and self._urgent_at != (
            now := (self._runtime.generation, self._runtime.step)
        ):
            self._urgent_at, self._urgent, self._waited = now, Future(), False
            self._save(self.status.order, loss, step_s, lambda: _URGENT)

    def save_final(self) -> None:
        """Store what training has ended with, for an export. Call it in the training thread, before `close`.

        No job continues from that: the script has run on since the last boundary, and a restart would repeat
        its last lines on their own result.
        """
        runtime = self._runtime
        if runtime.link is None or not runtime.is_owner or self._first_step_s is None:
            return
        # After a notice, the time that is left belongs to the script's own save.
        if runtime.leaving or runtime.preemption or runtime.aborted or runtime.frozen:
            return
        if self.has_failed():
            return
        with self.guard:
            if self._expects_order():
                self._reshard()
                self._wait_for_order()
            if not (self.status and self.status.order.schedule.every_steps and self._has_present_format()):
                return
            self._wait_for_last()
            self._reshard()
            shard = replace(self._shard(self.status.order, self._last_loss, 0.0), is_final=True)
            self._write_final(shard)
            for rank, saver in self._adopt(shard.order).items():
                saver._wait_for_last()
                saver._wait()
                saver._write_final(replace(shard, rank=rank, loss=""))

    def has_failed(self) -> bool:
        """Return whether the script closes its session because of an error, as in a `finally` block."""
        error = sys.exc_info()[1]
        if error is None or id(error) == self._earlier_error_id:
            return False
        return not isinstance(error, SystemExit) or bool(error.code)

    def _reshard(self) -> None:
        """An evaluation leaves FSDP2's parameters gathered, perhaps in a lower precision."""
        for module in fully_sharded(self._runtime.state):
            module.reshard()

    def _expects_order(self) -> bool:
        """Return whether this may be a launched job that has ended before its checkpoints were set up."""
        is_wanted = SAVES_FOLDER in os.environ and os.environ.get(SAVE_EVERY) != "off"
        is_first_run = not self._runtime.registry.recording.run
        return is_wanted and is_first_run and self.status is None and _can_start_threads()

    def is_order_coming(self) -> bool:
        """Return whether the job has only just begun to train, so that its checkpoints are being set up."""
        is_early = self._first_step_s is not None and time.monotonic() < self._first_step_s + _ORDER_S
        return is_early and self._expects_order()

    def _wait_for_order(self) -> None:
        runtime = self._runtime
        runtime.send_hello()
        while runtime.preemption is None and self.is_order_coming():
            runtime.mailbox.run_boundary_jobs()
            time.sleep(_ORDER_POLL_S)

    def _write_final(self, shard: wire.Shard) -> None:
        writer = self._writer(self._stager(is_final=True), shard, _URGENT)
        try:
            writer.write_now()
        except DivergedError as error:
            self._update_status(diverged=error.name)
            raise
        self._update_status(trouble="; ".join(writer.tier_errors), diverged="")

    def wait_until_stored(self) -> tuple[str, str]:
        """Wait for all copies of `save_now`. Return its name, or "" if it is not on disk, and any trouble."""
        try:
            found = [s._urgent.result(self._last_s()) for s in (self, *self._adopted.values())]
        except TimeoutError:
            return "", "writing it takes too long"
        return min(name for name, _ in found), "; ".join(trouble for _, trouble in found if trouble)

    def earlier_shard(self, rank: int, step: int) -> wire.Shard:
        """Describe any rank's shard of a step that has no checkpoint yet. Raises `CheckpointError`."""
        if self.status is None:
            raise CheckpointError("the job takes no checkpoints")
        own = self._shard(self.status.order, None, 0.0)
        if self.status.step == step:  # a second shard would spoil that checkpoint
            raise CheckpointError(f"step {step} has a checkpoint already")
        self.begun_at = (own.epoch, step)
        return replace(own, rank=rank, step=step, parent=self._parent_of(step))

    def _save(
        self, order: wire.Checkpointing, loss: float | None, step_s: float, due: Callable[[], int | None]
    ) -> None:
        began_s = time.perf_counter()
        with self.guard:
            if not self._prepared:
                self._prepare()
            if (number := due()) is not None and self._is_ready_for(number):
                self._is_retry_wanted = False
                self.own_saves.note_caught_up(time.monotonic())
                self._take(shard := self._shard(order, loss, step_s), number)
                self._take_adopted(shard, number)
        self.total_stall_s += time.perf_counter() - began_s

    def _is_ready_for(self, number: int) -> bool:
        """The schedule does not count on frozen weights: while they are stored, only an urgent one waits."""
        if self._stores_frozen and number == _URGENT:
            self._free.wait(self._last_s())
        return number == _URGENT or not self._stores_frozen

    def wait_for_staging(self) -> None:
        """Wait until staging has finished, so that the optimizers' state may be written."""
        for saver in (self, *self._adopted.values()):
            if saver._staged.is_set():
                continue
            began_s = time.perf_counter()
            saver._staged.wait()
            waited_s = time.perf_counter() - began_s
            self._stall_s += waited_s
            self.total_stall_s += waited_s

    def close(self) -> None:
        """Wait until the last checkpoint is on disk."""
        self._wait_for_last()
        self._release()

    def _wait_for_last(self) -> None:
        if not (self._is_given_up or self._free.wait(WAIT_TIMEOUT_S)):
            _log.warning("rank %d is waiting for its last checkpoint to be written", self._runtime.rank)
            self._is_given_up = not self._free.wait(self._last_s())

    def _last_s(self) -> float:
        size_bytes = self.status.size_bytes + self.status.frozen_bytes if self.status else 0
        return _LAST_S + size_bytes / _LAST_BYTES_PER_S

    def _has_present_format(self) -> bool:
        is_read = self.status is not None and self.status.order.format >= CHECKPOINT_FORMAT
        return is_read and not self._is_server_older

    def _release(self) -> None:
        for saver in self._adopted.values():
            saver.close()
        self._buffer = None
        if self._connection:
            self._connection.close()

    def _prepare(self) -> None:
        """Reserve staging memory before the first checkpoint: fresh memory is several times slower."""
        self._prepared = True
        for optimizer in self._runtime.state.optimizers.values():
            optimizer.register_step_pre_hook(self.guard.around(self.wait_for_staging))

        def reserve(size_bytes: int) -> None:
            try:
                with contextlib.suppress(OSError):  # each checkpoint tries again, and reports it
                    self._buffer_for(size_bytes)
            finally:
                self._reserved_by_s = 0.0
                self._free.set()

        stager = self._stager()
        size_bytes = stager.size_bytes
        self._update_status(size_bytes=size_bytes, frozen_bytes=stager.frozen.size_bytes)
        if self._rank == 0 and self.status and not self._runtime.generation:
            self._say_size(self.status.order.schedule.keep)
        self._reserved_by_s = time.monotonic() + size_bytes / _RESERVE_BYTES_PER_S
        thread = threading.Thread(target=reserve, args=(size_bytes,), daemon=True)
        self._free.clear()
        thread.start()

    def count_bytes(self, entries: list[StateEntry]) -> tuple[int, int]:
        """Return `SessionReport.checkpoint_bytes` of the rank's entries."""
        from gridagent.train.checkpoint.shards import counted_bytes

        return counted_bytes(self._runtime.state, entries, self._rank, self._runtime.world_size)

    def _say_size(self, kept: int) -> None:
        each_bytes, frozen_bytes = self.count_bytes(partial.live_inventory(self._runtime.state))
        say_size(each_bytes * self._runtime.world_size, kept, frozen_bytes * self._runtime.world_size)

    def _stager(self, *, is_final: bool = False) -> "Stager":
        from gridagent.train.checkpoint.frozen import FrozenWeights
        from gridagent.train.checkpoint.shards import Layout, Placement
        from gridagent.train.checkpoint.staging import Stager

        runtime, state, rank = self._runtime, self._runtime.state, self._rank
        entries = state.inventory(loaders=False) if is_final else self._boundary_entries()
        self._frozen = (self._frozen or FrozenWeights()) if self._has_present_format() else None
        layout = Layout(state, runtime.world_size)
        if not is_final:
            self.outline = Outline(layout, state.caveats())
        return Stager(
            [entry for entry in entries if entry.name != SHARES],
            Placement(layout, rank, runtime.world_size, is_final=is_final),
            overlap=self._overlap and not is_final,
            frozen=self._frozen,
        )

    def _boundary_entries(self) -> list[StateEntry]:
        runtime, state, rank = self._runtime, self._runtime.state, self._rank
        runtime.written_files.look()
        file_ends = runtime.written_files.save()
        if runtime.is_live:
            state.variables.note_hidden_writes()
        else:  # the steps have not looked
            state.variables.look_closely()
        return (
            partial.saved_inventory(state) + file_ends if rank == runtime.rank else share_entries(state, rank)
        )

    def _buffer_for(self, size_bytes: int) -> "StagingBuffer":
        from gridagent.train.checkpoint.staging import StagingBuffer

        if not ((buffer := self._buffer) and len(buffer.view) >= size_bytes):
            self._buffer = buffer = None  # first, so that both never take memory together
            self._buffer = buffer = StagingBuffer(size_bytes)
        return buffer

    def _shard(self, order: wire.Checkpointing, loss: float | None, step_s: float) -> wire.Shard:
        runtime = self._runtime
        self._wait()
        self.taken = [taken for taken in self.taken if taken[0] < runtime.step][-_PARENTS_MAX:]
        shard = self.describe(order, runtime.step, runtime.state.caveats())
        return replace(shard, loss="" if loss is None else repr(loss), step_s=step_s)

    def describe(self, order: wire.Checkpointing, step: int, caveats: list[str]) -> wire.Shard:
        """Describe this rank's shard of a step, given its state's caveats. Runs in any thread."""
        runtime = self._runtime
        caveats = caveats[:_CAVEATS_MAX]
        if runtime.tracking.failure:
            caveats.append(runtime.tracking.failure)
        if skipped := [str(one) for one in runtime.skips if one < step]:
            caveats.append(f"the job has skipped step {', '.join(skipped)}")
        return wire.Shard(
            *(runtime.job, order, runtime.generation, step, runtime.rank, runtime.world_size, time.time()),
            parent=self._parent_of(step),
            facts=provenance(self._runtime.identity),
            caveats=[_SHRUNK, *caveats] if runtime.absent else caveats,
        )

    def _parent_of(self, step: int) -> str:
        return next((name for taken, name in reversed(self.taken) if taken < step), "")

    def _wait(self) -> None:
        """Wait for the previous checkpoint (back-pressure). Raises `CheckpointError` if it takes too long."""
        if not (self._free.is_set() or self._waited):
            self._waited, began_s = True, time.monotonic()
            self._free.wait(WAIT_TIMEOUT_S + max(0.0, self._reserved_by_s - began_s))
            self._update_status(waited_s=time.monotonic() - began_s)
        if not self._free.is_set():
            raise CheckpointError("the previous checkpoint is still being written")
        self._waited = False

    def _writer(self, stager: "Stager", shard: wire.Shard, number: int) -> "CheckpointWriter":
        from gridagent.train.checkpoint.pretrained import record_models
        from gridagent.train.checkpoint.writer import CheckpointWriter

        models = b""
        if shard.rank == 0 and self._has_present_format():
            with self._recording:
                models = record_models(self._runtime.state, self._runtime.registry.recording.run)
        self.models = models
        stager.buffer = self._buffer_for(stager.size_bytes)
        each = {tier: getattr(shard.order.schedule, f"{tier}_each") for tier in wire.FURTHER_TIERS}
        tiers = [tier for tier, n in each.items() if n and (number == _URGENT or not number % n)]
        return CheckpointWriter(
            self._connect,
            stager,
            shard,
            tiers,
            waits_for_copies=number == _URGENT,
            finite=self.finite,
            models=models,
        )

    def _take(self, shard: wire.Shard, number: int) -> None:
        began_s, stager = time.perf_counter(), self._stager()
        writer = self._writer(stager, shard, number)
        self.begun_at = (shard.epoch, shard.step)
        written = writer.start()
        self._stores_frozen = stager.frozen.is_read_live
        sizes = {"size_bytes": stager.size_bytes, "frozen_bytes": stager.frozen.size_bytes}
        self._staged, self._stall_s = stager.done, time.perf_counter() - began_s
        self._free.clear()

        def finish(done: Future[Any]) -> None:
            with self.guard:
                self._written(done, shard, writer, began_s, sizes)
            self._stores_frozen = False
            self._free.set()

        written.add_done_callback(finish)

    def _adopt(self, order: wire.Checkpointing) -> dict[int, "CheckpointSaver"]:
        """Return a saver for each absent rank whose share this one has."""
        runtime, before = self._runtime, self._adopted
        self._adopted = {
            rank: before.get(rank) or CheckpointSaver(runtime, rank) for rank in runtime.state.shares.ended
        }
        for rank in before.keys() - self._adopted.keys():
            threading.Thread(target=before[rank].close, daemon=True).start()  # it may still be writing
        for saver in self._adopted.values():
            saver.status, saver.taken = saver.status or wire.Saving(order), []
            saver.finite = self.finite
        return self._adopted

    def _take_adopted(self, own: wire.Shard, number: int) -> None:
        for rank, saver in self._adopt(own.order).items():
            if number == _URGENT:
                saver._urgent_at, saver._urgent = self._urgent_at, Future()
            with saver.guard:
                if not saver._is_ready_for(number):
                    continue
                saver._wait()
                saver._take(replace(own, rank=rank, loss=""), number)

    def _written(
        self,
        done: Future[Any],
        shard: wire.Shard,
        writer: "CheckpointWriter",
        began_s: float,
        sizes: dict[str, Any],
    ) -> None:
        from gridagent.train.checkpoint.frozen import ChangedError
        from gridagent.train.checkpoint.staging import TornCopyError
        from gridagent.train.checkpoint.writer import OlderServerError

        if error := done.exception():
            cause = getattr(error, "failures", {0: [error]})[0][0]  # DCP wraps what a writer raises
            self._overlap &= not isinstance(cause, TornCopyError)
            self._is_server_older |= isinstance(cause, OlderServerError)
            self._is_retry_wanted = isinstance(cause, ChangedError | OlderServerError)
            if isinstance(cause, DivergedError):
                self._update_status(diverged=cause.name)
            # An abandoned server may still be reading that memory.
            if self._connection and self._connection.broken:
                self._buffer = None
            self._missed(shard.step, str(cause))
        else:
            self.taken.append((shard.step, shard.checkpoint))
            write_s = time.perf_counter() - began_s - writer.frozen_s
            trouble = "; ".join(writer.tier_errors)
            self._update_status(
                step=shard.step, stall_s=self._stall_s, write_s=write_s, trouble=trouble, diverged="", **sizes
            )
            self._report_urgent(shard.step, shard.checkpoint, trouble)

    def _connect(self) -> RpcConnection:
        if self._connection and not self._connection.broken:
            ended = select.poll()
            ended.register(self._connection.socket, select.POLLIN)
            if not ended.poll(0):
                return self._connection
            self._connection.close()
        self._connection = RpcConnection(self._runtime.agent.request("vault", {}, WAIT_TIMEOUT_S))
        LIVENESS_SOCKETS.add(self._connection.socket)
        return self._connection

    def _missed(self, step: int, why: str) -> None:
        self._update_status(missed=1, trouble=f"step {step} has no checkpoint: {why}")
        self._report_urgent(step, "", why)

    def _report_urgent(self, step: int, name: str, trouble: str) -> None:
        if step == self._urgent_at[1] and not self._urgent.done():
            self._urgent.set_result((name, trouble))

    def _update_status(self, missed: int = 0, waited_s: float = 0.0, **changes: Any) -> None:
        with self._lock:
            if (old := self.status) is None:
                return
            new = self.status = replace(
                old, missed=old.missed + missed, waited_s=old.waited_s + waited_s, **changes
            )
        if bool(new.trouble) != bool(old.trouble):
            _log.warning("checkpoints of rank %d: %s", self._rank, new.trouble or "working again")
        self._runtime.send_hello()


class CheckpointTimer:
    """Decides before which steps a checkpoint is due: the same on all ranks, without a collective.

    With a schedule in seconds, the first rank to write its decision to the job's store decides for all.
    """

    def __init__(self, rank: int) -> None:
        self._deletes_keys = rank == 0
        self._number, self._last_s = -1, -math.inf
        self._keys: list[str] = []

    @staticmethod
    def looks(schedule: Schedule, step: int) -> bool:
        """Return whether one may be due before this step."""
        is_early = bool(schedule.every_s) and step < schedule.every_steps and step.bit_count() == 1
        return is_early or not step % schedule.every_steps

    def due(self, schedule: Schedule, step: int, *, is_wanted: bool = False) -> int | None:
        """Return the due checkpoint's number, which decides its tiers, or None. Raises `CheckpointError`.

        With a schedule in seconds, one that `is_wanted` comes early. So does a job's first one: until then, a
        restart has only the framework's resume.
        """
        if not self.looks(schedule, step):
            return None
        if not schedule.every_s:
            return step // schedule.every_steps
        is_due = is_wanted or time.monotonic() - self._last_s >= schedule.every_s
        proposal = self._number + 1 if is_due else -1
        try:
            number = ask_store(functools.partial(self._agree, f"gridagent/checkpoint/{step}", proposal))
        except StoreTimeout:
            raise CheckpointError("timed out asking the job's store whether a checkpoint is due") from None
        except ConnectionError:  # if the store's host took a checkpoint before it ended, so should we
            number = proposal
        if number < 0:
            return None
        self._number, self._last_s = number, time.monotonic()
        return number

    def _agree(self, key: str, ours: int, store: Any) -> int:
        agreed = int(store.compare_set(key, "", str(ours)))
        if self._deletes_keys:
            self._keys.append(key)
            with contextlib.suppress(RuntimeError):
                if len(self._keys) > 64:
                    store.delete_key(self._keys.pop(0))
        return agreed
