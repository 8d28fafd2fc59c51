"""Store the chunks of frozen weights once for a whole series, whichever process or data key comes next."""

import contextlib
import math
import time
from collections.abc import Callable

from gridagent.node.checkpoint.keys import OVERHEAD_BYTES, Bytes
from gridagent.node.checkpoint.read_back import check_stored, is_stored
from gridagent.node.checkpoint.stores import FileInfo, Folder
from gridagent.wire import Chunk, Shard

#: Each checkpoint reads so many of them back, in turn. All of a large model would take longer than its save.
_READ_BACK_CHUNKS = 8


class FrozenChunks:
    """The frozen chunks that one writer has found intact. It trusts none for longer than `lifetime_s`."""

    def __init__(self, disk: Folder, lifetime_s: float) -> None:
        self._disk = disk
        self._lifetime_s = lifetime_s
        self._keys: dict[str, bytes] = {}  #: by digest
        self._read_s: dict[str, float] = {}  #: by digest: when it was last read back
        self._used: set[str] = set()  #: the digests of the present checkpoint
        self._due: set[str] = set()
        self._files: dict[str, FileInfo] | None = None
        self._new: list[str] = []

    def begin(self, shard: Shard) -> None:
        """Start a checkpoint."""
        self._shard = shard
        self._keys = {digest: key for digest, key in self._keys.items() if digest in self._used}
        self._read_s = {digest: self._read_s[digest] for digest in self._keys}
        self._due = set(sorted(self._read_s, key=self._read_s.__getitem__)[:_READ_BACK_CHUNKS])
        self._used = set()
        self._files = None
        self._new = []

    def put(self, path: str, chunk: Chunk, key: bytes, encrypted: Callable[[], Bytes]) -> bool:
        """Write a chunk; return False if it is on disk already. For any thread. Raises `OSError`."""
        algorithm = self._shard.order.hash
        is_written = not is_stored(self._disk, path, key, chunk, algorithm)
        if is_written:
            if not (self._disk.root / path).exists():
                self._new.append(path)
            self._disk.put(path, encrypted())
            check_stored(self._disk, path, key, chunk, algorithm)
        self._read_s[chunk.digest] = time.monotonic()
        self._keys[chunk.digest] = key
        self._used.add(chunk.digest)
        return is_written

    def key_if_stored(self, chunk: Chunk) -> bytes | None:
        """Return the key of a chunk that was put before and is still there. Raises `OSError`."""
        shard = self._shard
        if self._files is None:
            self._files = self._disk.listed(shard.frozen_folder)
        path = f"{shard.frozen_folder}/0-{chunk.digest}"
        key, file = self._keys.get(chunk.digest), self._files.get(path)
        if key is None or file is None or file.bytes != chunk.bytes + OVERHEAD_BYTES:
            return None
        if chunk.digest in self._due or time.monotonic() - self._read_s[chunk.digest] > self._lifetime_s:
            if not is_stored(self._disk, path, key, chunk, shard.order.hash):
                return None
            self._read_s[chunk.digest] = time.monotonic()
        self._used.add(chunk.digest)
        return key

    def forget(self) -> None:
        """Have the next checkpoint read all of them back, since one may be damaged."""
        self._read_s = dict.fromkeys(list(self._read_s), -math.inf)

    def remove_new(self) -> None:
        """Delete what a failed checkpoint has added, which frees space on a disk that has filled up."""
        with contextlib.suppress(OSError):
            self._disk.remove(self._new)
