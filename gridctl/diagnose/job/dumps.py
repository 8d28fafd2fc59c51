"""Compare the flight recorder's dumps of a job's ranks, within each process group.

A rank that others wait for may itself wait in another group. So the suspects are the ranks that somebody
waits for, and that wait for nobody.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from gridagent.common.plural import plural
from gridctl.common.odd_ones import odd_ones
from gridctl.diagnose.job.frames import frame_text, last_own, short
from gridctl.diagnose.job.py_spy import RANK_IN_NAME
from gridctl.diagnose.job.stacks import join_numbers
from gridctl.diagnose.job.torch_log import lagging_ranks, missing_ranks
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.model.health.dumps import Call, Dump, Progress
from gridctl.rules.diagnosis import diagnosis_for_rule

_LAST_NUMBER = re.compile(r"(?<![0-9])([0-9]{1,7})(?:\.[A-Za-z]\w{0,11}){0,3}$")
_NUMBER = re.compile("[0-9]{1,7}")
_GROUPS_SHOWN = 2
#: By the name of a group, and then by rank.
_Groups = Mapping[str, Mapping[int, Progress]]


def compare_dumps(named: Sequence[tuple[str, Dump]]) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each job. `named`: the dumps, with the names of their files."""
    ranked = [(name, _rank_of(name, dump), dump) for name, dump in named]
    if any(rank is None for _, rank, _ in ranked):
        if len({name for name, _ in named}) > 1:
            nameless = [name for name, rank, _ in ranked if rank is None]
            yield diagnosis_for_rule("recorder.no-rank", nameless)
            return
        ranked = [(name, index, dump) for index, (name, dump) in enumerate(named)]  # from one pipe
    is_one_job = len({rank for _, rank, _ in ranked}) == len(ranked)
    jobs: dict[str, dict[int, Dump]] = defaultdict(dict)
    for name, rank, dump in ranked:
        jobs["" if is_one_job else name.rpartition("/")[0]][rank or 0] = dump
    for dumps in jobs.values():
        yield _Job(dumps).diagnosis()


def _rank_of(name: str, dump: Dump) -> int | None:
    """torch puts the rank only at the end of the file's name."""
    file = name.rpartition("/")[2]
    named = RANK_IN_NAME.search(file) or _LAST_NUMBER.search(file) or RANK_IN_NAME.search(name)
    return int(named[1]) if named and dump.rank is None else dump.rank


class _Job:
    def __init__(self, dumps: Mapping[int, Dump]) -> None:
        self._dumps = dumps
        configured = {name: group for dump in dumps.values() for name, group in dump.configured.items()}
        self._purposes = {name: group.purpose for name, group in configured.items()}
        #: In the order of their ranks within the group. torch lists none for the group of all.
        self._members = {
            name: list(map(int, _NUMBER.findall(group.ranks))) or sorted(dumps)
            for name, group in configured.items()
        }
        self._groups = _by_group(dumps)

    def diagnosis(self) -> Diagnosis:
        if odd := _odd_call(self._groups):
            return odd
        present = set(self._dumps)
        missing = set().union(*self._members.values()) - present or set(missing_ranks(present))
        if missing and len(missing) <= len(present):
            return next(absent(present, missing, {}, "dumps"))
        # That a rank has no entry of a group is weaker evidence than its counter.
        awaited, suspects = self._suspects(counts_absence=True)
        suspects = suspects or self._suspects(counts_absence=False)[1]
        suspects = (suspects | self._stalled()) or self._lagging()
        if suspects and 2 * len(suspects) <= len(present):
            events = [{"rank": rank} for rank in sorted(suspects)]
            return diagnosis_for_rule("recorder.rank-behind", self._evidence(suspects), events=events)
        if awaited or suspects:
            text = f"ranks {join_numbers(awaited | suspects)} are each behind in a group"
            return diagnosis_for_rule("recorder.contradictory", [text])
        if missing:
            return next(absent(present, missing, {}, "dumps"))
        text = f"{plural(len(present), 'dump')}, no rank is behind, missing or different"
        return diagnosis_for_rule("recorder.no-suspect", [text])

    def _suspects(self, *, counts_absence: bool) -> tuple[set[int], set[int]]:
        """Return the ranks that others wait for, and those of them that wait for nobody."""
        awaited, waiting = set[int](), set[int]()
        for name in self._groups:
            behind, ahead = self._behind_and_ahead(name, counts_absence=counts_absence)
            awaited.update(behind)
            waiting.update(ahead)
            for rank, peer in self._unanswered(name):
                waiting.add(rank)
                awaited.add(peer)
        return awaited, awaited - waiting

    def _behind_and_ahead(self, name: str, *, counts_absence: bool) -> tuple[list[int], list[int]]:
        """Return the ranks that have not begun a group's open collective, and those that have."""
        known = self._groups[name]
        if any(one.has_messages for one in known.values()):  # their counters differ by design
            return [], []
        completed = max(one.completed for one in known.values())
        # gloo counts a collective as over when it has timed out.
        reached = min(completed + 1, max(one.enqueued for one in known.values()))
        ahead = [rank for rank, one in known.items() if one.enqueued >= reached]
        behind = [rank for rank, one in known.items() if one.enqueued < reached]
        if counts_absence and reached > completed:
            behind += [rank for rank in self._members.get(name, ()) if rank not in known]
        behind = [rank for rank in behind if rank in self._dumps]
        return (behind, ahead) if behind else ([], [])

    def _unanswered(self, name: str) -> Iterator[tuple[int, int]]:
        """Yield each rank that waits to send or receive, with the peer that has not begun its part."""
        members = self._members.get(name, [])
        pairs = {
            (rank, members[peer])
            for rank, progress in self._groups[name].items()
            for peer in progress.open_peers
            if peer < len(members)
        }
        return ((rank, peer) for rank, peer in pairs if (peer, rank) not in pairs and peer in self._dumps)

    def _stalled(self) -> set[int]:
        """Return the ranks that have not seen the end of collectives which their peers have long finished.

        Such a rank may go on launching others after its GPU has failed. One collective is no evidence,
        since a ring can break when some of its ranks are through.
        """
        found: set[int] = set()
        for known in self._groups.values():
            if not any(one.has_messages for one in known.values()):
                finished = max(one.completed for one in known.values())
                found.update(
                    rank
                    for rank, one in known.items()
                    if 0 <= one.completed < min(finished, one.enqueued) - 1
                )
        return found

    def _lagging(self) -> set[int]:
        return {
            rank
            for known in self._groups.values()
            if not any(one.has_messages for one in known.values())
            for rank in lagging_ranks({rank: (one.enqueued, one.completed) for rank, one in known.items()})
        }

    def _evidence(self, suspects: Collection[int]) -> list[str]:
        lines = []
        found = {name: self._behind_and_ahead(name, counts_absence=True) for name in self._groups}
        direct = [name for name, (behind, _) in found.items() if behind and set(behind).issubset(suspects)]
        direct.sort(key=lambda name: (-len(found[name][0]), len(found[name][1])))
        for name in direct[:_GROUPS_SHOWN]:
            behind, ahead = found[name]
            known = self._groups[name]
            number = min(known[ahead[0]].enqueued, max(one.completed for one in known.values()) + 1)
            call = known[ahead[0]].calls.get(number)
            purpose = self._purposes.get(name, "")
            lines.append(
                f"group {name}{f' ({purpose})' if purpose not in ('', 'undefined') else ''}:"
                f" {_ranks(ahead)} began {call.name if call else 'collective'} {number},"
                f" and {_ranks(behind)} did not"
            )
            lines += _where(known[ahead[0]].frames, f"the last call of rank {ahead[0]} in that group")
        first = min(suspects)
        if stalled := self._stalled():
            lines.append(f"{_ranks(stalled)} never saw the end of collectives that others have finished")
        lines = lines or [f"{_ranks(suspects)}: behind the others, and waiting for nobody"]
        return [*_where(self._dumps[first].frames, f"the last call of rank {first}"), *lines]


def _ranks(ranks: Collection[int]) -> str:
    return f"{'rank' if len(ranks) == 1 else 'ranks'} {join_numbers(ranks)}"


def _where(frames: Sequence[tuple[str, int, str]], subject: str) -> list[str]:
    own = last_own([frame_text(*frame) for frame in frames])
    return [f"{subject} came from {short(own)}"] if own else []


def _by_group(dumps: Mapping[int, Dump]) -> _Groups:
    """Return each rank's progress by the names that ranks share. A dump numbers its counters by itself.

    Only an entry shows which group a number stands for. Ranks with like groups number them alike.
    """
    places: dict[object, dict[str, int]] = defaultdict(dict)
    layouts = {rank: dump.layout for rank, dump in dumps.items()}
    for rank, dump in dumps.items():
        order = {name: place for place, name in enumerate(dump.configured)}
        places[layouts[rank]] |= {number: order[name] for number, name in dump.names.items() if name in order}
    groups: dict[str, dict[int, Progress]] = defaultdict(dict)
    for rank, dump in dumps.items():
        configured = list(dump.configured)
        for number, progress in dump.progress.items():
            place = places[layouts[rank]].get(number)
            name = dump.names.get(number) or (configured[place] if place is not None else "")
            if name or number == "0":  # the group of all ranks is made first
                groups[name or number][rank] = progress
    return groups


def _odd_call(groups: _Groups) -> Diagnosis | None:
    """Diagnose the first collective that ranks have called differently."""
    for name, known in sorted(groups.items()):
        same_calls = {tuple(one.calls.items()): one.calls for one in known.values()}.values()
        seen: dict[int, set[Call]] = defaultdict(set)
        for calls in same_calls:
            for number, call in calls.items():
                seen[number].add(call)
        if differing := [number for number, calls in seen.items() if len(calls) > 1]:
            return _mismatch(name, min(differing), known)
    return None


def _mismatch(name: str, number: int, known: Mapping[int, Progress]) -> Diagnosis:
    calls = {rank: one.calls[number] for rank, one in known.items() if number in one.calls}
    difference = odd_ones(calls)
    usual = difference.usual if difference else calls[min(calls)]
    odd = sorted(rank for rank, call in calls.items() if call != usual)
    others = _ranks(calls.keys() - odd)
    text = f"group {name}, collective {number}: {_ranks(odd)} called {calls[odd[0]]}, and {others} {usual}"
    evidence = [text, *_where(known[odd[0]].frames, f"the last call of rank {odd[0]} in that group")]
    return diagnosis_for_rule("recorder.program-mismatch", evidence, events=[{"rank": rank} for rank in odd])


def absent(present: set[int], missing: set[int], hosts: dict[int, str], origin: str) -> Iterator[Diagnosis]:
    """Diagnose the ranks that have written no dump. `origin`: "dumps" or "listing"."""
    if not missing:
        if origin == "dumps":
            yield diagnosis_for_rule("recorder.no-suspect", [f"all {len(present)} ranks wrote their dump"])
        return
    rule = "recorder.rank-missing" if 2 * len(missing) <= len(present | missing) else "recorder.many-missing"
    where = {hosts[rank] for rank in missing if rank in hosts}
    events: list[dict[str, Any]] = [{"rank": rank, "host": hosts.get(rank)} for rank in sorted(missing)]
    what = f"{len(present)} ranks wrote their dump, {sorted(missing)[:16]} did not"
    yield diagnosis_for_rule(rule, [what, *(f"on {host}" for host in sorted(where)[:4])], events=events)
