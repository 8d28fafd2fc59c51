"""The pool of spares: its policy, and the places in which it keeps processes parked."""

from typing import Annotated

import msgspec
from msgspec import Meta

from gridagent.wire import Owner
from gridctl.model.cluster.hostlist import expand

#: The kind of the decision about a node on which a job's ranks keep crashing.
REPEATED_CRASHES = "repeated_crashes"
NO_SLOTS = 'no slots: the pool needs auto = "unattended", and a rank or spare that no scheduler started'


class PoolPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How `auto = "unattended"` refills the pool of spares, `[pool]`."""

    enabled: bool = True  #: false stops refilling and testing, and forgets all slots
    exclude: str = ""  #: a hostlist of nodes that it leaves alone
    #: the load on a node with GPUs that has come back
    test_s: Annotated[float, Meta(ge=0, le=86_400)] = 180.0
    #: from such a node's boot to its test: NVLinks are often down at first
    settle_s: Annotated[float, Meta(ge=0, le=1800)] = 300.0

    def __post_init__(self) -> None:
        try:
            expand(self.exclude)
        except ValueError as error:
            raise ValueError(f"pool: exclude: {error}") from None


class Slot(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The place of one process on a node. The pool parks a spare in it while it is vacant."""

    gpus: list[int] = []
    owner: Owner | None = None
    job: str = ""  #: whose rank was first seen in it, and with which it ends; "": a spare was
    since_unix_s: float = 0.0
    session: str = ""  #: the last spare that the pool parked in it
    tries: int = 0  #: parkings since a process last lasted in it
    tried_unix_s: float = 0.0


class SlotRow(msgspec.Struct, frozen=True, kw_only=True):
    """GET /v1/view/slots: a slot, or a node without slots that is on its way back."""

    node: str
    slot: int  #: its number on the node; -1: none
    state: str  #: spare, rank, vacant, or returning
    gpus: list[int] = []
    user: str = ""
    job: str = ""
    why: str = ""  #: what it waits for
