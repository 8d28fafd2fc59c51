"""Errors of the trust package. Their messages state what the operator should do."""

from gridctl.errors import GridctlError


class TrustError(GridctlError):
    """Base class of all errors in this package."""


class KeyringUnavailable(TrustError):
    """No keyring is suitable for a root key: none is running, or it stores plain text."""


class KeyringIsLocked(TrustError):
    """The keyring holds (or could hold) the root key but is locked."""


class NotUsable(TrustError):
    """A given name, address, lifetime or reason is invalid."""


class NotIssued(TrustError):
    """No certificate was ever issued to the target."""


class TokenRefused(TrustError):
    """An enrolment token is unknown, expired, used, or for another node."""
