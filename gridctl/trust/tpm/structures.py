"""Parse a TPM's keys, quotes and signatures (Part 2 of the specification)."""

import hashlib
from typing import NamedTuple

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils

from gridctl.errors import GridctlError

_SHA256, _ECC, _ECDSA, _NULL, _P256 = 0x0B, 0x23, 0x18, 0x10, 0x03
_GENERATED, _QUOTE, _ENDORSEMENT = 0xFF544347, 0x8018, 0x4000000B
#: fixedTPM, fixedParent, sensitiveDataOrigin, restricted, sign. An unrestricted key signs made-up quotes.
_REQUIRED = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 16 | 1 << 18
_DECRYPT = 1 << 17


class NotAttested(GridctlError):
    """Evidence is missing or does not hold. `cause` is one of `CAUSES`."""

    def __init__(self, cause: str, text: str) -> None:
        super().__init__(text)
        self.cause = cause


class _Reader:
    def __init__(self, content: bytes, what: str) -> None:
        self._rest, self._what = content, what

    def require(self, holds: object, flaw: str) -> None:
        if not holds:
            raise NotAttested("malformed", f"its {self._what} {flaw}")

    def take(self, size: int) -> bytes:
        self.require(size <= len(self._rest), "is cut short")
        taken, self._rest = self._rest[:size], self._rest[size:]
        return taken

    def number(self, size: int = 2) -> int:
        return int.from_bytes(self.take(size))

    def sized(self) -> bytes:
        return self.take(self.number())

    def end(self) -> None:
        self.require(not self._rest, "has trailing bytes")


class AttestationKey:
    """A key that cannot leave its TPM and signs only what the TPM generated. Raises `NotAttested`."""

    def __init__(self, public: bytes) -> None:
        reader = _Reader(public, "attestation key")
        reader.require(reader.number() == len(public) - 2, "has the wrong size")
        reader.require((reader.number(), reader.number()) == (_ECC, _SHA256), "is not ECC with SHA-256")
        attributes = reader.number(4) & (_REQUIRED | _DECRYPT)
        reader.require(attributes == _REQUIRED, "is not a restricted signing key that is fixed to the TPM")
        reader.sized()  # authPolicy
        scheme = [reader.number() for _ in range(5)]
        reader.require(scheme == [_NULL, _ECDSA, _SHA256, _P256, _NULL], "is not for ECDSA on P-256")
        x, y = int.from_bytes(reader.sized()), int.from_bytes(reader.sized())
        reader.end()
        try:
            self._key = ec.EllipticCurvePublicNumbers(x, y, ec.SECP256R1()).public_key()
        except ValueError:
            raise NotAttested("malformed", "its attestation key is not on the curve") from None
        self.name = _name(public[2:])

    def has_signed(self, message: bytes, signature: bytes) -> bool:
        reader = _Reader(signature, "signature")
        reader.require((reader.number(), reader.number()) == (_ECDSA, _SHA256), "is not ECDSA with SHA-256")
        encoded = utils.encode_dss_signature(int.from_bytes(reader.sized()), int.from_bytes(reader.sized()))
        reader.end()
        try:
            self._key.verify(encoded, message, ec.ECDSA(hashes.SHA256()))
        except InvalidSignature:
            return False
        return True


def signer_name(public: bytes) -> bytes:
    """Return the qualified name that a key has as a primary key of the endorsement hierarchy."""
    return _name(_ENDORSEMENT.to_bytes(4) + _name(public[2:]))


def _name(content: bytes) -> bytes:
    return _SHA256.to_bytes(2) + hashlib.sha256(content).digest()


class Quoted(NamedTuple):
    """A TPMS_ATTEST of a quote."""

    signer: bytes
    qualifying_data: bytes
    reset_count: int
    restart_count: int
    firmware: str
    pcrs: list[int]
    digest: bytes


def parse_quote(attest: bytes) -> Quoted:
    """Raises `NotAttested`."""
    reader = _Reader(attest, "quote")
    reader.require((reader.number(4), reader.number()) == (_GENERATED, _QUOTE), "is not a TPM's quote")
    signer, qualifying_data = reader.sized(), reader.sized()
    _clock_ms, reset_count, restart_count, _safe = map(reader.number, (8, 4, 4, 1))
    firmware = ".".join(str(reader.number()) for _ in range(4))
    reader.require((reader.number(4), reader.number()) == (1, _SHA256), "is not of the SHA-256 bank alone")
    selected = int.from_bytes(reader.take(reader.number(1)), "little")
    pcrs = [index for index in range(selected.bit_length()) if selected >> index & 1]
    digest = reader.sized()
    reader.end()
    return Quoted(signer, qualifying_data, reset_count, restart_count, firmware, pcrs, digest)
