"""The people who share a controller: their roles, invitations and approvals."""

from typing import Annotated

import msgspec

from gridctl.model.plans import Gate

VIEWER, OPERATOR, ADMIN = "viewer", "operator", "admin"
#: Each may do all that the ones before it may.
ROLES = (VIEWER, OPERATOR, ADMIN)
#: Names the approval that a call relies on.
APPROVAL_HEADER = "Gridctl-Approval"


def role_text(role: str, tenant: str) -> str:
    """Return a role with the tenant that it is limited to."""
    return f"{role} of {tenant}" if tenant else role


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """Who sent a request, according to their certificate. On the Unix socket: the home's owner."""

    name: str
    role: str
    remote: bool = False
    tenant: str = ""  #: the only tenant that they may see and steer; "": the whole fleet

    def may(self, role: str) -> bool:
        """Return whether the caller has this role or a higher one."""
        return ROLES.index(self.role) >= ROLES.index(role)


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A person with a valid certificate."""

    name: str
    role: str
    until_unix_s: float
    revoke_as: str = ""  #: for `gridctl revoke`; "" for the owner of the controller's home
    tenant: str = ""


class StopRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/stop: stop, and stay stopped."""

    who: str
    reason: str = ""
    force: bool = False  #: even with runs in progress

    @property
    def text(self) -> str:
        """Who and why."""
        return f"{self.who} ({self.reason})" if self.reason else self.who


class TrustRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """POST /v1/trust/{enroll,invite,revoke}."""

    name: str  #: a node or a hostlist, a person, or what `gridctl revoke` takes
    gate: Gate = Gate(who="")
    role: str = VIEWER  #: invite
    tenant: str = ""  #: invite
    address: str = ""  #: enroll: of the node's agent
    rack: str = ""  #: enroll
    url: str = ""  #: enroll, invite: of the controller; "": where it listens
    cause: str = "unspecified"  #: revoke
    ttl_s: float = 3600.0  #: enroll
    slurm: bool = False  #: enroll: Slurm's nodes; all of them if `name` is empty


class TrustChange(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a `TrustRequest`."""

    who: str
    token: str = ""
    url: str = ""  #: of an enrolled node
    serials: list[str] = []  #: newly revoked
    notice: str = ""
    nodes: str = ""  #: the hostlist that a token is for; "": it is for one node
    token_name: str = ""  #: what `gridctl revoke` calls that token


class ApprovalRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/approval: what somebody wants to do, once to each subject."""

    action: Annotated[str, msgspec.Meta(pattern=r"\A[a-z]{1,20}\Z")]
    subjects: Annotated[list[str], msgspec.Meta(min_length=1, max_length=50)]
    reason: str
    value: str = ""  #: as in `IncidentAction`

    @property
    def text(self) -> str:
        """The action in a line."""
        return f"{self.action} {' '.join(self.subjects)}" + (f" ({self.value})" if self.value else "")


class Approval(msgspec.Struct, frozen=True, kw_only=True):
    """A request for a second person, and what became of it."""

    id: str
    request: ApprovalRequest
    who: str
    expires_unix_s: float
    state: str = "pending"  #: or approved, denied, used, expired
    second: str = ""  #: who approved or denied it
    answer: str = ""  #: their reason
    done: list[str] = []  #: the subjects that it was used for
    freeze: str = ""  #: for a thaw of the fleet: the freeze that it ends

    def lines(self) -> list[str]:
        """Return what the second person must know."""
        asked = f"{self.who} asks to {self.request.text}: {self.request.reason}"
        return [asked, f"in force: {self.freeze}"] if self.freeze else [asked]

    @property
    def is_open(self) -> bool:
        """Whether it may still lead to an action."""
        return self.state in ("pending", "approved")


class TeamStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The caller's role and the open approvals, as sent to a console."""

    caller: Caller
    second_person: bool  #: whether approvals are required: at least two people may act
    pending: list[Approval] = []

    def find(self, name: str) -> Approval | None:
        """Return a pending request by its id."""
        return next((approval for approval in self.pending if approval.id == name), None)
