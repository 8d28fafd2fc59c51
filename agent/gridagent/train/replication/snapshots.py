"""A rank's whole state every K steps, as a file in its node's memory; the agent takes it further.

The buddy's copy travels beside the next step's forward and backward pass and is waited for before that step's
vote. So no job is ever more than K steps beyond a snapshot that outlives a node.
"""

import logging
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
import torch
from torch import Tensor

from gridagent import wire
from gridagent.train.agent_link import LinkError
from gridagent.train.context import CONTEXT
from gridagent.train.runtime import Runtime
from gridagent.train.state.inventory import Entry, StateError, digests
from gridagent.train.transport import partial
from gridagent.train.transport.encrypted import FRAME_BYTES_MAX, Buffer
from gridagent.train.transport.partial import Head

_log = logging.getLogger("gridagent.train")
#: An agent that says nothing holds training up for so long, and a second for each so many bytes.
_PATIENCE_S, _PATIENCE_BYTES = 10.0, 50e6


class FileFrames:
    """Frames in a file, each behind its length."""

    def __init__(self, file: BinaryIO) -> None:
        self._file: Any = file

    def send_pieces(self, pieces: Sequence[Buffer]) -> int:
        size = sum(memoryview(piece).nbytes for piece in pieces)
        self._file.writelines([size.to_bytes(4), *pieces])
        return size

    def receive(self) -> bytearray:
        return bytearray(self._file.read(min(int.from_bytes(self._file.read(4)), FRAME_BYTES_MAX)))

    def receive_pieces(self, outs: Sequence[memoryview]) -> int:
        return min(int.from_bytes(self._file.read(4)), sum(int(self._file.readinto(out)) for out in outs))


class Snapshots:
    """Of one session. One that cannot be taken is told, and training goes on."""

    def __init__(self, runtime: Runtime) -> None:
        self.replication: wire.Replication | None = None
        self._runtime = runtime
        self._folder = Path()
        self._copying: threading.Thread | None = None
        self.trouble = ""  #: why the last one was not kept as it should be

    def replicate(self, args: dict[str, Any]) -> Any:
        """The command `replicate`. Raises `LinkError`."""
        order = msgspec.convert(args, wire.Replication)
        if order.cadence.memory_steps:
            self._folder = _folder(order.series)
        self.replication = order if order.cadence.memory_steps else None
        self._runtime.greet()
        return {}

    def ended(self) -> None:
        """A step has ended. In the training thread."""
        runtime, replication = self._runtime, self.replication
        if replication is None or runtime.step % replication.cadence.memory_steps:
            return
        self.settle()
        taken = wire.Snapshot(replication.series, runtime.rank, runtime.epoch, runtime.step)
        draft = self._folder / f"{runtime.rank}.draft"
        try:
            draft.unlink(missing_ok=True)  # an agent that was late may read that one yet
            with draft.open("xb") as file:
                size_bytes = write(file, taken, partial.undisturbed(runtime.state))
        except Exception as error:  # memory is full, or a registered object's own code fails
            draft.unlink(missing_ok=True)
            self._tell(str(error))
            return
        self._copying = threading.Thread(target=self._copy, args=(taken, size_bytes), daemon=True)
        self._copying.start()

    def settle(self) -> None:
        """Waits until the buddy has the last one, or will not get it."""
        if self._copying is not None:
            self._copying.join()
            self._copying = None

    def load(self, wanted: wire.Snapshot) -> tuple[Head, dict[str, Entry]]:
        """The snapshot that the agent has fetched for this rank, verified. Raises `StateError`."""
        try:
            path = _folder(wanted.series) / f"{wanted.rank}.wanted"
            with path.open("rb") as file:
                path.unlink()
                return read(file, wanted)
        except (OSError, StateError) as error:
            raise StateError(
                f"rank {wanted.rank}'s snapshot of step {wanted.step} is of no use: {error}"
            ) from None

    def _copy(self, taken: wire.Snapshot, size_bytes: int) -> None:
        assert CONTEXT.link is not None
        try:
            CONTEXT.link.ask("snapshot", wire.plain(taken), _PATIENCE_S + size_bytes / _PATIENCE_BYTES)
        except LinkError as error:
            self._tell(str(error))
        else:
            self._tell("")

    def _tell(self, trouble: str) -> None:
        if bool(trouble) != bool(self.trouble):
            _log.warning("snapshots of rank %d: %s", self._runtime.rank, trouble or "they are kept again")
            self.trouble = trouble
            self._runtime.greet()


def write(file: BinaryIO, taken: wire.Snapshot, entries: list[Entry]) -> int:
    """Returns the bytes of the entries. Raises `OSError`."""
    head = Head("snapshot", taken.step, _name(taken), digests=digests(entries))
    return partial.send(FileFrames(file), head, entries)


def read(file: BinaryIO, wanted: wire.Snapshot) -> tuple[Head, dict[str, Entry]]:
    """Raises `StateError` for another snapshot, a damaged one, and one of a training that had diverged."""
    try:
        head = partial.receive(FileFrames(file))
        came = partial.land(FileFrames(file), head)
        found = digests(list(came.values()))
    except Exception as error:  # whatever damaged bytes lead to
        raise StateError(f"it is damaged: {error}") from None
    if (head.about, head.step) != (_name(wanted), wanted.step):
        raise StateError(f"it is another one: {head.about[:80]!r}")
    if found != head.digests:
        raise StateError("it has not the digests that it was written with")
    for entry in filter(partial.is_trained, came.values()):
        if isinstance(entry.data, Tensor) and _diverged(entry.data):
            raise StateError(f"{entry.name} holds NaN or infinity: choose an earlier step")
    return head, came


def _diverged(tensor: Tensor) -> bool:
    """Minus infinity is what masks are made of."""
    return not (tensor < torch.inf if tensor.is_floating_point() else tensor.isfinite()).all()


def _name(snapshot: wire.Snapshot) -> str:
    return f"series {snapshot.series} rank {snapshot.rank} epoch {snapshot.epoch}"


def _folder(series: str) -> Path:
    assert CONTEXT.link is not None
    return Path(CONTEXT.link.ask("shelf", {"series": series}, _PATIENCE_S))
