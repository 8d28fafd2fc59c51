"""Encrypt what a bucket must not reveal, with a key that is derived from the job's secret."""

import functools
import hashlib
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from gridctl.errors import UsageError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

#: Only nodes that know this variable's value get in, and only with it can the keys in a bucket be read.
SECRET = "GRIDCTL_JOB_SECRET"
SECRET_CHARS_MIN = 16
HOW_TO_MAKE = "try `openssl rand -hex 16`"
_SALT_BYTES, _NONCE_BYTES = 16, 12


class WrongSecret(Exception):
    """Another secret has sealed it, or it is damaged."""


def secret_in(environ: Mapping[str, str]) -> str:
    """Return the job's secret; "" if there is none. Raises `UsageError`."""
    secret = environ.get(SECRET, "").strip()
    if 0 < len(secret) < SECRET_CHARS_MIN:
        raise UsageError(f"{SECRET} needs at least {SECRET_CHARS_MIN} characters: {HOW_TO_MAKE}")
    return secret


class Seal:
    """Sealed bytes are scrypt's salt, a nonce, and the output of AES-GCM. `name` says where they are kept."""

    def __init__(self, secret: str) -> None:
        self._secret = secret
        self._salt = os.urandom(_SALT_BYTES)

    def close(self, plain: bytes, name: str) -> bytes:
        nonce = os.urandom(_NONCE_BYTES)
        return self._salt + nonce + _cipher(self._secret, self._salt).encrypt(nonce, plain, name.encode())

    def open(self, sealed: bytes, name: str) -> bytes:
        """Raises `WrongSecret`."""
        from cryptography.exceptions import InvalidTag

        salt, rest = sealed[:_SALT_BYTES], sealed[_SALT_BYTES:]
        try:
            plain = _cipher(self._secret, salt).decrypt(
                rest[:_NONCE_BYTES], rest[_NONCE_BYTES:], name.encode()
            )
        except (InvalidTag, ValueError):
            raise WrongSecret from None
        self._salt = salt  # so that a reader derives one key for all hosts
        return plain


@functools.lru_cache(maxsize=8)
def _cipher(secret: str, salt: bytes) -> "AESGCM":
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    password = secret.encode(errors="surrogateescape")
    return AESGCM(hashlib.scrypt(password, salt=salt, n=1 << 14, r=8, p=1, dklen=32))
