"""Corrupt a transfer on purpose, to show that it is detected. Agents refuse unless started to allow it.

Faults: `bit` (a bit flips after it was hashed), `moment` and `buffer` (one such part is left out), `rng`
(a foreign random state with matching hashes), `nan` (a NaN with matching hashes), `truncate` (half
of a chunk is missing), `manifest` (a shape is wrong). `hold:PARTY@PHASE` stops the process with SIGSTOP when
it enters a phase, so that a test can kill it right there; `hold:target@RECEIVING` is in mid-transfer.
`slow=SECONDS` corrupts nothing: it throttles the source, so that the transfer takes that long.
"""

import logging
import os
import signal
import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import msgspec
import torch
from torch import Tensor

from gridagent.common.local.agent_link import Link, LinkError
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.transport.encrypted import Buffer
from gridagent.train.transport.pieces import ManifestEntry

_log = logging.getLogger("gridagent.train")
_REQUEST_TIMEOUT_S = 10.0

FAULTS = ("bit", "moment", "buffer", "rng", "nan", "truncate", "manifest")


def damage_from_environment(link: Link) -> str:
    """Return GRIDAGENT_DAMAGE if this node's agent was started to allow it; else warn and return ""."""
    fault = os.environ.get("GRIDAGENT_DAMAGE", "")
    if fault:
        try:
            link.request("damage", {}, _REQUEST_TIMEOUT_S)
        except LinkError as error:
            _log.warning("ignoring GRIDAGENT_DAMAGE=%s: %s", ascii(fault), error)
            return ""
    return fault


class Damage:
    """The fault to inject into one transfer. An empty `fault` injects none."""

    def __init__(self, fault: str) -> None:
        self._fault, _, self._holds = fault.partition("hold:")
        self._fault = self._fault.rstrip(",")
        if self._fault and self._fault.split("=")[0] not in (*FAULTS, "slow"):
            raise ValueError(
                f"unknown damage {fault!r}; one of {', '.join(FAULTS)}, slow=SECONDS, or hold:PARTY@PHASE"
            )
        self._fault, _, number = self._fault.partition("=")
        self._at_chunk = int(number or 0)  #: which chunk or message, for bit and truncate
        self._slow_s = int(number or 0) if self._fault == "slow" else 0
        self._total_bytes = 0
        self._link = threading.Lock()  #: the streams share a throttled link

    def hold(self, party: str, phase: str) -> None:
        """Stop this process with SIGSTOP if a hold was requested for this party and phase."""
        if self._holds == f"{party}@{phase}":
            self._holds = ""  # once, so that a test can let it continue
            # Signal this thread: a signal to the process would let it run on for a moment.
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)

    def entries(self, entries: list[StateEntry]) -> list[StateEntry]:
        """Return the entries to stream in place of the true state."""
        if self._slow_s:
            self._total_bytes = sum(entry.nbytes for entry in entries)
        if self._fault == "rng":
            foreign = torch.Generator().manual_seed(666).get_state()
            return [replace(e, data=foreign) if e.name == "rng/torch" else e for e in entries]
        if self._fault == "nan":
            index = _first(entries, lambda e: e.category == "parameters")
            corrupted = _tensor(entries[index]).clone()
            corrupted.view(-1)[0] = float("nan")
            return [*entries[:index], replace(entries[index], data=corrupted), *entries[index + 1 :]]
        if self._fault in ("moment", "buffer"):
            wanted = "optimizer" if self._fault == "moment" else "buffers"
            index = _first(
                entries, lambda e: e.category == wanted and isinstance(e.data, Tensor) and e.data.dim() > 0
            )
            return entries[:index] + entries[index + 1 :]
        return entries

    def manifest(self, manifest: list[ManifestEntry]) -> list[ManifestEntry]:
        """Return the manifest to send in place of the true one."""
        if self._fault != "manifest":
            return manifest
        index = next(i for i, entry in enumerate(manifest) if entry.category == "parameters")
        wrong = msgspec.structs.replace(manifest[index], shape=(*manifest[index].shape, 1))
        return [*manifest[:index], wrong, *manifest[index + 1 :]]

    def chunk(self, views: Sequence[Buffer], number: int) -> Sequence[Buffer]:
        """Return what to send in place of a chunk of the encrypted streams."""
        self._throttle(memoryview(view).nbytes for view in views)
        if number != self._at_chunk or self._fault not in ("bit", "truncate"):
            return views
        whole = bytearray().join(views)
        whole[len(whole) // 2] ^= 1
        return [whole if self._fault == "bit" else whole[: len(whole) // 2]]

    def message(self, message: Tensor, number: int) -> Tensor:
        """Return what to send in place of a message of the job's backend."""
        self._throttle([message.nbytes])
        if number != self._at_chunk or self._fault != "bit":
            return message
        corrupted = message.clone()
        corrupted[len(corrupted) // 2].bitwise_xor_(1)
        return corrupted

    def _throttle(self, sizes_bytes: Iterable[int]) -> None:
        if self._total_bytes:
            with self._link:
                time.sleep(self._slow_s * sum(sizes_bytes) / self._total_bytes)


NO_DAMAGE = Damage("")


def _first(entries: list[StateEntry], wanted: Any) -> int:
    for index, entry in enumerate(entries):
        if wanted(entry):
            return index
    raise ValueError("this job has no such part to corrupt")


def _tensor(entry: StateEntry) -> Tensor:
    assert isinstance(entry.data, Tensor)
    return entry.data
