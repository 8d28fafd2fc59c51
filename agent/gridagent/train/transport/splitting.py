"""Store state that several ranks have in common only once, and put it together again for a recovery.

Nothing is assumed about how a job is parallelised: ranks share their parameters, or their optimizer state,
only if the checksums at that very boundary are equal.
"""

import hashlib
import heapq
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor

from gridagent.node.checkpoint import keys
from gridagent.train.rank.inventory import StateEntry, StateError, entry_bytes, inventory_digest
from gridagent.train.state.fingerprint import checksum_of_all
from gridagent.train.state.packing import memory_of
from gridagent.train.transport import partial
from gridagent.train.transport.encrypted import Buffer
from gridagent.train.transport.partial import Head

CATEGORIES = ("parameters", "optimizer")
#: In a recovery each of them talks to all others. More would save little, since tensors are not cut.
SHARERS_MAX = 16
#: So many small parameters are in the slots of all ranks that share them.
_WITNESSES, _WITNESS_BYTES_MAX = 4, 64 << 10
_COMPARED_BYTES = 1 << 20
_TAG = 0x67726971


@dataclass(frozen=True, slots=True)
class Split:
    """One rank's part of the state that it has in common with others."""

    sharers: dict[str, list[int]] = field(default_factory=dict)  #: by category: the ranks, with this one
    elsewhere: list[str] = field(default_factory=list)  #: the entries that the others store
    doubled: list[str] = field(default_factory=list)  #: those of its own that another node stores too


def checksums(entries: Sequence[StateEntry]) -> list[int]:
    """Return a number for each of `CATEGORIES`, which is equal on ranks that have the same tensors."""
    found = []
    for category in CATEGORIES:
        trained = _trained(entries, category)
        contents = checksum_of_all(entry.data for entry in trained if isinstance(entry.data, Tensor))
        digest = hashlib.sha256(f"{inventory_digest(trained)} {contents}".encode()).digest()
        found.append(int.from_bytes(digest[:8], signed=True))
    return found


def split(entries: Sequence[StateEntry], rank: int, checksums_by_rank: Mapping[int, Sequence[int]]) -> Split:
    """Decide which entries this rank leaves to others. All ranks come to the same result."""
    found = Split()
    for at, category in enumerate(CATEGORIES if checksums_by_rank else ()):
        own = checksums_by_rank[rank][at]
        equal = [other for other, theirs in sorted(checksums_by_rank.items()) if theirs[at] == own]
        first = equal.index(rank) // SHARERS_MAX * SHARERS_MAX
        sharers, trained = equal[first : first + SHARERS_MAX], _trained(entries, category)
        if len(sharers) < 2 or not trained:
            continue
        found.sharers[category] = sharers
        loads = [(0, sharer) for sharer in sharers]
        for entry in sorted(trained, key=lambda entry: (-entry.nbytes, entry.name)):
            load_bytes, holder = loads[0]
            heapq.heapreplace(loads, (load_bytes + entry.nbytes, holder))
            if holder != rank:
                found.elsewhere.append(entry.name)
    return found


def split_for_slots(
    entries: Sequence[StateEntry],
    rank: int,
    checksums_by_rank: Mapping[int, Sequence[int]],
    nodes: Mapping[int, int],
) -> Split:
    """Like `split`, but give each entry a second holder on another node, if its sharers have several.

    Args:
        entries: See `split`.
        rank: See there.
        checksums_by_rank: See there.
        nodes: By rank, a number for its node. A 0 among them rules out second holders.
    """
    if len(set(nodes.values())) < 2 or not all(nodes.values()):
        return split(entries, rank, checksums_by_rank)
    found = Split()
    for at, category in enumerate(CATEGORIES):
        own = checksums_by_rank[rank][at]
        equal = [other for other, theirs in checksums_by_rank.items() if theirs[at] == own]
        sharers, trained = _sharers_across_nodes(equal, rank, nodes), _trained(entries, category)
        if len(sharers) < 2 or not trained:
            continue
        found.sharers[category] = sharers
        loads_bytes = dict.fromkeys(sharers, 0)
        for entry in sorted(trained, key=lambda entry: (-entry.nbytes, entry.name)):
            first, *others = sorted(sharers, key=loads_bytes.__getitem__)
            holders = [first, *(other for other in others if nodes[other] != nodes[first])][:2]
            for holder in holders:
                loads_bytes[holder] += entry.nbytes
            if rank not in holders:
                found.elsewhere.append(entry.name)
            elif len(holders) > 1:
                found.doubled.append(entry.name)
    return found


def _sharers_across_nodes(equal: list[int], rank: int, nodes: Mapping[int, int]) -> list[int]:
    """Deal each node's ranks out to the groups in turn, so that each group has as many nodes as it can."""
    by_node = sorted(equal, key=lambda other: (nodes[other], other))
    groups = -(-len(equal) // SHARERS_MAX)
    return sorted(by_node[by_node.index(rank) % groups :: groups])


def with_witnesses(shared: Split, entries: Sequence[StateEntry], frozen: Collection[str]) -> Split:
    """Return the split for the slots after a snapshot: some parameters stay on every rank.

    No checksum shows that the replicas are still equal at a slot. `put_together` compares these instead.
    None counts as doubled, so that a lost node's are compared too.
    """
    trained = [
        entry for entry in _trained(entries, "parameters") if entry.name not in frozen and entry.nbytes
    ]
    most_bytes = max(_WITNESS_BYTES_MAX, min((entry.nbytes for entry in trained), default=0))
    small = [entry.name for entry in trained if entry.nbytes <= most_bytes]
    witnesses = small[:: -(-len(small) // _WITNESSES) or 1]
    return Split(
        shared.sharers,
        [name for name in shared.elsewhere if name not in witnesses],
        [name for name in shared.doubled if name not in witnesses],
    )


def put_together(
    head: Head, own: dict[str, StateEntry], world: Any, secret: bytes, timeout_s: float
) -> dict[str, StateEntry]:
    """Exchange the parts of a split snapshot, and return the rank's whole state. All its sharers call this.

    Args:
        world: a process group of all ranks, which nothing else uses meanwhile.
        secret: known to them alone.

    Raises:
        StateError: the parts do not add up.
        RuntimeError: a rank is gone, or late.
    """
    if not secret:
        raise StateError("a split snapshot needs the same release of gridagent on all nodes")
    key = hashlib.sha256(b"split snapshot" + secret).digest()
    rank, whole = world.rank(), dict(own)
    differing: list[str] = []
    with ThreadPoolExecutor(1, "gridagent-split") as sender:
        for category, sharers in sorted(head.sharers.items()):
            entries, place = _trained(list(own.values()), category), sharers.index(rank)
            for distance in range(1, len(sharers)):
                to, source = sharers[(place + distance) % len(sharers)], sharers[place - distance]
                outgoing = _Messages(world, to, key, f"{category} from {rank} to {to}", timeout_s)
                incoming = _Messages(world, source, key, f"{category} from {source} to {rank}", timeout_s)
                sent = sender.submit(partial.send, outgoing, Head("part", head.step), entries)
                received = partial.receive_entries(incoming, partial.receive(incoming))
                sent.result()
                both = sorted(received.keys() & whole.keys())
                differing += [name for name in both if not _is_equal(received[name], whole[name])]
                whole = received | whole
                del received  # with two holders, it has tensors that are here already
    if differing:
        raise StateError(f"at step {head.step}, the replicas differed in {differing[0]}")
    if missing := set(head.kept) - whole.keys():
        raise StateError(f"no rank's snapshot of step {head.step} has {min(missing)}")
    return whole


def _is_equal(one: StateEntry, other: StateEntry) -> bool:
    """Compare as `bytes`, in pieces: views are compared value by value, and far more slowly."""
    ours, theirs = memoryview(entry_bytes(one)), memoryview(entry_bytes(other))
    pieces = (slice(at, at + _COMPARED_BYTES) for at in range(0, len(ours), _COMPARED_BYTES))
    return len(ours) == len(theirs) and all(bytes(ours[piece]) == bytes(theirs[piece]) for piece in pieces)


def _trained(entries: Sequence[StateEntry], category: str) -> list[StateEntry]:
    return [entry for entry in entries if entry.category == category and partial.is_trained(entry)]


class _Messages:
    """Encrypted frames in one direction between two ranks of a process group."""

    def __init__(self, world: Any, peer: int, key: bytes, name: str, timeout_s: float) -> None:
        self._world, self._peer, self._key, self._name = world, peer, key, name
        self._timeout = timedelta(seconds=timeout_s)
        self._count = 0

    def send_pieces(self, pieces: Sequence[Buffer]) -> int:
        plain = b"".join(pieces)
        encrypted = torch.frombuffer(keys.encrypt(self._key, plain, self._next_name()), dtype=torch.uint8)
        for tensor in (torch.tensor([len(encrypted)], device="cpu"), encrypted):
            self._world.send([tensor], self._peer, _TAG).wait(self._timeout)
        return len(plain)

    def receive(self) -> bytearray:
        size_bytes = torch.zeros(1, dtype=torch.int64, device="cpu")
        self._world.recv([size_bytes], self._peer, _TAG).wait(self._timeout)
        encrypted = torch.empty(int(size_bytes), dtype=torch.uint8, device="cpu")
        self._world.recv([encrypted], self._peer, _TAG).wait(self._timeout)
        return bytearray(keys.decrypt(self._key, memory_of(encrypted), self._next_name()))

    def receive_pieces(self, outs: Sequence[memoryview]) -> int:
        plain, at = memoryview(self.receive()), 0
        if len(plain) == sum(map(len, outs)):
            for out in outs:
                out[:] = plain[at : at + len(out)]
                at += len(out)
        return len(plain)

    def _next_name(self) -> str:
        self._count += 1
        return f"{self._name} frame {self._count}"
