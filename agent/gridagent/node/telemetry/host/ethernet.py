"""Source `ethernet`: physical network interfaces, from /sys/class/net.

Link state and link-down counts are read on every poll, the rest every `SLOW_S`: speed and pause frames need
queries to the adapter's firmware, and the statistics of many ports are many files.
Uses the ioctl SIOCETHTOOL (linux/ethtool.h: GSSET_INFO, GSTRINGS, GSTATS), which needs no privilege and sees
only the interfaces of this process's network namespace.
"""

import array
import fcntl
import re
import socket
import struct
import time
from collections.abc import Callable, Mapping

from gridagent.node.telemetry import Reading
from gridagent.node.telemetry.host.polled import Probe
from gridagent.node.telemetry.host.sysfs import Tree, sample

_SIOCETHTOOL = 0x8946
_GSSET_INFO, _GSTRINGS, _GSTATS = 0x37, 0x1B, 0x1D
_SS_STATS = 1
_NAME_BYTES = 32
#: A driver with many queues has a few thousand statistics; no more than this are requested.
_COUNT_MAX = 1 << 15
#: Metric -> names of pause frame counters. A port has global or per-priority pause, and drivers count the
#: same frames under several names, so each name is summed over its priorities and the largest sum is used.
#: Sources: the kernel's documentation of mlx5 (device_drivers, ethernet, mellanox, counters); bnxt_ethtool.c.
PAUSES: dict[str, tuple[str, ...]] = {
    f"{direction}_pause_total": (
        f"{direction}_prio[0-7]_pause",
        f"{direction}_global_pause",
        f"{direction}_pause_ctrl_phy",
        f"{direction}_pfc_ena_frames_pri[0-7]",
        f"{direction}_pause_frames",
    )
    for direction in ("rx", "tx")
}

#: Called with (interface, request); writes the answer into the request. Raises `OSError`.
Ioctl = Callable[[str, "array.array[int]"], None]


def kernel_ioctl(interface: str, request: "array.array[int]") -> None:
    """Send one ethtool command to an interface's driver. Raises `OSError` on failure."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as channel:
        address, _ = request.buffer_info()
        name = interface.encode(errors="surrogateescape")[:15]
        fcntl.ioctl(channel, _SIOCETHTOOL, struct.pack("16sP", name, address))


def statistics(interface: str, ioctl: Ioctl = kernel_ioctl) -> dict[str, int]:
    """Return the driver's statistics by name; {} if it has none or the interface does not exist."""
    try:
        count = min(_size(interface, ioctl), _COUNT_MAX)
        names = array.array(
            "B", struct.pack("=III", _GSTRINGS, _SS_STATS, count) + bytes(count * _NAME_BYTES)
        )
        ioctl(interface, names)
        values = array.array("B", struct.pack("=II", _GSTATS, count) + bytes(count * 8))
        ioctl(interface, values)
    except OSError:
        return {}
    texts = names.tobytes()[12:]
    numbers = struct.unpack(f"={count}Q", values.tobytes()[8:])
    fields = (texts[at : at + _NAME_BYTES] for at in range(0, len(texts), _NAME_BYTES))
    return {
        text.split(b"\0")[0].decode(errors="replace").strip(): number
        for text, number in zip(fields, numbers, strict=True)
    }


def _size(interface: str, ioctl: Ioctl) -> int:
    request = array.array("B", struct.pack("=IIQI", _GSSET_INFO, 0, 1 << _SS_STATS, 0))
    ioctl(interface, request)
    _, _, mask, count = struct.unpack("=IIQI", request.tobytes())
    return int(count) if mask else 0


def pauses(counted: Mapping[str, int]) -> dict[str, float | None]:
    """Return the pause frames received and sent since the driver was loaded; None if not counted."""
    found: dict[str, float | None] = {}
    for metric, forms in PAUSES.items():
        families = [[n for name, n in counted.items() if re.fullmatch(form, name)] for form in forms]
        found[metric] = max((sum(family) for family in families if family), default=None)
    return found


SLOW_S = 10.0

_CLASS = "sys/class/net"
_ETHERNET = 1  #: ARPHRD_ETHER
_STATES = {"up": 1, "down": 0, "lowerlayerdown": 0, "notpresent": 0, "dormant": 0, "testing": 0}
LINK: dict[str, str] = {
    "link_downed_total": "carrier_down_count",
    "carrier_changes_total": "carrier_changes",
}
COUNTERS: dict[str, str] = {
    "rcv_err_total": "statistics/rx_errors",
    "rx_crc_err_total": "statistics/rx_crc_errors",
    "rx_dropped_total": "statistics/rx_dropped",
    "xmit_err_total": "statistics/tx_errors",
    "xmit_discards_total": "statistics/tx_dropped",
    "rx_bytes_total": "statistics/rx_bytes",
    "tx_bytes_total": "statistics/tx_bytes",
}


class Ethernet(Probe):
    """Reports devices `nic:INTERFACE`, skipping bridges, tunnels and a host's virtual functions."""

    INTERVAL_S = 1.0

    def __init__(
        self, tree: Tree, clock: Callable[[], float] = time.monotonic, ioctl: Ioctl = kernel_ioctl
    ) -> None:
        super().__init__(tree, clock)
        self._own = Tree("/", tree.source)
        self._ioctl = ioctl
        self._next_s: dict[str, float] = {}  #: interface -> time of its next slow read

    def read(self) -> list[Reading]:
        found = []
        for name in self.tree.names(_CLASS):
            folder = f"{_CLASS}/{name}"
            hardware = self.tree.has(f"{folder}/device") and not self.tree.has(f"{folder}/device/physfn")
            if hardware and self.tree.number(f"{folder}/type") in (_ETHERNET, None):
                found.append(sample(f"nic:{name}", self._values(name, folder)))
        return found

    def _values(self, name: str, folder: str) -> dict[str, float | None]:
        state: float | None = _STATES.get(self.tree.text(f"{folder}/operstate") or "")
        if state is None:  # some drivers leave it unknown
            state = self.tree.number(f"{folder}/carrier")
        values: dict[str, float | None] = {"state": state}
        values.update({metric: self.tree.count(f"{folder}/{file}") for metric, file in LINK.items()})
        if self.clock() >= self._next_s.get(folder, 0.0):
            speed = self.tree.number(f"{folder}/speed")
            values["rate_gbps"] = speed / 1000 if speed is not None and speed > 0 else None
            values.update({metric: self.tree.count(f"{folder}/{file}") for metric, file in COUNTERS.items()})
            if self._is_own(folder):
                values.update(pauses(statistics(name, self._ioctl)))
            self._next_s[folder] = self.clock() + SLOW_S
        return values

    def _is_own(self, folder: str) -> bool:
        """Return whether the interface also exists in this process's network namespace."""
        address = self.tree.text(f"{folder}/address")
        return bool(address) and self._own.text(f"{folder}/address") == address
