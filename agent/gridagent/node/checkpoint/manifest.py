"""The manifest file: a `Manifest` that its node has signed."""

import hashlib
from pathlib import Path
from typing import NamedTuple

import msgspec

from gridagent.common import identity
from gridagent.node.checkpoint import signing
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.wire import Manifest

_CONTEXT = b"gridctl checkpoint manifest 1\n"


class Signed(NamedTuple):
    """A manifest with a valid signature. Its certificate may have expired: checkpoints outlive them."""

    manifest: Manifest
    sha256: str
    signer: identity.Peer


def sign(manifest: Manifest, trust: Path) -> bytes:
    """Return the signed file's content. Raises `OSError`."""
    return signing.sign(msgspec.json.encode(manifest), _CONTEXT, trust)


def read(content: bytes, path: str, trust: Path) -> Signed:
    """Verify and parse a manifest. Raises `CheckpointError` unless its own node signed it for this path."""
    try:
        body, signer = signing.verified(content, _CONTEXT, trust)
        manifest = msgspec.json.decode(body, type=Manifest)
    except (signing.NotSigned, msgspec.MsgspecError):
        raise CheckpointError("manifest is damaged or not signed by this fleet") from None
    if (signer.role, signer.name, path) != ("node", manifest.shard.node, manifest.shard.path):
        raise CheckpointError(f"wrong path or signer: it is {manifest.shard.path}, signed by {signer}")
    return Signed(manifest, hashlib.sha256(body).hexdigest(), signer)
