"""Record what a rank's collectives returned as it started, and replay that on a spare.

A spare runs the script from its first line against fake process groups. A seed or a run name that rank 0
broadcast must still be the job's, and a pipeline stage needs its neighbours' shapes. Results are filed by
call site (group, collective, Python stack), not by order, so that a spare may take other branches.

A recording may hold secrets: it goes from rank to rank only, and never to disk.
"""

import enum
import functools
import hashlib
import os
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from types import FrameType
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

import gridagent
from gridagent.train.state.packing import memory_of

_TOTAL_BYTES_MAX = 32 << 20
_CALL_BYTES_MAX = 16 << 20
#: Larger floating-point tensors are weights or activations, which a restore or the next step replaces.
_FLOAT_BYTES_MAX = 64 << 10
_CALLS_PER_SITE_MAX = 1024
_SITES_KEPT_MAX = 256
_OVERHEAD_BYTES = 64
_OUTCOMES = "outcomes"

_GRIDAGENT_DIR = os.path.dirname(gridagent.__file__) + os.sep
_TORCH = os.path.dirname(torch.__file__) + os.sep
_PLUMBING = ("distributed_c10d.py", "c10d_logger.py", "torch/distributed/utils.py")
#: These callers exchange parameters, gradients and plans, for which the fake group's own answers serve.
_NOT_RECORDED = tuple(
    _TORCH + part
    for part in ("nn/", "autograd/", "distributed/fsdp/", "distributed/optim/", "distributed/checkpoint/")
)
#: Collectives whose result comes from one other rank, so that there is no local answer.
_ONE_WAY = ("broadcast", "recv", "scatter")
#: Collectives whose result is the same on all members.
_SYMMETRIC = ("broadcast", "allreduce", "allgather", "all_gather", "_allgather")
_NO_RESULT = ("send", "barrier", "monitored_barrier", "_start_coalescing", "_end_coalescing")


class ProcessPhase(enum.Enum):
    """How far the process has come."""

    SETUP = enum.auto()  #: there is no Session yet
    FIRST_STEP = enum.auto()
    TRAINING = enum.auto()  #: only the first one-way message of each call site is recorded


class Result(msgspec.Struct, frozen=True, array_like=True):
    """What one call returned: the bytes of each tensor or object."""

    parts: list[bytes]
    layout: str = ""  #: dtypes and shapes of the tensors
    inputs: bytes = b""  #: digest of what this rank contributed


@dataclass(frozen=True, slots=True)
class Site:
    """Where a collective was called."""

    key: str
    where: str  #: human-readable
    by_torch: bool


class StartupRecording:
    """The results of one rank's collectives. A spare loads them, replays them and keeps them as its own."""

    def __init__(self) -> None:
        self.enabled = False  #: the process runs under an agent
        self.phase = ProcessPhase.SETUP
        self.size_bytes = 0  #: only grows
        self.peers: dict[int, bytes] = {}  #: recordings of its peers in the ring; a former one may come back
        self.run = 0  #: training runs that this process has ended or skipped
        self._results: dict[str, list[Result | None]] = {}
        self._replayed: Counter[str] = Counter()
        self._missed: list[tuple[str, set[StorageWeakRef]]] = []
        self._lock = threading.Lock()

    @property
    def outcomes(self) -> list[bytes]:
        """Of the training runs that the job has ended: see `checkpoint/runs.py`."""
        return self._runs().parts

    @property
    def present_key(self) -> str:
        """Of the run that follows those."""
        return self._runs().layout

    def _runs(self) -> Result:
        return next(filter(None, self._results.get(_OUTCOMES, ())), Result([]))

    def note_runs(self, outcomes: list[bytes], present_key: str = "") -> None:
        """Set both."""
        with self._lock:
            self._results[_OUTCOMES] = [Result(outcomes, present_key)]
            self.size_bytes += len(outcomes[-1]) + _OVERHEAD_BYTES

    def next_run(self) -> None:
        """Treat what follows as the start-up of another run."""
        self.run, self.phase = self.run + 1, ProcessPhase.SETUP

    def dump(self) -> bytes:
        """Return the recording for `load`; empty if it has nothing."""
        with self._lock:
            return msgspec.msgpack.encode(self._results) if self._results else b""

    def load(self, data: bytes) -> None:
        """Take another process's `dump` as this one's recording."""
        if data:
            self._results = msgspec.msgpack.decode(data, type=dict[str, list[Result | None]])
            self.size_bytes = len(data)

    def reserve(self, site: Site) -> Callable[[Result], bool] | None:
        """Return a function that stores the result of the call that begins now; None if it is not kept."""
        with self._lock:
            calls_max = 1 if self.phase is ProcessPhase.TRAINING else _CALLS_PER_SITE_MAX
            if self.size_bytes > _TOTAL_BYTES_MAX or len(self._results.get(site.key, ())) >= calls_max:
                return None
            results = self._results.setdefault(site.key, [])
            results.append(None)
            self.size_bytes += _OVERHEAD_BYTES
            return functools.partial(self._store, results, len(results) - 1)

    def _store(self, results: list[Result | None], index: int, result: Result) -> bool:
        size_bytes = sum(map(len, result.parts))
        if not result.parts or size_bytes > _CALL_BYTES_MAX:
            return False
        with self._lock:
            results[index] = result
            self.size_bytes += size_bytes + _OVERHEAD_BYTES
        return True

    def replay(self, site: Site, *, repeat: bool) -> Result | None:
        """Return the site's next result. With `repeat`, its last one answers all later calls too."""
        results, index = self._results.get(site.key, []), self._replayed[site.key]
        self._replayed[site.key] += 1
        if index < len(results):
            return results[index]
        return results[-1] if results and repeat and self.phase is not ProcessPhase.SETUP else None

    def miss(self, site: Site, tensors: list[Tensor]) -> None:
        """Note that a call of the script's set-up has no recorded result. `tensors`: what it fills."""
        # Between two runs a spare's results are wrong anyway, and the rank's state replaces them.
        if self.phase is ProcessPhase.SETUP and not (site.by_torch or self.run):
            self._missed.append((site.where, _storages(tensors)))

    def unverified(self, modules: Iterable[nn.Module]) -> list[str]:
        """Describe the misses, except those in tensors of `modules`, which a restore overwrites."""
        if not self._missed:
            return []
        restored = _storages(t for module in modules for t in (*module.parameters(), *module.buffers()))
        missed = dict.fromkeys(where for where, at in self._missed if not (at and at <= restored))
        return [f"the result of {where} is not recorded, so a spare uses a placeholder" for where in missed]

    def may_record(self, method: str) -> bool:
        """Return whether `record_tensors` needs to see a collective of this kind now."""
        return self.enabled and (self.phase is not ProcessPhase.TRAINING or method.startswith(_ONE_WAY))

    def is_settled(self, group: Any, method: str) -> bool:
        """In training: return whether the collective that is being called adds nothing to the record."""
        site = site_of(group, method)
        return site is None or bool(self._results.get(site.key))

    def record_tensors(self, group: Any, method: str, args: tuple[Any, ...]) -> Callable[[], object] | None:
        """Return what to call once a live collective has completed; None if it is not recorded."""
        if not self.may_record(method):
            return None
        outputs = _outputs(method, args)
        if not outputs or (self.phase is ProcessPhase.TRAINING and outputs[0].is_floating_point()):
            return None
        if (site := site_of(group, method)) is None:
            return None
        if not _small(outputs) or (store := self.reserve(site)) is None:
            self.miss(site, outputs)
            return None
        inputs = _inputs_digest(method, args)
        return lambda: store(Result([_bytes(tensor) for tensor in outputs], _layout(outputs), inputs))

    def replay_tensors(
        self, group: Any, method: str, args: tuple[Any, ...], answer: Callable[[], Any]
    ) -> Any:
        """Run a collective on a spare: `answer` gives the local result, which the recorded one replaces."""
        outputs = _outputs(method, args)
        is_source = method == "broadcast" and _root(args) == group.rank()
        if not outputs or (site := site_of(group, method)) is None:
            if method == "broadcast" and not is_source and _in_object_collective():
                _initialise(outputs)
            return answer()
        one_way, small = method.startswith(_ONE_WAY), _small(outputs)
        result = self.replay(site, repeat=one_way and not is_source) if small else None
        # In a step the data differ: sizes of another batch would not fit, and a source may send a view of
        # its data set.
        stale = result is not None and result.inputs != _inputs_digest(method, args)
        if self.phase is not ProcessPhase.SETUP and (stale or (is_source and outputs[0].numel() > 1)):
            result = None
        work = answer()
        if result is not None and result.layout == _layout(outputs):
            for tensor, data in zip(outputs, result.parts, strict=True):
                _fill(tensor, data)
            return work
        self.miss(site, outputs)
        if method == "recv" and _is_pipeline_vote():
            outputs[0].fill_(1)  # for static shapes, the only ones that need no further message
        if method == "broadcast" and not is_source:
            _initialise(outputs)
        return work


def site_of(group: Any, method: str) -> Site | None:
    """Return the site of the collective that is being called; None for one that is not recorded.

    Lightning broadcasts in every step, and naming a site takes hundreds of calls. So the group keeps them.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_filename.startswith(_GRIDAGENT_DIR):
        frame = frame.f_back
    if frame is None or frame.f_code.co_filename.startswith(_NOT_RECORDED):
        return None
    codes, place = [], [method, group.registry.recording.run]
    while frame is not None:
        codes.append(code := frame.f_code)
        place += id(code), frame.f_lasti  # a code object's own hash is computed anew each time
        frame = frame.f_back
    if (known := group.sites.get(key := tuple(place))) is None:
        if len(group.sites) >= _SITES_KEPT_MAX:
            group.sites.clear()
        known = group.sites[key] = _named_site(group, method), codes  # kept, so that no id is used again
    site: Site | None = known[0]
    return site


def _named_site(group: Any, method: str) -> Site | None:
    frames = _callers()
    caller = next(frames, None)
    # An object collective is recorded as a whole, not by its tensors.
    if caller is None or caller.f_code.co_filename.startswith(_NOT_RECORDED) or _in_object_collective():
        return None
    lines = [f"{os.path.basename(f.f_code.co_filename)}:{f.f_lineno}" for f in (caller, *frames)]
    # Without the rank, another rank's recording can serve where both a rank and its buddy have died.
    rank = "" if method.startswith(_SYMMETRIC) else group.rank()
    if group.registry.recording.run:
        lines.append(f"run {group.registry.recording.run}")
    key = hashlib.sha256(repr((group.ranks, rank, method, lines)).encode()).hexdigest()[:24]
    return Site(key, f"{method} at {lines[0]}", caller.f_code.co_filename.startswith(_TORCH))


def _is_pipeline_vote() -> bool:
    code = next(_callers()).f_code
    return code.co_filename.startswith(_TORCH + "distributed/pipelining/") and "_warmup_" in code.co_name


def _in_object_collective() -> bool:
    caller = next(_callers(), None)
    return caller is not None and caller.f_code.co_filename.endswith(_PLUMBING)


def _callers() -> Iterator[FrameType]:
    """Yield the frames above c10d, up to the module's: a rank and a spare are launched differently."""
    for caller, _ in traceback.walk_stack(sys._getframe()):
        code = caller.f_code
        plumbing = code.co_filename.endswith(_PLUMBING) and "_object" not in code.co_name
        if not plumbing and not code.co_filename.startswith(_GRIDAGENT_DIR):
            yield caller
            if code.co_name == "<module>":
                return


def _tensors(value: Any) -> list[Tensor]:
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in _tensors(item)]
    return [value] if isinstance(value, Tensor) and value.layout == torch.strided else []


def _outputs(method: str, args: tuple[Any, ...]) -> list[Tensor]:
    return [] if method in _NO_RESULT else _tensors(args[:1])


def _root(args: tuple[Any, ...]) -> int:
    """Return a broadcast's source, which is given in its options or as a number."""
    return int(getattr(args[1], "rootRank", args[1])) if args[1:] else 0


def _small(tensors: list[Tensor]) -> bool:
    limit_bytes = _FLOAT_BYTES_MAX if tensors[0].is_floating_point() else _CALL_BYTES_MAX
    return sum(tensor.nbytes for tensor in tensors) <= limit_bytes and not tensors[0].is_meta


def _inputs_digest(method: str, args: tuple[Any, ...]) -> bytes:
    if method.startswith(_ONE_WAY):
        return b""
    inputs = _tensors(args[1:2]) or _tensors(args[:1])
    return hashlib.sha256(b"".join(map(_bytes, inputs))).digest()[:8]


def _layout(tensors: list[Tensor]) -> str:
    return " ".join(f"{tensor.dtype}{list(tensor.shape)}" for tensor in tensors)


def _bytes(tensor: Tensor) -> bytes:
    return bytes(memory_of(tensor.detach().cpu().contiguous()))


def _storages(tensors: Iterable[Tensor]) -> set[StorageWeakRef]:
    return {StorageWeakRef(t.untyped_storage()) for t in _tensors(list(tensors))}


def _initialise(tensors: list[Tensor]) -> None:
    """Clear what a broadcast should have written. Large weights may be the job's already, and are kept."""
    for tensor in tensors:
        if tensor.is_floating_point() and tensor.nbytes > _FLOAT_BYTES_MAX:
            tensor.detach().nan_to_num_(0.0, 0.0, 0.0)
        else:
            tensor.detach().zero_()


def _fill(tensor: Tensor, data: bytes) -> None:
    if _bytes(tensor) != data:  # else it may be read-only
        recorded = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        memory_of(recorded)[:] = data
        tensor.detach().copy_(recorded)
