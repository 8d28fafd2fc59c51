"""People's certificates for the controller's API.

An invited person's identity is `gridctl://FLEET/viewer/NAME` whatever their role, which is the subject's
organizational unit. Agents know only the identity, so nobody can act on a node behind the controller's back.

One who is limited to a tenant is `gridctl://FLEET/limited/NAME`, with the unit ROLE@TENANT. A controller or
agent that knows no such limits therefore refuses them, instead of showing them everything.
"""

import base64
import json
import ssl
import time
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Self

import msgspec
from cryptography import x509
from cryptography.x509.oid import NameOID

from gridagent.common import identity
from gridagent.common.identity import IdentityError, Peer
from gridctl.errors import UsageError
from gridctl.model.security.team import ADMIN, ROLES, VIEWER, Caller, Member
from gridctl.trust.action_log import read_acts

#: The journal's names for what gridctl does by itself.
RESERVED = ("policy", "watchdog", "controller", "gridctl")
_PREFIX = "gridteam1."


class Invitation(msgspec.Struct, frozen=True, kw_only=True):
    """The token that `gridctl team invite` prints and `gridctl context add` takes."""

    url: str
    name: Annotated[str, msgspec.Meta(pattern=rf"\A{identity.NAME.pattern}\Z")]
    role: str
    ca_sha256: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    secret: str

    def encode(self) -> str:
        """Return it as one word."""
        return _PREFIX + base64.urlsafe_b64encode(msgspec.json.encode(self)).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Self:
        """Parse a token, which a chat may have wrapped or quoted. Raises `UsageError`."""
        word = "".join(text.split()).strip("`'\"\u201c\u201d\ufeff")
        with suppress(ValueError, msgspec.MsgspecError):
            if word.startswith(_PREFIX):
                return msgspec.json.decode(base64.urlsafe_b64decode(word[len(_PREFIX) :] + "=="), type=cls)
        raise UsageError("invalid or incomplete token: copy the whole output of `gridctl team invite`")


def owner(trust_dir: Path) -> str:
    """Return the name of the home's owner. Their login may be a reserved one, such as a service account's."""
    return _owner_name(identity.own_identity(trust_dir).name)


def _owner_name(name: str) -> str:
    return f"{name}@home" if name.lower() in RESERVED else name


def caller_of(tls: ssl.SSLObject | None, trust_dir: Path) -> Caller:
    """Authenticate the person at the other end of a connection. Raises `IdentityError`."""
    try:
        peer = identity.peer_of(tls, trust_dir)
    except IdentityError as error:
        problem = str(error).partition("; ")[0]  # the rest is advice for nodes
        raise IdentityError(f"{problem}; an admin gives access with `gridctl team invite`") from None
    assert tls is not None
    own, role = identity.own_identity(trust_dir), invited_role(tls.getpeercert(True) or b"")
    role, _, tenant = role.partition("@")
    if (peer.role == identity.LIMITED) != bool(tenant):
        raise IdentityError(f"the certificate of {peer} has no valid tenant: ask for `gridctl team invite`")
    if not role and (peer.role, peer.name) == (own.role, own.name):
        return Caller(name=owner(trust_dir), role=ADMIN, remote=True)  # the owner, from a standby's host
    if peer.role == "node" or peer.name.lower() in RESERVED:
        raise IdentityError(f"{peer} is not a person, and may not use the controller's API")
    return Caller(name=peer.name, role=role or peer.role, remote=True, tenant=tenant)


@lru_cache(maxsize=256)
def invited_role(der: bytes) -> str:
    """Return ROLE or ROLE@TENANT of an invited person's certificate; "" for any other certificate."""
    subject = x509.load_der_x509_certificate(der).subject
    units = [str(unit.value) for unit in subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)]
    return next((unit for unit in units if unit.partition("@")[0] in ROLES), "")


def members(trust_dir: Path, *, granted: bool = False) -> list[Member]:
    """Return the invited people who hold a valid certificate; with `granted`, all other people too."""
    now = time.time()
    valid: dict[tuple[str, str], tuple[float, str]] = {}
    for peer, invited, tenant in reversed(_issued(trust_dir)):
        wanted = (invited or granted) and (peer.name, peer.role) not in valid
        if wanted and peer.not_after_unix_s > now and not _is_revoked(peer, trust_dir):
            valid[peer.name, peer.role] = (peer.not_after_unix_s, tenant)
    return [
        Member(name=name, role=role, until_unix_s=until_unix_s, revoke_as=f"{role}/{name}", tenant=tenant)
        for (name, role), (until_unix_s, tenant) in sorted(valid.items())
    ]


def with_owner(trust_dir: Path) -> list[Member]:
    """Return everybody who may use the API, the home's owner first."""
    own = identity.own_identity(trust_dir)
    others = [m for m in members(trust_dir, granted=True) if (m.role, m.name) != (own.role, own.name)]
    return [Member(name=owner(trust_dir), role=ADMIN, until_unix_s=own.not_after_unix_s), *others]


def acting(trust_dir: Path) -> set[str]:
    """Return the names, in lower case, of the owner and of the invited people who may act on the fleet."""
    invited = {m.name.lower() for m in members(trust_dir) if m.role != VIEWER and not m.tenant}
    return invited | {owner(trust_dir).lower()}


def is_shared(trust_dir: Path) -> bool:
    """Return whether an invited person has ever joined. From then on, the owner is named by `owner`."""
    return any(invited for _, invited, _ in _issued(trust_dir))


def local_name(trust_dir: Path, login: str) -> str:
    """Return the journal's name for the home's owner: in a team their certificate's, else `login`."""
    return owner(trust_dir) if is_shared(trust_dir) else login


def aliases(trust_dir: Path) -> dict[str, str]:
    """Return the founder's name in a team, by the `user@host` under which they created the fleet."""
    if not is_shared(trust_dir):
        return {}
    # Not `owner`: a controller that joined later has another one.
    return {
        act.who: _owner_name(peer.name)
        for _, act in read_acts(trust_dir)
        if act.what == "init"
        for peer, _, _ in _issued(trust_dir)
        if peer.serial in act.serials
    }


def inviters(trust_dir: Path, name: str) -> list[str]:
    """Return all who ever invited this name or granted it a certificate: each could have used it."""
    known = aliases(trust_dir)
    given = (act for _, act in read_acts(trust_dir) if act.what in ("invite", "grant"))
    return sorted({known.get(act.who, act.who) for act in given if act.target.partition("/")[2] == name})


def _is_revoked(peer: Peer, trust_dir: Path) -> bool:
    try:
        return identity.is_revoked(peer, trust_dir)
    except IdentityError:  # a damaged list locks the team out, but must not lock out the owner
        return False


def _issued(trust_dir: Path) -> list[tuple[Peer, bool, str]]:
    """Return the people's certificates, each with whether it goes back to an invitation, and its tenant."""
    path = trust_dir / "issued.jsonl"
    try:
        found = path.stat()
    except FileNotFoundError:
        return []
    return _read_issued(path, (found.st_size, found.st_mtime_ns))


@lru_cache(maxsize=4)
def _read_issued(path: Path, stamp: object) -> list[tuple[Peer, bool, str]]:
    found = []
    for line in path.read_bytes().splitlines():
        if b'"role": "node"' not in line:
            with suppress(ValueError, KeyError):  # cut short by a full disk, so it was never handed out
                r = json.loads(line)
                peer = Peer(
                    "", r["role"], r["name"], r["serial"], 0.0, r["not_after_unix_s"], (), r.get("issuer", "")
                )
                found.append((peer, r.get("invited", False), r.get("tenant", "")))
    return found
