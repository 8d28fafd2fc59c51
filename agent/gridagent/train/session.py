"""The training session: what a training script sees of gridctl, five lines.

    from gridagent.train import Session
    session = Session(model=model, optimizer=optimizer, loader=loader)
    for epoch in session.epochs(10):
        for batch in session.batches(loader):
            ...                                    # zero_grad, forward, backward, optimizer.step()
            session.end_step(loss=loss)            # the step boundary: here a rank may change its node

Where `with session.attempt():` encloses what each batch causes, a step that a dead peer spoils is not lost:
it is repeated once the rank has a new process (see `gridagent.train.step.attempt`).

With nothing to do `end_step` costs a few microseconds. Without an agent everything runs as before.
"""

import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist

from gridagent import wire
from gridagent.names import job_flaw
from gridagent.train.checkpoint.resuming import Resuming
from gridagent.train.checkpoint.saving import Saver
from gridagent.train.collectives.group import ForwardingGroup
from gridagent.train.collectives.startup import Phase
from gridagent.train.context import CONTEXT
from gridagent.train.data.feeds import Feeds
from gridagent.train.data.loops import Loops
from gridagent.train.errors import SessionError
from gridagent.train.exit import close_at_exit, say
from gridagent.train.handover import startup_transfer
from gridagent.train.handover.parts import Parts
from gridagent.train.handover.requests import Handovers
from gridagent.train.handover.standby import Standbys
from gridagent.train.hello import hello_of
from gridagent.train.outputs import OUTPUTS, Protected
from gridagent.train.replication.snapshots import Snapshots
from gridagent.train.report import describe
from gridagent.train.runtime import Runtime
from gridagent.train.script.watch import ScriptWatch
from gridagent.train.state.inventory import RankState, StateError, digests
from gridagent.train.state.optimizers import with_local_optimizers
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.ddp import show_buckets
from gridagent.train.step.rebalance import Rebalancer
from gridagent.train.step.shrink import Shares
from gridagent.train.supervisors import REPORTER

_log = logging.getLogger("gridagent.train")
_DRAIN_S = 5.0
#: How long the end of a session waits for commands that run, e.g. for a cut that its end aborts.
_SETTLE_S = 2.0
#: Steps by which a warm-up may be prolonged.
_WARMUP_MORE = 3


class Session:
    """One rank's membership in the job. Objects given by name are the rank's state.

    Give everything that training changes: model(s), optimizer(s), LR scheduler, grad scaler, EMA,
    loader, generators, and dicts of your own. `loader` is the name for the data loader.
    Raises `SessionError` without a process group of ours, `StateError` for an object of no known kind.
    """

    def __init__(self, **objects: Any) -> None:
        if not (unserved := self._unserved()):
            _check_group()
        if CONTEXT.session is not None:
            raise SessionError("this process has a Session already")
        self.state = RankState(with_local_optimizers(objects))
        self._ddp = self.state.replicas
        self.runtime = runtime = Runtime(self.state, self.hello, self._own)
        self.rank, self.world_size, self.job, self.tenant = (
            runtime.rank,
            runtime.world_size,
            runtime.job,
            runtime.tenant,
        )
        self._warmup_left = CONTEXT.spare.warmup_steps if CONTEXT.spare else 0
        self._warming_up = CONTEXT.spare is not None
        self._callbacks: list[Callable[[], None]] = []
        self.starting: Callable[[], None] = lambda: None  #: an adapter's part in becoming the owner
        self.unverified: Callable[[], list[str]] = list  #: what an adapter cannot vouch for
        self._proof: dict[str, str] | None = None
        self._taken = 0  #: batches since the last step ended
        self.step_times_s: deque[float] = deque(maxlen=64)
        self.feeds = Feeds(self.state)  #: what the script reads through `batches`
        self.loops = Loops()
        self.script = ScriptWatch(self, self.state)
        self.snapshots, self.saver, self.portioning = Snapshots(runtime), Saver(runtime), Rebalancer(runtime)
        self.attempts = Attempts(runtime, self.feeds, self.loops, self.snapshots.settle)
        self.shadows = Standbys(runtime, self.feeds, self.attempts)
        self.sharing = Shares(runtime, self.attempts.memory)
        self._resuming = Resuming(runtime, self.feeds, self.saver)
        self._parts = Parts(
            runtime,
            self.feeds,
            self.attempts,
            self.shadows,
            self.snapshots,
            self.saver,
            self.sharing,
            self.script,
        )
        self.handovers = Handovers(self._parts)
        CONTEXT.registry.methods.clear()
        CONTEXT.registry.recording.phase = Phase.FIRST_STEP
        CONTEXT.read_script()
        CONTEXT.session = self  # from here on the link's thread asks it
        self._connect(unserved)
        close_at_exit(self.close)
        if not self.runtime.is_owner:
            OUTPUTS.hold(Protected.ALL)

    def _unserved(self) -> str:
        """Why the script is to train without handover, whatever agent there is; "" if it is not."""
        return ""

    def _connect(self, unserved: str) -> None:
        if flaw := job_flaw(self.job):
            unserved = f"GRIDAGENT_JOB: {flaw}"
        self.runtime.link = None if unserved else CONTEXT.connect()
        if unserved:
            _log.warning("%s. Training runs without hand-over", unserved)
        elif self.runtime.link is None:
            _log.warning("no gridagent here (GRIDAGENT_SOCKET is not set): training runs without hand-over")
        else:
            self.script.active = True
            self.runtime.link.handlers |= {
                "describe": lambda _args: wire.plain(self.runtime.at_boundary(self._describe)),
                "digest": lambda _args: self.runtime.at_boundary(self._digest),
                "shadow": self.shadows.begin,
                "startup": lambda args: startup_transfer.send(self.rank, args),
                "replicate": self.snapshots.replicate,
                "portions": self.portioning.order,
                "checkpoint": self.saver.order,
                **self.handovers.handlers,
            }
            if its := self.resuming:
                self.runtime.link.handlers |= {"load": its.load, "probe": its.probe, "resume": its.resume}
            if CONTEXT.spare is None:
                self.runtime.link.send(self.hello())
            REPORTER.start(
                self.runtime, lambda: self.ranks, lambda: self.attempts.on and CONTEXT.session is self
            )

    # ----------------------------------------------------------------------- what a script calls

    @property
    def step(self) -> int:
        """The steps done, which is the index of the running step."""
        return self.runtime.step

    @step.setter
    def step(self, step: int) -> None:
        self.runtime.step = step

    @property
    def micro(self) -> int:
        """The batch's index within its step, from 0."""
        return self.runtime.micro

    @property
    def epoch(self) -> int:
        """The job's generation, which rises with each handover. It is not the data's epoch."""
        return self.runtime.epoch

    @property
    def first_epoch(self) -> int:
        """The generation in which all processes of the job started together."""
        return self.runtime.first_epoch

    @property
    def is_owner(self) -> bool:
        """Does this process hold its rank? A spare that warms up does not."""
        return self.runtime.is_owner

    @property
    def takeovers(self) -> int:
        """Rises when this process takes a rank over: iterators made before are stale."""
        return self.runtime.takeovers

    @property
    def attention(self) -> bool:
        """Does a request wait for the end of the step?"""
        return self.runtime.attention

    @property
    def standing(self) -> bool:
        """Is the training thread blocked, at a boundary or in an aborted step?"""
        return self.runtime.standing

    @property
    def stores(self) -> list[Any]:
        """The live generation's store, and its server where this process hosts it."""
        return self.runtime.stores

    @property
    def resuming(self) -> Resuming | None:
        """What loads a checkpoint, while this process waits for one."""
        return self._resuming if self.runtime.resuming else None

    def on_takeover(self, callback: Callable[[], None]) -> None:
        """`callback` runs when this process has taken its rank over: open logs, writers, trackers there."""
        self._callbacks.append(callback)

    def attempt(self, *, end_step: bool = False) -> Attempts:
        """Encloses all that one batch causes; `end_step()` is the last line within the last batch of a step.

        If a peer dies, the step is void: the block is left, and `batches` gives its batches out once more.
        With `end_step=True` the end of the block is the end of the step.
        """
        self.attempts.ends_step = self.end_step if end_step else None
        return self.attempts

    def epochs(self, stop: int, *, start: int = 0) -> Iterator[int]:
        """Counts epochs as `range(start, stop)` does, and goes on in the rank's after a take-over."""
        self.state.trees.setdefault("session.epochs", self.loops)
        return self.loops.epochs(start, stop)

    def steps(self, stop: int) -> Iterator[int]:
        """Gives `step` until it is `stop`: the rank's after a take-over, that of an aborted step again."""
        return self.loops.steps(lambda: self.runtime.step, stop)

    def batches(self, loader: Any) -> Iterator[Any]:
        """Iterates over `loader`, and goes on at the right batch after this process took a rank over.

        Gives the batches of a void step out once more.
        """
        feed = self.feeds.open(loader)
        try:
            while True:
                try:
                    batch = self.attempts.next(feed)
                except StopIteration:
                    return
                if not self.attempts.used:
                    self.runtime.micro, self._taken = self._taken, self._taken + 1
                yield batch
        finally:
            self.feeds.close(feed)

    def shares(self, batch: Any, loader_of: Callable[[int], Any]) -> Iterator[Any]:
        """Lets a DDP job go on without a dead rank where no spare is left: forward and backward run for each.

        Gives `batch`; once the job has shrunk, on one rank the dead one's before it. `loader_of(rank)`
        makes a loader as that rank has made its own.
        """
        self.sharing.loader_of = loader_of
        return self.sharing.of(batch)

    def portion(self, micro_batches: Sequence[Any]) -> Iterator[tuple[Any, float]]:
        """This rank's part of a step's micro-batches, which all ranks give alike, each with its weight.

        Run forward and `(loss * weight).backward()` for each: the gradient is that of the mean over all,
        however `gridctl degrade shares` has dealt them out. Raises `SessionError` without DDP.
        """
        return self.portioning.of(micro_batches)

    @property
    def ranks(self) -> list[int]:
        """Those whose work this process does: its own, and a dead one's once the job has shrunk."""
        return [self.rank, *([its.rank] if (its := self.sharing.adopted) else [])]

    def end_step(self, loss: Any = None, grad_norm: Any = None) -> None:
        """The boundary after one optimizer step. Call it on every rank.

        `loss` and `grad_norm` (floats or tensors of one element) are reported to the console; a CUDA
        tensor costs a synchronisation, so give None on most steps where that matters.
        """
        if self.attempts.used:
            self.attempts.end_step()
        now_s = time.perf_counter()
        step_s, self.runtime.boundary_s = now_s - self.runtime.boundary_s, now_s
        self.runtime.step += 1
        CONTEXT.registry.recording.phase = Phase.TRAINING
        self._taken = 0
        if self.attempts.used:
            self.attempts.ended()
        self.feeds.step_ended(self.runtime.step)
        if self.state.gradients.steps_left:
            self.state.gradients.step_ended(self.state.modules.values())
        if self.script.active:
            self.script.step_ended(self.runtime.step)
        if self.runtime.link is not None:
            loss = _number(loss)
            self.step_times_s.append(step_s)
            if self.runtime.is_owner:
                self.runtime.link.step(
                    self.runtime.epoch,
                    wire.StepEntry(self.runtime.step - 1, time.time(), step_s, loss, _number(grad_norm)),
                )
        self._protect(loss, step_s)
        takeovers = self.runtime.takeovers
        if self.resuming is not None:
            self.resuming.ended(_number(loss))
        elif self._warming_up:
            self._warm_up()
        elif self.runtime.attention:
            self._at_boundary()
        if self.runtime.takeovers != takeovers:
            self.loops.resume(self.runtime.step, restored=True)
        self.attempts.between_steps()

    def _protect(self, loss: Any, step_s: float) -> None:
        """Pass the state at this boundary on to a standby, a snapshot and a checkpoint, where one is due."""
        if self.shadows.leader is not None:
            self.shadows.ended()
        if self.snapshots.replication is not None:
            self.snapshots.ended()
        if self.saver.status is not None:
            self.saver.ended(_number(loss), step_s)

    def saved(self, path: str | os.PathLike[str], size_bytes: int | None = None) -> None:
        """Tells console and history that a checkpoint of the steps done so far is written; one rank does.

        Nothing is read or verified, and nothing waits. While the agent is away, the word is lost.
        """
        if self.runtime.link is not None and self.runtime.is_owner:
            told = {
                "step": self.runtime.step,
                "path": os.fsencode(path).decode(errors="replace"),
                "bytes": size_bytes,
            }
            self.runtime.link.send(wire.Ask(id=0, kind="saved", args=told))

    def close(self) -> dict[str, str]:
        """Ends the session after the last step. Returns the digests of the final state, by category.

        They also go to the agent, as the proof of what this run ended with. Empty where the state
        holds what cannot be digested. A script that ends without an error need not call it.
        """
        if self._proof is not None:
            return self._proof
        if self.resuming is not None:
            self.resuming.closing()
        self.handovers.refuse("the training has come to its end")
        self.shadows.close()
        self.snapshots.settle()
        self.saver.close()
        if self.runtime.link is not None:
            self.runtime.link.settle(_SETTLE_S)
        try:
            proof = digests(self.state.inventory())
        except StateError as error:
            _log.warning("the final state has no digests: %s", error)
            proof = {}
        if self.runtime.link is not None and self.runtime.is_owner:
            self.runtime.link.close(
                wire.Farewell(
                    reason="finished", step=self.runtime.step, epoch=self.runtime.epoch, digests=proof
                )
            )
        self.attempts.memory.close()
        self.attempts.stop()
        CONTEXT.session, self._proof = None, proof
        return proof

    # ----------------------------------------------------------------------- the step boundary

    def _at_boundary(self) -> None:
        """Slow path of `end_step`: requests of the agent, and the hand-over's boundary."""
        with self.runtime.lock:
            self.runtime.standing = 0 <= self.runtime.stop_at <= self.runtime.step
            self.runtime.attention = self.runtime.stop_at >= 0
        while not self.runtime.boundary_jobs.empty():
            self.runtime.boundary_jobs.get()()
        if self.runtime.standing:
            self.drain()
            self.handovers.reached(self.runtime.step)
            self.runtime.obey()
            CONTEXT.registry.open_gate()

    def drain(self) -> None:
        """Closes the groups to side threads and waits until no collective is in flight."""
        registry = CONTEXT.registry
        registry.close_gate()
        deadline_s = time.monotonic() + _DRAIN_S
        while registry.in_flight():
            if time.monotonic() > deadline_s:
                self.handovers.refuse(
                    f"{registry.in_flight()} collectives are still in flight at the boundary"
                )
                return
            time.sleep(0.0002)

    # ----------------------------------------------------------------------- a spare's life

    def _warm_up(self) -> None:
        self._warmup_left -= 1
        if self._warmup_left > 0:
            return
        told = self.feeds.rehearse()  # in any case, also where the buckets never come
        if self._warmup_left > -_WARMUP_MORE and not (told and self._rebuilt()):
            return
        self._warming_up = False
        show_buckets(self.state)
        self.state.poison()
        CONTEXT.warm.set()
        self.runtime.obey()  # returns when this process has taken its rank, else the process ends

    def _rebuilt(self) -> bool:
        """Does DDP tell its rebuilt buckets by now? With a static graph that takes a step more."""
        for module in self._ddp:
            if module._has_rebuilt_buckets and module.logger:  # else it would tell a forward pass later
                module.logger.set_runtime_stats_and_log()
        return CONTEXT.spare is None or self.buckets() == CONTEXT.spare.buckets

    def _own(self, epoch: int) -> None:
        """The new epoch runs and this process is in it."""
        self.runtime.epoch = epoch
        if not self.runtime.is_owner:
            self.runtime.is_owner, self.shadows.follower = True, None
            self.runtime.greet()
            say(f"this process has taken over rank {self.rank} of {self.job} at step {self.runtime.step}")
            self.starting()
            if not self.runtime.repeats_effects:  # else as the next step begins
                OUTPUTS.release()
            with OUTPUTS.suspended():
                for callback in self._callbacks:
                    self._call_back(callback)
        elif not self.attempts.void:  # else it does as it leaves that step
            self.runtime.greet()

    def _call_back(self, callback: Callable[[], None]) -> None:
        """The rank is this process's by now: what a script's own callback raises must not end the job."""
        try:
            callback()
        except Exception:
            _log.exception("a take-over callback of rank %s failed; training goes on without it", self.rank)

    # ----------------------------------------------------------------------- what it says of itself

    def hello(self) -> wire.Hello:
        """The first frame to the agent, also after a reconnect."""
        return hello_of(self._parts, self.portioning.uneven)

    def report(self) -> wire.SessionReport:
        """What the pre-flight compares. Runs in the training thread, at a boundary."""
        return describe(
            self._parts,
            self.portioning,
            buckets=self.buckets(),
            unverified=self.unverified(),
            step_times_s=self.step_times_s,
        )

    def _describe(self) -> wire.SessionReport:
        if self.runtime.is_owner and not self.attempts.void:
            self.feeds.want_probes(self.runtime.step)
        return self.report()

    def buckets(self) -> str:
        """DDP's bucket layout after its rebuild: "5 4,3 2 1 0", one part a bucket; several DDPs by ";"."""
        layouts = []
        for module in self._ddp:
            data = module._get_ddp_logging_data()
            layouts.append(str(data.get("rebuilt_per_bucket_param_indices", "")))
        return ";".join(layouts)

    def _digest(self) -> dict[str, Any]:
        return {
            "step": self.runtime.step,
            "epoch": self.runtime.epoch,
            "digests": digests(self.state.inventory()),
        }


def _check_group() -> None:
    if not dist.is_initialized():
        raise SessionError("call torch.distributed.init_process_group() before making a Session")
    if os.environ.get("GRIDAGENT_SOCKET") and not isinstance(dist.group.WORLD, ForwardingGroup):
        raise SessionError("import gridagent.train before init_process_group(), and use gloo or nccl")


def _number(value: Any) -> float | None:
    if value is None:
        return None
    return float(value.detach()) if isinstance(value, torch.Tensor) else float(value)
