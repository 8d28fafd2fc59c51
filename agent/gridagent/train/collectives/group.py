"""Process groups whose inner group can be replaced while DDP, FSDP2 and meshes keep their references.

The default group, and every `new_group` and device mesh after it, come out of `GroupRegistry.create`
(see backend.py): each is a `ForwardingGroup` around an inner group of generation e. To change the
membership of the job, the groups of generation e+1 are built beside those of e (`GroupRegistry.build`)
and swapped in together (`GroupRegistry.switch`).

Facts this rests on (torch 2.13): a registered backend may return a `ProcessGroup` subclass, which
torch then uses as it is; C++ callers (DDP's reducer, functional collectives) reach Python overrides
under the method names below; `ProcessGroup` itself cannot be asked for its name without a backend,
hence the overridden names. torch's `shrink_group` cannot add a member and needs the communicator that a death
aborts; its `reconfigure` changes a group in place, which leaves no way back.
"""

import contextlib
import functools
import inspect
import re
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, ProcessGroup, Store
from torch.distributed import distributed_c10d as c10d

from gridagent.errors import GridagentError
from gridagent.train.collectives import message_sizes, nccl, own_connections, sockets
from gridagent.train.collectives.device_work import Completion, DeviceWork
from gridagent.train.collectives.failures import FailureHandler, StepAborted, TolerantWork, tensors_in
from gridagent.train.collectives.inner import (
    GlooOnDemand,
    default_cuda_backend,
    inner_group,
    interface_count,
    leave_together,
    torchs_group,
)
from gridagent.train.collectives.no_compile import untraced
from gridagent.train.collectives.startup import ProcessPhase, StartupRecording
from gridagent.train.common import device, trace
from gridagent.train.common.costs import GUARD_TIME

#: Every collective of `ProcessGroup` in torch 2.9 to 2.16, forwarded one by one.
COLLECTIVES = (
    "_allgather_base",
    "_end_coalescing",
    "_reduce_scatter_base",
    "_start_coalescing",
    "all_gather_single",
    "all_gather_single_coalesced",
    "all_to_all_single",
    "allgather",
    "allgather_coalesced",
    "allgather_into_tensor_coalesced",
    "allreduce",
    "allreduce_coalesced",
    "alltoall",
    "alltoall_base",
    "barrier",
    "broadcast",
    "gather",
    "gather_into_tensor",
    "gather_single",
    "monitored_barrier",
    "recv",
    "recv_anysource",
    "reduce",
    "reduce_scatter",
    "reduce_scatter_single",
    "reduce_scatter_single_coalesced",
    "reduce_scatter_tensor_coalesced",
    "scatter",
    "send",
)

_ERROR_POLL_S = 0.25
_TRAINING = ProcessPhase.TRAINING
_FINISH_IN_WAIT = frozenset(name for name in COLLECTIVES if "reduce_scatter" in name)
_OF_SOME_MEMBERS = frozenset(("send", "recv", "recv_anysource", "_end_coalescing"))
#: What DDP and the trainers call in every step. Each returns work that needs no other wrapper on the host.
_OF_EVERY_STEP = ("allreduce", "allgather", "broadcast")

#: The members of `ProcessGroup` that are not collectives: implemented here or by the base class.
_NOT_COLLECTIVES = frozenset(  # a list of forty quoted words reads worse
    "BackendType CUSTOM GLOO MPI NCCL UCC UNDEFINED XCCL _backend_id _device_types _get_backend"
    " _get_backend_name _get_sequence_number_for_group _has_hooks _id _pybind11_conduit_v1_ _register_backend"
    " _set_default_backend _set_group_desc _set_group_name _set_sequence_number_for_group abort"
    " bound_device_id boxed get_group_store group_desc group_name name rank set_timeout shutdown size"
    " split_group unbox _add_ephemeral_timeout get_backend".split()
)
#: The end of a collective's signature, which pybind11 writes into the docstring.
_RETURNS_WORK = re.compile(r"-> \S*\bWork$", re.MULTILINE)


class GroupError(GridagentError, RuntimeError):
    """A process group cannot do what was asked of it; the message says what to do."""


@dataclass(frozen=True, slots=True)
class BackendRequest:
    """What the script asked for when it made a group."""

    cuda_backend: str = "gloo"
    options: Any = None  #: `pg_options`
    device: torch.device | None = None  #: `device_id`
    gloo_on_demand: bool = False  #: it is a subgroup, and its backend does not name gloo


@untraced
class _WaitedWork(dist.Work):
    """Work that counts as completed once it has been waited for.

    gloo's reduce-scatters finish inside `wait()` and never report completion by themselves.
    `then` is called after the first wait, or before its future completes.
    """

    def __init__(self, work: Any, then: Callable[[], object] | None = None) -> None:
        super().__init__()
        self._work = work
        self._then = then
        self._waited = False

    def wait(self, *args: Any, **kwargs: Any) -> bool:
        done = bool(self._work.wait(*args, **kwargs))
        self._waited = True
        self._completed()
        return done

    def _completed(self) -> None:
        then, self._then = self._then, None
        if then is not None:
            then()

    def is_completed(self) -> bool:
        return self._waited or bool(self._work.is_completed())

    def get_future(self) -> Any:
        def pass_on(done: Any) -> Any:
            value = done.value()
            self._completed()
            return value

        future = self._work.get_future()
        return future.then(pass_on) if self._then else future

    def is_success(self) -> bool:
        return bool(self._work.is_success())

    def result(self) -> Any:
        return self._work.result()

    def _source_rank(self) -> int:
        return int(self._work._source_rank())


class ForwardingGroup(ProcessGroup):
    """A process group that forwards every collective to `inner`, which can be replaced.

    `rank` and `size` never change: a handover keeps the world size and the order of ranks.
    """

    def __init__(
        self,
        registry: "GroupRegistry",
        name: str,
        ranks: list[int],
        rank: int,
        timeout: timedelta,
        store: Store | None = None,
    ):
        try:
            super().__init__(store, rank, len(ranks))  # type: ignore[arg-type]
        except TypeError:  # torch 2.13 takes no store from a subclass: see symmetric_memory.py
            super().__init__(rank, len(ranks))  # type: ignore[call-arg]  # torch's stub knows one of two
        self.registry = registry
        self.key = name  #: unique in the job, which the name of a split group is not
        self.ranks = ranks
        self.timeout = timeout
        self.inner: Any = None
        self.cuda_backend = "gloo"  #: or "nccl"; CPU tensors always go through gloo
        self.settings = nccl.Settings(name, ranks)
        self.eager = False  #: NCCL connects before its first use
        self.gloo_on_demand = False
        self.has_nccl = False
        self.used_nccl = False  #: it has carried a tensor of the device
        self._batch: Any = None  #: the inner group between `_start_coalescing` and `_end_coalescing`
        self._records: list[Callable[[], object]] = []  #: of the batch's results
        self.sites: dict[tuple[Any, ...], Any] = {}  #: see `startup.site_of`
        self._my_rank = rank
        self._name = name
        self._desc = "undefined"
        self._pending: deque[tuple[str, Any]] = deque()
        self._queued: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  #: by inner group
        self.blocked_in = ""  #: a collective that is waited for, and is not among the pending ones
        self._set_up: list[Callable[[Any], object]] = []  #: gives an inner group the script's hooks and flags

    def forward(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run one collective on the inner group, and track its work until it has completed."""
        registry = self.registry
        registry.calls += 1
        registry.methods.add(method)
        if registry.recording.phase is ProcessPhase.FIRST_STEP:
            registry.first_step_bytes += sum(
                tensor.nbytes for tensor in tensors_in(args[:1]) if not tensor.is_sparse
            )
        if registry.gate_closed:
            registry.wait_open()
        if method == "barrier" and self.has_nccl:
            # NCCL's barrier would block in this call, where no failure reaches it. This has the same effect.
            device.synchronize()
            for options in (*args, *kwargs.values()):
                if isinstance(options, dist.BarrierOptions):
                    options.device, options.device_ids = torch.device("cpu"), []
        if registry.fake_group_factory is not None:
            if registry.tape and (work := registry.tape.answer(self, method, args or tuple(kwargs.values()))):
                return work
            answer = functools.partial(self._run, method, args, kwargs)
            return registry.recording.replay_tensors(self, method, args, answer)
        is_recorded = registry.tape or registry.recording.may_record(method)
        if not is_recorded and self._batch is None and method != "_end_coalescing":
            return self._run(method, args, kwargs)
        return self._run_and_record(method, args, kwargs)

    def _run_and_record(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        registry = self.registry
        taped = registry.tape and registry.tape.record(self, method, args or tuple(kwargs.values()))
        records = list(filter(None, (registry.recording.record_tensors(self, method, args), taped)))
        if method == "_end_coalescing":
            records, self._records = self._records, []
        elif self._batch is not None:
            self._records += records
            return self._add_to_batch(method, args, kwargs)
        work = self._run(method, args, kwargs)
        if taped and work is None:  # it is ordered on the device's stream already
            taped()
        if not records or work is None:
            return work
        failures = registry.failures
        return _WaitedWork(
            work, lambda: [record() for record in records if not (failures and failures.failure)]
        )

    def _add_to_batch(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Leave a failure to the batch's end: if NCCL's group stays open, this thread can launch no more."""
        try:
            getattr(self._batch, method)(*args, **kwargs)
        except RuntimeError:
            if self._batch is self.inner:
                raise

    def _run(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        failures = self.registry.failures
        log = failures and failures.between
        if log and log.recording and (done := log.forward(self, method, args, kwargs)) is not None:
            return done
        if failures is None or not (failures.armed or failures.failure):
            work = self._start_for_script(method, args, kwargs)
            if failures and isinstance(work, DeviceWork):
                failures.unguarded.add(work)
            return self._remember(method, work)
        if failures.failure:
            if self._batch is not None:
                with contextlib.suppress(RuntimeError):
                    self.start(method, args, kwargs)
            return failures.finished(method, args)
        try:
            work = self._start_for_script(method, args, kwargs)
        except Exception as error:
            if not failures.fail_in_call(method, error):
                raise
            return failures.finished(method, args)
        guarded = work if work is None else failures.guard(work, method, args)
        self._remember(method, work if isinstance(work, DeviceWork) else guarded)
        return guarded

    def _start_for_script(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if not GUARD_TIME.is_on or method == "barrier":
            return self.start(method, args, kwargs)
        began_s = GUARD_TIME.now_s()
        work = self.start(method, args, kwargs)
        GUARD_TIME.leave_out_since(began_s)
        return work

    def start(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Start a collective on the inner group and return its work. Neither guards nor records it."""
        inner, self._batch = self._batch or self.inner, None
        try:
            work = getattr(inner, method)(*args, **kwargs)
        except RuntimeError as error:
            # The rewritten backend raises a plain error once it has failed.
            if self.has_nccl and not isinstance(error, dist.DistError) and nccl.first_error([inner]):
                raise dist.DistBackendError(str(error)) from error
            raise
        target = _device_of(args) if self.has_nccl else None
        if target and not device.current():  # there is no Session yet, or its model is on the host
            device.bind(target)
        if target is None or self.registry.fake_group_factory is not None:
            return _WaitedWork(work) if method in _FINISH_IN_WAIT and work is not None else work
        self.used_nccl = True
        message_sizes.note(self.settings.name, method, args)
        if method == "_start_coalescing":
            self._batch = inner
        elif device.is_capturing():  # nothing runs now, and its events must not be queried
            self.registry.captured = True
        else:
            work = DeviceWork(work, target, inner._get_backend(target) if nccl.is_rewritten() else None)
            if method not in _OF_SOME_MEMBERS:
                work.completion.number = self._queued[inner] = self._queued.get(inner, 0) + 1
        return work

    def _remember(self, method: str, work: Any) -> Any:
        if self.registry.captured and device.is_capturing():
            return work
        pending = self._pending
        while pending and pending[0][1].is_completed():
            pending.popleft()
        if work is not None:
            pending.append((method, work.completion if isinstance(work, DeviceWork) else work))
        return work

    def build(self, store: Store, timeout: timedelta, *, is_first: bool = False) -> Any:
        """Return a new inner group for this one. May block until all members arrive."""
        trace.info("creating group %s of %s ranks on %s", self._name, self.size(), self.cuda_backend)
        settings = replace(self.settings, is_first=is_first)
        place = store, self.rank(), self.size(), timeout
        inner: Any
        if self.gloo_on_demand:
            inner = GlooOnDemand(*place, settings)
        else:
            inner = inner_group(*place, self.cuda_backend, settings, all_interfaces=True)
        for set_up in self._set_up:
            set_up(inner)
        trace.info("created group %s", self._name)
        return inner

    def set_up(self, change: Callable[[Any], object]) -> object:
        """Apply a change to the inner group, and to that of each later generation."""
        result = change(self._live()) if self.registry.fake_group_factory is None else None
        self._set_up.append(change)
        return result

    def pass_on(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call a method on the inner group that is no collective, and that this class does not implement."""
        if method.endswith("_hook"):
            return self.set_up(lambda inner: getattr(inner, method)(*args, **kwargs))
        if self.registry.fake_group_factory is not None:
            return getattr(super(), method)(*args, **kwargs)
        result = getattr(self._live(), method)(*args, **kwargs)
        if not isinstance(result, str | int | float | None):  # such as a window, tied to this generation
            own_connections.note(f"ProcessGroup.{method}")
        return result

    def in_flight(self) -> int:
        """Return the number of collectives that were started and have not completed."""
        self._pending = deque(call for call in self._pending if not call[1].is_completed())
        return len(self._pending)

    def queued(self) -> tuple[int, list[tuple[int, str]]]:
        """Return how many collectives the device was given, and those that it may not have run, by number.

        Like `incomplete`, it asks the device nothing, and may be called from any thread.
        """
        calls = [(work.number, method) for method, work in self._pending.copy() if type(work) is Completion]
        return 0 if (inner := self.inner) is None else self._queued.get(inner, 0), calls

    def incomplete(self) -> list[str]:
        """Return the host's oldest collective in flight, and all its sends and receives."""
        calls = [call for call in self._pending.copy() if type(call[1]) is not Completion]
        waiting = [method for method, work in calls if not work.is_completed()]
        if self.blocked_in:
            waiting.append(self.blocked_in)
        methods = [method.removesuffix("_anysource") for method in waiting]
        return list(
            dict.fromkeys([*methods[:1], *(method for method in methods if method in ("send", "recv"))])
        )

    def take_inner(self) -> list[Any]:
        """Detach and return the inner group and all pending works. Dropping them closes its sockets."""
        taken = [self.inner, *(work for _, work in self._pending)]
        self.inner, self._pending = None, deque()
        return taken

    def _live(self) -> Any:
        inner = self.inner
        if inner is None:
            raise StepAborted(f"group {self._name} has no connections: a peer is gone")
        return inner

    # torch calls a subclass by the C++ names from C++, and by the Python names from Python.
    def rank(self) -> int:
        return self._my_rank

    def size(self) -> int:
        return len(self.ranks)

    getRank, getSize = rank, size

    def getBackendName(self) -> str:
        return "grid"  # for "gloo", DDP's logger in C++ would reach past us for the backend's object

    def name(self) -> str:
        return self.cuda_backend

    _get_backend_name = name

    @property
    def group_name(self) -> str:  # type: ignore[override]
        return self._name

    def getGroupName(self) -> str:
        return self._name

    def _set_group_name(self, name: str) -> None:
        self._name = name

    setGroupName = _set_group_name

    @property
    def group_desc(self) -> str:
        return self._desc

    def getGroupDesc(self) -> str:
        return self._desc

    def _set_group_desc(self, desc: str) -> None:
        self._desc = desc

    setGroupDesc = _set_group_desc

    @property
    def _device_types(self) -> list[torch.device]:
        host = "" if self.gloo_on_demand else "cpu"  # else torch would send objects through gloo
        return [torch.device(kind) for kind in (host, device.accelerator_type()) if kind]

    def get_group_store(self) -> Store:
        """Return this group's part of the present generation's store."""
        return PrefixStore(f"store/{self.key}", c10d._get_default_store())

    def split_group(
        self,
        ranks: list[int],
        timeout: timedelta | None = None,
        opts: Any = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: list[torch.device] | None = None,
    ) -> "ForwardingGroup | None":
        """Return a group of some members, by their ranks in this one; None for the others.

        It connects by itself: a split of the communicator would not outlast a generation.
        """
        if self.rank() not in ranks:
            return None
        name = group_name or f"{self._name}:split:{ranks}"
        members = [self.ranks[rank] for rank in ranks]
        key = f"{self.key}/{name}"
        store = PrefixStore(f"split/{key}", c10d._get_default_store())
        place = ranks.index(self.rank())
        child = ForwardingGroup(self.registry, name, members, place, timeout or self.timeout, store)
        child.key = key
        child._desc = group_desc or f"{self._desc}:split"
        child.settings = replace(child.settings, options=self.settings.options)
        named = c10d._world.pg_backend_config.get(self, "")
        has_host = "gloo" in named and (device_types is None or torch.device("cpu") in device_types)
        request = BackendRequest(self.cuda_backend, opts, self.bound_device_id, gloo_on_demand=not has_host)
        self.registry.add(child, store, request)
        if child.eager and self.registry.fake_group_factory is None:
            for backend in nccl.backends_of([child.inner]):
                backend.eager_connect_single_device(child.bound_device_id or backend.bound_device_id)
        return child

    splitGroup = split_group

    def _get_backend(self, device: torch.device) -> Any:
        return self._live()._get_backend(device)

    get_backend = _get_backend

    def _add_ephemeral_timeout(self, timeout: timedelta) -> None:
        if self.registry.fake_group_factory is None:
            self._live()._add_ephemeral_timeout(timeout)

    def _set_sequence_number_for_group(self) -> None:
        pass  # set on the inner group when it is built

    def _get_sequence_number_for_group(self) -> int:
        return int(self._live()._get_sequence_number_for_group())

    def set_timeout(self, timeout: timedelta) -> None:
        self.timeout = timeout
        if self.inner is not None:
            self.inner.set_timeout(timeout)

    def shutdown(self) -> None:
        if self is dist.group.WORLD and sys.exception() is None:  # peers must notice a failure at once
            self.registry.leave()
        self.registry.forget(self)
        if self.inner is not None:
            self.inner.shutdown()

    def abort(self) -> None:
        trace.info("aborting group %s", self._name)
        self.registry.forget(self)
        if self.inner is not None:
            self.inner.abort()


def _device_of(args: tuple[Any, ...]) -> torch.device | None:
    """Return the accelerator on which a collective runs; None for the host."""
    found = next((tensor.device for tensor in tensors_in(args)), args[0] if args else None)
    return found if isinstance(found, torch.device) and found.type != "cpu" else None


def _forwarder(method: str) -> Callable[..., Any]:
    def call(self: ForwardingGroup, *args: Any, **kwargs: Any) -> Any:
        return self.forward(method, args, kwargs)

    def timed_call(self: ForwardingGroup, *args: Any, **kwargs: Any) -> Any:
        if not GUARD_TIME.is_on:
            return self.forward(method, args, kwargs)
        began_s = GUARD_TIME.now_s()
        try:
            return self.forward(method, args, kwargs)
        finally:
            GUARD_TIME.count_since(began_s)

    chosen = call if method == "barrier" else timed_call  # a barrier waits for the device in `forward`
    chosen.__name__ = method
    return chosen


def _thin_forwarder(method: str) -> Callable[..., Any]:
    """Like `_forwarder`, with a short way for a healthy step on the host that nothing records.

    A step runs this code with cold caches, where each Python function takes about 10 microseconds.
    """
    general = _forwarder(method)
    is_one_way = method == "broadcast"  # a spare needs the first result of each

    def call(self: ForwardingGroup, *args: Any, **kwargs: Any) -> Any:
        registry = self.registry
        failures = registry.failures
        if (
            failures is None
            or not failures.armed
            or failures.failure
            or (failures.between and failures.between.recording)
            or self.has_nccl
            or registry.gate_closed
            or registry.tape
            or registry.fake_group_factory is not None
            or registry.recording.phase is not _TRAINING
            or (is_one_way and not registry.recording.is_settled(self, method))
        ):
            return general(self, *args, **kwargs)
        registry.calls += 1
        registry.methods.add(method)
        try:
            work = getattr(self.inner, method)(*args, **kwargs)
        except Exception as error:
            if not failures.fail_in_call(method, error):
                raise
            return failures.finished(method, args)
        if work is None:
            return None
        began_s = GUARD_TIME.is_on and GUARD_TIME.now_s()
        guarded = self._remember(method, TolerantWork(failures, work, method, args))
        if began_s:
            GUARD_TIME.count_since(began_s)
        return guarded

    call.__name__ = method
    return call


def _passer(method: str) -> Callable[..., Any]:
    def call(self: ForwardingGroup, *args: Any, **kwargs: Any) -> Any:
        return self.pass_on(method, args, kwargs)

    call.__name__ = method
    return call


def _inner_property(name: str) -> property:
    def read(self: ForwardingGroup) -> Any:
        return getattr(self.inner, name, False)  # a spare's group supports nothing

    def write(self: ForwardingGroup, value: Any) -> None:
        self.set_up(lambda inner: setattr(torchs_group(inner), name, value))

    return property(read, write)


def _add_other_members() -> None:
    """Give whatever else this torch's `ProcessGroup` has to the inner group, which has the backends."""
    for name in set(dir(ProcessGroup)) - _NOT_COLLECTIVES - set(COLLECTIVES):
        member = getattr(ProcessGroup, name, None)
        if name.startswith("__"):
            continue
        if isinstance(member, property):
            setattr(ForwardingGroup, name, _inner_property(name))
        elif inspect.isroutine(member):
            is_collective = _RETURNS_WORK.search(member.__doc__ or "")
            setattr(ForwardingGroup, name, _forwarder(name) if is_collective else _passer(name))


for _method in COLLECTIVES:
    setattr(ForwardingGroup, _method, (_thin_forwarder if _method in _OF_EVERY_STEP else _forwarder)(_method))
_add_other_members()
untraced(ForwardingGroup)


class GroupRegistry:
    """All live groups of this process, in creation order, and the factory that torch calls."""

    def __init__(self) -> None:
        self._groups: dict[str, weakref.ref[ForwardingGroup]] = {}
        self.calls = 0  #: rises with every collective
        self.methods: set[str] = set()  #: the collectives used since the session began
        self.first_step_bytes = 0  #: of the results of the collectives in the session's first step
        self.created = 0  #: rises with every group that is made or destroyed
        self.gate_closed = False
        self._gate = threading.Condition()
        self.fake_group_factory: Callable[[int, int], Any] | None = None  #: makes inner groups in a spare
        self.recording = StartupRecording()
        self.failures: FailureHandler | None = None  #: set if steps are attempts
        self.captured = False  #: a CUDA graph holds a collective, and with it this generation's communicator
        self.tape: Any = None  #: set during shadow steps: see `proof/tape.py`
        self._watching = self._left = False

    def begin_session(self) -> None:
        """Count afresh, from a session's first step."""
        self.methods.clear()
        self.first_step_bytes, self.recording.phase = 0, ProcessPhase.FIRST_STEP

    def tolerate_failures(self) -> FailureHandler:
        """Record failures within attempts from now on, and return the handler. For the training thread."""
        if self.failures is None:
            self.failures = FailureHandler(
                lambda: [part for group in self.groups() for part in group.take_inner()],
                self._peers,
            )
        return self.failures

    def _peers(self) -> sockets.Sockets:
        """Return the peers' sockets; empty if one might be the script's own, whose end would stop the job."""
        for world in self.groups()[:1]:
            size = getattr(inner := world.inner, "survivors_group", world).size()
            if len(found := sockets.of_group(inner)) in (size - 1, (size - 1) * interface_count()):
                return found
        return {}

    def _watch_nccl(self) -> None:
        """Handle the errors and timeouts that torch's watchdog finds, in its place."""
        while True:
            time.sleep(_ERROR_POLL_S)
            # Twice: the first may have found a group that a handover has just retired and aborted.
            if self._nccl_error() and (why := self._nccl_error()):
                if self.failures is not None and self.failures.can_survive():
                    self.failures.fail(why)
                elif nccl.wants_exit_on_error():
                    nccl.end_process(why)

    def _nccl_error(self) -> str:
        return nccl.first_error(group.inner for group in self.groups())

    def leave(self) -> None:
        """Call this before the process closes its groups after a normal end: see `leave_together`."""
        for world in self.groups()[:1]:
            is_needed = self.failures and (device.current() or self.failures.leaves_together)
            if is_needed and (inner := world.inner) and not self._left:
                self._left = True
                device.synchronize()
                leave_together(sockets.real_group(inner))

    def create(self, options: Any, request: BackendRequest | None = None) -> ForwardingGroup:
        """Make one group: torch's factory call (extended API). backend.py supplies `request`."""
        ranks = list(options.global_ranks_in_group) or list(range(options.group_size))
        name = str(options.group_id)
        group = ForwardingGroup(self, name, ranks, options.group_rank, options.timeout, options.store)
        self.add(group, options.store, request or BackendRequest())
        return group

    def add(self, group: ForwardingGroup, store: Store, request: BackendRequest) -> None:
        """Give a new group its first inner group, and keep it among the live ones."""
        if self.failures is not None and self.failures.failure:
            raise StepAborted("cannot create a process group now: a peer is gone")
        group.cuda_backend = request.cuda_backend
        group.bound_device_id = request.device
        group.has_nccl = request.cuda_backend == default_cuda_backend() == "nccl"
        if group.has_nccl:
            options = nccl.options_of(request.options) or group.settings.options
            group.settings = replace(group.settings, options=options, device=request.device)
            group.eager = nccl.connects_at_creation(group.settings)
            group.gloo_on_demand = request.gloo_on_demand
            nccl.choose_algorithms()
        if group.has_nccl and not self._watching:
            self._watching = True
            threading.Thread(target=self._watch_nccl, name="gridagent-nccl", daemon=True).start()
        if self.fake_group_factory is not None:
            trace.info("creating group %s of %s ranks without connections", group.group_name, group.size())
            group.inner = self.fake_group_factory(group.rank(), group.size())
        else:
            group.inner = group.build(store, group.timeout, is_first=True)
        self._groups[group.key] = weakref.ref(group)
        self.created += 1
        self._note_new_peers()

    def forget(self, group: ForwardingGroup) -> None:
        if self._groups.pop(group.key, None) is not None:
            self.created += 1
            self._note_new_peers()

    def _note_new_peers(self) -> None:
        if self.failures is not None:
            self.failures.follow_peers()

    def groups(self) -> list[ForwardingGroup]:
        """Return the live groups in creation order."""
        return [group for ref in list(self._groups.values()) if (group := ref()) is not None]

    def describe(self) -> list[str]:
        """Return one "name:rank,rank" for each group. Equal on a source and its target."""
        return [f"{group.group_name}:{','.join(map(str, group.ranks))}" for group in self.groups()]

    @property
    def made(self) -> int:
        """The number by which torch names the next group."""
        return int(c10d._world.group_count)

    def catch_up(self, described: list[str], made: int) -> None:
        """In a warm spare: make the groups that the rank's script has made later. See `describe`."""
        for name, _, ranks in (text.partition(":") for text in described):
            if name not in self._groups and name.isdecimal():
                made, c10d._world.group_count = max(made, self.made), int(name)
                dist.new_group([int(rank) for rank in ranks.split(",")], self.groups()[0].timeout)
        c10d._world.group_count = max(made, self.made)

    @contextlib.contextmanager
    def answering_locally(self, factory: Callable[[int, int], Any]) -> Iterator[None]:
        """Give the block's collectives to fake groups: the other ranks completed them long ago."""
        real, before = {group: group.inner for group in self.groups()}, (self.fake_group_factory, self.tape)
        self.fake_group_factory, self.tape = factory, None
        for group in real:
            group.inner = factory(group.rank(), group.size())
        try:
            yield
        finally:
            self.fake_group_factory, self.tape = before
            for group, inner in real.items():
                group.inner = inner

    def foreign_group(self) -> str:
        """Describe a group of this process that is not a forwarding group; "" if there is none."""
        groups = c10d._world.pg_map.items()
        # A "fake" group, such as an unused mesh axis, has no connections to replace.
        names = [n for group, (n, _) in groups if n != "fake" and not isinstance(group, ForwardingGroup)]
        return f"a process group with backend {names[0]}" if names else ""

    def in_flight(self) -> int:
        return sum(group.in_flight() for group in self.groups())

    def build(self, store: Store, timeout: timedelta) -> dict[str, Any]:
        """Build the next generation's inner group for every live group. Blocks until all members arrive.

        Runs beside training. Every process builds in creation order, so that they cannot deadlock.
        """
        return {
            group.key: group.build(PrefixStore(f"group/{group.key}", store), timeout)
            for group in self.groups()
        }

    def switch(self, inners: dict[str, Any], store: Store) -> tuple[dict[str, Any], Store]:
        """Replace the inner group of every group at once. Return the previous inner groups and store.

        Also makes `store` the default store, for groups that are made later: the old one is hosted by a
        process that may have left. A spare becomes a member here: its later groups are real. Groups that
        were dropped because a peer is gone are not returned, since they cannot be restored.
        """
        self.fake_group_factory = None
        before = {group.key: group.inner for group in self.groups() if group.inner is not None}
        for group in self.groups():
            group.inner = inners[group.key]
            group._pending.clear()
        world = c10d._get_default_group()
        backend, store_before = c10d._world.pg_map[world]
        c10d._world.pg_map[world] = (backend, store)
        if self.failures is not None:
            self.failures.reset()
        return before, store_before

    def close_gate(self) -> None:
        """Make every new collective wait, such as a side thread's during a switch."""
        self.gate_closed = True

    def open_gate(self) -> None:
        with self._gate:
            self.gate_closed = False
            self._gate.notify_all()

    def wait_open(self) -> None:
        with self._gate:
            if not self._gate.wait_for(lambda: not self.gate_closed, timeout=120.0):
                raise GroupError("a handover blocked the process groups for 120 s")
