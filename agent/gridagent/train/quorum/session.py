"""What `Session(...)` returns in a job with quorum steps. Its calls are documented there."""

import atexit
import contextlib
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn

import torch

from gridagent import wire
from gridagent.common.notice import print_notice
from gridagent.node.output.capture import label
from gridagent.runner.reports import RankReport, keep_reporting
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.data.loops import Loops
from gridagent.train.errors import SessionError
from gridagent.train.injected import FILE_GUARD, FilePhase
from gridagent.train.loaders.adapters import unwrapped
from gridagent.train.quorum import eligibility, membership, record, without_agent
from gridagent.train.quorum.agreement import Rules
from gridagent.train.quorum.eligibility import refuse
from gridagent.train.quorum.isolation import Isolation
from gridagent.train.quorum.reading import samples_in
from gridagent.train.quorum.replay import Replay
from gridagent.train.quorum.replica import Replica
from gridagent.train.quorum.reporting import QuorumReporter
from gridagent.train.quorum.stepping import QuorumStepper
from gridagent.train.quorum.voter import Voter
from gridagent.train.quorum.watch import QuorumWatchdog
from gridagent.train.rank.context import CONTEXT
from gridagent.train.rank.exit import close_at_exit, note_end, requeue
from gridagent.train.rank.inventory import RankState, digests
from gridagent.train.rank.runtime import Runtime
from gridagent.train.step.process_age import process_age_s
from gridagent.train.supervisors import REPORTER
from gridagent.wire.quorum import QuorumSettings, QuorumStatus

#: How long a replica that has finished stays for those that have not, plus this many of its steps.
_LINGER_S, _LINGER_STEPS = 60.0, 10


class QuorumSession:
    """One rank's membership in a job with quorum steps. Raises `SessionError` for what they rule out."""

    generation = first_generation = 0  #: there are no handovers

    def __init__(self, state: RankState) -> None:
        settings = membership.settings_of(os.environ)
        self.state, self.runtime = state, Runtime(CONTEXT, state, self.hello, lambda _generation: None)
        runtime, registry = self.runtime, CONTEXT.registry
        self.rank, self.world_size = runtime.rank, runtime.world_size
        self.job, self.tenant = runtime.job, runtime.tenant
        self._callbacks: list[Callable[[], None]] = []
        self._final_digests: dict[str, str] | None = None  #: None until it is closed
        supervisors = self._join(settings)
        self._stepping = QuorumStepper(runtime, Replica(self._mesh, self._voter or self._replay), self._watch)
        self._mesh.services["state"] = self._stepping.shared.serve
        self._reporting = QuorumReporter(runtime, self._mesh)
        self._isolation = Isolation(registry, self._mesh.siblings, self._stepping.reduce)
        self._hooks = [
            o.register_step_pre_hook(self._stepping.require_mean) for o in state.optimizers.values()
        ]
        self._groups = set(registry.describe())
        CONTEXT.session = self
        self._connect(supervisors)
        self._watch.start()
        if not runtime.is_owner:
            FILE_GUARD.enter(FilePhase.WARM_UP)
            self._stepping.catch_up(required=True)

    def _join(self, settings: QuorumSettings) -> list[str]:
        """Link up with the other replicas, and return the ranks' supervisors."""
        registry, identity = self.runtime.registry, self.runtime.identity
        if self.runtime.resuming or (registry.fake_group_factory and not membership.rejoined):
            refuse("swaps, rehearsals and resuming from gridctl's checkpoints")
        eligibility.check(self.state)
        width = eligibility.ranks_per_replica(self.state)
        try:
            needed = settings.needed_of(replicas := self.world_size // width)
        except ValueError as error:
            raise SessionError(str(error)) from None
        decisions = record.read(settings.replay) if settings.replay else []
        CONTEXT.read_script()
        member = membership.rejoined or membership.found(settings, width, registry.recording, identity.script)
        mesh = self._mesh = member.mesh
        folder = Path(settings.record, mesh.ticket.run)
        if membership.rejoined:
            if member.charter.script != identity.script:
                raise SessionError(
                    "the script or its modules differ from the job's: restore the job's version"
                )
            self.runtime.stores = membership.connect_siblings(mesh, registry)
            self.runtime.is_owner = False
        elif not (decisions or os.environ.get("GRIDAGENT_SOCKET")):
            without_agent.publish(mesh, folder)
        self._voter, self._replay = None, Replay(mesh, decisions) if decisions and not mesh.shard else None
        if not (decisions or mesh.shard):
            rules = Rules(
                replicas,
                needed,
                settings.grace_s,
                settings.staleness_steps,
                settings.timeout_s,
                settings.hang_s,
            )
            with FILE_GUARD.suspended():
                recorder = record.QuorumRecorder(folder, mesh.replica, mesh.own.incarnation)
            self._voter = Voter(mesh, rules, recorder)
        status = QuorumStatus(
            replica=mesh.replica,
            replicas=replicas,
            needed=replicas if decisions else needed,
            ranks_per_replica=width,
            staleness_steps=settings.staleness_steps,
            record=settings.replay or str(folder),
            replaying=bool(decisions),
        )
        timeout_s = registry.groups()[0].timeout.total_seconds()
        self._watch = QuorumWatchdog(
            self.runtime, mesh, self._voter, status, connect_s=settings.timeout_s, step_timeout_s=timeout_s
        )
        if not (self.rank or decisions or membership.rejoined):
            print_notice(
                f"quorum steps with {needed} of {replicas} replicas: the run is not bit-identical to a"
                f" synchronous one, but can be replayed from {folder}"
            )
        return member.charter.supervisors

    def _connect(self, supervisors: list[str]) -> None:
        runtime = self.runtime
        runtime.link = CONTEXT.connect()
        runtime.has_agent = runtime.link is not None
        if runtime.link is None:
            atexit.register(self._close_if_clean, os.getpid())
            return
        runtime.link.handlers |= self._reporting.handlers
        if runtime.is_owner:
            runtime.send_hello()
        REPORTER.start_replica(runtime, self._mesh.own.incarnation, supervisors)
        keep_reporting(
            lambda: RankReport([self.rank] if runtime.is_owner else [], 0, True, CONTEXT.identity.session_id)
        )
        close_at_exit()

    def _close_if_clean(self, pid: int) -> None:
        """Slower replicas need the final state. Python sets `last_value` for an uncaught exception."""
        if pid == os.getpid() and not hasattr(sys, "last_value"):
            self.finish()

    def hello(self) -> wire.Hello:
        return self._reporting.hello(self._watch.status)

    # ----------------------------------------------------------------------- what a script calls

    @property
    def step(self) -> int:
        """The job's steps done. It jumps when this replica catches up."""
        return self.runtime.step

    @step.setter
    def step(self, step: int) -> None:
        if self.runtime.is_owner:  # a replacement is past the checkpoint that the script has loaded
            self.runtime.step = step

    @property
    def samples(self) -> int:
        """The samples in the job's steps so far, from all replicas."""
        return self._stepping.samples

    @property
    def micro(self) -> int:
        return self.runtime.micro

    @property
    def takeovers(self) -> int:
        return self.runtime.takeovers

    @property
    def is_owner(self) -> bool:
        """False before a replacement's first step, and in a step whose update will be overwritten."""
        return self.runtime.is_owner and not self._stepping.is_adrift

    @property
    def ranks(self) -> list[int]:
        """The ranks that this one stands for: the first replica on time also does for those that were not."""
        decision, mesh = self._stepping.decision, self._mesh
        if decision is None:
            return [self.rank] if self.is_owner and not self._reporting.step_times_s else []
        on_time = decision.on_time
        deputies = (r if r in on_time else on_time[0] for r in range(len(mesh.counterparts)))
        return [
            rank for rank, deputy in zip(mesh.counterparts, deputies, strict=True) if deputy == mesh.replica
        ]

    def on_takeover(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)

    def weigh(self, samples: int) -> None:
        self._stepping.weigh(samples)

    @contextlib.contextmanager
    def attempt(self, *, end_step: bool = False) -> Iterator[None]:
        """No step is ever aborted, so this only marks one."""
        self._begin()
        yield
        if end_step and self._stepping.has_begun:
            self.end_step()

    def epochs(self, stop: int, *, start: int = 0) -> Iterator[int]:
        return iter(range(self._stepping.reading.first_epoch(start), stop))

    def steps(self, stop: int) -> Iterator[int]:
        for step in Loops().steps(lambda: self.step, stop):
            self._begin()
            yield step

    def batches(self, loader: Any) -> Iterator[Any]:
        if not torch.is_grad_enabled():  # an evaluation
            yield from loader
            return
        name = next((name for name, known in self.state.loaders.items() if unwrapped(known) is loader), None)
        if name is None:
            refuse("an unregistered loader in session.batches()", "pass it to Session as `loader`")
        for batch in self._stepping.reading.batches(name, loader):
            self._begin()
            self.runtime.micro = len(self._stepping.counted)
            self._stepping.counted.append(samples_in(batch))
            yield batch

    def accumulation(self, at_full_size: int = 1) -> int:
        """Return `at_full_size`: such a job has no range of sizes."""
        return at_full_size

    def shares(self, batch: Any, loader_of: Callable[[int], Any]) -> Iterator[Any]:
        return iter([batch])

    def portion(self, micro_batches: Sequence[Any]) -> NoReturn:
        refuse("session.portion()", "give each rank its own batches")

    def end_step(self, loss: Any = None, grad_norm: Any = None) -> None:
        runtime, step = self.runtime, self.step
        if not self._groups.issuperset(CONTEXT.registry.describe()):
            refuse("new process groups during training", "create them before the Session")
        self._stepping.end()
        now_s = time.perf_counter()
        step_s, runtime.boundary_s = now_s - runtime.boundary_s, now_s
        if runtime.link is not None:
            loss, grad_norm = (
                None if v is None else torch.as_tensor(v, dtype=torch.float64).item()
                for v in (loss, grad_norm)
            )
            is_first = not (self._reporting.step_times_s or runtime.takeovers)
            startup_s = max(step_s, process_age_s()) if is_first else None
            entry = wire.StepEntry(step, time.time(), step_s, loss, grad_norm, None, startup_s)
            runtime.link.step(runtime.job, runtime.rank, 0, entry)
        self._reporting.step_times_s.append(step_s)

    def saved(self, path: str | os.PathLike[str], size_bytes: int | None = None) -> None:
        if self.is_owner:
            self.runtime.report_saved(path, size_bytes)

    def close(self) -> dict[str, str]:
        """Give slower replicas the final state, and return its digests."""
        self.finish(with_digests=True)
        return self._final_digests or {}

    def finish(self, *, with_digests: bool = False) -> None:
        """Give slower replicas the final state. Digests are optional, since they read all of it."""
        if self._final_digests is not None:
            return
        self._begin()
        self._watch.stop()
        self._final_digests = {}
        if with_digests:
            with ErrorBoundary("digest of the final state"):
                self._final_digests = digests(self._stepping.shared.entries())
                del self._final_digests["rng"]
        self._mesh.close(_LINGER_S + _LINGER_STEPS * max(self._reporting.step_times_s, default=0.0))
        if self._mesh.is_outrun():  # it must neither count as finished nor save its state as the final one
            if sys.exc_info()[1]:
                traceback.print_exc()
            requeue(self.runtime, "the script has ended, but other replicas have taken more steps")
        self._stepping.shared.withdraw()
        self._isolation.close()
        for hook in self._hooks:
            hook.remove()
        if self._voter:
            self._voter.close()
        if self._replay and not self.rank:
            print_notice(self._replay.verdict())
        if self.runtime.link is not None:
            note_end("finished")
            self.runtime.link.wait_for_commands(2.0)
            self.runtime.link.close(
                wire.Farewell(reason="finished", step=self.step, digests=self._final_digests)
            )
        CONTEXT.session = None

    def _begin(self) -> None:
        if self._stepping.has_begun:
            return
        runtime = self.runtime
        if is_new := not runtime.is_owner:
            runtime.is_owner = True
            if CONTEXT.spare:
                label(runtime.job, runtime.rank, "move")
            runtime.take_over(self.step)
            FILE_GUARD.release()
            for callback in self._callbacks:  # before the step, whose random numbers they must not use
                callback()
        self._reporting.entries = self._stepping.begin()
        if is_new:
            print_notice(f"this process has rejoined {self.job} as rank {self.rank} at step {self.step}")
            runtime.send_hello()
            CONTEXT.startup.warm.set()
