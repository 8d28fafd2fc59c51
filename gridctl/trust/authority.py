"""The fleet's certificate authority, stored in the operator's `trust/` folder.

ca.crt                    root; its key is stored in the keyring (see `rootkey`)
issuer.crt issuer.key     signs every leaf, so that the controller works with the root key locked
operator.crt operator.key the local operator's identity
crl.pem                   see `gridagent.common.identity`
issued.jsonl              issued certificates: serial, role, name, addresses, expiry
tokens/                   enrolment tokens (see `tokens` and `list_tokens`)
"""

import getpass
import ipaddress
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from gridagent.common import identity
from gridagent.common.enrolment import JoinToken
from gridagent.common.identity import Peer, write_file
from gridctl.model.security import team
from gridctl.trust import certificates, list_tokens, people, revocations, rootkey, tokens
from gridctl.trust.errors import NotIssued, NotUsable, TrustError

#: Revocation reasons, spelled as in RFC 5280, 5.3.1.
REASONS = {
    reason.value: reason
    for reason in (
        x509.ReasonFlags.unspecified,
        x509.ReasonFlags.key_compromise,
        x509.ReasonFlags.superseded,
        x509.ReasonFlags.cessation_of_operation,
        x509.ReasonFlags.privilege_withdrawn,
    )
}
AGENT_PORT = 7443
OPERATOR_DAYS_RANGE = (7.0, 90.0)
#: Longer than the pause between two turns on call.
INVITED_DAYS = 90.0

StoreRootKey = Callable[[Path, x509.Certificate, certificates.Key], None]


class Authority:
    """The authority in `trust_dir`. Raises `TrustError` if there is none.

    Several processes may have it open (the controller, `gridctl enroll`), so files are read on demand and
    changed only under a lock.
    """

    def __init__(self, trust_dir: Path) -> None:
        self.trust_dir = trust_dir
        try:
            self.ca = x509.load_pem_x509_certificate((trust_dir / "ca.crt").read_bytes())
            self._issuer()
        except (OSError, ValueError) as error:
            if (trust_dir / "operator.crt").exists():
                text = "has a certificate but no CA: run this in the home where `gridctl init` was run"
                raise TrustError(f"{trust_dir} {text}") from None
            raise TrustError(f"no fleet authority in {trust_dir} ({error}): run `gridctl init`") from None
        self.fleet = str(self.ca.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)[0].value)

    # ----------------------------------------------------------------------------------------------
    # Creating

    @classmethod
    def init(
        cls, trust_dir: Path, fleet: str, *, ask: rootkey.Prompt | None, say: Callable[[str], Any]
    ) -> Self:
        """Create a fleet's root, its issuer and the local user's operator certificate.

        The root key goes into the keyring, or else into a file under a passphrase from `ask` (None: no
        prompt is possible); `say` receives a line that reports which. On `TrustError`, nothing is created.
        """
        return cls._make(trust_dir, fleet, lambda folder, ca, key: rootkey.store(folder, ca, key, ask, say))

    @classmethod
    def ephemeral(cls, trust_dir: Path, fleet: str) -> Self:
        """Create a fleet for a demo or a test: the root key signs the issuer and is then discarded."""
        return cls._make(trust_dir, fleet, lambda folder, ca, key: None)

    @classmethod
    def for_job(cls, trust_dir: Path, fleet: str) -> Self:
        """Create the fleet of one job. Only the folder's permissions protect its root key."""

        def store(folder: Path, _ca: x509.Certificate, key: certificates.Key) -> None:
            write_file(folder / rootkey.PLAIN_FILE, certificates.key_pem(key), 0o600)

        return cls._make(trust_dir, fleet, store)

    @classmethod
    def _make(cls, trust_dir: Path, fleet: str, store_root_key: StoreRootKey) -> Self:
        check_name("fleet", fleet)
        if trust_dir.exists() and any(trust_dir.iterdir()):
            raise TrustError(f"{trust_dir} is not empty: a fleet already exists; move the folder away first")
        folder = trust_dir.with_name(f"{trust_dir.name}.making")
        shutil.rmtree(folder, ignore_errors=True)
        trust_dir.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder.mkdir(mode=0o700)
        try:
            now = time.time()
            root_key, issuer_key = certificates.new_key(), certificates.new_key()
            ca = certificates.root_certificate(fleet, root_key, now)
            issuer = certificates.issuer_certificate(ca, root_key, issuer_key.public_key(), now)
            store_root_key(folder, ca, root_key)
            by_issuer = certificates.revocation_list(issuer, issuer_key, 1, [], now)
            by_root = certificates.revocation_list(ca, root_key, 1, [], now)
            write_file(folder / "ca.crt", certificates.pem(ca), 0o644)
            write_file(folder / "issuer.crt", certificates.pem(issuer), 0o644)
            write_file(folder / "issuer.key", certificates.key_pem(issuer_key), 0o600)
            write_file(folder / "crl.pem", _bundle(issuer, by_issuer, by_root), 0o644)
            cls(folder).write_identity(folder, "operator", _local_user())
            os.rename(folder, trust_dir)
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        return cls(trust_dir)

    # ----------------------------------------------------------------------------------------------
    # Issuing

    def issue(
        self,
        public_key: certificates.PublicKey,
        role: str,
        name: str,
        addresses: Sequence[str] = (),
        days: float = certificates.LEAF_DAYS,
    ) -> bytes:
        """Sign a certificate, record it in `issued.jsonl`, and return the chain (PEM, leaf first).

        A node needs the addresses (DNS names, IPs) where it serves; a user's certificate is valid for 7 to
        90 days. No certificate outlives the issuer.
        """
        with self.locked():
            return self._issue(public_key, role, name, addresses, days)

    def issue_locked(self, public_key: certificates.PublicKey, node: str, host: str) -> bytes:
        """Return a node's chain, for a caller that holds `locked()`."""
        return self._issue(public_key, "node", node, [host], certificates.LEAF_DAYS)

    def standing(self, node: str) -> str:
        """Return whether a node's newest certificate is "valid", "expired" or "revoked"; "": it has none."""
        lines = (self.trust_dir / "issued.jsonl").read_text().splitlines()
        for record in (json.loads(line) for line in reversed(lines) if f'"{node}"' in line):
            if (record["role"], record["name"]) == ("node", node):
                if record["serial"] in self._lists().revoked:
                    return "revoked"
                return "valid" if record["not_after_unix_s"] > time.time() else "expired"
        return ""

    def awaits(self, node: str) -> bool:
        """Return whether any token would let this node join now."""
        folder = self.trust_dir / "tokens"
        ends = [token.terms.expires_unix_s for token in list_tokens.stored(folder) if node in token.unused]
        return any(end > time.time() for end in (*ends, *tokens.unused(folder, node).values()))

    def renew(self, peer: Peer, public_key: certificates.PublicKey, invited_as: str = "") -> bytes:
        """Return a new chain for the holder of a valid certificate, with its role, name and addresses."""
        with self.locked():
            if peer.serial in self._lists().revoked:
                raise TrustError(f"the certificate of {peer} is revoked: re-enrol it")
            days = INVITED_DAYS if invited_as else certificates.LEAF_DAYS
            return self._issue(public_key, peer.role, peer.name, peer.addresses, days, invited_as)

    def write_identity(
        self,
        trust_dir: Path,
        role: str,
        name: str,
        addresses: Sequence[str] = (),
        days: float = certificates.LEAF_DAYS,
    ) -> str:
        """Generate a key, fill a local trust folder (for a colleague or a demo node), and return the serial.

        In the authority's own folder, this replaces the local operator's key and certificate.
        """
        key = certificates.new_key()
        with self.locked():
            chain = self._issue(key.public_key(), role, name, addresses, days)
            trust_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            if trust_dir != self.trust_dir:
                write_file(trust_dir / "ca.crt", certificates.pem(self.ca), 0o644)
                write_file(trust_dir / "crl.pem", self.crl_pem(), 0o644)
            file_name = "node" if role == "node" else "operator"
            identity.replace_pair(trust_dir, file_name, chain, certificates.key_pem(key))
        return f"{x509.load_pem_x509_certificate(chain).serial_number:x}"

    def write_own_node(self, trust_dir: Path, node: str, address: str) -> None:
        """Fill the trust folder of the node that calls this, with a certificate as lasting as the issuer.

        It changes nothing in the authority's folder, so all nodes of a job can do it at once.
        """
        _check_request("node", node, [address], certificates.ISSUER_DAYS)
        issuer, issuer_key = self._signer()
        key = certificates.new_key()
        leaf = certificates.leaf_certificate(
            issuer,
            issuer_key,
            key.public_key(),
            f"gridctl://{self.fleet}/node/{node}",
            [address],
            certificates.usages_of("node"),
            time.time(),
            certificates.ISSUER_DAYS,
        )
        trust_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(trust_dir / "ca.crt", certificates.pem(self.ca), 0o644)
        write_file(trust_dir / "crl.pem", self.crl_pem(), 0o644)
        chain = certificates.pem(leaf) + certificates.pem(issuer)
        identity.replace_pair(trust_dir, "node", chain, certificates.key_pem(key))

    def issuer_age_s(self) -> float:
        """Return how long ago the issuer was signed."""
        return time.time() - self._issuer()[0].not_valid_before_utc.timestamp()

    def enroll(self, node: str, address: str = "", url: str = "", ttl_s: float = tokens.TTL_S) -> JoinToken:
        """Return a one-time token for `gridagent join`; print its `encode()`.

        `address` is "HOST" or "HOST:PORT" where the node's agent will listen (default: the node's name,
        port 7443). `url` is the join endpoint (default: that of the fleet's running controller).
        Raises `TrustError`.
        """
        check_name("node", node)
        host, port = split_address(address or node)
        _check_request("node", node, [host], certificates.LEAF_DAYS)
        return JoinToken(
            url=url or self._join_url(),
            node=node,
            listen=f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
            ca_sha256=self.ca.fingerprint(hashes.SHA256()).hex(),
            secret=tokens.create(self.trust_dir / "tokens", node, host, time.time(), ttl_s),
        )

    def enroll_list(self, terms: list_tokens.Terms, url: str = "") -> JoinToken:
        """Return a token with which each of several nodes can join once. Raises `TrustError`."""
        for node in terms.racks:
            check_name("node", node)
        return JoinToken(
            url=url or self._join_url(),
            node="",
            listen="",
            ca_sha256=self.ca.fingerprint(hashes.SHA256()).hex(),
            secret=list_tokens.create(self.trust_dir / "tokens", terms, time.time()),
        )

    def invite(self, name: str, role: str, url: str = "", tenant: str = "") -> people.Invitation:
        """Return a one-time token for `gridctl context add`, valid for an hour. Raises `TrustError`."""
        self._check_invited(name, role, tenant)
        return people.Invitation(
            url=url or self._join_url(),
            name=name,
            role=role,
            ca_sha256=self.ca.fingerprint(hashes.SHA256()).hex(),
            secret=tokens.create(self.trust_dir / "tokens", f"{role}/{name}", tenant, time.time()),
        )

    def admit(self, public_key: certificates.PublicKey, name: str, role: str, secret: str) -> bytes:
        """Spend an invitation, and return the person's chain. Raises `TrustError`."""
        with self.locked():
            tenant = tokens.claim(self.trust_dir / "tokens", secret, f"{role}/{name}", time.time())
            self._check_invited(name, role, tenant)
            kind, unit = (identity.LIMITED, f"{role}@{tenant}") if tenant else (team.VIEWER, role)
            return self._issue(public_key, kind, name, (), INVITED_DAYS, unit)

    def _check_invited(self, name: str, role: str, tenant: str) -> None:
        if role not in team.ROLES:
            raise NotUsable(f"unknown role {role!a}: use one of {', '.join(team.ROLES)}")
        check_person(name)
        if tenant and role == team.ADMIN:
            raise NotUsable("an admin cannot be limited to a tenant: use --role operator or viewer")
        if name == identity.own_identity(self.trust_dir).name and role != team.ADMIN:
            raise NotUsable(f"{name} owns the controller's home: use --role admin, or another name")
        for member in people.members(self.trust_dir):
            differs = (member.name, member.role, member.tenant) != (name, role, tenant)
            if member.name.lower() == name.lower() and differs:
                has = team.role_text(member.role, member.tenant)
                raise NotUsable(
                    f"{member.name} already has the role {has}: use another name, or first"
                    f" `gridctl revoke {member.revoke_as}`"
                )

    def _join_url(self) -> str:
        try:
            return (self.trust_dir / "join.url").read_text()
        except FileNotFoundError:
            raise TrustError(
                "no controller is accepting nodes or people: run `gridctl controller start --listen"
                " HOST:PORT`, or `gridctl watch --listen HOST:PORT`"
            ) from None

    def serving_chain(self, public_key: certificates.PublicKey, address: str) -> bytes:
        """Return a server-only chain for the controller's own listener at `address`."""
        issuer, issuer_key = self._signer()
        uri = f"gridctl://{self.fleet}/operator/controller"
        leaf = certificates.leaf_certificate(
            issuer,
            issuer_key,
            public_key,
            uri,
            [address],
            certificates.SERVER_ONLY,
            time.time(),
            certificates.LEAF_DAYS,
        )
        return certificates.pem(leaf) + certificates.pem(issuer)

    def tend(self) -> list[str]:
        """Renew the local operator's certificate once a third of its lifetime is left, or its issuer revoked.

        An unattended controller calls this periodically, and reloads its TLS contexts after a renewal.
        Returns one line per action taken.
        """
        if not (
            identity.renewal_due(self.trust_dir, time.time())
            or revocations.has_revoked_issuer(self.trust_dir)
        ):
            return []
        own = identity.own_identity(self.trust_dir)
        days = (own.not_after_unix_s - own.not_before_unix_s) // 86400
        low, high = OPERATOR_DAYS_RANGE
        self.write_identity(self.trust_dir, own.role, own.name, (), min(max(days, low), high))
        return [f"renewed the certificate of {own}"]

    def _issue(
        self,
        public_key: certificates.PublicKey,
        role: str,
        name: str,
        addresses: Sequence[str],
        days: float,
        invited_as: str = "",
    ) -> bytes:
        _check_request(role, name, addresses, days)
        issuer, issuer_key = self._signer()
        uri, usages = f"gridctl://{self.fleet}/{role}/{name}", certificates.usages_of(role)
        leaf = certificates.leaf_certificate(
            issuer, issuer_key, public_key, uri, addresses, usages, time.time(), days, invited_as
        )
        record = {
            "serial": f"{leaf.serial_number:x}",
            "role": role,
            "name": name,
            "addresses": list(addresses),
            "not_after_unix_s": leaf.not_valid_after_utc.timestamp(),
            "issuer": f"{issuer.serial_number:x}",
        }
        if invited_as:
            role, _, tenant = invited_as.partition("@")
            record |= {"role": role, "invited": True}
            record |= {"tenant": tenant} if tenant else {}
        with (self.trust_dir / "issued.jsonl").open("a") as issued_file:
            issued_file.write(json.dumps(record) + "\n")
            issued_file.flush()
            os.fsync(issued_file.fileno())
        return certificates.pem(leaf) + certificates.pem(issuer)

    # ----------------------------------------------------------------------------------------------
    # Revoking

    def crl_pem(self) -> bytes:
        """Return the revocation bundle that `PUT /v1/crl` sends to every node."""
        return (self.trust_dir / "crl.pem").read_bytes()

    def revoke(self, target: str, reason: str = "unspecified") -> list[str]:
        """Revoke all unexpired certificates and unused tokens of `target`; the caller sends out `crl_pem()`.

        Args:
            target: A node's name, a person as "ROLE/NAME", "token/ID", or one serial in hexadecimal.
            reason: One of `REASONS`.

        Returns:
            The newly revoked serials; empty if all were already revoked.

        Raises:
            TrustError: Nothing was issued to `target`, or `reason` is unknown.
        """
        if reason not in REASONS:
            raise NotUsable(f"unknown reason {reason!a}: use one of {', '.join(REASONS)}")
        with self.locked():
            lists, now = self._lists(), time.time()
            withdrawn = tokens.withdraw(self.trust_dir / "tokens", target)
            withdrawn |= list_tokens.withdraw(self.trust_dir / "tokens", target)
            try:
                serials = self._serials_of(target, now)
            except NotIssued:
                if not withdrawn:
                    raise
                serials = []
            new = [serial for serial in serials if serial not in lists.revoked]
            if new:
                entries = [certificates.revocation(int(serial, 16), REASONS[reason], now) for serial in new]
                self._publish(lists.number + 1, entries, now)
            return new

    def renew_issuer(self, ask: rootkey.Prompt | None, *, compromised: bool = False) -> None:
        """Sign a new issuer with the root key, when its 90 days are nearly over or its key was stolen.

        `compromised` also revokes all earlier issuers and thus every certificate: all nodes and
        operators must enrol again. Raises `TrustError` if the root key is unavailable.
        """
        root_key = rootkey.load(self.trust_dir, self.ca, ask)
        with self.locked():
            identity.finish_replacement(self.trust_dir)
            now, lists = time.time(), self._lists()
            key = certificates.new_key()
            issuer = certificates.issuer_certificate(self.ca, root_key, key.public_key(), now)
            by_issuer, by_root = map(x509.load_pem_x509_crl, identity.crl_blocks(self.crl_pem()))
            revoked = list(by_issuer)
            if compromised:
                # Nobody knows when the key was taken, and a renewal leaves the earlier issuer valid.
                issuers, persons = revocations.signed_so_far(self.trust_dir)
                entries = [*by_root, *_compromised(issuers - lists.revoked_issuers, now)]
                by_root = certificates.revocation_list(self.ca, root_key, lists.root_number + 1, entries, now)
                revoked += _compromised(persons - lists.revoked, now)
                for token in self.trust_dir.glob("tokens/*"):  # the thief may have made them, as an admin
                    token.unlink(missing_ok=True)
            by_issuer = certificates.revocation_list(issuer, key, lists.number + 1, revoked, now)
            files = {
                "crl.pem": _bundle(issuer, by_issuer, by_root),
                "issuer.crt": certificates.pem(issuer),
                "issuer.key": certificates.key_pem(key),
            }
            identity.replace_together(self.trust_dir, files)
        own = identity.own_identity(self.trust_dir)
        self.write_identity(self.trust_dir, own.role, own.name)

    def serials(self) -> list[str]:
        """Return the issuer's and the local operator's serials, as created by `init` and `renew_issuer`."""
        issuer, _ = self._issuer()
        return [f"{issuer.serial_number:x}", identity.own_identity(self.trust_dir).serial]

    def _publish(self, number: int, entries: list[x509.RevokedCertificate], now_unix_s: float) -> None:
        issuer, key = self._issuer()
        by_issuer, by_root = map(x509.load_pem_x509_crl, identity.crl_blocks(self.crl_pem()))
        by_issuer = certificates.revocation_list(issuer, key, number, [*by_issuer, *entries], now_unix_s)
        write_file(self.trust_dir / "crl.pem", _bundle(issuer, by_issuer, by_root), 0o644)

    def _serials_of(self, target: str, now_unix_s: float) -> list[str]:
        role, _, name = target.rpartition("/")
        records = [json.loads(line) for line in (self.trust_dir / "issued.jsonl").read_text().splitlines()]
        owned = [r for r in records if (r["role"], r["name"]) == (role or "node", name)]
        if owned:
            return [r["serial"] for r in owned if r["not_after_unix_s"] > now_unix_s]
        serial = target.lower().lstrip("0")
        if not any(r["serial"] == serial for r in records):
            alike = [f"; did you mean {r['role']}/{name}?" for r in records if r["name"] == name][-1:]
            raise NotIssued(
                f"nothing was issued to {target!a}, and no certificate has this serial{''.join(alike)}"
            )
        return [serial]

    # ----------------------------------------------------------------------------------------------
    # Files

    def _lists(self) -> identity.RevocationLists:
        return identity.read_lists(self.crl_pem(), self.ca)

    def _issuer(self) -> tuple[x509.Certificate, certificates.Key]:
        identity.finish_replacement(self.trust_dir)
        issuer = x509.load_pem_x509_certificate((self.trust_dir / "issuer.crt").read_bytes())
        key = serialization.load_pem_private_key((self.trust_dir / "issuer.key").read_bytes(), password=None)
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != issuer.public_key():
            raise ValueError("issuer.key does not belong to issuer.crt")
        return issuer, key

    def _signer(self) -> tuple[x509.Certificate, certificates.Key]:
        issuer, key = self._issuer()
        if issuer.not_valid_after_utc.timestamp() < time.time():
            raise TrustError(
                "the fleet's issuer has expired: renew it with the root key (docs/security/threat-model.md)"
            )
        return issuer, key

    def locked(self) -> AbstractContextManager[None]:
        """Keep other threads and processes from changing the folder."""
        return revocations.locked(self.trust_dir)


def _compromised(serials: set[str], now_unix_s: float) -> list[x509.RevokedCertificate]:
    reason = x509.ReasonFlags.key_compromise
    return [certificates.revocation(int(serial, 16), reason, now_unix_s) for serial in sorted(serials)]


def _bundle(
    issuer: x509.Certificate,
    by_issuer: x509.CertificateRevocationList,
    by_root: x509.CertificateRevocationList,
) -> bytes:
    return certificates.pem(issuer) + certificates.pem(by_issuer) + certificates.pem(by_root)


def check_name(what: str, name: str) -> None:
    """Raise `NotUsable` unless the name fits into a certificate."""
    if not identity.NAME.fullmatch(name):
        raise NotUsable(
            f"invalid {what} name {name!a}: use 1 to 63 letters, digits, dots, dashes or underscores"
        )


def check_person(name: str) -> None:
    """Raise `NotUsable` unless a person may have this name."""
    check_name("person's", name)
    if name.lower() in people.RESERVED:
        raise NotUsable(f"the journal uses the name {name} for gridctl's own actions: choose another")


def _check_request(role: str, name: str, addresses: Sequence[str], days: float) -> None:
    if role not in identity.ROLES:
        raise NotUsable(f"unknown role {role!a}: use one of {', '.join(identity.ROLES)}")
    check_name(role, name)
    low, high = OPERATOR_DAYS_RANGE
    if role != "node" and not low <= days <= high:
        raise NotUsable(f"{role} certificates must be valid for {low:.0f} to {high:.0f} days, not {days:g}")
    if role == "node" and not addresses:
        raise NotUsable(f"node {name} needs the address (DNS name or IP) where its agent listens")


def split_address(address: str, port: int = AGENT_PORT) -> tuple[str, int]:
    """Split "HOST", "HOST:PORT", an IPv6 address or "[IPV6]:PORT" into host and port."""
    try:
        return str(ipaddress.ip_address(address)), port  # the colons of IPv6 do not mark a port
    except ValueError:
        pass
    match = re.fullmatch(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9.-]+)(?::([0-9]{1,5}))?", address)
    if match is None or not 0 <= int(match[2] or 0) < 65536:
        raise NotUsable(f"invalid address {address!a}; expected HOST or HOST:PORT")
    return match[1].strip("[]"), int(match[2] or port)


def _local_user() -> str:
    """Return the local user's name, sanitised for use in an identity."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # a container's image need not know its user
        user = ""
    return re.sub(r"[^A-Za-z0-9]+", "-", user).strip("-")[:63] or "operator"
