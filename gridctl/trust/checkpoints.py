"""Journal signatures (`Checkpoint`): the signed length and hash of the journal's chain at a given time.

The hash chain reveals every change except truncation. A signature stored elsewhere reveals that too.
It is made with the operator's Ed25519 audit key, which is stored in the OS keyring.
"""

import base64
import errno
import hashlib
import os
import stat
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from gridctl.trust import keyrings
from gridctl.trust.errors import TrustError

SERVICE = "gridctl audit key"
_LINE_BYTES_MAX = 4096


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """A signed journal position: one line of a signature file."""

    seq: Annotated[int, msgspec.Meta(ge=0)]
    hash: str  #: of record `seq`
    t_unix_s: float
    fleet: str  #: the keyring account that holds the key
    key: str  #: key id: the first half of the public key's SHA-256
    public: str  #: the public key, base64
    signature: str = ""  #: base64, over all other fields

    def signed(self) -> bytes:
        """Return the bytes that the signature covers."""
        bare = msgspec.structs.replace(self, signature="")
        return b"gridctl checkpoint 1\n" + msgspec.json.encode(bare, order="deterministic")


class AuditKey:
    """The operator's key for signing one fleet's journal. No file holds it in clear."""

    def __init__(self, fleet: str, private: Ed25519PrivateKey) -> None:
        self._fleet = fleet
        self._private = private
        raw = private.public_key().public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw)
        self.public = base64.b64encode(raw).decode()
        self.id = key_id(self.public)

    @classmethod
    def from_keyring(cls, fleet: str, *, make: bool) -> "AuditKey | None":
        """Return the key from the keyring. If it is missing, create it if `make` is set, else return None.

        Raises `KeyringUnavailable`, `KeyringIsLocked`, or `TrustError` if the stored value is not a key.
        """
        backend = keyrings.backend()
        text = keyrings.call(backend, lambda: backend.get_password(SERVICE, fleet))
        if text is None:
            if not make:
                return None
            made = cls(fleet, Ed25519PrivateKey.generate())
            made.store()
            return made
        try:
            return cls.from_bytes(fleet, base64.b64decode(text, validate=True))
        except ValueError as error:
            raise TrustError(f"the audit key of {fleet} in the keyring is invalid: {error}") from None

    @classmethod
    def from_bytes(cls, fleet: str, raw: bytes) -> "AuditKey":
        """Return the key that `private_bytes` gave. Raises `ValueError`."""
        return cls(fleet, Ed25519PrivateKey.from_private_bytes(raw))

    def private_bytes(self) -> bytes:
        """Return the private key, to be encrypted."""
        return self._private.private_bytes_raw()

    def store(self) -> None:
        """Put the key into the keyring. Raises like `from_keyring`."""
        backend, text = keyrings.backend(), base64.b64encode(self.private_bytes()).decode()
        keyrings.call(backend, lambda: backend.set_password(SERVICE, self._fleet, text))
        if keyrings.call(backend, lambda: backend.get_password(SERVICE, self._fleet)) != text:
            raise TrustError(f"the keyring {keyrings.name(backend)} did not return the stored audit key")

    def sign(self, seq: int, digest: str, t_unix_s: float) -> Checkpoint:
        """Sign the position of a chain whose record `seq` has the hash `digest`."""
        bare = Checkpoint(
            seq=seq, hash=digest, t_unix_s=t_unix_s, fleet=self._fleet, key=self.id, public=self.public
        )
        signature = base64.b64encode(self._private.sign(bare.signed())).decode()
        return msgspec.structs.replace(bare, signature=signature)


def account(trust: Path, journal: Path) -> str:
    """Return a fleet's keyring account: its CA's fingerprint or, without a CA, its journal's folder."""
    try:
        certificate = x509.load_pem_x509_certificate((trust / "ca.crt").read_bytes())
    except (OSError, ValueError):
        return str(journal)
    return f"SHA256:{certificate.fingerprint(hashes.SHA256()).hex()}"


def append(path: Path, checkpoint: Checkpoint) -> None:
    """Append a signature to the file and fsync it. Raises `OSError`.

    A partial line left by a full disk or a power cut is ended first, so that the new line stays readable.
    """
    # Non-blocking, so that a FIFO at this path cannot hang the controller.
    fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)
    try:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "not a regular file", os.fspath(path))
        torn = status.st_size and os.pread(fd, 1, status.st_size - 1) != b"\n"
        view = memoryview((b"\n" if torn else b"") + msgspec.json.encode(checkpoint) + b"\n")
        while view:
            view = view[os.write(fd, view) :]
        os.fsync(fd)
    finally:
        os.close(fd)


def key_id(public: str) -> str:
    """Return the short id of a public key."""
    return hashlib.sha256(public.encode()).hexdigest()[:32]


def is_valid(checkpoint: Checkpoint, public: str = "") -> bool:
    """Return whether the signature matches the key it names, and that key is `public` if one is given."""
    if public and checkpoint.public != public:
        return False
    try:
        key = Ed25519PublicKey.from_public_bytes(base64.b64decode(checkpoint.public, validate=True))
        key.verify(base64.b64decode(checkpoint.signature, validate=True), checkpoint.signed())
    except (ValueError, InvalidSignature):
        return False
    return checkpoint.key == key_id(checkpoint.public)


def read(path: Path) -> tuple[list[Checkpoint], int]:
    """Return a file's signatures and its number of invalid lines. A missing file counts as empty."""
    found, bad = [], 0
    try:
        with path.open("rb") as file:
            while line := file.readline(_LINE_BYTES_MAX):
                try:
                    found.append(msgspec.json.decode(line, type=Checkpoint))
                except (msgspec.MsgspecError, UnicodeDecodeError):
                    bad += 1
    except FileNotFoundError:
        pass
    return found, bad
