"""What was issued and revoked, also by what the nodes know: a restored home is behind them."""

import json
import ssl
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from gridagent.common import identity
from gridagent.common.locks import hold_lock
from gridctl.trust import certificates
from gridctl.trust.action_log import read_acts


@contextmanager
def locked(trust: Path) -> Iterator[None]:
    """Hold the lock under which the authority changes its files."""
    with hold_lock(trust / "lock", wait=True, if_supported=True):
        yield


def merge(trust: Path, pem: bytes) -> int:
    """Make the home's list revoke all that a node's does, and supersede or equal it.

    Returns the number of revocations that were new. Raises `IdentityError` for a list of another fleet.
    """
    path = trust / "crl.pem"
    if pem == path.read_bytes():
        return 0
    with locked(trust):
        ca, own = x509.load_pem_x509_certificate((trust / "ca.crt").read_bytes()), path.read_bytes()
        ours, theirs = identity.read_lists(own, ca), identity.read_lists(pem, ca)
        new = theirs.revoked - ours.revoked
        behind = ours == theirs or (not new and theirs.sort_key < ours.sort_key)
        if behind or f"{x509.load_pem_x509_certificate(pem).serial_number:x}" in ours.revoked_issuers:
            return 0
        if not (theirs.sort_key > ours.sort_key and theirs.revoked >= ours.revoked):
            if not (trust / "issuer.key").exists():
                return 0
            newer, older = (pem, own) if theirs.sort_key > ours.sort_key else (own, pem)
            pem = _union(trust, newer, older, max(ours.number, theirs.number) + 1)
        identity.install_crl(trust, pem)
    return len(new)


def _union(trust: Path, newer: bytes, older: bytes, number: int) -> bytes:
    issuer = x509.load_pem_x509_certificate((trust / "issuer.crt").read_bytes())
    key = load_pem_private_key((trust / "issuer.key").read_bytes(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    first, by_root, second, _ = map(
        x509.load_pem_x509_crl, (*identity.crl_blocks(newer), *identity.crl_blocks(older))
    )
    entries = {entry.serial_number: entry for entry in (*first, *second)}
    by_issuer = certificates.revocation_list(issuer, key, number, list(entries.values()), time.time())
    return certificates.pem(issuer) + certificates.pem(by_issuer) + certificates.pem(by_root)


def names_node(tls: ssl.SSLObject, node: str) -> bool:
    """Return whether the peer's certificate is this node's, even if it is revoked."""
    try:
        peer = identity.read_peer(x509.load_der_x509_certificate(tls.getpeercert(True) or b""))
    except (ValueError, identity.IdentityError):
        return False
    return (peer.role, peer.name) == ("node", node)


def has_revoked_issuer(trust: Path) -> bool:
    """Return whether the home's own certificate is known to be from an issuer that was replaced."""
    try:
        return identity.is_revoked(replace(identity.own_identity(trust), serial=""), trust)
    except identity.IdentityError:
        return False


def signed_so_far(trust: Path) -> tuple[set[str], set[str]]:
    """Return the serials of all issuers that the home knows of, and of people's unexpired certificates."""
    present = (
        x509.load_pem_x509_certificate((trust / name).read_bytes()) for name in ("issuer.crt", "crl.pem")
    )
    issuers, people = {f"{issuer.serial_number:x}" for issuer in present}, set()
    for _, act in read_acts(trust):
        if act.what in ("init", "renew-issuer", "replace-issuer"):
            issuers.update(act.serials[:1])
    for line in (trust / "issued.jsonl").read_bytes().splitlines():
        with suppress(ValueError, KeyError):  # cut short by a full disk, so it was never handed out
            record = json.loads(line)
            issuers.add(record.get("issuer", ""))
            if record["role"] != "node" and record["not_after_unix_s"] > time.time():
                people.add(record["serial"])
    return issuers - {""}, people


def make_revocable(trust: Path, peers: Iterable[identity.Peer]) -> None:
    """Record those of these verified certificates that the home does not know it has issued."""
    if not (path := trust / "issued.jsonl").exists():
        return
    fields = ("serial", "role", "name", "addresses", "not_after_unix_s")
    with locked(trust):
        lines = path.read_text().splitlines()
        known = {json.loads(line)["serial"] for line in lines}
        lines += [json.dumps({f: getattr(p, f) for f in fields}) for p in peers if p.serial not in known]
        identity.write_file(path, "".join(f"{line}\n" for line in lines).encode(), 0o600)
