"""Stores for checkpoint files: a local or shared folder, another node's, a bucket. All raise `OSError`.

Paths are `JOB/SERIES/NODE/KEY/FILE` in each. A file appears atomically, and is durable once a manifest has
been put in the same folder. Frozen chunks have a folder without manifests, and are durable at once.
"""

import contextlib
import errno
import fcntl
import importlib.util
import mmap
import os
import re
import secrets
import shutil
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec

from gridagent.common.buckets import answer_in, delete_all, open_bucket
from gridagent.common.host.fsync import sync_folder
from gridagent.common.host.memory import MemoryClaim
from gridagent.common.lanes.client import RESPONSE_BYTES_MAX, PeerClient, Request
from gridagent.node.checkpoint.keys import Bytes
from gridagent.node.checkpoint.shared_parent import is_safe, reclaim
from gridagent.wire.checkpoint import ANY_NODE, FROZEN_KEY

_NAME = r"(?!\.)[A-Za-z0-9_.:-]{1,64}"
FOLDER = re.compile(rf"(?P<series>{_NAME}/[0-9a-f]{{8,32}})/(?P<node>{_NAME})/[0-9a-f]{{8,32}}")
FILE = re.compile(
    rf"{FOLDER.pattern}/(?P<number>[0-9]{{1,18}})(\.manifest|-[0-9a-f]{{64}}(\.[0-9]{{1,3}})?)(?P<draft>\.\w+\.part)?"
)
FILE_BYTES_MAX = RESPONSE_BYTES_MAX
#: Space to leave free: the agent's journal may be on the same disk, and no rank can move without it.
_RESERVE_SHARE, _RESERVE_BYTES_MAX = 0.05, 1 << 30
#: More files than a bucket lists before the caller gives up. Each takes 1 kB of memory.
_LISTED_MAX = 2_000_000
#: ESTALE: another client of a network file system has removed it.
_GONE = (errno.ENOENT, errno.ESTALE)
_UNSUPPORTED = (errno.EINVAL, errno.EOPNOTSUPP)


class FileInfo(NamedTuple):
    """A file's entry in a listing."""

    bytes: int
    t_unix_s: float


class Store(Protocol):
    """Stores files by path. Its `str` describes the location."""

    def put(self, path: str, content: Bytes) -> None: ...

    def get(self, path: str) -> bytes: ...

    def listed(self, folder: str) -> dict[str, FileInfo]:
        """List all files below a folder, recursively."""
        ...


class Folder:
    """A store in a folder of this node."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def __str__(self) -> str:
        return str(self.root)

    def put(self, path: str, content: Bytes) -> None:
        target, commits = self.root / path, path.endswith(".manifest")
        self.prepare(path.rpartition("/")[0])
        total, _, free = shutil.disk_usage(self.root)
        # Some file systems report no size.
        if total and free - len(content) < min(total * _RESERVE_SHARE, _RESERVE_BYTES_MAX):
            raise OSError(errno.ENOSPC, "no space left except the reserve", str(self.root))
        if commits:
            _sync(target.parent)
        draft = target.with_name(f"{target.name}.{secrets.token_hex(4)}.part")
        try:
            _write(draft, memoryview(content))
            os.replace(draft, target)
        except OSError:
            draft.unlink(missing_ok=True)
            raise
        if commits or target.parent.name == FROZEN_KEY:
            _sync(target.parent)

    def prepare(self, folder: str) -> None:
        """Create a folder durably, but not the root's parent: that would hide an unmounted disk."""
        path = self.root.parent
        for name in (self.root.name, *Path(folder).parts):
            path /= name
            with contextlib.suppress(FileExistsError):
                path.mkdir(mode=0o700)
                _sync(path.parent)
            if path == self.root and path.lstat().st_uid != os.getuid():
                raise PermissionError(f"{path} is owned by another user: remove it")

    def get(self, path: str) -> bytes:
        with open(
            self.root / path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)
        ) as file:
            content = file.read(min(os.fstat(file.fileno()).st_size, FILE_BYTES_MAX))
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # the next read hits the disk too
            return content

    def listed(self, folder: str) -> dict[str, FileInfo]:
        found = {}
        for directory, _, names in os.walk(self.root / folder, onerror=_raise_unless_gone):
            below = os.path.relpath(directory, self.root)
            for name in names:
                with _unless_gone():
                    info = os.lstat(f"{directory}/{name}")
                    found[f"{below}/{name}"] = FileInfo(info.st_size, info.st_mtime)
        return found

    def remove(self, paths: Sequence[str]) -> None:
        """Delete files; missing ones are ignored."""
        for path in paths:
            with _unless_gone():
                (self.root / path).unlink()


class OwnFolder(Folder):
    """A tier of this agent. It reads nothing that another user has put in its place."""

    def __init__(self, root: Path, *, in_memory: bool = False) -> None:
        super().__init__(root)
        self.in_memory = in_memory  #: on a disk, another user's folder may hold a former agent's checkpoints

    def put(self, path: str, content: Bytes) -> None:
        if self.in_memory:
            self.prepare(folder := path.rpartition("/")[0])
            try:
                MemoryClaim(len(content), "the buddy's copy", self.root, is_optional=True)
            except OSError:
                self._remove_unfinished(folder)
                raise
        super().put(path, content)

    def _remove_unfinished(self, folder: str) -> None:
        """Free the chunks that are newer than any manifest: their writer gives up after an error."""
        numbers = {path: int(m["number"]) for path in self.listed(folder) if (m := FILE.fullmatch(path))}
        newest = max((number for path, number in numbers.items() if path.endswith(".manifest")), default=-1)
        self.remove([path for path, number in numbers.items() if number > newest])

    def prepare(self, folder: str) -> None:
        if self.in_memory:
            reclaim(self.root)
        super().prepare(folder)

    def get(self, path: str) -> bytes:
        if not is_safe(self.root):
            raise FileNotFoundError(f"{self.root} is missing, or owned by another user")
        return super().get(path)

    def listed(self, folder: str) -> dict[str, FileInfo]:
        if is_safe(self.root):
            return super().listed(folder)
        if os.path.lexists(self.root) and not (self.in_memory or is_safe(self.root)):
            raise PermissionError(f"{self.root} is owned by another user: remove it, or change its owner")
        return {}

    def remove(self, paths: Sequence[str]) -> None:
        if is_safe(self.root):
            super().remove(paths)

    def glob(self, pattern: str) -> list[Path]:
        """Return the matching paths."""
        return list(self.root.glob(pattern)) if is_safe(self.root) else []


class SharedFolder(Folder):
    """A folder that all nodes mount, such as on NFS or Lustre. Raises `ConnectionError` if it is unreadable.

    Each folder of files has one writer, so nothing is locked. Owners are not checked: servers may map them.
    Any call may hang with the server.
    """

    def put(self, path: str, content: Bytes) -> None:
        try:
            super().put(path, content)
        except FileNotFoundError:
            # NFS repeats a rename whose reply was lost, and then reports that the draft is missing.
            if self.get(path) != bytes(content):
                raise

    def prepare(self, folder: str) -> None:
        """Create a folder durably, but never the root: that would hide an unmounted file system."""
        if (self.root / folder).is_dir():
            return
        self._revalidate("")
        path = self.root
        for name in Path(folder).parts:
            with contextlib.suppress(FileExistsError):
                (path / name).mkdir(mode=0o700)
            _sync(path)  # which opens it, and so reveals a folder that another node has just made
            path /= name

    def get(self, path: str) -> bytes:
        try:
            with _unless_gone():
                return super().get(path)
            self._revalidate(path.rpartition("/")[0])
            with _unless_gone():
                return super().get(path)
        except OSError as error:  # of the server or the mount, which says nothing about the file
            raise ConnectionError(str(error)) from None
        raise FileNotFoundError("file not found")

    def listed(self, folder: str) -> dict[str, FileInfo]:
        self._revalidate(folder)
        found = super().listed(folder)
        self._revalidate("")  # files also seem gone if the mount went meanwhile
        return found

    def remove_empty(self, folders: Iterable[str]) -> None:
        """Delete those of the folders that hold nothing."""
        for folder in folders:
            with contextlib.suppress(OSError):
                (self.root / folder).rmdir()

    def remove_written(self, job: str, node: str) -> None:
        """Delete what one node has written of a job that has ended, and the folders that this empties."""
        self._revalidate(job)
        for series in list((self.root / job).glob("*")):
            for folder in (node, ANY_NODE):
                with _unless_gone():
                    shutil.rmtree(series / folder)
            with contextlib.suppress(OSError):
                series.rmdir()
        with contextlib.suppress(OSError):
            (self.root / job).rmdir()

    def _revalidate(self, folder: str) -> None:
        """Open the root and each folder down to this one: until then, a client may cache names as missing."""
        path = self.root
        try:
            os.scandir(path).close()
        except OSError as error:
            text = f"{path} cannot be read ({error.strerror}): mount it, or correct checkpoint_shared"
            raise ConnectionError(text) from None
        with _unless_gone():
            for name in Path(folder).parts:
                path /= name
                os.scandir(path).close()


def _raise_unless_gone(error: OSError) -> None:
    if error.errno not in _GONE:
        raise error


@contextlib.contextmanager
def _unless_gone() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        _raise_unless_gone(error)


def _sync(folder: Path) -> None:
    """Fsync a folder, if its file system can."""
    try:
        sync_folder(folder)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise


def _write(path: Path, content: memoryview) -> None:
    """Write and fsync, with O_DIRECT if possible: filling the page cache costs more CPU than encrypting."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        if isinstance(content.obj, mmap.mmap) and (pages := len(content) // mmap.PAGESIZE):
            try:
                fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_DIRECT)
                content = content[os.write(descriptor, content[: pages * mmap.PAGESIZE]) :]
            except OSError as error:
                if error.errno not in _UNSUPPORTED:
                    raise
            fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)
        while content:
            content = content[os.write(descriptor, content) :]
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class PeerStore:
    """A tier of another node, accessed through its agent."""

    def __init__(self, node: str, tier: str, client: PeerClient) -> None:
        self._node, self._tier, self._client = node, tier, client

    def __str__(self) -> str:
        return f"{self._tier} of {self._node}"

    def put(self, path: str, content: Bytes) -> None:
        self._request("PUT", path, content)

    def get(self, path: str) -> bytes:
        return self._request("GET", path)

    def listed(self, folder: str) -> dict[str, FileInfo]:
        return msgspec.json.decode(self._request("GET", folder), type=dict[str, FileInfo])

    def _request(self, method: str, path: str, body: Bytes = b"") -> bytes:
        target = f"/v1/checkpoint/{self._tier}/{path}"
        return self._client.send(Request(method, target, len(body), lambda: [memoryview(body)]))


class Bucket:
    """Object storage at a URL. Credentials and endpoint come from the agent's environment."""

    def __init__(self, url: str, timeout_s: float) -> None:
        self._url = url
        if not url:
            raise OSError("this node has no object store: set checkpoint_object in agent.toml")
        if importlib.util.find_spec("obstore") is None:
            raise OSError("object storage needs `pip install './agent[checkpoints]'` in a clone")
        timeout = timedelta(seconds=timeout_s)
        with _translate_errors():
            retries = {"max_retries": 3, "retry_timeout": timeout}
            self._store = open_bucket(url, {"timeout": timeout}, retry_config=retries)

    def __str__(self) -> str:
        return self._url

    def put(self, path: str, content: Bytes) -> None:
        from obstore.exceptions import AlreadyExistsError

        # A manifest is never replaced. An existing one is from an attempt whose response was lost.
        once = path.endswith(".manifest")
        with _translate_errors(), contextlib.suppress(AlreadyExistsError):
            self._store.put(path, content, mode="create" if once else "overwrite", use_multipart=False)

    def get(self, path: str) -> bytes:
        with _translate_errors():
            found = self._store.get(path)
            return bytes(found.bytes()) if found.meta["size"] <= FILE_BYTES_MAX else b""

    def listed(self, folder: str) -> dict[str, FileInfo]:
        found: dict[str, FileInfo] = {}
        with _translate_errors():
            for batch in self._store.list(folder or None):
                found |= {e["path"]: FileInfo(e["size"], e["last_modified"].timestamp()) for e in batch}
                if len(found) > _LISTED_MAX:
                    raise OSError(f"{self} has over {_LISTED_MAX:,} files in {folder!a}: remove old series")
        return found

    def remove(self, paths: Sequence[str]) -> None:
        """Delete objects; missing ones are ignored."""
        with _translate_errors():
            delete_all(self._store, paths)


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise FileNotFoundError("file not found") from None
    except Exception as error:  # obstore has many error types, each with a very long message
        raise ConnectionError(answer_in(error) or str(error).partition("\n")[0][:400]) from None
