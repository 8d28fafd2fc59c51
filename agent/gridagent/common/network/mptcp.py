"""What Linux tells an unprivileged process about multipath TCP (linux/mptcp.h, since 5.16)."""

import ctypes
import socket
import struct

from gridagent.common.network.paths import IPPROTO_MPTCP, PATHS_MAX, TCP_INFO, NetworkPath, shows_silence

_SOL_MPTCP = 284
_INFO, _TCPINFO, _SUBFLOW_ADDRS = 1, 2, 3
#: `mptcp_subflow_data`: its own size, the number of records, and a record's size in the kernel and here.
_HEAD = struct.Struct("=4I")
_SOCKADDR_BYTES = 128
_ESTABLISHED = 1
_libc = ctypes.CDLL(None)


def is_set_up(path_count: int) -> bool:
    """Return whether this host's MPTCP announces and accepts enough addresses for so many paths."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM, IPPROTO_MPTCP) as sock:
            limits = sock.getsockopt(_SOL_MPTCP, _INFO, 6)[3:]
    except OSError:
        return False
    return min(limits, default=0) >= path_count - 1 > 0


def subflows(sock: socket.socket) -> dict[NetworkPath, bool]:
    """Return the path of each established subflow, and whether it is silent; {} if that is unknown."""
    ends = _records(sock, _SUBFLOW_ADDRS, 2 * _SOCKADDR_BYTES)
    infos = _records(sock, _TCPINFO, TCP_INFO.size)
    if len(ends) != len(infos):  # one came or went in between
        return {}
    return {
        NetworkPath(_address(both), _address(both[_SOCKADDR_BYTES:])): shows_silence(info)
        for both, info in zip(ends, infos, strict=True)
        if info[0] == _ESTABLISHED
    }


def _records(sock: socket.socket, option: int, size_bytes: int) -> list[bytes]:
    # The kernel reads the head from the buffer, which Python's own getsockopt cannot fill.
    head = _HEAD.pack(_HEAD.size, 0, 0, size_bytes)
    buffer = ctypes.create_string_buffer(head, _HEAD.size + 2 * PATHS_MAX * size_bytes)
    length = ctypes.c_uint32(len(buffer))
    if _libc.getsockopt(sock.fileno(), _SOL_MPTCP, option, buffer, ctypes.byref(length)):
        return []
    return [buffer.raw[at : at + size_bytes] for at in range(_HEAD.size, length.value, size_bytes)]


def _address(sockaddr: bytes) -> str:
    if struct.unpack_from("=H", sockaddr)[0] == socket.AF_INET6:
        return socket.inet_ntop(socket.AF_INET6, sockaddr[8:24])
    return socket.inet_ntoa(sockaddr[4:8])
