"""The encrypted snapshot file: `MAGIC`, then length-prefixed records: a `Header`, and segments.

Each file has a key of its own. A segment is AES-256-GCM, bound to the snapshot's name and its position.
The agent appends its signature: see `snapshot_signature.py`.
A file without `MAGIC` is an unencrypted snapshot, as older processes write them.
"""

import io
import secrets
from typing import Any, BinaryIO

import msgspec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from gridagent.node.checkpoint import keys
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.wire.protection import SnapshotKey

#: As the length of an unencrypted file's first frame, its first bytes would be invalid.
MAGIC = b"gridctl snapshot 2\n"
#: Small enough to stay in the CPU's cache between the cipher and the file.
SEGMENT_BYTES = 256 << 10


class Header(msgspec.Struct, frozen=True):
    """The unencrypted start of the file."""

    key: SnapshotKey
    writer: str  #: identifies the `WriterKeys` that can derive the key again
    salt: bytes


class WriterKeys:
    """Derives the keys of one process's snapshots, so that it can read them without a release."""

    def __init__(self) -> None:
        self._id, self._secret = secrets.token_hex(8), secrets.token_bytes(keys.KEY_BYTES)

    def encrypting(self, file: BinaryIO, about: SnapshotKey) -> BinaryIO:
        """Write a header, and return a stream that encrypts into `file`. Close it before the file."""
        key = self._derive(salt := secrets.token_bytes(16))
        wrapped = keys.wrap(about.order.escrow, key, keys.key_purpose(about))
        header = Header(msgspec.structs.replace(about, wrapped_key=wrapped), self._id, salt)
        file.write(MAGIC)
        _write_record(file, msgspec.json.encode(header))
        return io.BufferedWriter(_Segments(file, key, about.checkpoint))

    def key_of(self, header: Header) -> bytes | None:
        """Return the key of a file, if this process wrote it."""
        return self._derive(header.salt) if header.writer == self._id else None

    def _derive(self, salt: bytes) -> bytes:
        return HKDF(SHA256(), keys.KEY_BYTES, salt, info=MAGIC).derive(self._secret)


def read_header(file: BinaryIO) -> Header | None:
    """Read the header, or rewind an unencrypted file and return None. Raises `CheckpointError`."""
    if file.read(len(MAGIC)) != MAGIC:
        file.seek(0)
        return None
    try:
        return msgspec.json.decode(_read_record(file), type=Header)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CheckpointError(f"its header is damaged: {error}") from None


def decrypting(file: BinaryIO, header: Header, key: bytes) -> BinaryIO:
    """Return the content after the header. Reading raises `CheckpointError`, also beyond the file's end."""
    return io.BufferedReader(_Segments(file, key, header.key.checkpoint))


class _Segments(io.RawIOBase):
    """The plain content of a file, to be either read or written."""

    def __init__(self, file: BinaryIO, key: bytes, name: str) -> None:
        self._file, self._key, self._name, self._count = file, key, name, 0
        self._scratch = memoryview(bytearray(SEGMENT_BYTES + keys.OVERHEAD_BYTES))
        self._unread = memoryview(b"")

    def readable(self) -> bool:
        return True

    def writable(self) -> bool:
        return True

    def write(self, content: Any) -> int:
        plain = memoryview(content)[:SEGMENT_BYTES]
        _write_record(self._file, keys.encrypt(self._key, plain, self._next_name(), self._scratch))
        return len(plain)

    def readinto(self, out: Any) -> int:
        if not self._unread:
            self._unread = memoryview(keys.decrypt(self._key, _read_record(self._file), self._next_name()))
        size = min(len(out), len(self._unread))
        out[:size], self._unread = self._unread[:size], self._unread[size:]
        return size

    def _next_name(self) -> str:
        self._count += 1
        return f"{self._name} segment {self._count}"


def _write_record(file: BinaryIO, content: keys.Bytes) -> None:
    file.writelines([len(content).to_bytes(4), content])


def _read_record(file: BinaryIO) -> bytes:
    size = int.from_bytes(file.read(4))
    if not 0 < size <= SEGMENT_BYTES + keys.OVERHEAD_BYTES or len(content := file.read(size)) != size:
        raise CheckpointError("the file is truncated, or a length in it is wrong")
    return content
