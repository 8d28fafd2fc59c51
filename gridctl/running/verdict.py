"""Say of each job that was seen whether it trains, is slow or is stuck, and where. Pure.

The first line of each diagnosis's evidence is its answer.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

from gridagent.common.plural import plural
from gridagent.wire.runner import Activity
from gridctl.diagnose.job import stacks
from gridctl.diagnose.job.frames import last_own, short
from gridctl.diagnose.job.py_spy import event_of
from gridctl.diagnose.job.stacks import Group, Taken
from gridctl.model.fleet import join_names
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.diagnosis import diagnosis_for_rule
from gridctl.running.seen import Look, SeenRank

#: Ranks that all stand at one line may be in a long step, until it has lasted so long.
STUCK_S = 60.0
#: The others wait for a slow rank for this much more of the time than it waits for them.
_SLOW_SHARE = 0.45
_STOPPED = ("T", "t")
_ON_ALL_NODES = "run this without --pid on all nodes, and pipe the outputs into `gridctl diagnose`"


class _Rank(NamedTuple):
    seen: SeenRank
    taken: Taken

    @property
    def waits(self) -> bool:
        return self.taken.activity.in_collective


def judge_looks(looks: Sequence[Look]) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each job, and then what else the machines have shown."""
    jobs: dict[str, list[_Rank]] = defaultdict(list)
    unread: dict[str, list[str]] = defaultdict(list)
    for look in {look.host: look for look in looks}.values():  # srun may look once for each GPU
        for seen in look.ranks:
            activity = Activity(in_collective=seen.waiting_share > 0.5)
            jobs[seen.job].append(_Rank(seen, Taken(seen.rank, look.host, activity, seen.stacks)))
        for why in look.unread:
            unread[why].append(look.host)
    yield from map(_judge, jobs.values())
    if idle := {look.host for look in looks if not look.ranks}:
        yield diagnosis_for_rule("running.nothing", [f"No training process was found on {join_names(idle)}"])
    for why, hosts in unread.items():
        yield diagnosis_for_rule(
            "running.unread", [f"Not everything could be read on {join_names(hosts)}", why]
        )
    yield from (finding for look in {look.host: look for look in looks}.values() for finding in look.findings)


def _judge(ranks: Sequence[_Rank]) -> Diagnosis:
    groups = stacks.groups_of(one.taken for one in ranks)
    for one in ranks:
        for stack in one.taken.stacks:
            if stack.state in _STOPPED and (stack.is_rank or not one.seen.is_working):
                subject = ("" if stack.is_rank else "a worker of ") + stacks.who([one.taken])
                where = f", at {short(last_own(stack.frames))}" if stack.frames else ""
                answer = f"Stuck: {subject} {stacks.STATES[stack.state]}{where}"
                return _diagnosis("running.odd-one", answer, groups, [one.taken])
    working = [one for one in ranks if one.seen.is_working]
    if len(working) == len(ranks):
        return _judge_pace(ranks, groups)
    # A rank that polls for the end of a collective does not get on either.
    if all(one.seen.waiting_share > 0.95 for one in working) and not (
        working and all(r.waits for r in ranks)
    ):
        return _judge_standstill(ranks, groups)
    if still := [
        one for one in ranks if not (one.seen.is_working or one.waits or not one.taken.stacks[0].frames)
    ]:
        answer = f"Slow: {_subject(still, 'stands', 'stand')} still{_at(still[0])}, while others work"
        return _diagnosis("running.alone", answer, groups, [one.taken for one in still])
    answer = f"Slow: {_subject(working, 'works', 'work')} alone{_at(working[0])}, and the others wait"
    return _diagnosis("running.alone", answer, groups, [one.taken for one in working])


def _judge_pace(ranks: Sequence[_Rank], groups: Sequence[Group]) -> Diagnosis:
    shares = sorted(one.seen.waiting_share for one in ranks)
    usual = median(shares[len(shares) // 2 :])
    has_stacks = all(one.taken.stacks[0].frames for one in ranks)
    slow = [one for one in ranks if usual - one.seen.waiting_share >= _SLOW_SHARE]
    if has_stacks and 0 < 2 * len(slow) <= len(ranks):
        answer = f"Slow: {_subject(slow, 'spends its', 'spend their')} time{_at(slow[0])}"
        waits = f"the others wait for {100 * usual:.0f} % of the time"
        return _diagnosis("running.slow", answer, groups, [one.taken for one in slow], waits)
    verbs = ("works", "work") if has_stacks else ("uses a CPU", "use a CPU")
    if not has_stacks and any(one.seen.uses_gpu for one in ranks):  # they do so in a hang too
        return _diagnosis(
            "running.unclear", f"Unclear: {_subject(ranks, *verbs)}, but have no stacks", [], []
        )
    answer = f"Training: {_subject(ranks, *verbs)}{_at(ranks[0]).replace(' at', ', mostly at', 1)}"
    return _diagnosis("running.training", answer, [], [], *_unseen(ranks))


def _judge_standstill(ranks: Sequence[_Rank], groups: Sequence[Group]) -> Diagnosis:
    still_s = min(one.seen.still_s for one in ranks if not one.seen.is_working)
    lasted = f"no rank has got on for {still_s:.0f} s or more"
    has_stacks = all(one.taken.stacks[0].frames for one in ranks)
    where = stacks.headline(groups) or f"{_subject(ranks, 'is', 'are')} idle"
    if has_stacks and (odd := stacks.odd_groups(groups)):
        suspects = [one for group in odd for one in group.of]
        return _diagnosis("running.odd-one", f"Stuck: {where}", groups, suspects, lasted, *_unseen(ranks))
    is_whole = len(ranks) == ranks[0].seen.world_size > 1
    all_wait = all(one.waits for one in ranks)
    is_deadlock = all_wait and is_whole and not any(one.seen.uses_gpu for one in ranks)
    if has_stacks and all_wait and stacks.count_places(groups) > 1:
        places = join_names({short(last_own(one.taken.stacks[0].frames)) for one in ranks})
        answer = f"Stuck: the ranks wait in different collectives, at {places}"
        return _diagnosis("running.stuck", answer, groups, [], lasted, *_unseen(ranks))
    if is_deadlock or still_s >= STUCK_S:
        return _diagnosis("running.stuck", f"Stuck: {where}", groups, [], lasted, *_unseen(ranks))
    return _diagnosis("running.still", f"Standing still: {where}", groups, [], lasted, *_unseen(ranks))


def _unseen(ranks: Sequence[_Rank]) -> list[str]:
    missing = ranks[0].seen.world_size - len(ranks)
    if missing <= 0:
        return []
    return [f"not seen: {plural(missing, 'more rank')}; {_ON_ALL_NODES}"]


def _subject(ranks: Sequence[_Rank], verb_of_one: str, verb_of_several: str) -> str:
    return f"{stacks.who([one.taken for one in ranks])} {verb_of_one if len(ranks) == 1 else verb_of_several}"


def _at(rank: _Rank) -> str:
    groups = stacks.groups_of([rank.taken])
    frames = stacks.cause_of(next(group for group in groups if group.are_ranks), groups).frames
    return f" at {short(last_own(frames))}" if frames else ""


def _diagnosis(
    rule: str, answer: str, groups: Sequence[Group], named: Sequence[Taken], *more: str
) -> Diagnosis:
    telling = [group for group in groups if group.frames and (group.are_ranks or not group.waits)]
    evidence = [answer, *more, *stacks.lines(telling)]
    return diagnosis_for_rule(rule, evidence, events=list(map(event_of, named)))
