"""Errors of handovers and sessions."""

from gridagent.errors import GridagentError


class HandoverError(GridagentError):
    """A handover cannot be prepared or has ended. Nothing changed unless the message says so."""


class SessionError(GridagentError, RuntimeError):
    """The session was used in a way that cannot work; the message says what to change."""
