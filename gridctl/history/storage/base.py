"""Storage for the Parquet files and their catalog: a directory, or object storage with the same layout."""

import contextlib
import errno
import hashlib
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from gridagent.common.locks import open_lock
from gridctl.errors import GridctlError
from gridctl.history.storage.catalog import NAME, Catalog, CatalogError, File, parse, serialise

if TYPE_CHECKING:
    import duckdb


#: Disk space that the history leaves free for the journal; a tenth of the disk if that is less.
FREE_BYTES = 256 << 20


class StoreError(GridctlError):
    """The store cannot be read or written. The message names the file."""


class Store(Protocol):
    """A file store. Only one process writes at a time, inside `writing()`."""

    where: str  #: location, for messages
    guarded: bool  #: whether the store itself protects against corruption

    def catalog(self) -> Catalog:
        """Return the catalog; empty if nothing is archived yet. Raises `CatalogError`, `StoreError`."""

    def stamp(self) -> object:
        """Return a value that changes whenever the catalog does."""

    def replace(self, catalog: Catalog) -> None:
        """Replace the catalog. Raises `StoreError` if another writer already has."""

    def put(self, path: str, source: Path) -> None:
        """Move a finished file into the store. Raises `StoreError`."""

    def delete(self, path: str) -> None:
        """Delete a file; a missing one is not an error."""

    def paths(self, *, young: bool = False) -> list[str]:
        """Return all Parquet files, in the catalog or not. `young` includes recently written ones."""

    def url(self, path: str) -> str:
        """Return the URL by which DuckDB reads `path`; the store's root for an empty path."""

    def has_recorded_size(self, file: File) -> bool:
        """Return whether the file exists and has its recorded size; a quick check."""

    def matches_digest(self, file: File) -> bool:
        """Return whether the file matches its digest; reads all of it."""

    def attach(self, database: "duckdb.DuckDBPyConnection") -> None:
        """Let a database read this store's files, even after its external access is disabled."""

    def writing(self) -> contextlib.AbstractContextManager[Path]:
        """Yield a local staging directory. Raises `StoreError` if another writer is active."""


class LocalStore:
    """A store in a directory, readable only by its owner."""

    guarded = False

    def __init__(self, root: Path) -> None:
        self.root = root.absolute()
        self.where = str(self.root)

    def catalog(self) -> Catalog:
        """See `Store`."""
        path = self.root / NAME
        try:
            # Non-blocking, so that a FIFO at this path reads as an empty file.
            with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                content = file.read() or b""
        except (FileNotFoundError, NotADirectoryError):
            return Catalog()
        except OSError as error:
            raise CatalogError(f"{path} cannot be read: {error.strerror}") from error
        return parse(content, str(path))

    def stamp(self) -> object:
        """See `Store`."""
        try:
            found = (self.root / NAME).stat()
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns, found.st_size

    def replace(self, catalog: Catalog) -> None:
        """See `Store`."""
        staged = self.root / "making" / NAME
        try:
            staged.write_bytes(serialise(catalog))
            flush(staged)
            os.replace(staged, self.root / NAME)
            flush(self.root)
        except OSError as error:
            raise _unwritable(self.root / NAME, error) from error

    def put(self, path: str, source: Path) -> None:
        """See `Store`."""
        target = self.root / path
        try:
            check_free_space(self.root)
            target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            source.chmod(0o600)
            flush(source)
            os.replace(source, target)
            flush(target.parent)
        except OSError as error:
            raise _unwritable(target, error) from error

    def delete(self, path: str) -> None:
        """See `Store`."""
        with contextlib.suppress(FileNotFoundError):
            (self.root / path).unlink()

    def paths(self, *, young: bool = False) -> list[str]:
        """See `Store`."""
        return [str(path.relative_to(self.root)) for path in self.root.glob("[a-z]*/*.parquet")]

    def url(self, path: str) -> str:
        """See `Store`."""
        return f"{self.root}/{path}"

    def has_recorded_size(self, file: File) -> bool:
        """See `Store`."""
        try:
            found = (self.root / file.path).stat()
        except OSError:
            return False
        return stat.S_ISREG(found.st_mode) and found.st_size == file.bytes

    def matches_digest(self, file: File) -> bool:
        """See `Store`."""
        try:
            return self.has_recorded_size(file) and sha256(self.root / file.path) == file.sha256
        except OSError:
            return False

    def attach(self, database: "duckdb.DuckDBPyConnection") -> None:
        """See `Store`."""

    @contextlib.contextmanager
    def writing(self) -> Iterator[Path]:
        """See `Store`."""
        staging = self.root / "making"
        try:
            staging.mkdir(mode=0o700, parents=True, exist_ok=True)
            check_free_space(self.root)
            lock = open_lock(self.root / "writer.lock", if_supported=True)
        except BlockingIOError:
            raise StoreError(f"another process is compacting {self.root}: wait for it to finish") from None
        except OSError as error:
            raise _unwritable(self.root, error) from error
        try:
            shutil.rmtree(staging)  # what a killed writer left behind
            staging.mkdir(mode=0o700)
            yield staging
        finally:
            os.close(lock)


def check_free_space(folder: Path) -> None:
    """Raise `OSError` if only the disk space reserved for the journal is left."""
    disk = os.statvfs(folder)
    if disk.f_bavail * disk.f_frsize < min(FREE_BYTES, disk.f_blocks * disk.f_frsize // 10):
        raise OSError(errno.ENOSPC, "the remaining disk space is reserved for the journal")


def sha256(path: Path) -> str:
    """Return the SHA-256 hex digest of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def flush(path: Path) -> None:
    """Fsync a file or directory, so that it survives a power cut. Raises `OSError`."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _unwritable(path: Path, error: OSError) -> StoreError:
    return StoreError(f"{path} cannot be written: {error.strerror}; the journal is still complete")
