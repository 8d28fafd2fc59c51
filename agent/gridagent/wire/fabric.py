"""Probes of the paths between two nodes, and the set-up of a node's queues and MPTCP."""

from typing import Annotated, Literal

from msgspec import Meta

from gridagent.wire.message import Message

#: A bandwidth probe sends for this long on each path, or this much.
LOAD_S, LOAD_BYTES_MAX = 0.4, 64 << 20
#: An agent answers a `PathProbe` within this time.
PROBE_S_MAX = 40.0
RATE_MBIT_MAX = 3_200_000


class PathProbe(Message):
    """POST /v1/fabric/probe: measure the paths to another node's agent."""

    peer: str
    addresses: Annotated[list[str], Meta(min_length=1, max_length=8)]
    port: Annotated[int, Meta(ge=1, le=65535)]
    load: bool = False  #: measure only the bandwidth; otherwise all but the bandwidth
    skip: list[int] = []  #: positions in `addresses`


class Arrival(Message):
    """The answer to POST /v1/fabric/sink, agent -> agent."""

    dscp: int | None = None  #: of the connection's handshake; None: the kernel does not say


class PathReading(Message):
    """What one path showed. Only `answered` proves that it leads to the peer."""

    outcome: str  #: answered, silent, unknown
    why: str = ""
    device: str = ""  #: through which it leaves the node; "": unknown
    round_trips_us: list[float] = []
    lost: int = 0  #: handshakes without an answer
    congestion: str = ""  #: a sign of it other than the round trips
    dscp: dict[str, int | None] = {}  #: by lane, as it arrived
    bytes_per_s: float | None = None
    local_fault: bool = False  #: nothing could leave the node


class SetupRequest(Message):
    """POST /v1/fabric/setup, which changes nothing, and the args of the operation fabric.setup."""

    undo: bool = False
    only: Literal["", "queues", "mptcp"] = ""
    rate_mbit: Annotated[int, Meta(ge=0, le=RATE_MBIT_MAX)] = 0  #: 0: each device's speed
    shown: list[str] | None = None  #: the commands that were confirmed; no others are run


class Setup(Message):
    """The commands that a `SetupRequest` runs, or ran."""

    commands: list[str] = []
    notes: list[str] = []
    left_out: list[str] = []  #: what cannot be set up, and why
