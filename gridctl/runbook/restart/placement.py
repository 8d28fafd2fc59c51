"""Where each rank of a restarted job runs: where it did, on an idle task of the job, or on a spare. Pure."""

from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from gridagent.wire import Blocker, Protection
from gridctl.assess.spares import Candidate
from gridctl.errors import Refused
from gridctl.model.fleet import Node, Rank, Spare, join_names, state_of
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.model.recovery.launches import Launch, Runner
from gridctl.runbook.engine.claims import Claims
from gridctl.runbook.swap.selection import refuse_if_fatal
from gridctl.runbook.swap.spares import choose


class Fleet(msgspec.Struct, frozen=True, kw_only=True):
    """What a placement depends on."""

    nodes: Mapping[str, Node]
    policy: Policy
    tenant: str
    claims: Claims = Claims()
    known: Mapping[str, Candidate] = {}
    #: Faulty, slow or drained: ranks leave these if there is room, and none goes there.
    shunned: Collection[str] = ()
    failed: Collection[str] = ()  #: these have failed a node test, so no rank runs there in any case
    proving: Collection[str] = ()  #: the runners of the spares that proofs have borrowed


class Placement(msgspec.Struct, frozen=True):
    """Where the ranks start again. Each is in one of the two fields."""

    runners: dict[int, Runner]
    spares: dict[int, Spare]
    notes: list[str] = []

    @property
    def world_size(self) -> int:
        return len(self.runners) + len(self.spares)


def place(request: Request, launch: Launch, fleet: Fleet) -> Placement:
    """Raises `Refused` unless every rank below `launch.world_size` has a place."""
    shunned = _shunned(launch, fleet)
    if held := shunned & {r.node.name for r in launch.holders.values() if r.answers} - {request.node}:
        try:
            return place_on_sound_nodes(request, launch, fleet)
        except Refused as error:
            found = _place(request, launch, fleet, shunned, set())
            return replace(found, notes=[f"ranks stay on {join_names(held)}, for lack of room: {error.text}"])
    return _place(request, launch, fleet, shunned, set())


def place_on_sound_nodes(request: Request, launch: Launch, fleet: Fleet) -> Placement:
    """Like `place`, but no rank stays on a shunned node."""
    shunned = _shunned(launch, fleet)
    return _place(request, launch, fleet, shunned, shunned)


def _shunned(launch: Launch, fleet: Fleet) -> set[str]:
    not_ready = {runner.node.name for runner in launch.answering if state_of(runner.node) != "ready"}
    return {*not_ready, *fleet.shunned, *fleet.failed}


def _place(request: Request, launch: Launch, fleet: Fleet, closed: set[str], left: set[str]) -> Placement:
    def must_leave(runner: Runner) -> bool:
        gpus = {f"gpu:{gpu}" for gpu in runner.gpus}
        is_named = runner.node.name == request.node and (
            not request.devices or bool(gpus & {*request.devices})
        )
        return is_named or runner.of.is_stuck or runner.node.name in fleet.failed

    stay = {
        rank: runner
        for rank, runner in launch.holders.items()
        if rank < launch.world_size
        if runner.answers and not must_leave(runner) and runner.node.name not in left
    }
    vacant = [rank for rank in range(launch.world_size) if rank not in stay]
    holding = {runner.of.id for runner in stay.values()}
    idle = [
        runner
        for runner in launch.answering
        if runner.of.id not in holding and not must_leave(runner) and runner.node.name not in closed
        if request.to in ("", runner.node.name)
        # A restart ends the proof, and the runner of a pool's spare leaves soon after that spare.
        if not (runner.of.borrowed and runner.of.id in fleet.proving)
    ]
    # In the order of the GPUs, so that a whole node's ranks keep their LOCAL_RANK.
    idle.sort(key=lambda runner: (runner.of.borrowed, runner.node.name, runner.of.local_rank))
    rest = vacant[len(idle) :]
    spares = _spares(request, launch, fleet, closed, rest) if rest else []
    return Placement(stay | dict(zip(vacant, idle, strict=False)), dict(zip(rest, spares, strict=True)))


def _spares(
    request: Request, launch: Launch, fleet: Fleet, closed: set[str], ranks: list[int]
) -> list[Spare]:
    """Choose as a swap does, among the spares that belong to no job."""
    like = next((r for r in launch.answering if not r.of.borrowed), launch.answering[0])

    def pool_of(node: Node) -> Node:
        if node.status is None or not node.status.spares:
            return node
        is_open = node.name not in closed or state_of(node) != "ready"  # a cordon is refused with its reason
        pool = [s for s in node.status.spares if is_open and s.seat.slot_of != launch.job and not s.following]
        return replace(node, status=replace(node.status, spares=pool))

    def stand_in(rank: int) -> Rank:
        was = launch.holders.get(rank, like)
        return Rank(
            job=launch.job,
            rank=rank,
            node=was.node.name if rank in launch.holders else "",
            session=was.of.id,
            pid=0,
            epoch=0,
            step=0,
            state="lost",
            gpus=was.gpus,
            protection=Protection(tenant=fleet.tenant),
            seat=like.of.seat,
            owner=like.of.owner,
        )

    nodes = {name: pool_of(node) for name, node in fleet.nodes.items()}
    source = nodes[request.node] if request.node and nodes[request.node].status else like.node
    chosen = choose(
        list(map(stand_in, ranks)),
        source,
        nodes,
        fleet.policy,
        request.to,
        fleet.claims,
        allow_same_node=source.name != request.node or bool(request.devices),
        known=fleet.known,
    )
    if chosen.blockers:
        first = chosen.blockers[0]
        text = f"no room for rank {join_names(map(str, ranks))} of {launch.job}: {first.text}"
        refuse_if_fatal([Blocker(first.code, text, True), *chosen.blockers[1:]])
    order = list(dict.fromkeys(spare.node for spare in chosen.spares))
    return sorted(chosen.spares, key=lambda spare: (order.index(spare.node), spare.gpus))
