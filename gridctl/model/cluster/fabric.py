"""The paths between nodes. The CLI and the console show the same texts."""

import msgspec

from gridagent.common.plural import plural
from gridagent.wire.fabric import SetupRequest
from gridctl.model.cluster.hostlist import compress
from gridctl.model.display import units
from gridctl.model.plans import Gate

#: Worst first.
STATES = ("down", "degraded", "unknown", "up")
#: From this rate on, the probe's one encrypted stream may be the limit, and not the network.
PROBE_BYTES_PER_S = 150e6
#: A check starts no probe after this time.
CHECK_S = 120.0
#: What to type to load the links of nodes that train.
LOAD = "load"


class FabricPath(msgspec.Struct, frozen=True, kw_only=True):
    """One path, in the direction from `node` to `peer`. None: not measured."""

    node: str
    peer: str
    number: int  #: the position of its addresses in both nodes' lists, from 1
    local: str
    remote: str
    slo_us: float
    state: str = "unknown"
    why: str = "not measured"
    device: str = ""
    rtt_us: float | None = None  #: the shortest
    median_rtt_us: float | None = None
    longest_rtt_us: float | None = None
    congested: bool | None = None
    microbursts: int | None = None
    marks: str = "unknown"  #: kept, changed, unknown
    t_unix_s: float | None = None
    bytes_per_s: float | None = None
    bandwidth_unix_s: float | None = None
    local_fault: bool = False  #: it is down at `node`, which says nothing about the link of `peer`

    @property
    def works(self) -> bool:
        """Return whether it is known to carry traffic."""
        return self.state in ("up", "degraded")


class FabricNode(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a node would survive the loss of a link."""

    node: str
    addresses: list[str]
    state: str  #: redundant, single, down, unknown
    why: str = ""


class Fabric(msgspec.Struct, frozen=True, kw_only=True):
    """Paths, worst first, and their nodes."""

    paths: list[FabricPath]
    nodes: list[FabricNode]

    @property
    def passed(self) -> bool:
        """Return whether there are paths, and all are up."""
        return {path.state for path in self.paths} == {"up"}

    def facts(self) -> list[tuple[str, str]]:
        """Return the summary, as (label, text)."""
        states = [path.state for path in self.paths]
        unloaded = sum(path.works and path.bytes_per_s is None for path in self.paths)
        advice = "`gridctl fabric check` measures it between idle nodes, and with --load between all"
        facts = [
            ("paths", ", ".join(f"{states.count(state)} {state}" for state in STATES if state in states)),
            ("no path", compress([node.node for node in self.nodes if node.state == "down"])),
            ("one path only", compress([node.node for node in self.nodes if node.state == "single"])),
            ("bandwidth", f"unknown on {plural(unloaded, 'working path')}: {advice}" if unloaded else ""),
            (
                "to measure",
                "`gridctl fabric check`" if any(not path.t_unix_s for path in self.paths) else "",
            ),
        ]
        return [(label, text) for label, text in facts if text]


class FabricQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which paths to show or to check."""

    nodes: str = ""  #: names, hostlists or patterns; "": all
    to: str = ""  #: the node at their other end; "": their neighbours
    load: Gate | None = None  #: also measure the bandwidth of nodes that train


class SetupOrder(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A confirmed change of a node's network."""

    request: SetupRequest
    gate: Gate


def latency_text(latency_us: float | None) -> str:
    """Format a round trip."""
    return "-" if latency_us is None else f"{latency_us:,.0f} us"


def bandwidth_text(bytes_per_s: float | None) -> str:
    """Format a probe's bandwidth, with ">" where it is only a lower bound."""
    if bytes_per_s is None:
        return "-"
    return f"{'>' if bytes_per_s >= PROBE_BYTES_PER_S else ''}{units.rate(bytes_per_s)}"
