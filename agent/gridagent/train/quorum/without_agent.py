"""Rejoining a job that has no agents: its ranks publish their keys in the record's folder, and trust it."""

import contextlib
import os
import time
from pathlib import Path

import msgspec
from msgspec.structs import replace

from gridagent.train.collectives import fake_dcp
from gridagent.train.collectives.fake_group import FakeGroup, install_rendezvous
from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.errors import SessionError
from gridagent.train.injected import FILE_GUARD, START_UP, FilePhase
from gridagent.train.quorum import membership
from gridagent.train.quorum.mesh import Mesh
from gridagent.train.transport.encrypted import KeyPair
from gridagent.wire.quorum import QUORUM, Peer, Ticket

REJOIN = f"{QUORUM}_REJOIN"
_FILES = "rank-*.json"
_SIBLING_S = 120.0


def publish(mesh: Mesh, folder: Path) -> None:
    """Write this rank's key and address, and accept those that others write. Raises `SessionError`."""
    mesh.look_up = lambda: [peer for ticket in _tickets(folder) for peer in ticket.peers]
    draft = folder / f".rank-{mesh.rank}-{os.getpid()}"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        draft.touch(0o600)
        draft.write_bytes(msgspec.json.encode(replace(mesh.ticket, peers=[mesh.own])))
        draft.replace(folder / f"rank-{mesh.rank}.json")
    except OSError as error:
        raise SessionError(f"cannot write in {folder}: {error.strerror}. Set {QUORUM}_RECORD") from error


def _tickets(folder: Path) -> list[Ticket]:
    """Return each rank's own entry. Those of other users do not count."""
    tickets = []
    for path in folder.glob(_FILES):
        with contextlib.suppress(OSError, msgspec.MsgspecError), path.open("rb") as file:
            if os.fstat(file.fileno()).st_uid == os.geteuid():
                tickets.append(msgspec.json.decode(file.read(), type=Ticket))
    return tickets


def _ticket(folder: Path, world_size: int) -> Ticket:
    tickets = _tickets(folder)
    peers = sorted((peer for ticket in tickets for peer in ticket.peers), key=lambda peer: peer.rank)
    if [peer.rank for peer in peers] != list(range(world_size)):
        raise SessionError(
            f"{folder} names {len(peers)} ranks, not {world_size}: to rejoin without agents,"
            f" {QUORUM}_RECORD must be the running job's folder, shared by all its nodes"
        )
    return replace(tickets[0], peers=peers)


def rejoin(registry: GroupRegistry) -> None:
    """Join the folder's newest run, and let the script start without its peers. Raises `SessionError`."""
    if os.environ.get("GRIDAGENT_SOCKET"):
        raise SessionError(f"{REJOIN} is for jobs without agents: park a spare with `gridagent park` instead")
    settings = membership.settings_of(os.environ)
    try:
        rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        range(world_size).index(rank)
    except (KeyError, ValueError):
        raise SessionError(f"{REJOIN} needs RANK and WORLD_SIZE: set them as for the dead process") from None
    files = Path(settings.record).glob(f"*/{_FILES}")
    folder = max((path.parent for path in files), default=Path(settings.record))
    ticket, incarnation = _next_incarnation(folder, rank, world_size)
    mesh = Mesh(rank, KeyPair(), settings.timeout_s)
    ticket.peers[rank] = Peer(rank=rank, key=mesh.own.key, incarnation=incarnation)
    mesh.start(ticket)
    publish(mesh, folder)
    membership.rejoin(mesh, settings, registry.recording)
    registry.fake_group_factory = FakeGroup
    fake_dcp.install(lambda: registry.fake_group_factory is not None)
    install_rendezvous(world_size, rank)
    START_UP.hand_over()
    FILE_GUARD.enter(FilePhase.START_UP)


def _next_incarnation(folder: Path, rank: int, world_size: int) -> tuple[Ticket, int]:
    """The first rank of a replica chooses it, and the others wait for that."""
    deadline_s = time.monotonic() + _SIBLING_S
    while True:
        ticket = _ticket(folder, world_size)
        first = ticket.peers[rank - rank % ticket.ranks_per_replica]
        if first.rank == rank or first.incarnation > ticket.peers[rank].incarnation:
            return ticket, first.incarnation + (first.rank == rank)
        if time.monotonic() > deadline_s:
            raise SessionError(f"rank {first.rank} has not rejoined: start all ranks of the replica together")
        time.sleep(0.05)
