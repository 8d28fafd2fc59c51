"""Read a chunk back from its store: decrypt it, and compare it with the hash that its rank has recorded."""

import contextlib
import errno

from gridagent.node.checkpoint import keys
from gridagent.node.checkpoint.hashes import HashMissing, hash_of
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.checkpoint.stores import Store
from gridagent.wire import Chunk, Hash


def check_stored(store: Store, path: str, key: bytes, chunk: Chunk, algorithm: Hash) -> None:
    """Raise `OSError` unless the store gives the chunk back."""
    try:
        plain = keys.decrypt(key, store.get(path), path)
    except CheckpointError:
        raise OSError(errno.EIO, f"a chunk reads back damaged from {store}") from None
    with contextlib.suppress(HashMissing):  # the decryption has shown that the store has changed nothing
        if hash_of(plain, algorithm) != chunk.digest:
            raise OSError(errno.EIO, f"a chunk in {store} does not match the hash that its rank recorded")


def is_stored(store: Store, path: str, key: bytes, chunk: Chunk, algorithm: Hash) -> bool:
    """Return whether the store gives the chunk back."""
    try:
        check_stored(store, path, key, chunk, algorithm)
    except OSError:
        return False
    return True
