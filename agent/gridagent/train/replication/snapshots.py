"""Write a rank's whole state every K steps to a file in its node's memory; the agent replicates it.

The copy to the buddy overlaps the next step's forward and backward pass, and that step's vote waits for it.
So a job is never more than K steps past a snapshot that survives the loss of a node.
"""

import contextlib
import errno
import logging
import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from io import FileIO
from pathlib import Path
from typing import Any, BinaryIO, Literal

import msgspec
import torch
from torch import Tensor

from gridagent import wire
from gridagent.checkpoint import snapshot_file
from gridagent.checkpoint.rpc import CheckpointError
from gridagent.host.memory import MemoryClaim
from gridagent.local.agent_link import Link, LinkError
from gridagent.train.runtime import Runtime
from gridagent.train.state.inventory import Entry, StateError, digests
from gridagent.train.state.shares import SHARES, unpack_shares
from gridagent.train.transport import partial
from gridagent.train.transport.encrypted import FRAME_BYTES_MAX, Buffer
from gridagent.train.transport.partial import Head
from gridagent.wire.protection import EscrowKey, SnapshotKey

_log = logging.getLogger("gridagent.train")
#: An unresponsive agent blocks training for this many seconds, plus one per this many bytes.
_TIMEOUT_S, _TIMEOUT_BYTES_PER_S = 10.0, 50e6


class FileFrames:
    """Length-prefixed frames in a file."""

    def __init__(self, file: BinaryIO, claim: MemoryClaim | None = None) -> None:
        self._file: Any = file
        self._claim = claim or MemoryClaim(0, "")

    def send_pieces(self, pieces: Sequence[Buffer]) -> int:
        size = sum(memoryview(piece).nbytes for piece in pieces)
        self._file.writelines([size.to_bytes(4), *pieces])
        self._claim.filled(size)
        return size

    def receive(self) -> bytearray:
        return bytearray(self._file.read(min(int.from_bytes(self._file.read(4)), FRAME_BYTES_MAX)))

    def receive_pieces(self, outs: Sequence[memoryview]) -> int:
        size = min(int.from_bytes(self._file.read(4)), sum(int(self._file.readinto(out)) for out in outs))
        self._claim.filled(size)
        return size


class Snapshots:
    """A session's snapshots. A failed snapshot is reported, and training continues."""

    def __init__(self, runtime: Runtime) -> None:
        self.replication: wire.Replication | None = None
        self._runtime = runtime
        self._folder = Path()
        self._keys = snapshot_file.WriterKeys()
        self._copying: threading.Thread | None = None
        self.last_error = ""  #: why the last snapshot was not stored as configured

    @property
    def are_taken(self) -> bool:
        """Whether the job takes snapshots, and so may go back to one."""
        return self.replication is not None

    def replicate(self, args: dict[str, Any]) -> Any:
        """Handle the command `replicate`. Raises `LinkError`."""
        request = msgspec.convert(args, wire.Replication)
        if request.cadence.memory_steps:
            self._folder = _folder(self._runtime.agent, request.series)
        self.replication = request if request.cadence.memory_steps else None
        self._runtime.send_hello()
        return {}

    def step_ended(self) -> None:
        """Take a snapshot if one is due after this step. Runs in the training thread."""
        runtime, replication = self._runtime, self.replication
        if replication is None or runtime.step % replication.cadence.memory_steps:
            return
        self.wait_for_copy()
        taken = wire.Snapshot(replication.series, runtime.rank, runtime.epoch, runtime.step)
        try:
            with (
                _draft(runtime.agent, self._folder, taken) as file,
                self._encrypting(file, taken, replication) as content,
            ):
                runtime.state.variables.note_hidden_writes()
                entries = partial.live_inventory(runtime.state)
                claim = MemoryClaim(sum(entry.nbytes for entry in entries), "a snapshot", file.fileno())
                size_bytes = write(content, taken, entries, claim)
        except Exception as error:  # memory is full, or a registered object's own code fails
            self._set_error(str(error))
            return
        self._copying = threading.Thread(target=self._copy, args=(taken, size_bytes), daemon=True)
        self._copying.start()

    def wait_for_copy(self) -> None:
        """Wait until the buddy has the last snapshot, or the copy has failed."""
        if self._copying is not None:
            self._copying.join()
            self._copying = None

    def load(self, wanted: wire.Snapshot) -> tuple[Head, dict[str, Entry]]:
        """Read and verify the snapshot that the agent has fetched for this rank. Raises `StateError`."""
        try:
            link = self._runtime.agent
            with (
                _open(link, _folder(link, wanted.series), "wanted", wanted) as raw,
                _buffered(raw, "rb") as file,
            ):
                claim = MemoryClaim(os.fstat(raw.fileno()).st_size, "loading it")
                head, entries = read(self._decrypting(file), wanted, claim)
            stored = unpack_shares(entries[SHARES].data if SHARES in entries else None)
            # A new process checks its shares once it has installed them.
            if self._runtime.is_owner and stored.keys() != self._runtime.state.shares.ended.keys():
                raise StateError("the job has shrunk or grown since: choose a later step")
            return head, entries
        except (OSError, StateError, CheckpointError, LinkError) as error:
            raise StateError(
                f"rank {wanted.rank}'s snapshot of step {wanted.step} is unusable: {error}"
            ) from error

    def _encrypting(self, file: BinaryIO, taken: wire.Snapshot, order: wire.Replication) -> BinaryIO:
        if not order.escrow:
            return file
        about = SnapshotKey(EscrowKey(order.tenant, order.escrow), taken.name, taken.rank)
        return self._keys.encrypting(file, about)

    def _decrypting(self, file: BinaryIO) -> BinaryIO:
        if (header := snapshot_file.read_header(file)) is None:
            return file
        key = self._keys.key_of(header) or bytes.fromhex(
            self._runtime.agent.request("snapshot_key", {}, _TIMEOUT_S)
        )
        return snapshot_file.decrypting(file, header, key)

    def _copy(self, taken: wire.Snapshot, size_bytes: int) -> None:
        try:
            self._runtime.agent.request(
                "snapshot", wire.plain(taken), _TIMEOUT_S + size_bytes / _TIMEOUT_BYTES_PER_S
            )
        except LinkError as error:
            self._set_error(str(error))
        else:
            self._set_error("")

    def _set_error(self, last_error: str) -> None:
        if bool(last_error) != bool(self.last_error):
            _log.warning("snapshots of rank %d: %s", self._runtime.rank, last_error or "working again")
            self.last_error = last_error
            self._runtime.send_hello()


def write(
    file: BinaryIO, taken: wire.Snapshot, entries: list[Entry], claim: MemoryClaim | None = None
) -> int:
    """Write a snapshot and return the size of its entries in bytes. Raises `OSError`."""
    head = Head("snapshot", taken.step, _name(taken), digests=digests(entries))
    return partial.send(FileFrames(file, claim), head, entries)


def read(
    file: BinaryIO, wanted: wire.Snapshot, claim: MemoryClaim | None = None
) -> tuple[Head, dict[str, Entry]]:
    """Read a snapshot. Raises `StateError` if it is the wrong one, damaged, or of a diverged run."""
    try:
        head = partial.receive(FileFrames(file))
        entries = partial.receive_entries(FileFrames(file, claim), head)
        found = digests(list(entries.values()))
    except Exception as error:  # whatever damaged bytes lead to
        if isinstance(error, OSError) and error.errno == errno.ENOMEM:
            raise StateError(str(error)) from error
        raise StateError(f"it is damaged: {error}") from error
    if (head.about, head.step) != (_name(wanted), wanted.step):
        raise StateError(f"the file holds a different snapshot: {head.about[:80]!r}")
    if found != head.digests:
        raise StateError("its digests differ from those recorded when it was written")
    if name := diverged_entry(entries.values()):
        raise StateError(f"{name} holds NaN or infinity: choose an earlier step")
    return head, entries


def diverged_entry(entries: Iterable[Entry]) -> str:
    """Return the name of a parameter, or of its optimizer state, that is not finite; "" if all are."""
    for entry in filter(partial.is_trained, entries):
        if isinstance(entry.data, Tensor) and _diverged(entry.data):
            return entry.name
    return ""


def _diverged(tensor: Tensor) -> bool:
    """Return whether the tensor holds NaN or infinity. Minus infinity is allowed, because masks use it."""
    return not (tensor < torch.inf if tensor.is_floating_point() else tensor.isfinite()).all()


def _name(snapshot: wire.Snapshot) -> str:
    return f"series {snapshot.series} rank {snapshot.rank} epoch {snapshot.epoch}"


def _folder(link: Link, series: str) -> Path:
    return Path(link.request("shelf", {"series": series}, _TIMEOUT_S))


def _open(link: Link, folder: Path, kind: str, snapshot: wire.Snapshot) -> FileIO:
    """Create a rank's `draft`, or take its `wanted` file. Raises `OSError` or `LinkError`."""
    if not os.path.isdir(folder):  # Slurm and containers can give a job its own /dev/shm
        try:
            sent: FileIO = link.request(kind, wire.plain(snapshot), _TIMEOUT_S)
        except LinkError as error:
            raise LinkError(f"this process cannot see {folder}, and got no file from it: {error}") from error
        return sent
    path = folder / f"{snapshot.rank}.{kind}"
    if kind == "draft":
        path.unlink(missing_ok=True)  # a slow agent may still be reading the old file
        return FileIO(path, "x")
    file = FileIO(path)
    path.unlink()
    return file


def _buffered(raw: FileIO, mode: Literal["rb", "wb"]) -> BinaryIO:
    return open(raw.fileno(), mode, closefd=False)


@contextlib.contextmanager
def _draft(link: Link, folder: Path, taken: wire.Snapshot) -> Iterator[BinaryIO]:
    with _open(link, folder, "draft", taken) as raw:
        try:
            with _buffered(raw, "wb") as file:
                yield file
        except Exception:
            raw.truncate(0)  # frees the memory, also where this process cannot delete the file
            raise
