"""JSON that a node has signed with its key (ECDSA P-256), together with that key's certificates."""

from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from gridagent.common import identity


class NotSigned(Exception):
    """It is damaged, or nobody of this fleet has signed it."""


class _File(msgspec.Struct):
    body: msgspec.Raw = msgspec.field(name="manifest")
    signature: bytes
    certificates: str


def sign(body: bytes, context: bytes, trust: Path) -> bytes:
    """Return the signed form of `body`. `context` says what kind of thing that is. Raises `OSError`."""
    key = load_pem_private_key((trust / "node.key").read_bytes(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    signature = key.sign(context + body, ec.ECDSA(SHA256()))
    return msgspec.json.encode(_File(msgspec.Raw(body), signature, (trust / "node.crt").read_text()))


def verified(content: bytes, context: bytes, trust: Path) -> tuple[bytes, identity.Peer]:
    """Return the body and its signer, whose certificate may have expired. Raises `NotSigned` or `OSError`."""
    root = x509.load_pem_x509_certificate((trust / "ca.crt").read_bytes())
    try:
        file = msgspec.json.decode(content, type=_File)
        leaf, issuer = x509.load_pem_x509_certificates(file.certificates.encode())
        issuer.verify_directly_issued_by(root)
        leaf.verify_directly_issued_by(issuer)
        key, body = leaf.public_key(), bytes(file.body)
        assert isinstance(key, ec.EllipticCurvePublicKey)
        key.verify(file.signature, context + body, ec.ECDSA(SHA256()))
        return body, identity.read_peer(leaf)
    except Exception:  # damaged bytes can raise almost anything
        raise NotSigned from None
