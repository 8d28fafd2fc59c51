"""The fleet's private CA. The certificates that it signs determine who may do what."""

from gridagent.common.enrolment import one_url
from gridagent.common.identity import (
    IdentityError,
    client_context,
    expiries,
    expiry_warnings,
    own_identity,
    peer_of,
    permission_warnings,
    write_file,
)
from gridctl.trust.action_log import read_acts
from gridctl.trust.authority import Authority
from gridctl.trust.errors import (
    KeyringIsLocked,
    KeyringUnavailable,
    NotIssued,
    NotUsable,
    TokenRefused,
    TrustError,
)
from gridctl.trust.health import skew_warning, version_warnings
from gridctl.trust.join_server import serve_join

__all__ = [
    "Authority",
    "IdentityError",
    "KeyringIsLocked",
    "KeyringUnavailable",
    "NotIssued",
    "NotUsable",
    "TokenRefused",
    "TrustError",
    "client_context",
    "expiries",
    "expiry_warnings",
    "one_url",
    "own_identity",
    "peer_of",
    "permission_warnings",
    "read_acts",
    "serve_join",
    "skew_warning",
    "version_warnings",
    "write_file",
]
