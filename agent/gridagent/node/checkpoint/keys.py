"""Data keys: encrypt with them, wrap them for an escrow, and release them to a node for one use.

Wrapping is ephemeral X25519, HKDF-SHA256 and AES-256-GCM, modelled on HPKE's base mode (RFC 9180). Nonces are
random: a data key serves one process for a day, far below the 2^32 uses of NIST SP 800-38D, 8.3.
"""

import hashlib
import os
import time

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.wire import Chunk, Release, Shard, Terms
from gridagent.wire.protection import SnapshotKey

KEY_BYTES = 32
_NONCE_BYTES = 12
#: The overhead of encryption: nonce and tag.
OVERHEAD_BYTES = _NONCE_BYTES + 16
_OFFERS_MAX = 64

Bytes = bytes | bytearray | memoryview


def encrypt(key: bytes, plain: Bytes, name: str, into: memoryview | None = None) -> memoryview:
    """Encrypt `plain` with `name` as associated data, into the start of `into` if given."""
    size = len(plain) + OVERHEAD_BYTES
    encrypted = memoryview(bytearray(size)) if into is None else into[:size]
    encrypted[:_NONCE_BYTES] = nonce = os.urandom(_NONCE_BYTES)
    if hasattr(AESGCM, "encrypt_into"):
        AESGCM(key).encrypt_into(nonce, plain, name.encode(), encrypted[_NONCE_BYTES:])
    else:  # an image's own cryptography, before 47
        encrypted[_NONCE_BYTES:] = AESGCM(key).encrypt(nonce, bytes(plain), name.encode())
    return encrypted


def decrypt(key: bytes, ciphertext: Bytes, name: str) -> bytes:
    """Decrypt and authenticate the output of `encrypt`. Raises `CheckpointError`."""
    view = memoryview(ciphertext)
    try:
        return AESGCM(key).decrypt(view[:_NONCE_BYTES], view[_NONCE_BYTES:], name.encode())
    except (InvalidTag, ValueError):
        raise CheckpointError("decryption failed: damaged data or wrong key") from None


def frozen_key(series: str, plain: Bytes) -> bytes:
    """Derive a frozen chunk's key from its content, so that any process of the job finds it stored already.

    Only who has the content can derive the key. A chunk's public digest lets them confirm that anyway.
    """
    return hashlib.blake2b(plain, digest_size=KEY_BYTES, key=f"gridctl frozen {series}".encode()).digest()


def chunk_key(data_key: bytes, chunk: Chunk) -> bytes:
    """Return the key that encrypts a chunk of a shard. Raises `CheckpointError`."""
    return decrypt(data_key, bytes.fromhex(chunk.key), chunk.digest) if chunk.key else data_key


def public_key_hex(key: X25519PrivateKey) -> str:
    """Return the public key in hexadecimal."""
    return key.public_key().public_bytes_raw().hex()


def wrap(public: str, secret: bytes, purpose: str) -> str:
    """Encrypt a secret for the holder of a public key, bound to a purpose."""
    own = X25519PrivateKey.generate()
    return public_key_hex(own) + encrypt(_derive_shared_key(own, public), secret, purpose).hex()


def unwrap(key: X25519PrivateKey, wrapped: str, purpose: str) -> bytes:
    """Decrypt the output of `wrap`. Raises `CheckpointError` for another key or purpose."""
    peer_public, encrypted = wrapped[: 2 * KEY_BYTES], wrapped[2 * KEY_BYTES :]
    try:
        return decrypt(_derive_shared_key(key, peer_public), bytes.fromhex(encrypted), purpose)
    except (CheckpointError, ValueError):
        raise CheckpointError("foreign key: wrapped for another recipient or purpose") from None


def key_purpose(what: Shard | SnapshotKey | Terms) -> str:
    """Return the purpose that a wrapped key is bound to."""
    if isinstance(what, Shard):
        return f"escrow {what.order.tenant} {what.folder}"
    if isinstance(what, SnapshotKey):
        return f"escrow {what.order.tenant} {what.checkpoint}"
    return f"release {msgspec.json.encode(what).decode()}"


def check_unexpired(terms: Terms) -> None:
    """Raise `CheckpointError` if the release has expired."""
    if (late_s := time.time() - terms.expires_unix_s) > 0:
        raise CheckpointError(
            f"expired key: expired {late_s:.0f} s ago by {terms.node}'s clock; request a new one"
        )


class Offers:
    """A node's single-use key pairs, for which releases are wrapped. Kept in memory only."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._open: dict[str, X25519PrivateKey] = {}

    def __contains__(self, offer: str) -> bool:
        return offer in self._open

    def clear(self) -> None:
        """Withdraw all offers."""
        self._open.clear()

    def make(self) -> str:
        """Create a key pair and return its public key."""
        key = X25519PrivateKey.generate()
        self._open[public_key_hex(key)] = key
        for old in list(self._open)[:-_OFFERS_MAX]:
            self._open.pop(old, None)
        return public_key_hex(key)

    def redeem(self, release: Release) -> list[bytes]:
        """Return each rank's data key. Raises `CheckpointError` for a foreign, stale or expired release."""
        terms = release.terms
        if terms.node != self._node:
            raise CheckpointError(f"foreign key: released to {terms.node}, but this is {self._node}")
        key = self._open.pop(terms.offer, None)
        if key is None:
            raise CheckpointError("stale key: already used, or the agent has restarted; request a new one")
        check_unexpired(terms)
        keys = unwrap(key, release.wrapped_keys, key_purpose(terms))
        return [keys[at : at + KEY_BYTES] for at in range(0, len(keys), KEY_BYTES)]


def _derive_shared_key(own: X25519PrivateKey, peer_public: str) -> bytes:
    shared = own.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(peer_public)))
    both = " ".join(["gridctl checkpoint", *sorted([public_key_hex(own), peer_public])])
    return HKDF(SHA256(), KEY_BYTES, salt=None, info=both.encode()).derive(shared)
