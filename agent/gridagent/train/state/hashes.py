"""The hashes of large state. To hash costs more than to seal, send or write: the quickest is taken.

BLAKE3 is used where its package is there, which comes with gridctl-agent. A training process does without.
"""

import functools
import hashlib
from typing import Protocol

from gridagent.checkpoint.rpc import CheckpointError
from gridagent.wire import Hash


class Hasher(Protocol):
    """As those of hashlib. Its digest has 256 bits."""

    def update(self, content: bytes | memoryview, /) -> object: ...

    def hexdigest(self) -> str: ...


class HashMissing(CheckpointError):
    """A checkpoint is hashed in a way that this process does not have."""


@functools.cache
def known_hashes() -> tuple[Hash, ...]:
    """Those that this process has, the quickest first.

    SHA-256 is twice as quick as BLAKE2b where the processor has instructions for it, else two thirds as.
    """
    try:
        with open("/proc/cpuinfo") as file:
            flags = next((line.split() for line in file if line.startswith(("flags", "Features"))), [])
    except OSError:
        flags = []
    slow = flags and not {"sha_ni", "sha2"}.intersection(flags)
    ours: tuple[Hash, ...] = ("blake2b", "sha256") if slow else ("sha256", "blake2b")
    try:
        hasher("blake3")
    except HashMissing:
        return ours
    return ("blake3", *ours)


def hasher(by: Hash) -> Hasher:
    """Raises `HashMissing`."""
    if by != "blake3":
        return hashlib.sha256() if by == "sha256" else hashlib.blake2b(digest_size=32)
    try:
        from blake3 import blake3
    except ImportError:
        raise HashMissing("it is hashed with BLAKE3: `pip install blake3` where this rank runs") from None
    return blake3()


def hash_of(content: bytes | memoryview, by: Hash) -> str:
    """64 hexadecimal digits. Raises `HashMissing`."""
    running = hasher(by)
    running.update(content)
    return running.hexdigest()
