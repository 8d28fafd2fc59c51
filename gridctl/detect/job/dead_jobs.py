"""Detect jobs of which no rank is left, and tell a death from an end that somebody wanted.

The first exit decides. Once one rank is gone its peers fail and its launcher terminates the rest, so later
exits look the same whatever the cause.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from gridagent.wire import RankExit, RankStatus
from gridctl.model.fleet import ACTIVE_STATES, Node, active_ranks

JOB_DIED = "job_died"
#: Two nodes' times of an exit may be in the wrong order by this much.
ORDER_S = 0.5
#: Peers that fail within this time of a stop have failed because of it. Later ones were left waiting.
FOLLOWS_S = 120.0
#: A launcher terminates the other ranks within this time of a failure. A later stop is a person's.
LAUNCHER_S = 10.0


class Exit(msgspec.Struct, frozen=True):
    """A rank's exit, with times by the controller's clock."""

    node: str
    of: RankExit


class Ending(msgspec.Struct, frozen=True, kw_only=True):
    """The newest run of a job, of which no process is known to be left."""

    job: str
    world_size: int
    exits: list[Exit]  #: earliest first
    #: Ranks without an exit -> the unreachable node that last reported the rank, or "".
    unseen: dict[int, str]
    session: str  #: of the process that started last
    started_unix_s: float  #: when that one did
    step: int  #: the last one that a rank finished; -1: none

    @property
    def ended_unix_s(self) -> float:
        return self.exits[-1].of.t_unix_s


def endings(nodes: Iterable[Node], restarted_unix_s: Mapping[str, float] | None = None) -> list[Ending]:
    """Return the jobs that have ended, in any way. A job known only from unreachable nodes has not.

    Exits from before a job's last restart in place did not end it.
    """
    exits: dict[str, list[Exit]] = defaultdict(list)
    silent: dict[str, list[tuple[Node, RankStatus]]] = defaultdict(list)
    running = set()
    for node in nodes:
        for rank in node.status.ranks if node.status else []:
            if rank.state in ACTIVE_STATES and node.reachable:
                running.add(rank.job)
            elif rank.state in ACTIVE_STATES:
                silent[rank.job].append((node, rank))
        for ended in node.status.exits if node.status else []:
            if ended.t_unix_s - node.skew_s > (restarted_unix_s or {}).get(ended.job, float("-inf")):
                exits[ended.job].append(Exit(node.name, _by_our_clock(ended, node.skew_s)))
    found = (_ending(exits[job], silent[job]) for job in sorted(exits.keys() - running))
    return [ending for ending in found if ending]


def outcome(ending: Ending) -> str:
    """Return finished, stopped (on purpose), requeued (by gridagent, with no rank lost) or died."""
    left = [ended for ended in ending.exits if ended.of.how != "finished"]
    stops = [ended for ended in left if _stops_job(ended.of)]
    if not left:
        return "finished"
    if all(ended.of.how == "requeued" for ended in left) and not ending.unseen:
        return "requeued"
    failures = (ended for ended in left if ended.of.how != "stopped")
    firsts = {stop.node: stop for stop in reversed(stops)}  # no product of all ranks with all ranks
    explained = all(
        any(_explains(stop, failure) for stop in (*stops[:1], firsts.get(failure.node)) if stop)
        for failure in failures
    )
    return "stopped" if explained else "died"


def given_up(ending: Ending) -> bool:
    """Return whether somebody ended the job well after it had lost a rank."""
    first_unix_s = ending.exits[0].of.t_unix_s
    later = [ended.of.how for ended in ending.exits if ended.of.t_unix_s > first_unix_s + LAUNCHER_S]
    return later[:1] == ["stopped"]


def trains_again(job: str, since_unix_s: float, nodes: Iterable[Node]) -> bool:
    """Return whether a rank of the job has made a step since then. One that hangs on is no new run."""
    return any(
        rank.job == job
        and (rank.t_step_unix_s - node.skew_s > since_unix_s or rank.protection.sessionless)
        and not rank.protection.resuming
        for node in nodes
        for rank in active_ranks(node)
    )


def _by_our_clock(ended: RankExit, skew_s: float) -> RankExit:
    return replace(
        ended,
        started_unix_s=ended.started_unix_s - skew_s,
        t_unix_s=ended.t_unix_s - skew_s,
        t_step_unix_s=ended.t_step_unix_s and ended.t_step_unix_s - skew_s,
    )


def _ending(exits: Sequence[Exit], silent: Sequence[tuple[Node, RankStatus]]) -> Ending | None:
    newest = max((ended.of for ended in exits), key=lambda ended: (ended.started_unix_s, ended.session))
    held = {ended.of.rank: ended for ended in sorted(_of_last_run(exits, newest), key=_claim)}
    if not held:
        return None
    lead = max(held.values(), key=_claim).of
    ranks = set(range(lead.world_size or max(held) + 1)) - set(lead.absent)
    found = sorted((held[rank] for rank in ranks & held.keys()), key=lambda ended: ended.of.t_unix_s)
    elsewhere = [(node, rank) for node, rank in silent if rank.rank in ranks]
    if not found or any(_may_live(node, rank, found, held) for node, rank in elsewhere):
        return None
    nodes = {rank.rank: node.name for node, rank in elsewhere}
    return Ending(
        job=newest.job,
        world_size=len(ranks),
        exits=found,
        unseen={rank: nodes.get(rank, "") for rank in sorted(ranks - held.keys())},
        session=newest.session,
        started_unix_s=newest.started_unix_s,
        step=max((ended.of.step for ended in found if ended.of.t_step_unix_s), default=-1),
    )


def _of_last_run(exits: Sequence[Exit], newest: RankExit) -> Iterator[Exit]:
    """Leave out earlier runs under the job's name, and processes after whose death the job went on."""
    run = [ended for ended in exits if ended.of.t_unix_s >= newest.started_unix_s - ORDER_S]
    lead = max(run, key=_claim, default=None)
    for ended in run:
        if lead and not _outlived(ended.of, lead.of):
            yield ended


def _outlived(ended: RankExit, lead: RankExit) -> bool:
    """Return whether the job made steps after this exit. A quorum needs no new generation for that."""
    if ended.quorum and ended.how != "finished":
        return ended.step < lead.step and (
            lead.how == "finished" or ended.t_unix_s + ORDER_S < lead.t_step_unix_s
        )
    return ended.epoch < lead.epoch and ended.t_unix_s < lead.t_step_unix_s


def _claim(ended: Exit) -> tuple[float, float]:
    """Of two processes of a rank, the one that trained last held it."""
    return ended.of.t_step_unix_s, ended.of.t_unix_s


def _may_live(node: Node, rank: RankStatus, exits: Sequence[Exit], held: dict[int, Exit]) -> bool:
    """Return whether the last report of an unreachable rank suggests that the job outlived these exits."""
    if rank.t_step_unix_s - node.skew_s > exits[-1].of.t_unix_s + ORDER_S:
        return True
    waits = rank.state == "standing" and rank.rank not in held
    return waits and all(ended.of.how == "failed" for ended in exits)  # none has given up waiting


def _stops_job(ended: RankExit) -> bool:
    """gridctl stops a replica of a quorum job to replace it, never to end the job."""
    return ended.how == "stopped" and not (ended.quorum and ended.detail and not ended.signal)


def _explains(stop: Exit, failure: Exit) -> bool:
    after_s = failure.of.t_unix_s - stop.of.t_unix_s
    if failure.of.signal == "SIGKILL":  # no peer causes that, but a launcher that has run out of patience
        return 2 * ORDER_S <= after_s <= FOLLOWS_S
    return (0.0 if stop.node == failure.node else -ORDER_S) <= after_s <= FOLLOWS_S
