"""The signature that an agent appends to an encrypted snapshot of one of its ranks, followed by its length.

It covers the snapshot's name and its wrapped key. Only with that key can anybody make content that decrypts.
"""

import io
from pathlib import Path
from typing import BinaryIO

import msgspec

from gridagent.common import identity
from gridagent.node.checkpoint import signing, snapshot_file
from gridagent.node.checkpoint.rpc import CheckpointError

_CONTEXT = b"gridctl snapshot key 1\n"
_LENGTH_BYTES = 2


def append(path: Path, name: str, trust: Path) -> None:
    """Sign the snapshot of this name, if it is encrypted. Raises `OSError` or `CheckpointError`."""
    with path.open("r+b") as file:
        if header := snapshot_file.read_header(file):
            signed = signing.sign(_body(name, header), _CONTEXT, trust)
            file.seek(0, io.SEEK_END)
            file.write(signed + len(signed).to_bytes(_LENGTH_BYTES))


def signer_of(file: BinaryIO, name: str, header: snapshot_file.Header | None, trust: Path) -> identity.Peer:
    """Return the node of the fleet that has signed this snapshot. Raises `CheckpointError` or `OSError`."""
    end = file.seek(max(0, file.seek(0, io.SEEK_END) - _LENGTH_BYTES))
    file.seek(start := max(0, end - int.from_bytes(file.read())))
    try:
        body, signer = signing.verified(file.read(end - start), _CONTEXT, trust)
    except signing.NotSigned:
        raise CheckpointError("it is damaged, or not signed by this fleet") from None
    if header is None or body != _body(name, header) or signer.role != "node":
        raise CheckpointError(f"its signature by {signer} is that of another snapshot")
    return signer


def _body(name: str, header: snapshot_file.Header) -> bytes:
    return msgspec.json.encode([name, header.key.wrapped_key])
