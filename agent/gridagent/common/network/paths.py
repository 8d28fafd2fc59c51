"""A node's addresses, the paths between two nodes, and sockets on them."""

import errno
import ipaddress
import os
import socket
import struct
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import NamedTuple

from gridagent.common.host.open_files import BACKLOG

PATHS_MAX = 8
IPPROTO_MPTCP = 262
#: A training process's further addresses, separated by commas.
ADDRESSES_VARIABLE = "GRIDAGENT_ADDRESSES"
_PORT_TRIES = 20

#: Of Linux's `tcp_info`: retransmits, probes, last_data_sent, rtt.
TCP_INFO = struct.Struct("=2xBB40xI20xI")
_ANSWER_MS = 100


class NetworkPath(NamedTuple):
    """One of our addresses, and the peer's on the same network."""

    local: str
    remote: str

    def __str__(self) -> str:
        return f"{self.local} -> {self.remote}"


def own_addresses() -> list[str]:
    """Return the addresses of this training process's node, the one of `listen` first."""
    further = filter(None, os.environ.get(ADDRESSES_VARIABLE, "").split(","))
    return list(dict.fromkeys([os.environ.get("GRIDAGENT_ADDR") or "127.0.0.1", *further]))


def paths_between(ours: Sequence[str], theirs: Sequence[str]) -> list[NetworkPath]:
    """Pair two nodes' addresses by position. An address without a partner is not used."""
    return [NetworkPath(*pair) for pair in zip(ours, theirs, strict=False)][:PATHS_MAX]


def why_unusable(addresses: Sequence[str]) -> str:
    """Return what is wrong with a node's addresses, or "". The first, from `listen`, may be a name."""
    if len(addresses) > PATHS_MAX:
        return f"a node can have {PATHS_MAX}, counting the one of listen; remove {len(addresses) - PATHS_MAX}"
    for text in addresses[1:]:
        try:
            address = ipaddress.ip_address(text)
        except ValueError:
            return f'{text!r} is not an IP address; write it without port or prefix, like "10.1.0.7"'
        needs_device = address.version == 6 and (address.is_link_local or "%" in text)
        if address.is_unspecified or address.is_multicast or needs_device:
            return f"peers cannot connect to {text!r}; use the node's own address on that network"
    return ""


def spelled(text: str) -> str:
    """Return an IP address in its shortest form, and any other text as it is."""
    with suppress(ValueError):
        return str(ipaddress.ip_address(text))
    return text


def address_warnings(further: Sequence[str]) -> list[str]:
    """Return why some of a node's further addresses give it no path at present."""
    warnings = []
    for address, count in Counter(map(spelled, further)).items():
        if count > 1:
            warnings.append(f"agent.toml lists {address} more than once in addresses: it counts as one path")
        try:
            with new_socket(address) as sock:
                sock.bind((address, 0))
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                warnings.append(f"no device has {address}: check its link, and addresses in agent.toml")
    return warnings


def new_socket(address: str, *, mptcp: bool = False) -> socket.socket:
    """Return a stream socket of this address's family. Raises `OSError`."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.socket(family, socket.SOCK_STREAM, IPPROTO_MPTCP if mptcp else 0)


def listen(addresses: Sequence[str], port: int = 0, *, mptcp: bool = False) -> list[socket.socket]:
    """Listen on the same port at each address. With `mptcp`, plain TCP is accepted too. Raises `OSError`.

    A further address that the node lacks at present is left out: its link may be down.
    """
    for _ in range(0 if port else _PORT_TRIES):
        try:
            return _listen(addresses, port, mptcp)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:  # the kernel chose the port for the first address alone
                raise
    return _listen(addresses, port, mptcp)


def _listen(addresses: Sequence[str], port: int, mptcp: bool) -> list[socket.socket]:
    listeners: list[socket.socket] = []
    with ExitStack() as on_error:
        for address in addresses:
            sock = on_error.enter_context(new_socket(address, mptcp=mptcp))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                sock.bind((address, port))
            except OSError as error:
                if not listeners or error.errno != errno.EADDRNOTAVAIL:
                    raise OSError(error.errno, f"cannot listen on {address}: {error.strerror}") from error
                sock.close()
                continue
            sock.listen(BACKLOG)
            listeners.append(sock)
            port = sock.getsockname()[1]
        on_error.pop_all()
    return listeners


def connect(path: NetworkPath, port: int, timeout_s: float, *, mptcp: bool = False) -> socket.socket:
    """Connect along one path. With a timeout of 0, only begin to. Raises `OSError`."""
    sock = new_socket(path.remote, mptcp=mptcp)
    try:
        sock.settimeout(timeout_s)
        sock.bind((path.local, 0))
        sock.connect((path.remote, port))
    except BlockingIOError:
        pass
    except OSError:
        sock.close()
        raise
    return sock


def is_silent(sock: socket.socket) -> bool:
    """Return whether a TCP connection's retransmission is unanswered. An idle one is never silent."""
    return shows_silence(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size))


def shows_silence(tcp_info: bytes) -> bool:
    """Like `is_silent`, from the kernel's record."""
    timeouts, probes, sent_ago_ms, round_trip_us = TCP_INFO.unpack(tcp_info)
    overdue = sent_ago_ms > _ANSWER_MS + 2 * round_trip_us / 1e3
    # The kernel probes where it cannot send. A peer answers one probe in 0.5 s, so it may skip the second.
    return bool(timeouts > 1 or (timeouts and overdue) or probes > 2)
