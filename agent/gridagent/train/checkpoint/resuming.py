"""Resume from a checkpoint: the process warms up, loads, tries one step, and loads again.

Until the commit it does not own its rank, like a spare, and all it computes is discarded. The warm-up gives
DDP the rebuilt buckets that the job had, and so bit-identical gradient sums.
"""

import contextlib
import functools
import math
import os
import queue
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.environment import hold_s, resumes_by_itself
from gridagent.common.notice import print_notice
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.train.checkpoint import acceptance, runs
from gridagent.train.checkpoint.run_keys import is_another_run
from gridagent.train.checkpoint.saving import CheckpointSaver
from gridagent.train.data.feeds import Feeds
from gridagent.train.injected import ACCEPTS_CHANGES, repeating_s, say
from gridagent.train.rank.exit import requeue
from gridagent.train.rank.provenance import LIBRARIES, RUN_KEY, provenance
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rank.saved_files import LostSteps
from gridagent.train.step.ddp import bind_bucket_views
from gridagent.train.variables.restoring import BUILT_DIFFERENTLY
from gridagent.train.variables.variables import describe
from gridagent.wire.protection import NOT_IDENTICAL
from gridagent.wire.runner import SKIP_STEPS

if TYPE_CHECKING:
    from gridagent.train.checkpoint.from_slots import LoadedSlots
    from gridagent.train.checkpoint.loading import LoadedState

    Loaded = LoadedState | LoadedSlots

#: A static graph is known after three steps.
WARMUP_STEPS = 4
#: Generous, because the requester has its own deadline.
_COMMAND_S = 3600.0
#: A rank that has loaded from its own disk waits for those that read from afar, at this rate.
_SLOWEST_BYTES_PER_S = 20e6
_RELEASES = ("torch", *LIBRARIES)
_SKIPPED = "with another command, only tensors are restored of what the script derived from earlier runs"


class CheckpointRestorer:
    """Handles the commands `load`, `load_slots`, `probe` and `resume`, which raise `CheckpointError`."""

    def __init__(
        self,
        runtime: Runtime,
        feeds: Feeds,
        saver: CheckpointSaver,
        present_session: Callable[[], Any],
        *,
        is_watched: bool = False,
    ) -> None:
        self._is_watched = is_watched  #: see `Session`
        self._present_session = present_session  #: another one once the script has begun a later run
        self._runtime, self._feeds, self._saver = runtime, feeds, saver
        self._warmup_left = WARMUP_STEPS
        self._loaded: Loaded | None = None
        self._probed: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._command_lock = threading.Lock()
        self._loop_finished = False  #: the script has left its loop
        self._is_run_failing = False

    def step_ended(self, loss: float | None) -> None:
        """Count a finished step, and wait for commands after the warm-up. Runs in the training thread."""
        self._warmup_left -= 1
        if self._warmup_left == 0:
            self._feeds.rehearse_now()
            bind_bucket_views(self._runtime.state)
            if self._runtime.rank == 0 and self._runtime.has_agent and not resumes_by_itself():
                print_notice(f"waiting for `gridctl checkpoint restore {self._runtime.job}`")
        if self._warmup_left <= 0:
            self._wait("" if loss is None else repr(loss))

    def closing(self) -> None:
        """Wait for commands when the script has no step left to try: the checkpoint is of its last step."""
        if self._warmup_left > 0:
            requeue(
                self._runtime, f"to resume, the script must first run {WARMUP_STEPS} steps from its own start"
            )
        self._loop_finished = True
        self._wait("")

    def wait_for_later_run(self) -> None:
        """Wait for commands when this run cannot be tried. Raises `SkipRun` if the job has ended it."""
        self._is_run_failing = True
        self._wait("")

    def load(self, args: dict[str, Any]) -> Any:
        """Load a checkpoint and return its `Vitals`. Another one may be loaded afterwards."""
        from gridagent.train.checkpoint.loading import LoadedState, outcomes_in, vitals
        from gridagent.train.checkpoint.reader import CheckpointReader

        runtime = self._runtime

        def read() -> LoadedState | None:
            with contextlib.closing(RpcConnection(args["vault"])) as connection:
                tenant, verb = args.get("tenant", runtime.tenant), args.get("verb", "manifests")
                reader = CheckpointReader(connection, args["offer"], tenant, verb)
                if self._is_of_later_run(outcomes_in(reader), reader.manifests[0].shard):
                    return None
                return LoadedState(reader, runtime.state, runtime.rank, runtime.world_size)

        if (loaded := self._run_at_boundary(functools.partial(self._load, read))) is None:
            return self._of_next_run().load(args)
        return wire.plain(replace(vitals(loaded.entries.values()), notes=self._notes(loaded.shard)))

    def load_slots(self, args: dict[str, Any]) -> Any:
        """Like `load`, for the slots that a `Shard` names. The `Vitals` have only notes."""
        from gridagent.train.checkpoint.from_slots import LoadedSlots

        def read() -> LoadedSlots | None:
            slots = LoadedSlots(self._runtime, msgspec.convert(args, wire.Shard))
            return None if self._is_of_later_run(slots.outcomes, slots.shard) else slots

        if (loaded := self._run_at_boundary(functools.partial(self._load, read))) is None:
            return self._of_next_run().load_slots(args)
        return wire.plain(wire.Vitals(notes=self._notes(loaded.shard)))

    def _load(self, read: "Callable[[], Loaded | None]") -> "Loaded | None":
        """Install and return what `read` returns. That is None if it is of a later training run."""
        runtime = self._runtime
        before, self._loaded = self._loaded and self._loaded.shard.step, None
        if (loaded := read()) is None:
            return None
        if self._loop_finished and loaded.shard.step != before:
            raise CheckpointError(
                "the script left its training loop after loading a later checkpoint: restart the job"
            )
        self._install(loaded)
        if resumes_by_itself():  # otherwise a person has chosen it, and reads the notes
            acceptance.check(runtime.state, self._feeds, runtime.rank, is_resized=runtime.is_resized)
        loaded.before_probe()
        self._loaded = loaded
        return loaded

    def _of_next_run(self) -> "CheckpointRestorer":
        """Have the script skip this training run, and return the restorer of its next."""
        runtime = self._runtime
        runtime.startup.warm.clear()
        runtime.mailbox.jobs.put(_skip_run)
        if not runtime.startup.warm.wait(_COMMAND_S) or (session := self._present_session()) is None:
            raise CheckpointError("the script has not reached the training run of the checkpoint")
        restorer: CheckpointRestorer = session.resuming
        return restorer

    def _is_of_later_run(self, outcomes: list[bytes], shard: wire.Shard) -> bool:
        recording, key = self._runtime.registry.recording, shard.facts.get(RUN_KEY, "")
        if len(outcomes) < recording.run:
            raise CheckpointError("the script has skipped this checkpoint's training run: restart the job")
        if len(outcomes) > recording.run:
            if not self._runtime.identity.run_key:
                raise CheckpointError("the checkpoint is of a later training run than this script has")
            runs.catch_up(outcomes, key)
        if runs.has_ended():
            return True
        is_same = shard.facts.get("script") == self._runtime.identity.facts().get("script")
        if is_another_run(self._runtime.identity.run_key, key, same_script=is_same):
            raise CheckpointError(
                "it is of another training run than the script has begun, such as an earlier fold: if the"
                " script skips that one by itself, start it without resuming"
            )
        if self._is_run_failing:
            raise CheckpointError("this process runs out of memory at the job's batch size")
        runs.join_later_run(self._runtime.state)
        return False

    def probe(self, _args: dict[str, Any]) -> Any:
        """Run one step on the next batch and return its loss. All ranks get this command together."""
        with self._command_lock:
            if self._loaded is None:
                raise CheckpointError("this process has not loaded a checkpoint")
            if self._loop_finished or self._is_watched:  # a watched loop could end in that step, for good
                return ""
            self._probed = queue.SimpleQueue()
            self._runtime.mailbox.jobs.put(None)
            loss = self._probed.get(timeout=_COMMAND_S)
            self._runtime.at_boundary(self._loaded.after_probe, _COMMAND_S)
            return loss

    def resume(self, args: dict[str, Any]) -> Any:
        """Commit: continue training from the loaded checkpoint."""
        runtime, request = self._runtime, msgspec.convert(args, wire.Resume)

        def work() -> None:
            loaded, self._loaded = self._loaded, None
            if loaded is None or loaded.shard.checkpoint != request.checkpoint:
                raise CheckpointError(f"this process has not loaded {request.checkpoint}")
            runtime.admitted_generation = request.epoch
            self._install(loaded)
            runtime.resuming, runtime.first_generation = False, request.epoch
            self._saver.taken = [(loaded.shard.step, loaded.last_checkpoint)]
            self._saver.status = wire.Saving(request.order)
            if SKIP_STEPS not in os.environ:
                runtime.skips = request.skips
            else:  # the job was taken back on purpose
                runtime.saved_files.put_aside_after(loaded.shard.step)
            runtime.saved_files.repeat(_lost_since(loaded.shard))
            runtime.written_files.loaded(loaded.entries, loaded.shard.t_unix_s)
            self._name_new_releases(loaded.shard)
            runtime.enter_generation(request.epoch)
            runtime.mailbox.jobs.put(None)

        self._run_at_boundary(work)
        return {}

    def _name_new_releases(self, shard: wire.Shard) -> None:
        facts = provenance(self._runtime.identity)
        new = [name for name in _RELEASES if name in shard.facts.keys() & facts.keys()]
        if changes := [_change(name, shard.facts, facts) for name in new if facts[name] != shard.facts[name]]:
            self._runtime.doubts = [f"the job was saved with other releases: {', '.join(changes)}"]
            say(f"later losses may differ, since {self._runtime.doubts[0]}")

    def _run_at_boundary(self, work: Any) -> Any:
        with self._command_lock:
            if not self._runtime.resuming:
                raise CheckpointError("this process is already training")
            return self._runtime.at_boundary(work, _COMMAND_S)

    def _install(self, loaded: "Loaded") -> None:
        self._runtime.state.poison()
        # What a later run starts with comes from the earlier ones, which this process has skipped.
        is_later = bool(self._runtime.registry.recording.run)
        with_start = is_later and self._is_same_command(loaded.shard)
        # A watched loop has trained before its session, and its script may have resumed by itself.
        if self._is_watched and loaded.shard.world_size == self._runtime.world_size:
            with_start = self._is_same_command(loaded.shard) or not os.environ.get(ACCEPTS_CHANGES)
        loaded.install(self._feeds.reopen, with_start=with_start)
        self._runtime.is_resized = loaded.shard.world_size != self._runtime.world_size
        self._runtime.take_over(loaded.shard.step)

    def _is_same_command(self, shard: wire.Shard) -> bool:
        facts = provenance(self._runtime.identity)
        is_same = all(facts.get(name) == shard.facts.get(name) for name in ("script", "arguments"))
        return is_same and shard.world_size == self._runtime.world_size

    def _wait(self, loss: str) -> None:
        self._probed.put(loss)
        self._runtime.startup.warm.set()
        until_s = time.monotonic() + hold_s()
        try:
            jobs = self._runtime.mailbox.jobs
            while (job := jobs.get(timeout=max(0.0, until_s - time.monotonic()))) is not None:
                job()
                others_s = self._loaded.size_bytes / _SLOWEST_BYTES_PER_S if self._loaded else 0.0
                until_s = time.monotonic() + hold_s() + min(others_s, _COMMAND_S)
        except queue.Empty:
            requeue(self._runtime, f"no checkpoint was restored within {hold_s():g} s")

    def _notes(self, shard: wire.Shard) -> list[str]:
        """Return the reasons why later losses may differ from those of the checkpoint's run."""
        facts, size = provenance(self._runtime.identity), self._runtime.world_size
        caveats = [*shard.caveats, *(text for _, text, _ in self._feeds.blockers())]
        missed = self._runtime.state.variables.missed
        caveats += [describe(one) for one in missed if one.why == BUILT_DIFFERENTLY]
        notes = [f"{NOT_IDENTICAL}{text}" for text in caveats]
        changed = {name for name, value in shard.facts.items() if facts.get(name) != value}
        if other := [_change(name, shard.facts, facts) for name in sorted(changed - {RUN_KEY})]:
            notes.append(f"changed since the checkpoint was taken: {', '.join(other)}")
        if self._runtime.registry.recording.run and not self._is_same_command(shard):
            notes.append(_SKIPPED)
        loaders = self._feeds.replayed().values()
        if size != shard.world_size and any(loader.follows_size for loader in loaders):
            notes.append(f"world size {shard.world_size} -> {size}: the data continues with the next sample")
        elif size != shard.world_size:
            rest = (
                "new ranks keep their own"
                if size > shard.world_size
                else "those of removed ranks are dropped"
            )
            notes.append(
                f"world size {shard.world_size} -> {size}: each rank's loader and RNG are restored, {rest}"
            )
        return notes


def _change(name: str, before: dict[str, str], now: dict[str, str]) -> str:
    """A release is named with its versions. Most other facts are digests."""
    return f"{name} ({before[name]} -> {now.get(name, 'none')})" if name in _RELEASES else name


def _skip_run() -> None:
    raise runs.SkipRun


def _lost_since(shard: wire.Shard) -> LostSteps:
    """No process is left that knows how far the job had got, so this is an upper bound."""
    steps = math.ceil(repeating_s(shard.t_unix_s) / (shard.step_s or 1.0))
    return LostSteps(shard.t_unix_s, shard.step + steps)
