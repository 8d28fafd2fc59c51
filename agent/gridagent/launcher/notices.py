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
    """From the process that has the supervisor's rank, on whichever node."""

    epoch: int
    moved: bool  #: the supervisor has not started the sender
    recoverable: bool  #: if it dies, the other ranks wait for a replacement
    status: int | None = None  #: it ends with this now
    adopted: bool = False  #: the job has shrunk, and the sender is another rank that does this one's work
    peers: list[Contact] = []  #: all supervisors by rank; sent until it has arrived once


class Ended(msgspec.Struct, frozen=True, tag="ended"):
    """From another supervisor: its rank has ended for good."""

    status: int


class Probe(msgspec.Struct, frozen=True, tag="probe"):
    """From another supervisor, which only wants the answer."""


Notice = Holding | Ended | Probe


def send(contact: Contact, notice: Notice) -> bool | None:
    """Return whether the supervisor's rank has a live process; None if it does not answer."""
    try:
        with socket.create_connection((contact.host, contact.port), TIMEOUT_S) as connection:
            connection.sendall(b"%s\n%s\n" % (contact.token.encode(), msgspec.json.encode(notice)))
            return {b"1": True, b"0": False}.get(connection.recv(1))
    except OSError:
        return None
