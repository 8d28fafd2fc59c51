"""Errors of handovers and sessions."""


class HandoverError(Exception):
    """A handover cannot be prepared or has ended. Nothing changed unless the message says so."""


class SessionError(RuntimeError):
    """The session was used in a way that cannot work; the message says what to change."""
