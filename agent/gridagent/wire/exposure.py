"""Messages with which a node confirms that it no longer holds a job's keys or plaintext."""

from gridagent.wire.message import Message


class Inquiry(Message):
    """POST /v1/gone. The reply is a `Gone` for each that the node can confirm, and nothing for the others."""

    sessions: list[str]
    offers: list[str] = []  #: `Terms.offer` of released keys


class Gone(Message):
    """One confirmation."""

    holder: str  #: a session or an offer
    how: str
    age_s: float = 0.0  #: it has been gone for at least this long


class PurgeReport(Message):
    """The result of node.purge."""

    left: list[str]  #: what is still there
