"""The commands that give a host its lanes and MPTCP, each with its inverse. Pure."""

from collections.abc import Iterator, Sequence
from shlex import quote

import msgspec

from gridagent.wire.fabric import SetupRequest
from gridagent.wire.lanes import LANES

#: "gc" in ASCII. It tells our queue from anybody else's.
HANDLE = "6763:"
OUR_QUEUE = f"htb {HANDLE}"
#: The percent of a full link that each lane is sure of. What one leaves goes to the most urgent other.
SHARES = {"urgent": 80, "replication": 15, "background": 5}
ENABLED, LIMITS = "net.mptcp.enabled", ("subflows", "add_addr_accepted")


class Host(msgspec.Struct, kw_only=True):
    """A host's network as it is now."""

    devices: dict[str, str] = {}  #: by the node's addresses; none for loopback
    speeds_mbit: dict[str, int] = {}
    #: By the names in `Change.setting`. A default queue is absent, as is MPTCP if the kernel lacks it.
    settings: dict[str, str] = {}
    signalled: list[str] = []  #: the addresses that MPTCP announces


class Change(msgspec.Struct, kw_only=True):
    """A change of one setting. It is undone only while the setting still has `value`."""

    part: str  #: queues or mptcp
    setting: str
    value: str
    commands: list[str]
    inverse: str
    finished: bool = False


def queue_commands(device: str, rate_mbit: int) -> list[str]:
    """Return the `tc` commands for three lanes on a device. Unmarked traffic counts as replication."""
    dev, rate_kbit = f"dev {quote(device)}", rate_mbit * 1000
    burst_bytes = max(rate_kbit // 8, 1 << 16)  # 1 ms: tc's own choice rounds to 0 on a fast link
    limits = f"ceil {rate_kbit}kbit burst {burst_bytes} cburst {burst_bytes} quantum 60000"
    commands = [
        f"tc qdisc add {dev} root handle {HANDLE} htb default 11",
        f"tc class add {dev} parent {HANDLE} classid {HANDLE}1 htb rate {rate_kbit}kbit {limits}",
    ]
    for order, (lane, marks) in enumerate(LANES.items()):
        name, rate = f"{HANDLE}1{order}", f"rate {rate_kbit * SHARES[lane] // 100}kbit"
        commands.append(
            f"tc class add {dev} parent {HANDLE}1 classid {name} htb {rate} {limits} prio {order}"
        )
        commands += [
            f"tc filter add {dev} parent {HANDLE} protocol {match} {marks.tos:#x} 0xfc flowid {name}"
            for match in ("ip prio 1 u32 match ip tos", "ipv6 prio 2 u32 match ip6 priority")
            if lane != "replication"
        ]
    return commands


def needed(host: Host, addresses: Sequence[str], request: SetupRequest) -> Iterator[Change | str]:
    """Yield the changes that the host lacks, and a text for each that cannot be made."""
    for address in addresses:
        if address not in host.devices:
            yield f"{address} is on no network device: check listen and addresses in agent.toml"
    if request.only != "mptcp":
        yield from _queues(host, request.rate_mbit)
    if request.only != "queues" and (further := [one for one in addresses[1:] if one in host.devices]):
        if len({":" in address for address in addresses}) > 1:
            yield "MPTCP is not used across IPv4 and IPv6: transfers use parallel streams instead"
        else:
            yield from _mptcp(host, further)


def _queues(host: Host, rate_mbit: int) -> Iterator[Change | str]:
    for device in dict.fromkeys(host.devices.values()):
        setting = f"queue of {device}"
        if (queue := host.settings.get(setting)) == OUR_QUEUE:
            if rate_mbit:
                yield f"{device} has its lanes already: to change their rate, undo the set-up first"
        elif queue:
            yield f"{device} keeps the queue that somebody gave it ({queue}): add the lanes there by hand"
        elif rate := rate_mbit or host.speeds_mbit.get(device):
            yield Change(
                part="queues",
                setting=setting,
                value=OUR_QUEUE,
                commands=queue_commands(device, rate),
                inverse=f"tc qdisc del dev {quote(device)} root handle {HANDLE}",
            )
        else:
            yield f"{device} does not report its speed: give it with --rate-mbit"


def _mptcp(host: Host, further: list[str]) -> Iterator[Change | str]:
    def change(setting: str, value: object, command: str, inverse: str) -> Change:
        return Change(part="mptcp", setting=setting, value=str(value), commands=[command], inverse=inverse)

    settings = host.settings
    if not settings.keys() >= {ENABLED, *LIMITS}:
        yield "the kernel or its `ip` has no MPTCP: transfers use parallel streams instead"
        return
    if settings[ENABLED] != "1":
        yield change(ENABLED, 1, f"sysctl -w {ENABLED}=1", f"sysctl -w {ENABLED}=0")
    for limit in LIMITS:
        if int(settings[limit]) < len(further):
            command = f"ip mptcp limits set {limit}"
            yield change(limit, len(further), f"{command} {len(further)}", f"{command} {settings[limit]}")
    free = (number for number in range(1, 256) if f"endpoint {number}" not in settings)
    for address, number in zip((one for one in further if one not in host.signalled), free, strict=False):
        if address in settings.values():
            yield f"{address} keeps its MPTCP endpoint, which lacks `signal`: see `ip mptcp endpoint show`"
        else:
            add = f"ip mptcp endpoint add {address} dev {quote(host.devices[address])} id {number} signal"
            yield change(f"endpoint {number}", address, add, f"ip mptcp endpoint delete id {number}")
