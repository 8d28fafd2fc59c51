"""Read the network driver statistics that /sys lacks, by name, as `ethtool -S` shows them.

Uses the ioctl SIOCETHTOOL (linux/ethtool.h: GSSET_INFO, GSTRINGS, GSTATS), which needs no privilege and sees
only the interfaces of this process's network namespace.
"""

import array
import fcntl
import re
import socket
import struct
from collections.abc import Callable, Mapping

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
