"""A store whose entries only the holders of a key can read or make.

torch's TCPStore serves anyone who connects. gloo takes its peers' addresses from it, and NCCL its
communicator's id. Here a name is replaced by its HMAC-SHA256, and a value is encrypted with AES-256-GCM
and bound to its name. An outsider can still delete an entry, or put back an earlier value of the same one.
"""

import hmac
import os
import socket
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from torch.distributed import DistStoreError, Store, TCPStore

from gridagent.common.host.open_files import BACKLOG

_KEY_BYTES, _NONCE_BYTES = 32, 12


def new_secret() -> bytes:
    """Return the two keys of one store: for names, and for values."""
    return os.urandom(2 * _KEY_BYTES)


def serve_store(host: str, **options: Any) -> TCPStore:
    """Host a store at this address only, on a port that the kernel chooses."""
    # torch's own socket listens on all addresses. Its callers also have IPv4-mapped ones, which /etc/hosts
    # does not list: the server would ask the name server about each, and serve nobody meanwhile.
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, 0), family=family, backlog=BACKLOG)
    port = listener.getsockname()[1]
    return TCPStore(
        host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach(), **options
    )


class KeyedStore(Store):
    """Reading a forged or moved value raises `DistStoreError`.

    Keep a reference while any group uses it: torch's own does not keep a Python object alive.
    """

    def __init__(self, plain: Any, secret: bytes, prefix: str = "") -> None:
        super().__init__()
        super().set_timeout(plain.timeout)
        self._plain, self._secret, self._prefix = plain, secret, prefix
        self._cipher = AESGCM(secret[_KEY_BYTES:])
        self._derived: list[KeyedStore] = []

    @property
    def host(self) -> str:
        return str(self._plain.host)

    @property
    def port(self) -> int:
        return int(self._plain.port)

    def within(self, prefix: str) -> "KeyedStore":
        """Return the part under `prefix`, which lives at least as long as this store."""
        self._derived.append(part := KeyedStore(self._plain, self._secret, f"{self._prefix}{prefix}/"))
        return part

    def clone(self) -> "KeyedStore":
        self._derived.append(twin := KeyedStore(self._plain.clone(), self._secret, self._prefix))
        return twin

    def set(self, key: str, value: str | bytes) -> None:
        self._plain.set(self._name(key), self._encrypt(key, _bytes(value)))

    def get(self, key: str) -> bytes:
        return self._decrypt(key, self._plain.get(self._name(key)))

    def multi_set(self, keys: list[str], values: list[Any]) -> None:
        encrypted = [self._encrypt(key, _bytes(value)) for key, value in zip(keys, values, strict=True)]
        self._plain.multi_set(self._names(keys), encrypted)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        return list(map(self._decrypt, keys, self._plain.multi_get(self._names(keys))))

    def add(self, key: str, value: int) -> int:
        return int(self._update(key, lambda old: b"%d" % (int(old or 0) + value)) or 0)

    def append(self, key: str, value: str | bytes) -> None:
        self._update(key, lambda old: (old or b"") + _bytes(value))

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> bytes:
        expected, desired = _bytes(expected_value), _bytes(desired_value)
        found = self._update(key, lambda old: desired if (old or b"") == expected else old)
        return expected if found is None else found

    def check(self, keys: list[str]) -> bool:
        return bool(self._plain.check(self._names(keys)))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        try:
            self._plain.wait(self._names(keys), self._plain.timeout if timeout is None else timeout)
        except DistStoreError as error:
            raise DistStoreError(f"waiting for {', '.join(keys[:4])}: {error}") from error

    def delete_key(self, key: str) -> bool:
        return bool(self._plain.delete_key(self._name(key)))

    def num_keys(self) -> int:
        return int(self._plain.num_keys())

    deleteKey, getNumKeys = delete_key, num_keys  # the names that torch's C++ looks up

    def set_timeout(self, timeout: timedelta) -> None:
        super().set_timeout(timeout)
        self._plain.set_timeout(timeout)

    def has_extended_api(self) -> bool:
        return True

    def _update(self, key: str, change: Callable[[bytes | None], bytes | None]) -> bytes | None:
        """Change a value atomically, which the server cannot do for us. None stands for no entry."""
        name = self._name(key)
        stored = self._plain.get(name) if self._plain.check([name]) else None
        while True:
            old = None if stored is None else self._decrypt(key, stored)
            if (new := change(old)) is None or new == old:
                return old
            wanted = self._encrypt(key, new)
            if (found := self._plain.compare_set(name, stored or b"", wanted)) == wanted:
                return new
            stored = None if found == stored else found  # for a deleted entry, it echoes what we expected

    def _name(self, key: str) -> str:
        return hmac.new(self._secret[:_KEY_BYTES], (self._prefix + key).encode(), "sha256").hexdigest()

    def _names(self, keys: list[str]) -> list[str]:
        return [self._name(key) for key in keys]

    def _encrypt(self, key: str, value: bytes) -> bytes:
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, value, (self._prefix + key).encode())

    def _decrypt(self, key: str, stored: bytes) -> bytes:
        try:
            nonce, ciphertext = stored[:_NONCE_BYTES], stored[_NONCE_BYTES:]
            return self._cipher.decrypt(nonce, ciphertext, (self._prefix + key).encode())
        except (InvalidTag, ValueError):
            raise DistStoreError(
                f"the store's entry {key!r} was not written by a member of this job:"
                " find out who else reaches its port (`gridctl deploy firewall` confines it)"
            ) from None


def _bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
