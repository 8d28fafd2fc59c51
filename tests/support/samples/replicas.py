"""A quorum job as plain data."""

from gridagent.wire import Protection
from gridagent.wire.quorum import QuorumStatus
from gridctl.model.fleet import Node
from support.samples.runbook_world import node, rank, spare, status


def replicas(letters: str, *, shards: int = 1, spares: int = 1) -> dict[str, Node]:
    """Replica r is on n(r+1), and spares on n0. Replicas with the same letter, a to c, hear each other.

    x: dead; z: frozen; h: hung; ?: dead with its node; a capital: alive, but its agent does not answer.
    """
    count, needed = len(letters), len(letters) // 2 + 1
    nodes = {"n0": node(status("n0", spares=[spare(f"spare{n}") for n in range(spares)]))}
    for replica, letter in enumerate(letters):
        runs = letter.lower() in "abch"
        side = letter.lower().replace("h", "a")
        hung = [n for n, other in enumerate(letters) if other == "h" and side == "a"]
        out = [n for n, other in enumerate(letters.lower()) if runs and other != side]
        stalled = count - len(out) < needed
        said = {
            "world_size": count * shards,
            "state": "lost" if letter == "x" else "standing" if stalled else "training",
            "connected": letter != "x",
            "step": 50 + stalled,
            "protection": Protection(
                quorum=QuorumStatus(replica, count, needed, shards, out, [], stalled, hung=hung)
            ),
        }
        ranks = [rank(replica * shards + shard, **said) for shard in range(shards)]
        nodes[f"n{replica + 1}"] = node(status(f"n{replica + 1}", ranks=ranks), reachable=letter.islower())
    return nodes
