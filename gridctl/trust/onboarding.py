"""Obtain and renew a person's certificate. The key is made on their machine and never leaves it."""

import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from gridagent.common import enrolment, identity
from gridagent.common.identity import IdentityError, Peer, write_file
from gridctl.trust import certificates, people

#: Early, so that a laptop may stay shut for most of its certificate's lifetime.
RENEW_AFTER_S = 86400.0


@dataclass(frozen=True)
class Certified:
    """A new key with its certificate."""

    peer: Peer
    chain: bytes
    key: bytes
    crl: bytes

    @property
    def renew_unix_s(self) -> float:
        """When to ask for the next one."""
        start, end = self.peer.not_before_unix_s, self.peer.not_after_unix_s
        return start + min(RENEW_AFTER_S, (end - start) / 2)

    def install(self, trust_dir: Path) -> None:
        """Replace the folder's key and certificate."""
        write_file(trust_dir / "crl.pem", self.crl, 0o644)
        identity.replace_pair(trust_dir, "operator", self.chain, self.key)


def join(invitation: people.Invitation, trust_dir: Path) -> Certified:
    """Spend an invitation, and put the fleet's root into `trust_dir`. Raises `IdentityError`."""
    token = enrolment.JoinToken(invitation.url, invitation.name, "", invitation.ca_sha256, invitation.secret)
    write_file(trust_dir / "ca.crt", certificates.pem(enrolment.pinned_ca(token)), 0o644)
    tls = ssl.create_default_context(cafile=trust_dir / "ca.crt")
    tls.minimum_version = ssl.TLSVersion.TLSv1_3
    key, csr = enrolment.new_request(invitation.name)
    body = {"secret": invitation.secret, "role": invitation.role, "csr": csr}
    answer = enrolment.post(invitation.url, tls, "/v1/join", lambda _: body).fields
    if answer.get("leader"):  # a standby, which has not spent the invitation
        answer = enrolment.post(answer["leader"], tls, "/v1/join", lambda _: body).fields
    if "code" in answer:
        raise IdentityError(f"the controller refused: {answer.get('text')}")
    return _verified(answer, key, trust_dir)


def renew(name: str, trust_dir: Path, send: Callable[[dict[str, str]], dict[str, Any]]) -> Certified:
    """Have a new key certified; `send` posts to /v1/renew. Raises `IdentityError`."""
    key, csr = enrolment.new_request(name)
    return _verified(send({"csr": csr}), key, trust_dir)


def _verified(answer: dict[str, Any], key: certificates.Key, trust_dir: Path) -> Certified:
    """Check that the controller has certified `key`. Raises `IdentityError`."""
    try:
        ca = x509.load_pem_x509_certificate((trust_dir / "ca.crt").read_bytes())
        chain, crl = answer["chain"].encode(), answer["crl"].encode()
        leaf, issuer = x509.load_pem_x509_certificates(chain)
        issuer.verify_directly_issued_by(ca)
        leaf.verify_directly_issued_by(issuer)
        if leaf.public_key() != key.public_key():
            raise ValueError("it is for another key")
    except (KeyError, AttributeError, ValueError, TypeError, InvalidSignature) as error:
        raise IdentityError(f"the controller sent no usable certificate ({error!r})") from None
    identity.read_lists(crl, ca)
    return Certified(identity.read_peer(leaf), chain, certificates.key_pem(key), crl)
