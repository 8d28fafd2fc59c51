"""Where nodes stand: switches and cooling zones, what is measured of them, and how spares rank by it."""

from typing import Annotated

import msgspec

from gridctl.model.hostlist import expand

Positive = Annotated[float, msgspec.Meta(gt=0, lt=1e12)]


class Switch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[switch]]` of fleet.toml: one that nodes are plugged into."""

    name: str
    nodes: str = ""  #: a list as Slurm writes it; "": as its topology.conf says
    uplink_gbps: Positive | None = None  #: None: as much as all its nodes' links

    def __post_init__(self) -> None:
        expand(self.nodes)


class Zone(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[zone]]` of fleet.toml; nodes name theirs in agent.toml."""

    name: str
    capacity_w: Positive  #: the heat that its cooling takes away


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """A node in its surroundings. "" and None mean unknown."""

    node: str
    rack: str = ""
    nvlink_domain: str = ""
    switch: str = ""
    cooling_zone: str = ""
    power_w: float | None = None
    headroom_w: float | None = None  #: of its zone
    link_share: float | None = None  #: what its links carry, of what they can
    uplink_share: float | None = None  #: likewise of its switch, at most: as if all traffic left the switch
    mig_gpus: list[int] = []
    barred: str = ""  #: why it should take no rank although its agent would


class Latency(msgspec.Struct, frozen=True):
    """A round trip between two nodes' kernels."""

    node: str
    peer: str
    rtt_us: float | None  #: None: no answer
    slo_us: float
    met: bool | None


class Ranked(msgspec.Struct, frozen=True, kw_only=True):
    """A spare's node in its place. `reasons`: for and against it, the weightiest first."""

    node: str
    reasons: list[str]
    behind: str = ""  #: the reason that has put it behind the one before
