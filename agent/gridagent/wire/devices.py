"""The body of GET /v1/devices: a node's GPUs and host, now and in the recent past."""

from gridagent.wire.message import Message


class GpuProcess(Message):
    """A process that has a GPU open. Its arguments are left out, because they may hold secrets."""

    pid: int
    mem_used_mib: int | None = None
    name: str = ""
    user: str = ""
    role: str = ""  #: "job/rank" or "spare", if the agent knows it


class XidCount(Message):
    """The lines of one Xid on one GPU. Times are those at which they were read."""

    device: str  #: "gpu:3", or "pci:ADDRESS" while the number is unknown
    xid: int
    count: int
    first_unix_s: float
    last_unix_s: float
    lines: list[str] = []  #: the newest


class DeviceReadings(Message):
    """One GPU, or the host."""

    about: dict[str, str] = {}  #: pci, uuid, serial, model
    values: dict[str, float] = {}  #: only the current ones
    past: dict[str, list[float | None]] = {}  #: oldest first, ending now; None: no reading
    processes: list[GpuProcess] | None = None  #: None: unknown


class DeviceReport(Message):
    """`devices` has the keys "gpu:N" and "node"."""

    every_s: float = 0.0  #: between two entries of `past`
    devices: dict[str, DeviceReadings] = {}
    xids: list[XidCount] = []  #: newest first
