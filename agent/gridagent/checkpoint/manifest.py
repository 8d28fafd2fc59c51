"""The manifest file: JSON signed with its node's key (ECDSA P-256), plus that key's certificates."""

import hashlib
from pathlib import Path
from typing import NamedTuple

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from gridagent import identity
from gridagent.checkpoint.rpc import CheckpointError
from gridagent.wire import Manifest

_CONTEXT = b"gridctl checkpoint manifest 1\n"


class _File(msgspec.Struct):
    manifest: msgspec.Raw
    signature: bytes
    certificates: str


class Signed(NamedTuple):
    """A manifest with a valid signature. Its certificate may have expired: checkpoints outlive them."""

    manifest: Manifest
    sha256: str
    signer: identity.Peer


def sign(manifest: Manifest, trust: Path) -> bytes:
    """Return the signed file's content. Raises `OSError`."""
    key = load_pem_private_key((trust / "node.key").read_bytes(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    body = msgspec.json.encode(manifest)
    signature = key.sign(_CONTEXT + body, ec.ECDSA(SHA256()))
    return msgspec.json.encode(_File(msgspec.Raw(body), signature, (trust / "node.crt").read_text()))


def read(content: bytes, path: str, trust: Path) -> Signed:
    """Verify and parse a manifest. Raises `CheckpointError` unless its own node signed it for this path."""
    root = x509.load_pem_x509_certificate((trust / "ca.crt").read_bytes())
    try:
        file = msgspec.json.decode(content, type=_File)
        leaf, issuer = x509.load_pem_x509_certificates(file.certificates.encode())
        issuer.verify_directly_issued_by(root)
        leaf.verify_directly_issued_by(issuer)
        key, body = leaf.public_key(), bytes(file.manifest)
        assert isinstance(key, ec.EllipticCurvePublicKey)
        key.verify(file.signature, _CONTEXT + body, ec.ECDSA(SHA256()))
        manifest, signer = msgspec.json.decode(body, type=Manifest), identity.read_peer(leaf)
    except Exception:  # damaged bytes can raise almost anything
        raise CheckpointError("manifest is damaged or not signed by this fleet") from None
    if (signer.role, signer.name, path) != ("node", manifest.shard.node, manifest.shard.path):
        raise CheckpointError(f"wrong path or signer: it is {manifest.shard.path}, signed by {signer}")
    return Signed(manifest, hashlib.sha256(body).hexdigest(), signer)
