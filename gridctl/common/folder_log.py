"""The folder of `gridctl launch` in a bucket, as a log of its changes.

log/NUMBER          a `LogEntry`. It is created by a conditional put, and never changed
checkpoints/        the tier `object`, which the nodes write themselves
output/             see `bucket_output.py`
policy.toml, notify.toml

Whoever has created the newest entry is the host. So one put is the election, the heartbeat and the fence: a
host that was replaced finds its next number taken.

Whoever can read the bucket can read the job's history. All that would let them act, or decrypt a checkpoint,
is sealed with the job's secret. Entries of version 1 have no seal.
"""

import contextlib
import importlib.util
import os
import re
import secrets
import zlib
from collections.abc import Callable, Container, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.buckets import answer_in, delete_all, open_bucket
from gridctl.common.sealing import SECRET, Seal, WrongSecret
from gridctl.errors import UsageError

#: In a copy of such a folder: the bucket's URL.
ORIGIN = "bucket.url"
_SCHEMES = ("s3", "s3a", "gs", "az", "azure", "abfs", "abfss")
_SETTINGS = ("policy.toml", "notify.toml")
_TIMEOUT_S, _CONNECT_S = 30.0, 3.0
_READERS = 16
_PLAIN, _SEALED = 1, 2  #: versions of an entry
#: Of the controller's home, only what a reader of the history needs stays outside the seal.
_PRIVATE = re.compile(r"jobs/[^/]+/controller/(?!journal/|fleet\.toml$)")
#: A heartbeat is stored only when it has news, but each entry shows that it goes on.
_BEATING = re.compile(r"/terms/|(?P<starts>.*/starts/)(?P<start>[0-9]+)/nodes/")


class BucketError(OSError):
    """The bucket does not answer, or refuses."""


class Contended(BucketError):
    """A put has met another of the same name, and neither is known to have won."""


class HostRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Where the other nodes reach the host. Whoever has its `secret` may join the job."""

    address: str
    port: int
    secret: str
    has_left: bool = False


class Piece(msgspec.Struct, frozen=True, array_like=True):
    """A file's content from `offset` to its end."""

    path: str
    offset: int
    data: bytes
    modified_unix_s: float = 0.0  #: 0: that of its entry


class LogEntry(msgspec.Struct, frozen=True, kw_only=True):
    """What has changed since the entry before."""

    host: HostRecord
    t_unix_s: float
    base: int  #: the last entry that has all files
    pieces: list[Piece] = []
    removed: list[str] = []
    version: int = _PLAIN
    sealed: bytes = b""  #: the host's secret and the private pieces; empty once they are in their places


def is_url(text: str) -> bool:
    """Return whether a --folder or a GRIDCTL_HOME names a bucket."""
    return "://" in text


class FolderLog:
    """Endpoint and credentials come from the environment. Methods raise `BucketError`.

    The constructor raises `UsageError`, and so does a read with the wrong secret.

    Args:
        store: obstore's; by default that of `url`.
        pool: returns so many workers for a download.
    """

    def __init__(
        self,
        url: str,
        secret: str = "",
        *,
        store: Any = None,
        pool: Callable[[int], Executor] = ThreadPoolExecutor,
        token_hex: Callable[[int], str] = secrets.token_hex,
    ) -> None:
        self._pool = pool
        self._token_hex = token_hex
        self.url = url.rstrip("/")
        self.has_secret = bool(secret)
        self._seal = Seal(secret) if secret else None
        self._last_put: tuple[int, LogEntry, bytes] | None = None
        self._store = open_folder_bucket(self.url) if store is None else store

    def check(self) -> None:
        """Find out that the bucket can be written, and has conditional puts."""
        name = f"tests/{self._token_hex(8)}"
        try:
            if not self._create(name, b"first") or self._create(name, b"second"):
                raise BucketError(f"{self.url} lacks conditional puts, so two nodes could lead the job")
        finally:
            with contextlib.suppress(BucketError), bucket_errors(self.url):
                self._store.delete(name)

    def newest(self) -> tuple[int, LogEntry | None]:
        """Return the newest entry and its number; 0 and None in a new folder."""
        number = max(self._numbers(), default=0)
        return number, self._entry(number) if number else None

    def append(self, number: int, entry: LogEntry) -> bool:
        """Create an entry, and return True; or False if somebody else has created one of that number."""
        # A second try must put the same bytes, to know them as its own.
        if not (self._last_put and self._last_put[:2] == (number, entry)):
            stored = _sealed(entry, self._seal, _name(number)) if self._seal else entry
            self._last_put = number, entry, zlib.compress(msgspec.msgpack.encode(stored), 1)
        return self._create(_name(number), self._last_put[2])

    def prune(self, before: int) -> None:
        if old := [_name(number) for number in self._numbers() if number < before]:
            with bucket_errors(self.url):
                delete_all(self._store, old)

    def download(self, top: Path, number: int, entry: LogEntry | None) -> None:
        """Write the folder, as of this entry, into `top`. Also raises `OSError`."""
        with self._pool(_READERS) as pool:
            settings = pool.map(self._read_if_there, _SETTINGS)
            entries = [*pool.map(self._entry, range(entry.base, number)), entry] if entry else []
        files: dict[str, bytearray] = {}
        times_unix_s: dict[str, float] = {}
        for one in entries:
            for piece in one.pieces:
                files.setdefault(piece.path, bytearray())[piece.offset :] = piece.data
                times_unix_s[piece.path] = piece.modified_unix_s or one.t_unix_s
            for name in one.removed:
                files.pop(name, None)
        files |= {name: bytearray(text) for name, text in zip(_SETTINGS, settings, strict=True) if text}
        files[ORIGIN] = bytearray(self.url.encode())
        for name, content in files.items():
            t_unix_s = entry.t_unix_s if entry and _still_beats(name, files) else times_unix_s.get(name)
            _write(top, name, content, t_unix_s)

    def _numbers(self) -> list[int]:
        with bucket_errors(self.url):
            names = [found["path"].rpartition("/")[2] for batch in self._store.list("log") for found in batch]
        return [int(name) for name in names if name.isascii() and name.isdecimal()]

    def _entry(self, number: int) -> LogEntry:
        try:
            entry = msgspec.msgpack.decode(zlib.decompress(self._read(_name(number))), type=LogEntry)
        except (msgspec.MsgspecError, zlib.error, FileNotFoundError) as error:
            raise BucketError(f"{self.url}/{_name(number)} is missing, or is not gridctl's") from error
        if entry.version not in (_PLAIN, _SEALED):
            raise BucketError(f"a newer release of gridctl has written {self.url}: use that one")
        try:
            return _opened(entry, self._seal, _name(number)) if entry.sealed and self._seal else entry
        except WrongSecret:
            raise UsageError(
                f"{self.url} was written with another {SECRET}: set that one, or use another prefix"
            ) from None

    def _read(self, name: str) -> bytes:
        with bucket_errors(self.url, may_be_missing=True):
            return bytes(self._store.get(name).bytes())

    def _read_if_there(self, name: str) -> bytes:
        with contextlib.suppress(FileNotFoundError):
            return self._read(name)
        return b""

    def _create(self, name: str, content: bytes) -> bool:
        from obstore.exceptions import AlreadyExistsError

        with bucket_errors(self.url), contextlib.suppress(AlreadyExistsError):
            self._store.put(name, content, mode="create", use_multipart=False)
            return True
        try:
            return self._read(name) == content  # the answer to an earlier try may have been lost
        except FileNotFoundError:  # S3 refuses a put during another, which may yet fail, with 409
            raise Contended(f"{self.url} asks for another try") from None


def _sealed(entry: LogEntry, seal: Seal, name: str) -> LogEntry:
    private = [piece for piece in entry.pieces if _PRIVATE.match(piece.path)]
    return replace(
        entry,
        host=replace(entry.host, secret=""),
        pieces=[piece for piece in entry.pieces if not _PRIVATE.match(piece.path)],
        version=_SEALED,
        sealed=seal.close(msgspec.msgpack.encode((entry.host.secret, private)), name),
    )


def _opened(entry: LogEntry, seal: Seal, name: str) -> LogEntry:
    secret, private = msgspec.msgpack.decode(seal.open(entry.sealed, name), type=tuple[str, list[Piece]])
    return replace(entry, host=replace(entry.host, secret=secret), pieces=entry.pieces + private, sealed=b"")


def open_folder_bucket(url: str, timeout_s: float = _TIMEOUT_S) -> Any:
    """Return obstore's store for a job's folder. Raises `UsageError`."""
    scheme, _, rest = url.partition("://")
    if scheme not in _SCHEMES or not rest:
        raise UsageError(f"{url[:200]!a} is no bucket: write s3://, gs:// or az:// and BUCKET/PREFIX")
    if importlib.util.find_spec("obstore") is None:
        raise UsageError("a folder in a bucket needs obstore: run `pip install obstore`")
    connect = timedelta(seconds=_CONNECT_S)
    try:
        with bucket_errors(url):
            return open_bucket(
                url,
                {"timeout": timedelta(seconds=timeout_s), "connect_timeout": connect},
                retry_config={"max_retries": 2, "retry_timeout": connect},
            )
    except BucketError as error:
        raise UsageError(str(error)) from error


@contextlib.contextmanager
def bucket_errors(url: str, *, may_be_missing: bool = False) -> Iterator[None]:
    """Raise `BucketError` for any of obstore's many errors, whose messages are very long."""
    try:
        yield
    except Exception as error:
        if may_be_missing and isinstance(error, FileNotFoundError):
            raise
        raise BucketError(f"cannot use {url}: {_why(error)}") from error


def _why(error: Exception) -> str:
    from obstore.exceptions import PermissionDeniedError, UnauthenticatedError

    answer = answer_in(error)
    if isinstance(error, PermissionDeniedError | UnauthenticatedError):
        denied = f"access is denied ({answer})" if answer else "access is denied"
        return f"{denied}. Check the credentials, such as AWS_ACCESS_KEY_ID, and their rights"
    if isinstance(error, FileNotFoundError):
        return "there is no such bucket. Create it, or correct its name"
    if answer:
        return f"it has answered {answer}"
    said = str(error).partition("\n")[0][:300]
    return f"{said}. Check its address, such as AWS_ENDPOINT_URL and AWS_REGION"


def _still_beats(name: str, names: Container[str]) -> bool:
    """Return whether a file is a heartbeat of a job's newest start."""
    if (found := _BEATING.search(name)) is None:
        return False
    return not found["start"] or f"{found['starts']}{int(found['start']) + 1}/start.json" not in names


def _name(number: int) -> str:
    return f"log/{number:012d}"


def _write(top: Path, name: str, content: bytearray, t_unix_s: float | None) -> None:
    path = top
    *folders, last = Path(name).parts or (".",)
    if Path(name).is_absolute() or ".." in (*folders, last):
        raise BucketError(f"the folder's log names a file outside of it: {name[:100]!a}")
    for folder in folders:
        path /= folder
        path.mkdir(mode=0o700, exist_ok=True)
    with open(os.open(path / last, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)
    if t_unix_s:
        os.utime(path / last, (t_unix_s, t_unix_s))
