"""Find the address at which the job's other nodes, and a login node, reach this one. It sends no packet."""

import contextlib
import fcntl
import ipaddress
import socket
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path

from gridctl.errors import UsageError

LOOPBACK = "127.0.0.1"
_SIOCGIFADDR = 0x8915
#: Every machine has the same address on these.
_PRIVATE_INTERFACES = ("lo", "docker", "virbr", "podman")


def given_address(name: str) -> str:
    """Return the address that --local-addr names. Raises `UsageError` unless it is this machine's."""
    for address in _resolved(name):
        with contextlib.suppress(OSError), _socket(address, socket.SOCK_STREAM) as probe:
            probe.bind((address, 0))
            if not ipaddress.ip_address(address).is_unspecified:
                return address
    raise UsageError(f"--local-addr {name[:100]!a} is no address of this machine: correct it, or omit it")


def is_own(name: str) -> bool:
    """Return whether a name or an address is this machine's."""
    with contextlib.suppress(UsageError):
        return bool(given_address(name))
    return False


def is_private(address: str) -> bool:
    """Return whether a peer's address is of no public network. Tailscale's and carriers' are not public."""
    found = ipaddress.ip_address(address.partition("%")[0])
    return not (getattr(found, "ipv4_mapped", None) or found).is_global


def own_address(peers: Sequence[str]) -> str:
    """Return this machine's address towards the first of `peers` that resolves, or else its usual one."""
    for peer in peers:
        if peer in ("localhost", "::1") or peer.startswith(
            "127."
        ):  # the user has put all nodes on one machine
            return LOOPBACK
    towards_peers = (_source_for(address) for peer in peers for address in _resolved(peer))
    for found in (towards_peers, _own_names(), _interfaces()):
        for address in found:
            if address and _is_routable(address):
                return address
    return LOOPBACK


def reserve_port(wanted: int) -> socket.socket:
    """Return a socket that holds the port `wanted`, or a free one, until the ranks' store binds it too."""
    try:
        holder = bound_everywhere(wanted)
    except OSError:
        holder = bound_everywhere(0)
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # only now, or two jobs could share a port
    return holder


def bound_everywhere(port: int, *, may_share: bool = False) -> socket.socket:
    """Bind a port of all addresses. It `may_share` one that is only reserved. Raises `OSError`."""
    has_both = socket.has_dualstack_ipv6()
    bound = socket.socket(socket.AF_INET6 if has_both else socket.AF_INET)
    try:
        if has_both:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, may_share)
        bound.bind(("", port))
    except OSError:
        bound.close()
        raise
    return bound


def with_port(address: str, port: int) -> str:
    """Return HOST:PORT."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def _socket(address: str, kind: int) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)


def _is_routable(address: str) -> bool:
    parsed = ipaddress.ip_address(address)
    return not (parsed.is_loopback or parsed.is_link_local or parsed.is_unspecified)


def _resolved(name: str) -> list[str]:
    """Return a name's addresses, IPv4 first."""
    try:
        found = socket.getaddrinfo(name.strip("[]"), 0, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return sorted((str(entry[4][0]) for entry in found), key=lambda address: ":" in address)


def _source_for(peer: str) -> str:
    with contextlib.suppress(OSError), _socket(peer, socket.SOCK_DGRAM) as probe:
        probe.connect((peer, 9))  # which only looks the route up
        return str(probe.getsockname()[0])
    return ""


def _own_names() -> Iterator[str]:
    with contextlib.suppress(UsageError):
        yield given_address(socket.gethostname())


def _interfaces() -> Iterator[str]:
    """Yield the IPv4 address of each interface, that of the default route first."""
    names = []
    with contextlib.suppress(OSError):
        routes = map(str.split, Path("/proc/net/route").read_text().splitlines()[1:])
        names += [route[0] for route in routes if route[1] == "00000000"]
    with contextlib.suppress(OSError):
        names += [name for _, name in socket.if_nameindex() if not name.startswith(_PRIVATE_INTERFACES)]
    for name in names:
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
            yield socket.inet_ntoa(
                fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))[20:24]
            )
