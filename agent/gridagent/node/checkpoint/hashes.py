"""The hashes of chunks, for ranks and for the checkpoint server, which does without torch."""

import hashlib
from typing import Protocol

from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.wire import Hash


class Hasher(Protocol):
    """A hashlib-style hasher with a 256-bit digest."""

    def update(self, content: bytes | memoryview, /) -> object: ...

    def hexdigest(self) -> str: ...


class HashMissing(CheckpointError):
    """A checkpoint uses a hash that this process does not have."""


def hasher(algorithm: Hash) -> Hasher:
    """Return a new hasher. Raises `HashMissing`."""
    if algorithm != "blake3":
        return hashlib.sha256() if algorithm == "sha256" else hashlib.blake2b(digest_size=32)
    try:
        from blake3 import blake3
    except ImportError as error:
        raise HashMissing("it is hashed with BLAKE3: `pip install blake3` where this rank runs") from error
    return blake3()


def hash_of(content: bytes | memoryview, algorithm: Hash) -> str:
    """Return the hash as 64 hexadecimal digits. Raises `HashMissing`."""
    running = hasher(algorithm)
    running.update(content)
    return running.hexdigest()
