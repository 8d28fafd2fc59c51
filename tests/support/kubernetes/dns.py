"""The test cluster's DNS: the addresses of headless services and their pods. It forwards nothing."""

import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import httpx

TYPE_A, FOUND, NO_SUCH_NAME = b"\0\1", 0x8580, 0x8583


def serve(listener: socket.socket, slices: Callable[[], list[Any]], ended: threading.Event) -> None:
    with listener:
        listener.settimeout(0.5)
        while not ended.is_set():
            with suppress(OSError, httpx.HTTPError):
                query, client = listener.recvfrom(512)
                listener.sendto(_answer(query, slices()), client)


def _answer(query: bytes, slices: list[Any]) -> bytes:
    labels, at = [], 12
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode().lower())
        at += 1 + length
    known = _addresses(".".join(labels), slices)
    given = known if query[at + 1 : at + 3] == TYPE_A else []
    header = query[:2] + struct.pack("!5H", FOUND if known else NO_SUCH_NAME, 1, len(given), 0, 0)
    record = struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4)  # the question's name, A, IN, not to be cached
    return header + query[12 : at + 5] + b"".join(record + socket.inet_aton(address) for address in given)


def _addresses(name: str, slices: list[Any]) -> list[str]:
    found = []
    for item in slices:
        about = item["metadata"]
        service = f"{about['labels']['kubernetes.io/service-name']}.{about['namespace']}.svc.cluster.local"
        for endpoint in item["endpoints"] or []:
            if endpoint["conditions"]["ready"] and name in (service, f"{endpoint.get('hostname')}.{service}"):
                found += endpoint["addresses"]
    return found
