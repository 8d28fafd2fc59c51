"""Choose the fastest hash for large state: hashing costs more than encrypting, sending or writing.

BLAKE3 is used if its package is installed. It comes with gridctl-agent; a training process works without it.
"""

import functools

from gridagent.node.checkpoint.hashes import Hasher as Hasher
from gridagent.node.checkpoint.hashes import HashMissing as HashMissing
from gridagent.node.checkpoint.hashes import hash_of as hash_of
from gridagent.node.checkpoint.hashes import hasher as hasher
from gridagent.wire import Hash


@functools.cache
def known_hashes() -> tuple[Hash, ...]:
    """Return the hashes that this process has, fastest first.

    SHA-256 is twice as fast as BLAKE2b on a CPU with SHA instructions, and two thirds as fast without.
    """
    try:
        with open("/proc/cpuinfo") as file:
            flags = next((line.split() for line in file if line.startswith(("flags", "Features"))), [])
    except OSError:
        flags = []
    slow = flags and not {"sha_ni", "sha2"}.intersection(flags)
    builtin: tuple[Hash, ...] = ("blake2b", "sha256") if slow else ("sha256", "blake2b")
    try:
        hasher("blake3")
    except HashMissing:
        return builtin
    return ("blake3", *builtin)
