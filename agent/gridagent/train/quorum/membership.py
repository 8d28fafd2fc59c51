"""How a process becomes a rank: with the others as the job starts, or later in the place of a dead one."""

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec
import torch
import torch.distributed as dist
from msgspec.structs import replace

from gridagent import wire
from gridagent.runner.placement.notices import CONTACT
from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.collectives.startup import StartupRecording
from gridagent.train.errors import SessionError
from gridagent.train.handover.rendezvous import connect_store, host_store
from gridagent.train.quorum.mesh import Mesh
from gridagent.train.transport.encrypted import KeyPair
from gridagent.wire.quorum import QUORUM, Admit, Peer, QuorumSettings, Ticket

_JOIN_S = 30.0
_CHARTER = "briefing"  # the service's name on the wire, which running jobs of older releases answer to


class JoinReply(msgspec.Struct):
    """What a new process gets from a live rank before it runs the script."""

    rules: QuorumSettings  #: without the folders
    script: str  #: its digest
    supervisors: list[str]  #: by rank
    recording: bytes  #: of the collectives of the start-up


@dataclass
class Membership:
    """A process's place in a job."""

    mesh: Mesh
    charter: JoinReply

    def __post_init__(self) -> None:
        self.mesh.services[_CHARTER] = lambda _step: msgspec.msgpack.encode(self.charter)


#: Set before the script runs, in a process that replaces another.
rejoined: Membership | None = None


def settings_of(env: Mapping[str, str]) -> QuorumSettings:
    """Return the settings, with the record's folder filled in. Raises `SessionError`."""
    try:
        settings = QuorumSettings.from_environment(env)
    except ValueError as error:
        raise SessionError(str(error)) from None
    if settings is None:
        raise SessionError(f"only a job with quorum steps can be rejoined: {QUORUM} is not set")
    folder = settings.record or Path("quorum-record", env.get("GRIDAGENT_JOB", "job"))
    return replace(settings, record=os.path.abspath(folder))


def _rules(settings: QuorumSettings) -> QuorumSettings:
    return replace(settings, record="", replay="yes" if settings.replay else "")


def found(
    settings: QuorumSettings, ranks_per_replica: int, recording: StartupRecording, script: str
) -> Membership:
    """Exchange keys and addresses: the job's last collective across replicas. Raises `SessionError`."""
    mesh = Mesh(dist.get_rank(), KeyPair(), settings.timeout_s)
    run = f"{time.strftime('%Y%m%dT%H%M%S', time.gmtime())}-{os.urandom(3).hex()}"
    own = msgspec.msgpack.encode((mesh.own, _rules(settings), run, os.environ.get(CONTACT, "")))
    recording.enabled = False
    cards = (
        msgspec.msgpack.decode(data, type=tuple[Peer, QuorumSettings, str, str]) for data in _gather(own)
    )
    peers, rules, runs, supervisors = zip(*cards, strict=True)
    if odd := [rank for rank, theirs in enumerate(rules) if theirs != rules[0]]:
        raise SessionError(f"ranks 0 and {odd[0]} differ in {QUORUM}*: give all ranks the same settings")
    mesh.start(Ticket(run=runs[0], ranks_per_replica=ranks_per_replica, peers=list(peers)))
    return Membership(mesh, JoinReply(rules[0], script, list(supervisors), recording.dump()))


def _gather(own: bytes) -> list[bytes]:
    sizes = torch.zeros(dist.get_world_size(), dtype=torch.int64, device="cpu")
    sizes[dist.get_rank()] = len(own)
    dist.all_reduce(sizes)
    rows = torch.zeros(len(sizes), int(sizes.max()), dtype=torch.uint8, device="cpu")
    rows[dist.get_rank(), : len(own)] = torch.frombuffer(bytearray(own), dtype=torch.uint8)
    dist.all_reduce(rows)
    return [bytes(row[:size]) for row, size in zip(rows.tolist(), sizes.tolist(), strict=True)]


def admit(mesh: Mesh, request: Admit) -> Ticket:
    """Let new processes be a dead replica. Raises `SessionError`."""
    ranks, width = sorted(request.keys), len(mesh.siblings)
    replica = ranks[0] // width if ranks else -1
    if not 0 <= replica < len(mesh.counterparts) or ranks != [replica * width + at for at in range(width)]:
        raise SessionError(f"ranks {ranks} are not one replica: each has {width} of {len(mesh.ticket.peers)}")
    if all(mesh.ticket.peers[rank].key == key for rank, key in request.keys.items()):
        return mesh.ticket
    if replica == mesh.replica or not mesh.wait_for(
        lambda: not mesh.is_connected(mesh.counterparts[replica]), 2.0
    ):
        raise SessionError(f"replica {replica} is still connected: end its processes before replacing it")
    # The time keeps apart the admissions of two ranks that do not hear each other.
    incarnation = max(mesh.ticket.peers[ranks[0]].incarnation + 1, time.time_ns() // 1_000_000)
    mesh.merge(Peer(rank=rank, key=key, incarnation=incarnation) for rank, key in request.keys.items())
    return mesh.ticket


def rejoin(mesh: Mesh, settings: QuorumSettings, recording: StartupRecording) -> None:
    """Get the charter over a started mesh, before the script runs. Raises `SessionError`."""
    global rejoined
    deadline_s = time.monotonic() + _JOIN_S
    try:
        while not (data := _ask_for_charter(mesh)):
            if time.monotonic() > deadline_s:
                raise SessionError(f"no replica of run {mesh.ticket.run} answers: has the job ended?")
            time.sleep(0.05)
        charter = msgspec.msgpack.decode(data, type=JoinReply)
        if charter.rules != _rules(settings):
            raise SessionError(f"this process differs from the job in {QUORUM}*: give it the same settings")
    except SessionError:
        mesh.hang_up()
        raise
    recording.load(charter.recording)
    rejoined = Membership(mesh, charter)


def _ask_for_charter(mesh: Mesh) -> bytearray | None:
    answers = (mesh.call(rank, _CHARTER) for rank in mesh.counterparts if mesh.is_connected(rank))
    return next(filter(None, answers), None)


def connect_siblings(mesh: Mesh, registry: GroupRegistry) -> list[dist.Store]:
    """Replace a new process's fake groups inside its replica by real ones. Keep the returned stores."""
    first, *others = mesh.siblings
    registry.fake_group_factory, registry.recording.enabled = None, False
    store: dist.Store = dist.HashStore()
    if mesh.rank != first:
        store = connect_store(mesh.take(first, wire.ChairOffer))
    elif others:
        store, offer = host_store()
        for rank in others:
            mesh.post(rank, offer)
    for group in registry.groups():
        if set(group.ranks).issubset(mesh.siblings):
            group.inner = group.build(dist.PrefixStore(f"group/{group.group_name}", store), group.timeout)
    return [store]
