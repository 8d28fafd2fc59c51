"""Node placement: switches, cooling zones, their measurements, and the ranking of spares by them."""

from typing import Annotated

import msgspec

from gridagent.common.toml_hints import OR_LIST
from gridctl.model.cluster import hostlist

Positive = Annotated[float, msgspec.Meta(gt=0, lt=1e12)]


class Switch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[switch]]` of fleet.toml: a leaf switch."""

    name: str  #: the switch's name
    nodes: Annotated[str, OR_LIST] = ""  #: a hostlist of its nodes; "": from Slurm's topology.conf
    uplink_gbps: Positive | None = None  #: its uplinks together; unset: the sum of its nodes' links

    def __post_init__(self) -> None:
        try:
            hostlist.count(self.nodes)
        except ValueError as error:
            raise ValueError(f"nodes of switch {self.name[:60]!a}: {error}") from None


class Zone(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[zone]]` of fleet.toml; nodes name theirs in agent.toml."""

    name: str  #: the cooling zone's name
    capacity_w: Positive  #: the heat that its cooling can remove


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """A node's location, power and network load. "" and None mean unknown."""

    node: str
    rack: str = ""
    nvlink_domain: str = ""
    switch: str = ""
    cooling_zone: str = ""
    power_w: float | None = None
    headroom_w: float | None = None  #: of its zone
    link_share: float | None = None  #: utilisation of its links
    uplink_share: float | None = None  #: its switch's uplink, at most: as if all traffic left the switch
    mig_gpus: list[int] = []
    barred: str = ""  #: why it should take no rank even though its agent would accept one


class Latency(msgspec.Struct, frozen=True):
    """A round trip between two nodes' kernels."""

    node: str
    peer: str
    rtt_us: float | None  #: None: no answer
    slo_us: float
    met: bool | None


class Ranked(msgspec.Struct, frozen=True, kw_only=True):
    """A spare's node in the ranking. `reasons` are for and against it, most important first."""

    node: str
    reasons: list[str]
    behind: str = ""  #: the reason why it ranks below the previous node
