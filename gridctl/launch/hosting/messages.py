"""What a guest and its host tell each other."""

import hashlib
import hmac

import msgspec

from gridagent.wire.heartbeats import Member
from gridctl.common.job_folder import Ending, Term
from gridctl.launch.records import Applicant, Seat, Start

#: Why a host does not admit a node. Only the first means that it belongs to another job.
OTHER_JOB, WRONG_SECRET, FULL, STARTED = "other-job", "wrong-secret", "full", "started"
NOT_PRIVATE = "not-private"


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A node's first message, to the master's port."""

    job: str  #: a digest of what all launchers of one job have in common
    proof: bytes  #: empty without a secret
    seat: Seat | None = None  #: that an earlier host has given it


class JoinReply(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a `JoinRequest`."""

    refusal: str = ""
    proof: bytes = b""
    group: str = ""  #: the host's waiting room
    mark: str = ""  #: a file in that room. A node that sees it shares the host's folder after all
    port: int = 0  #: for all further messages
    key: str = ""  #: by which the host knows this guest there


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """A guest's heartbeat: as an applicant until it has a seat, and then as a member."""

    key: str
    applicant: Applicant | None = None
    member: Member | None = None


class Admission(msgspec.Struct, frozen=True, kw_only=True):
    """What a guest needs to start its ranks. Without a job, its seat says why it must exit."""

    seat: Seat
    start: Start | None = None
    job_id: str = ""  #: tells the job from an earlier one of the same name
    trust: dict[str, bytes] = {}  #: the files of its agent's trust folder


class JobState(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a `Report`."""

    admission: Admission | None = None
    term_number: int = 0
    term: Term | None = None
    ending: Ending | None = None
    problem: str = ""  #: why the host could not store the heartbeat


def proof_of(secret: str, role: str, certificate: bytes) -> bytes:
    """Return what shows that one end knows the secret. It is worthless in a connection to another host."""
    if not secret:
        return b""
    key = hashlib.scrypt(secret.encode(errors="surrogateescape"), salt=certificate, n=1 << 13, r=8, p=1)
    return hmac.digest(key, role.encode(), "sha256")
