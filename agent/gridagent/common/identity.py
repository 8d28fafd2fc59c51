"""Certificates, mutual TLS and revocation, for nodes and all other parties.

A *trust folder* holds `ca.crt` (the fleet's root), one identity (`node.crt`/`node.key`, or
`operator.crt`/`operator.key`; the `.crt` is the chain: leaf, then issuer) and `crl.pem`. An identity is one
URI in the certificate: `gridctl://FLEET/ROLE/NAME`.

`crl.pem` is a bundle: the issuer's certificate, the issuer's list of revoked certificates (valid for the
whole fleet, whoever issued them) and the root's list of revoked issuers. A bundle replaces another only if it
is newer. A list's "next update" is not enforced, so a fleet whose controller is down keeps running with the
last list it received.
"""

import os
import re
import shutil
import ssl
import stat
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Literal, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.x509.oid import NameOID

from gridagent.common.host.fsync import sync_folder
from gridagent.common.host.fsync import write_file as write_file
from gridagent.common.local.names import NAME as NAME
from gridagent.errors import AgentError

#: A person who is limited to a tenant. No route of an agent serves them, and older versions reject the role.
LIMITED = "limited"
ROLES = ("node", "operator", "viewer", LIMITED)
_URI = re.compile(rf"gridctl://({NAME.pattern})/({'|'.join(ROLES)})/({NAME.pattern})")
_PEM = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----.+?-----END \1-----\n?", re.DOTALL)
_WARN_AHEAD_S = 14 * 86400.0


class IdentityError(AgentError):
    """An identity is missing, wrong, expired or revoked. The message says whose and what to do."""


@dataclass(frozen=True)
class Peer:
    """The holder of a certificate."""

    fleet: str
    role: str  #: one of `ROLES`
    name: str
    serial: str  #: hexadecimal, lower case
    not_before_unix_s: float = 0.0
    not_after_unix_s: float = 0.0
    addresses: tuple[str, ...] = ()  #: DNS names and IP addresses where it may serve
    issuer_serial: str = ""

    def __str__(self) -> str:
        return f"{self.role} {self.name} of fleet {self.fleet} (serial {self.serial[:16]})"


@dataclass(frozen=True)
class RevocationLists:
    """A verified `crl.pem`."""

    root_number: int
    number: int
    revoked: frozenset[str]
    revoked_issuers: frozenset[str]

    def revokes(self, peer: Peer) -> bool:
        """Return whether the peer's certificate or its issuer is revoked."""
        return peer.serial in self.revoked or peer.issuer_serial in self.revoked_issuers

    @property
    def sort_key(self) -> tuple[int, int]:
        """The sort key of bundles: the root's list number takes precedence over the issuer's."""
        return (self.root_number, self.number)


# --------------------------------------------------------------------------------------------------
# TLS


def server_context(trust_dir: Path) -> ssl.SSLContext:
    """Return a TLS 1.3 server context that requires a certificate of the fleet from every client.

    Raises `IdentityError` if the trust folder is incomplete.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # No session tickets: a resumed session would skip the check of the certificate chain.
    context.num_tickets = 0
    return _require_mutual_tls(context, trust_dir)


def client_context(trust_dir: Path) -> ssl.SSLContext:
    """Return a TLS 1.3 client context that checks the server's host name or IP address.

    Raises `IdentityError` if the trust folder is incomplete.
    """
    return _require_mutual_tls(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), trust_dir)


def reload(context: ssl.SSLContext, trust_dir: Path) -> None:
    """Load the folder's current certificate and key for new handshakes; open connections are unaffected.

    Call it from the thread that runs the handshakes (the event loop's).
    """
    crt, key = _pair(trust_dir)
    try:
        context.load_cert_chain(crt, key)
    except (OSError, ssl.SSLError) as error:
        raise IdentityError(f"{crt} and {key.name} are not a usable pair: {error}; enrol again") from error


def _require_mutual_tls(context: ssl.SSLContext, trust_dir: Path) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    ca_path = trust_dir / "ca.crt"
    try:
        context.load_verify_locations(ca_path)
    except (OSError, ssl.SSLError) as error:
        raise IdentityError(f"cannot read the fleet's root certificate {ca_path}: {error}") from error
    reload(context, trust_dir)
    return context


def peer_of(
    ssl_object: ssl.SSLObject | ssl.SSLSocket | None,
    trust_dir: Path,
    *,
    node: str = "",
    now_unix_s: float | None = None,
) -> Peer:
    """Authenticate the peer. Call it on every request: a certificate can lapse on an open connection.

    The handshake has checked the chain and, at a client, the address. This checks that the peer belongs to
    this fleet, has one known role, has not expired, and that neither it nor its issuer is revoked; with
    `node`, that it is the node of this name. Raises `IdentityError`.
    """
    der = ssl_object.getpeercert(True) if ssl_object is not None else None
    if not der:
        raise IdentityError("the peer presented no certificate; mutual TLS is required")
    try:
        peer = _parse_peer(der)
    except ValueError as error:
        raise IdentityError(f"cannot read the peer's certificate: {error}") from None
    own, lists = _state(trust_dir)
    now = time.time() if now_unix_s is None else now_unix_s
    if peer.fleet != own.fleet:
        raise IdentityError(f"{peer} belongs to another fleet (expected {own.fleet})")
    if lists.revokes(peer):
        raise IdentityError(f"the certificate of {peer} is revoked; re-enrol it to restore access")
    if now > peer.not_after_unix_s:
        raise IdentityError(f"the certificate of {peer} has expired; re-enrol it")
    if node and (peer.role, peer.name) != ("node", node):
        raise IdentityError(f"expected node {node}, but {peer} answered; check the address in fleet.toml")
    return peer


def is_revoked(peer: Peer, trust_dir: Path) -> bool:
    """Return whether the peer's certificate or its issuer is revoked. Raises `IdentityError`."""
    return _state(trust_dir)[1].revokes(peer)


@lru_cache(maxsize=16_384)  # a controller checks every node of its fleet in turn
def _parse_peer(der: bytes) -> Peer:
    return read_peer(x509.load_der_x509_certificate(der))


def read_peer(certificate: x509.Certificate) -> Peer:
    """Return the identity in a certificate. Raises `IdentityError` if it has no gridctl identity."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError):
        raise IdentityError("the certificate has no readable subject alternative name") from None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    match = _URI.fullmatch(uris[0]) if len(uris) == 1 else None
    if match is None:
        raise IdentityError(f"the certificate has no gridctl identity: {ascii(uris)[:200]}")
    # An issuer's subject contains its own serial, and a chain verifies only if the names match, so a leaf
    # cannot lie about its issuer.
    issuer = certificate.issuer.get_attributes_for_oid(NameOID.SERIAL_NUMBER)
    addresses = [str(name) for name in names.get_values_for_type(x509.DNSName)]
    addresses += [str(ip) for ip in names.get_values_for_type(x509.IPAddress)]
    return Peer(
        fleet=match[1],
        role=match[2],
        name=match[3],
        serial=f"{certificate.serial_number:x}",
        not_before_unix_s=certificate.not_valid_before_utc.timestamp(),
        not_after_unix_s=certificate.not_valid_after_utc.timestamp(),
        addresses=tuple(addresses),
        issuer_serial=str(issuer[0].value) if issuer else "",
    )


# --------------------------------------------------------------------------------------------------
# The trust folder


def own_identity(trust_dir: Path) -> Peer:
    """Return the identity in a trust folder. Raises `IdentityError` if there is none."""
    return _state(trust_dir)[0]


def install_crl(trust_dir: Path, pem: bytes) -> bool:
    """Install a newer `crl.pem`. Return False if it was already installed.

    Raises `IdentityError` if the bundle is older or does not chain to the fleet's root.
    """
    path = trust_dir / "crl.pem"
    new = read_lists(pem, _certificate(trust_dir / "ca.crt"))
    old = _state(trust_dir)[1]
    if new.sort_key < old.sort_key:
        raise IdentityError(
            f"{path}: list {new.sort_key} is older than the installed list {old.sort_key}; not replaced"
        )
    if new == old:
        return False
    if new.sort_key == old.sort_key:
        raise IdentityError(f"{path}: a different list with number {old.sort_key} is installed; not replaced")
    write_file(path, pem, 0o644)
    return True


def read_lists(pem: bytes, ca: x509.Certificate) -> RevocationLists:
    """Parse and verify a bundle. Raises `IdentityError`."""
    try:
        issuer = x509.load_pem_x509_certificate(pem)
        issuer.verify_directly_issued_by(ca)
        by_issuer, by_root = map(x509.load_pem_x509_crl, crl_blocks(pem))
        is_ca = issuer.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        signed = (
            by_issuer.is_signature_valid(issuer.public_key())  # type: ignore[arg-type]
            and by_root.is_signature_valid(ca.public_key())  # type: ignore[arg-type]
        )
        lists = RevocationLists(
            root_number=_number(by_root),
            number=_number(by_issuer),
            revoked=frozenset(f"{entry.serial_number:x}" for entry in by_issuer),
            revoked_issuers=frozenset(f"{entry.serial_number:x}" for entry in by_root),
        )
    except (ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound, x509.InvalidVersion) as error:
        raise IdentityError(f"not a revocation list of this fleet: {error or 'wrong signature'}") from None
    if not (is_ca and signed) or f"{issuer.serial_number:x}" in lists.revoked_issuers:
        raise IdentityError("not a revocation list of this fleet: its signer is not authorized")
    return lists


class Expiry(NamedTuple):
    """A warning about the period in which a certificate is valid."""

    code: Literal["expires-soon", "expired", "not-yet-valid"]
    text: str


def expiry_warnings(trust_dir: Path, now_unix_s: float) -> list[str]:
    """Return the texts of `expiries`."""
    return [expiry.text for expiry in expiries(trust_dir, now_unix_s)]


def expiries(trust_dir: Path, now_unix_s: float) -> list[Expiry]:
    """Return a warning for each certificate that expires within 14 days, has expired or is not yet valid."""
    found = []
    for path in sorted(trust_dir.glob("*.crt")):
        certificate = _certificate(path)
        left_s = certificate.not_valid_after_utc.timestamp() - now_unix_s
        ahead_s = certificate.not_valid_before_utc.timestamp() - now_unix_s
        if ahead_s > 0:
            text = f"{path} becomes valid in {ahead_s / 86400:.1f} days: check this machine's clock"
            found.append(Expiry("not-yet-valid", text))
        elif left_s < 0:
            found.append(Expiry("expired", f"{path} expired {-left_s / 86400:.1f} days ago"))
        elif left_s < _WARN_AHEAD_S:
            found.append(Expiry("expires-soon", f"{path} expires in {left_s / 86400:.1f} days"))
    return found


def permission_warnings(trust_dir: Path) -> list[str]:
    """Return a warning for each private key that is accessible to others than its owner."""
    lines = []
    for path in sorted(trust_dir.glob("*.key")):
        mode = stat.S_IMODE(path.stat().st_mode)
        if mode & 0o077:
            lines.append(f"{path} has mode {mode:04o}: others can read a private key; run chmod 600 on it")
    return lines


def renewal_due(trust_dir: Path, now_unix_s: float) -> bool:
    """Return whether less than a third of the certificate's lifetime is left."""
    own = own_identity(trust_dir)
    return own.not_after_unix_s - now_unix_s < (own.not_after_unix_s - own.not_before_unix_s) / 3


def replace_pair(trust_dir: Path, name: str, chain_pem: bytes, key_pem: bytes) -> None:
    """Replace NAME.crt and NAME.key together, even if the process dies midway."""
    replace_together(trust_dir, {f"{name}.key": key_pem, f"{name}.crt": chain_pem})


def replace_together(trust_dir: Path, files: dict[str, bytes]) -> None:
    """Replace all of these files or none."""
    staging, ready = trust_dir / "next.part", trust_dir / "next"
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(mode=0o700)
    for name, content in files.items():
        write_file(staging / name, content, 0o600 if name.endswith(".key") else 0o644)
    finish_replacement(trust_dir)
    os.rename(staging, ready)
    sync_folder(trust_dir)
    finish_replacement(trust_dir)


def finish_replacement(trust_dir: Path) -> None:
    """Finish a replacement that was committed (`next` exists) but interrupted."""
    ready = trust_dir / "next"
    if not ready.is_dir():
        return
    with suppress(FileNotFoundError):  # another process is finishing it concurrently
        for path in list(ready.iterdir()):
            os.replace(path, trust_dir / path.name)
        sync_folder(trust_dir)
        ready.rmdir()


def _pair(trust_dir: Path) -> tuple[Path, Path]:
    finish_replacement(trust_dir)
    for name in ("node", "operator"):
        crt, key = trust_dir / f"{name}.crt", trust_dir / f"{name}.key"
        if crt.exists() and key.exists():
            return crt, key
    raise IdentityError(
        f"no identity in {trust_dir}: on a node run `gridagent join TOKEN` (an operator creates the token"
        " with `gridctl enroll NODE`), for an operator run `gridctl init`"
    )


def _state(trust_dir: Path) -> tuple[Peer, RevocationLists]:
    paths = (trust_dir / "ca.crt", _pair(trust_dir)[0], trust_dir / "crl.pem")
    try:
        stamps = tuple((s.st_ino, s.st_mtime_ns, s.st_size) for s in map(os.stat, paths))
    except OSError as error:
        raise IdentityError(f"the trust folder is incomplete: {error}; enrol again") from error
    return _read_state(paths, stamps)


@lru_cache(maxsize=32)
def _read_state(paths: tuple[Path, Path, Path], stamps: object) -> tuple[Peer, RevocationLists]:
    """Read the trust folder, cached per version of the files (`stamps`): every request needs it."""
    ca, own, crl = paths
    try:
        return read_peer(_certificate(own)), read_lists(crl.read_bytes(), _certificate(ca))
    except IdentityError as error:
        raise IdentityError(f"the trust folder {crl.parent} is damaged: {error}; enrol again") from None


def _certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError) as error:
        raise IdentityError(f"cannot read the certificate {path}: {error}") from error


def _number(crl: x509.CertificateRevocationList) -> int:
    return crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number


def crl_blocks(pem: bytes) -> tuple[bytes, bytes]:
    """Return a bundle's two lists: the issuer's, then the root's. Raises `ValueError`."""
    blocks = _blocks(pem, b"X509 CRL")
    if len(blocks) != 2:
        raise ValueError(f"expected 2 lists, found {len(blocks)}")
    return blocks[0], blocks[1]


def _blocks(pem: bytes, label: bytes) -> list[bytes]:
    return [match[0] for match in _PEM.finditer(pem) if match[1] == label]
