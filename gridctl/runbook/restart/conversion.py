"""Have a stalled job's survivors write its newest snapshots as a checkpoint, before it changes its size.

Only a checkpoint can be resharded, and snapshots are usually much younger. Pure.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

import msgspec

from gridagent.wire import Member, plain
from gridctl.model.fleet import Job, Node, Rank
from gridctl.model.plans import Step
from gridctl.runbook import budget
from gridctl.runbook.engine.calls import to_session
from gridctl.runbook.swap.fetching import fetch_steps
from gridctl.runbook.swap.sources import Copy, newest_snapshots

#: Each step's deadline is this many seconds, plus this many times what a round is expected to take.
_DEADLINE_S, _DEADLINE_FACTOR = 20.0, 4.0


class Conversion(msgspec.Struct, frozen=True, kw_only=True):
    """Who converts which snapshot. A process converts one in each round."""

    step: int
    rounds: list[list[tuple[Member, Copy]]]
    deadline_s: float

    def steps(self, job: Job, nodes: Mapping[str, Node]) -> list[Step]:
        """Return the plan's steps. They change no rank's state, so they need no inverse."""
        steps = fetch_steps(job, [pair for pairs in self.rounds for pair in pairs], nodes, self.deadline_s)
        for number, pairs in enumerate(self.rounds, 1):
            calls = [
                to_session(writer, "job.convert", job.name, plain(copy.snapshot), self.deadline_s)
                for writer, copy in pairs
            ]
            whose = "their own" if number == 1 else "lost ranks'"
            text = f"the surviving ranks write {whose} snapshots as a checkpoint"
            deadline_s = self.deadline_s + 15.0
            steps.append(
                Step(name=f"convert-{number}", text=text, calls=calls, deadline_s=deadline_s, hasty=True)
            )
        return steps


def choose(
    job: Job, copies: Sequence[Copy], nodes: Mapping[str, Node], checkpoint_step: int, now_unix_s: float
) -> Conversion | None:
    """Return a conversion if it is possible, and quicker than computing the steps since the checkpoint."""
    writers = [rank for rank in job.ranks if _can_convert(rank)]
    snapshots = newest_snapshots(copies, job)
    if not writers or job.has_bad_loss or len(snapshots) != job.world_size:
        return None
    step = snapshots[0].snapshot.step
    rounds = _rounds(writers, snapshots, nodes)
    write_s = max(saving.write_s for rank in writers if (saving := rank.protection.saving))
    round_s = write_s + budget.snapshot_costs_s(job)[1]
    if (step - checkpoint_step) * budget.step_s(job) <= len(rounds) * round_s:
        return None
    deadline_s = round(_DEADLINE_S + _DEADLINE_FACTOR * round_s)
    exit_unix_s = min(rank.protection.waits_until_unix_s - nodes[rank.node].skew_s for rank in writers)
    # One more deadline is for fetching, and one for a restart without the conversion.
    if now_unix_s + (len(rounds) + 2) * deadline_s > exit_unix_s:
        return None
    return Conversion(step=step, rounds=rounds, deadline_s=float(deadline_s))


def _can_convert(rank: Rank) -> bool:
    is_waiting = rank.state == "standing" and not rank.stopped_unix_s
    return is_waiting and rank.protection.saving is not None


def _rounds(
    writers: Sequence[Rank], snapshots: Mapping[int, Copy], nodes: Mapping[str, Node]
) -> list[list[tuple[Member, Copy]]]:
    """Each writer begins with its own snapshot. The others go round, best to the node that has them."""
    members = [Member("survivor", r.rank, r.node, nodes[r.node].url, r.session) for r in writers]
    rounds = [[(member, snapshots[member.rank]) for member in members]]
    left = [snapshots[rank] for rank in sorted(snapshots.keys() - {member.rank for member in members})]
    for first in range(0, len(left), len(members)):
        free = defaultdict(list)
        for member in members:
            free[member.node].append(member)
        rounds.append([])
        for copy in left[first : first + len(members)]:
            node = copy.node if copy.node in free else next(iter(free))
            rounds[-1].append((free[node].pop(), copy))
            if not free[node]:
                del free[node]
    return rounds
