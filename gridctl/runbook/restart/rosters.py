"""Who vouches for whom among a job's runners. Pure.

Nodes form a ring. A runner asks its two neighbours and the nodes opposite, so that a rack which is cut off
as a whole notices it too, at a cost that does not grow with the job.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import replace

from gridagent.wire.runner import Origin, Peer, Roster
from gridctl.model.fleet import Node
from gridctl.model.recovery.launches import Launch, Runner

#: An answer that came so soon after a cut may have been sent before it.
_IN_FLIGHT_S = 1.0
#: The skew of a node's clock is known better than this.
_SKEW_S = 2.0
#: The lowest ranks usually work longest.
_AWAITED_MAX = 2


class Ring:
    """`holders` are the runners that hold ranks, lowest rank first."""

    def __init__(self, holders: Iterable[Peer]) -> None:
        self._by_node: dict[str, list[Peer]] = {}
        for peer in holders:
            self._by_node.setdefault(peer.node, []).append(peer)
        self._nodes = sorted(self._by_node)

    def peers_of(self, node: str, runner: str) -> list[Peer]:
        """Return those that this runner asks. In a job of one node it only learns how the job ends."""
        at, count = bisect_left(self._nodes, node), len(self._nodes)
        near = {self._nodes[(at + step) % count] for step in (1, -1, count // 2, -(count // 2)) if count}
        others = [self._by_node[name][0] for name in sorted(near - {node})]
        return others or [peer for peer in self._by_node.get(node, []) if peer.runner != runner][:1]


def as_peer(runner: Runner) -> Peer:
    """Return where a runner answers."""
    return Peer(runner.node.name, runner.of.id, runner.of.host, runner.of.port)


def updates(
    launch: Launch, absent: Collection[int] = (), electors: Collection[Node] = ()
) -> Iterator[tuple[Runner, Roster]]:
    """Yield the rosters that differ from what the runners have.

    While a rank's runner is unknown, the peers stay: that they miss it is all that is known of its node.
    `electors` are the nodes that could elect another controller.
    """
    holders = [runner for rank, runner in sorted(launch.holders.items()) if rank not in absent]
    is_whole = len(holders) + len(absent) == launch.world_size
    ring = Ring(as_peer(runner) for runner in holders if not runner.of.gone)
    awaited = _awaited(holders)
    origin = launch.origin
    for runner in launch.answering:
        status = runner.of
        if status.state != "idle" and status.attempt != launch.attempt:
            if is_whole and (roster := _for_replaced(runner, launch, ring)):
                yield runner, roster
            continue
        peers = ring.peers_of(runner.node.name, status.id) if is_whole or not status.peers else status.peers
        if status.state in ("finished", "idle"):
            peers = awaited or peers
        excused = status.missing if _stays_leader(runner, electors) else {}
        peers = [replace(peer, excused=peer.node in excused) for peer in peers]
        world_size = launch.world_size if status.sizes else 0
        wanted = Roster(launch.id, runner.node.name, launch.attempt, launch.restarts, peers, world_size)
        wanted = replace(wanted, origin=_news_of(origin, runner))
        has = Roster(status.launch, wanted.node, status.attempt, status.restarts, status.peers, world_size)
        if wanted != has or world_size not in (0, status.world_size):
            yield runner, wanted


def _awaited(holders: list[Runner]) -> list[Peer]:
    """Return runners whose ranks have yet to finish, once others have.

    A runner whose peers have all finished exits with 0. One that asks these stays, in case of a restart.
    """
    unfinished = [runner for runner in holders if runner.of.state != "finished"]
    if len(unfinished) == len(holders):
        return []
    return [as_peer(runner) for runner in unfinished[:_AWAITED_MAX]]


def _news_of(origin: Origin, runner: Runner) -> Origin | None:
    """Return the launch's origin for a runner that has joined later, or else None."""
    if (known := runner.of.origin) is None:
        return None
    is_later = runner.local(known.launched_unix_s) > origin.launched_unix_s + _SKEW_S
    if not is_later and known.resumes == origin.resumes:
        return None
    return on_clock_of(runner.node, origin)


def on_clock_of(node: Node, origin: Origin) -> Origin:
    """Return the origin as a runner on this node keeps it."""
    return replace(origin, launched_unix_s=origin.launched_unix_s + node.skew_s)


def _for_replaced(runner: Runner, launch: Launch, ring: Ring) -> Roster | None:
    """Return the roster from which a runner learns that the job has gone on without it, if it needs one.

    A node that had all ranks asks only its own runners, so it trains on after it was cut off and replaced.
    """
    status = runner.of
    holder = launch.holders.get(status.rank)
    is_replaced = status.state == "running" and holder is not None and holder.of.attempt > status.attempt
    if not is_replaced or any(peer.node != runner.node.name for peer in status.peers):
        return None
    peers = ring.peers_of(runner.node.name, status.id)
    roster = Roster(launch.id, runner.node.name, status.attempt, status.restarts, peers)
    return roster if peers != status.peers else None


def _stays_leader(runner: Runner, electors: Collection[Node]) -> bool:
    """A controller that is cut off together with a runner must let it suspend: another will replace it."""
    if not runner.of.missing:
        return True
    since_unix_s = runner.local(max(runner.of.missing.values()))
    heard = sum(node.reachable and node.seen_unix_s > since_unix_s + _IN_FLIGHT_S for node in electors)
    return 2 * heard >= len(electors)


def is_fenced(silent: Runner, stopped: Collection[str]) -> bool:
    """Return whether a runner that cannot be reached suspends its rank once these runners are stopped."""
    return any(peer.runner in stopped and not peer.excused for peer in silent.of.peers)
