"""Read certificates as TPM makers encode them.

`cryptography` insists on DER, but Nuvoton leaves the parts of names unsorted and Intel spells out defaults.
So the fields are read from a tidied copy of the signed bytes, and the signature is checked over the original.
"""

from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec, rsa

_INTEGER, _OCTETS, _SEQUENCE, _SET, _CONSTRUCTED = 0x02, 0x04, 0x30, 0x31, 0x20
_FALSE = b"\x01\x01\x00"
#: How the identifiers of X.509's own extensions, 2.5.29.N, begin.
_STANDARD_EXTENSION = b"\x06\x03\x55\x1d"
_DEPTH_MAX = 20


class Certificate(NamedTuple):
    """A certificate's fields, and the bytes that its issuer signed."""

    fields: x509.Certificate
    signed: bytes

    def is_signed_by(self, issuer: "Certificate") -> bool:
        """Check the name and the signature, which needs SHA-256 or better."""
        own = self.fields
        if own.issuer != issuer.fields.subject:
            return False
        key, digest = issuer.fields.public_key(), own.signature_hash_algorithm
        scheme = own.signature_algorithm_parameters
        if digest is None or scheme is None or digest.digest_size < 32:
            return False
        try:
            if isinstance(key, ec.EllipticCurvePublicKey) and isinstance(scheme, ec.ECDSA):
                key.verify(own.signature, self.signed, scheme)
            elif isinstance(key, rsa.RSAPublicKey) and not isinstance(scheme, ec.ECDSA):
                key.verify(own.signature, self.signed, scheme, digest)
            else:
                return False
        except InvalidSignature:
            return False
        return True


class _Element(NamedTuple):
    tag: int
    content: bytes
    whole: bytes


def load(encoded: bytes) -> Certificate:
    """Raises `ValueError` or `x509.InvalidVersion`."""
    (outer,) = _split(encoded)
    signed, algorithm, signature = _split(outer.content)
    # The serial number is not needed, and some are negative or padded.
    fields = (b"\x02\x01\x01" if part.tag == _INTEGER else _tidy(part, 0) for part in _split(signed.content))
    tidied = _encode(signed.tag, b"".join(fields)) + algorithm.whole + signature.whole
    return Certificate(x509.load_der_x509_certificate(_encode(outer.tag, tidied)), signed.whole)


def _tidy(element: _Element, depth: int, *, in_extension: bool = False) -> bytes:
    if depth > _DEPTH_MAX:
        raise ValueError("nested too deeply")
    if not (element.tag & _CONSTRUCTED or (in_extension and element.tag == _OCTETS)):
        return _encode(element.tag, element.content)
    is_extension = element.tag == _SEQUENCE and element.content.startswith(_STANDARD_EXTENSION)
    inner = (part for part in _split(element.content) if part.whole != _FALSE)
    parts = [_tidy(part, depth + 1, in_extension=is_extension) for part in inner]
    return _encode(element.tag, b"".join(sorted(parts) if element.tag == _SET else parts))


def _split(rest: bytes) -> list[_Element]:
    found = []
    while rest:
        tag, first = rest[:2].ljust(2, b"\0")
        start = 2 + (first & 0x7F if first & 0x80 else 0)
        end = start + (int.from_bytes(rest[2:start]) if first & 0x80 else first)
        if first == 0x80 or end > len(rest):
            raise ValueError("an element has an invalid length")
        found.append(_Element(tag, rest[start:end], rest[:end]))
        rest = rest[end:]
    return found


def _encode(tag: int, content: bytes) -> bytes:
    if (size := len(content)) < 0x80:
        return bytes([tag, size]) + content
    width = (size.bit_length() + 7) // 8
    return bytes([tag, 0x80 | width]) + size.to_bytes(width) + content
