"""Messages to a rank's supervisor: one short TCP connection each, so no shared file system is needed."""

import socket

import msgspec

#: The variable in which a rank finds its own supervisor's `Contact`.
CONTACT = "GRIDAGENT_SUPERVISOR"
TIMEOUT_S = 2.0


class Contact(msgspec.Struct, frozen=True):
    """Where a supervisor listens, and the launcher that it belongs to."""

    host: str
    port: int
    token: str  #: random; a notice without it is dropped
    store: tuple[str, int] | None = None  #: torchrun's rendezvous store
    node_rank: int = 0


class Holding(msgspec.Struct, frozen=True, tag="holding"):
    """Sent by the process that holds the supervisor's rank, on any node."""

    epoch: int
    moved: bool  #: the sender is not the supervisor's own child
    recoverable: bool  #: if it dies, the other ranks wait for a replacement
    status: int | None = None  #: set if the sender is exiting with this status
    adopted: bool = False  #: the job has shrunk, and the sender is another rank that does this one's work
    peers: list[Contact] = []  #: all supervisors by rank; sent until delivered once
    quorum: bool = False  #: the job trains on without this rank, and can finish without it


class Ended(msgspec.Struct, frozen=True, tag="ended"):
    """Sent by another supervisor whose rank has ended permanently."""

    status: int


class Probe(msgspec.Struct, frozen=True, tag="probe"):
    """Sent by another supervisor to learn whether this rank is alive."""


Notice = Holding | Ended | Probe


def send(contact: Contact, notice: Notice) -> bool | None:
    """Send a notice and return whether that supervisor's rank is alive; None if it does not answer."""
    try:
        with socket.create_connection((contact.host, contact.port), TIMEOUT_S) as connection:
            connection.sendall(b"%s\n%s\n" % (contact.token.encode(), msgspec.json.encode(notice)))
            return {b"1": True, b"0": False}.get(connection.recv(1))
    except OSError:
        return None
