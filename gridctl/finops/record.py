"""What a fleet's own files and history contribute to a scenario."""

import msgspec

from gridctl.finops.figure import Figure


class Outage(msgspec.Struct, frozen=True, kw_only=True):
    """A node's time out of service after a fault. Those of one node do not overlap."""

    node: str
    from_unix_s: float
    until_unix_s: float | None  #: None: it is still out
    fault_class: str = ""


class NodeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A node, and since when it has been watched."""

    name: str
    from_unix_s: float
    gpus: int = 0  #: 0: unknown, or none
    spare: bool = False


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """A fleet's record. `Record()` stands for no fleet."""

    from_unix_s: float = 0.0
    until_unix_s: float = 0.0
    nodes: list[NodeRecord] = []
    outages: list[Outage] = []
    #: By input: what the history shows, overridden by fleet.toml, policy.toml and finops.toml.
    figures: dict[str, Figure] = {}

    @property
    def node_days(self) -> float:
        return sum(max(0.0, self.until_unix_s - node.from_unix_s) for node in self.nodes) / 86400
