"""Tell a lost path from a busy peer, whose kernel still acknowledges."""

import socket
import struct

#: Of Linux's `tcp_info`: retransmits, probes, last_data_sent, rtt.
TCP_INFO = struct.Struct("=2xBB40xI20xI")
_ANSWER_MS = 100


def is_silent(sock: socket.socket) -> bool:
    """Return whether a TCP connection's retransmission is unanswered. An idle one is never silent."""
    return shows_silence(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size))


def shows_silence(tcp_info: bytes) -> bool:
    """Like `is_silent`, from the kernel's record."""
    timeouts, probes, sent_ago_ms, round_trip_us = TCP_INFO.unpack(tcp_info)
    overdue = sent_ago_ms > _ANSWER_MS + 2 * round_trip_us / 1e3
    # The kernel probes where it cannot send. A peer answers one probe in 0.5 s, so it may skip the second.
    return bool(timeouts > 1 or (timeouts and overdue) or probes > 2)
