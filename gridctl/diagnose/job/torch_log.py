"""Diagnose the watchdog lines of torch's ProcessGroupNCCL, together with NCCL's RAS output.

Every rank reports a timeout. The rank that is behind the others, or reports nothing, is the first suspect,
but needs a second signal before its node is drained. A line must begin with torch's log header or a group.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from gridctl.diagnose.input.fields import bare, log_lines
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import all_lines, contains_any, sought, understood
from gridctl.diagnose.job.decorations import undecorated
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import SHOWN_CHARS_MAX, diagnosis_for_rule

_RANK_LABEL = re.compile(r"(?:^|\s)\[(?:rank|default)([0-9]{1,7})\]:")
_GLUED_LABEL = re.compile(r"\[rank([0-9]{1,7})\]:")
_HEAD = re.compile(
    r"(?:\[?[A-Z][0-9]{0,4}[ 0-9:.-]{0,40} ?ProcessGroup\w{0,40}\.(?:cpp|hpp):[0-9]{1,6}\] |(?=\[PG ))"
    r"\[(?P<group>(?:[^\[\]]{0,200}?[ ,])?)[Rr]ank (?P<rank>[0-9]{1,7})\] *(?P<text>.*)"
)
#: The ID counts the groups of one process, so different groups share it. The GUID is unique.
_GROUP_NAME = re.compile(r"PG (?:ID \S{1,60} PG GUID |ID )?([^\s(]{1,60})")
_WORK = re.compile(r"WorkNCCL\((?P<fields>[^)]{0,400}(?:\(ms\)[^)]{0,100})?)\)")
_WORK_FIELD = re.compile(r"(SeqNum|OpType|NumelIn|NumelOut)=(\w{1,40})")
_ENQUEUED = re.compile(r"[Ll]ast enqueued (?:NCCL )?work:? (-?[0-9]{1,18})")
_COMPLETED = re.compile(r"[Ll]ast completed (?:NCCL )?work:? (-?[0-9]{1,18})")
_TIMED_OUT = (
    "Watchdog caught collective operation timeout",
    "failure detected by watchdog",
    "Exception (either an error or timeout) detected by watchdog",
    "Timeout at NCCL work",
    "Timeout at collective",
    "Received a dump signal due to a collective timeout",
)
_STUCK = re.compile(
    r"(?:ProcessGroupNCCL's )?(?:watchdog (?:got|is) stuck|[Hh]eartbeat monitor timed out)"
    r"|Terminating the process after attempting to dump debug info, due to ProcessGroupNCCL watchdog hang"
)
_MISMATCH = re.compile(r"(?:\w+Error: )?Detected mismatch between collectives on ranks\. Rank ([0-9]{1,7}) ")
#: Every line that reports a timeout or a stuck watchdog contains one of these.
WATCHDOG_WORDS = sought(
    *_TIMED_OUT, "watchdog got stuck", "watchdog is stuck", "eartbeat monitor timed out", "NCCL watchdog hang"
)
_WORDS = (*WATCHDOG_WORDS, *sought("Detected mismatch between collectives"))
_RAS_WORDS = sought("Communicators...", "Job summary")
#: Operations in which all ranks pass the same number of elements.
_EVEN = {"ALLREDUCE", "ALLREDUCE_COALESCED", "_ALLGATHER_BASE", "_REDUCE_SCATTER_BASE", "BARRIER"}
#: These are numbered apart from the collectives, and differ between ranks by design.
_PAIRWISE = {"SEND", "RECV", "RECVANYSOURCE", "COALESCED"}
#: Ranks that wait further apart than this wait in different groups, or the program lets them diverge.
_APART_MAX = 16
_RANKS_MAX = 262_144
#: Limit for all groups together.
_MEMBERS_MAX = 1_000_000
_RAS_ROW = re.compile(
    r"\s*[0-9]{1,6}(?:\s+[0-9-]{1,12}){3,8}\s+(?P<status>[A-Z]{3,12})\s+(?P<errors>[A-Z]{2,16})\s*"
)
_RAS_DEAD = re.compile(
    r"\s*Process [0-9]{1,10} on node (?P<node>[\w.:-]{1,100}) managing GPUs? [0-9,-]{1,40}\s*"
    r"(?:\(.{0,80}\))?\s*$"
)
#: The headings of RAS's report, and its explanations of the table.
_RAS_TEXT = re.compile(
    r"\s*(?:NCCL version |CUDA runtime version |Job summary|Nodes +Processes|\(total\)|Communicators\.\.\."
    r"|Group +Comms|Errors\s*$|Warnings\s*$|[0-9 -]+$|(?:DEAD|INCOMPLETE|MISMATCH|TIMEOUT)\s*$"
    r"|[0-9]+ (?:job process|ranks? ha)|Missing communicator data|Communicator ranks have|Rank [0-9]+ )"
)


class _Rank(msgspec.Struct):
    enqueued: int = -1
    completed: int = -1
    op: tuple[str, str, str] = ("", "", "")  #: sequence number, type, elements

    def counters(self) -> tuple[int, int, int]:
        """Return the counters that show which rank is behind, the most reliable first."""
        return self.enqueued, self.completed, int(self.op[0]) if self.op[0].isdecimal() else -1


class Watch(msgspec.Struct):
    """What the watchdogs of all ranks reported."""

    groups: dict[str, dict[int, _Rank]] = {}  #: group -> rank -> its counters
    hosts: dict[int, str] = {}  #: rank -> the host that its prefix names
    members: int = 0  #: of all groups
    timeout_lines: int = 0
    first: str = ""
    stuck: dict[int, str] = {}  #: rank -> line; the line is kept for the first rank only
    stuck_lines: int = 0
    mismatch: dict[int, str] = {}  #: rank -> line
    ras: dict[str, int] = {}  #: errors column of NCCL's RAS table -> communicators
    ras_dead: dict[str, str] = {}  #: node of a process that RAS does not reach -> line


def torch_log(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose torch's watchdog lines, together with NCCL's RAS table."""
    watch = read(inputs)
    return (_with_hosts(diagnosis, watch.hosts) for diagnosis in _diagnoses(watch))


def _with_hosts(diagnosis: Diagnosis, hosts: Mapping[int, str]) -> Diagnosis:
    """Add the hosts of the ranks that a diagnosis names."""
    named = [event for event in diagnosis.events if event.get("rank") in hosts]
    for event in named:
        event["host"] = hosts[event["rank"]]
    if names := sorted({event["host"] for event in named}):
        diagnosis.why.evidence.insert(
            1, f"on {', '.join(names[:8])}{', ...' if len(names) > 8 else ''}"[:240]
        )
    return diagnosis


def _diagnoses(watch: Watch) -> Iterator[Diagnosis]:
    if watch.mismatch:
        ranks = sorted(watch.mismatch)
        yield diagnosis_for_rule("torch.mismatch-detected", [watch.mismatch[ranks[0]]], events=_ranks(ranks))
    if watch.timeout_lines:
        yield _timeout(watch)
    if watch.stuck:
        others = "check earlier timeouts of other ranks first" if watch.timeout_lines else "no timeout logged"
        line = next(iter(watch.stuck.values()))
        what = f"the watchdog of {_format_ranks(sorted(watch.stuck))} is stuck; {others}"
        events = _ranks(sorted(watch.stuck))
        yield diagnosis_for_rule(
            "torch.watchdog-stuck", [what, line], events=events, raw_lines=watch.stuck_lines
        )
    yield from _ras(watch)


def read(inputs: Sequence[InputText]) -> Watch:
    """Collect all watchdog lines and RAS tables."""
    watch = Watch()
    for input_text in inputs:
        for line in log_lines(input_text, *_WORDS):
            _line(watch, line)
        if all(contains_any(input_text, word) for word in _RAS_WORDS):
            _ras_table(watch, all_lines(input_text))
    return watch


def _line(watch: Watch, line: Line) -> None:
    head = _HEAD.match(line) or _HEAD.match(undecorated(line))
    if head is None:
        if match := _MISMATCH.match(message := bare(line)):
            understood(line)
            if len(watch.mismatch) < _RANKS_MAX:
                watch.mismatch.setdefault(int(match[1]), message[:SHOWN_CHARS_MAX])
        return
    message, text, rank = head.string, head["text"], line.origin.rank
    if rank is None:
        label = _RANK_LABEL.search(line[: max(0, line[:200].find("ProcessGroup"))]) or (
            _GLUED_LABEL.search(line, 0, 2000)
        )
        rank = int(label[1] if label else head["rank"])
    if line.origin.host and len(watch.hosts) < _RANKS_MAX:
        watch.hosts[rank] = line.origin.host
    if text.startswith(_TIMED_OUT):
        understood(line)
        watch.timeout_lines += 1
        watch.first = watch.first or message
        name = _GROUP_NAME.match(head["group"])
        _counters(watch, name[1] if name else "", rank, text)
    elif _STUCK.match(text):
        understood(line)
        watch.stuck_lines += 1
        if len(watch.stuck) < _RANKS_MAX:
            watch.stuck.setdefault(rank, "" if watch.stuck else message)


def _counters(watch: Watch, group: str, rank: int, text: str) -> None:
    if len(watch.groups) > 4096 and group not in watch.groups:
        return
    ranks = watch.groups.setdefault(group, {})
    if rank not in ranks:
        if watch.members >= _MEMBERS_MAX:
            return
        watch.members += 1
        ranks[rank] = _Rank()
    known = ranks[rank]
    if match := _ENQUEUED.search(text):
        known.enqueued = max(known.enqueued, int(match[1]))
    if match := _COMPLETED.search(text):
        known.completed = max(known.completed, int(match[1]))
    if work := _WORK.search(text):
        fields = dict(_WORK_FIELD.findall(work["fields"]))
        op = (fields.get("SeqNum", ""), fields.get("OpType", ""), fields.get("NumelIn", ""))
        # Later operations time out too, because they wait behind the first.
        if op[1] not in _PAIRWISE and (not known.op[0] or (len(op[0]), op) < (len(known.op[0]), known.op)):
            known.op = op


def _timeout(watch: Watch) -> Diagnosis:
    count = watch.timeout_lines
    named = [group for group in watch.groups if group]
    for group, ranks in watch.groups.items():
        # Lines without a group name may come from different groups.
        odd = _odd_operation(ranks) if group or len(named) < 2 else []
        if odd:
            outliers = _format_ranks(odd)
            what = f"group {group or 'default'}: {outliers} used a different operation or size than others"
            return diagnosis_for_rule(
                "torch.mismatch-in-log", [what, watch.first], events=_ranks(odd), raw_lines=count
            )
    all_ranks = sorted({rank for ranks in watch.groups.values() for rank in ranks})
    if set(watch.ras) == {"OK"} and not watch.ras_dead:
        what = (
            f"{_format_ranks(all_ranks)} timed out while RAS reports all {watch.ras['OK']} communicators OK"
        )
        return diagnosis_for_rule(
            "torch.timeout-ras-well", [what, watch.first], events=_ranks(all_ranks), raw_lines=count
        )
    if behind := _behind(watch):
        what = (
            f"{_format_ranks([event['rank'] for event in behind])} enqueued less than the rest of the group"
        )
        more = [f"{len(all_ranks) - len(behind)} other ranks are victims", watch.first]
        return diagnosis_for_rule("torch.rank-behind", [what, *more], events=behind, raw_lines=count)
    # Jobs rarely have an odd number of ranks, so such a log is an excerpt.
    if (silent := missing_ranks(set(all_ranks))) and all_ranks[-1] % 2:
        what = f"{len(all_ranks)} ranks timed out, {_format_ranks(silent)} logged nothing"
        events = [{"rank": rank, "said_nothing": True} for rank in silent]
        return diagnosis_for_rule("torch.rank-silent", [what, watch.first], events=events, raw_lines=count)
    what = f"{_format_ranks(all_ranks)} timed out and none is behind"
    return diagnosis_for_rule("torch.timeout", [what, watch.first], events=_ranks(all_ranks), raw_lines=count)


def _behind(watch: Watch) -> list[dict[str, Any]]:
    """Return the ranks that are behind in the most groups, with their counters."""
    found: dict[int, list[dict[str, Any]]] = {}
    for group, ranks in watch.groups.items():
        waits = [number for known in ranks.values() if (number := known.counters()[2]) >= 0]
        if not group and waits and (len(watch.groups) > 2 or max(waits) - min(waits) > _APART_MAX):
            continue
        counters = {rank: known.counters() for rank, known in ranks.items()}
        if _contradict(counters):
            return []
        for rank in lagging_ranks(counters):
            at = {"last_enqueued": ranks[rank].enqueued, "last_completed": ranks[rank].completed}
            found.setdefault(rank, []).append({"rank": rank, **at})
    most = max((len(groups) for groups in found.values()), default=0)
    behind = [groups[0] for _, groups in sorted(found.items()) if len(groups) == most]
    # A suspect needs a victim.
    return behind if 2 * len(behind) <= len(set().union(*watch.groups.values())) else []


def lagging_ranks(counters: Mapping[int, Sequence[int]]) -> list[int]:
    """Return the ranks that are behind in the first counter on which ranks differ; -1 is unknown.

    Return [] if more than half of them are behind, or if the counters contradict each other.
    """
    if _contradict(counters):
        return []
    for values in zip(*counters.values(), strict=True):
        known = {rank: value for rank, value in zip(counters, values, strict=True) if value >= 0}
        ahead = max(known.values(), default=0)
        behind = [rank for rank, value in known.items() if value < ahead]
        if behind:
            is_suspect = 2 * len(behind) <= len(known) and not _all_have_entered(counters, behind)
            return sorted(behind) if is_suspect else []
    return []


def _all_have_entered(counters: Mapping[int, Sequence[int]], behind: Sequence[int]) -> bool:
    """Return whether nobody waits for the ranks that are behind: they have entered the stuck collective too.

    How many more a rank has queued behind that one depends on its CPU. Only a few ranks that stop right at
    it, while the others run on, stand out.
    """
    pairs = {rank: both[:2] for rank, both in counters.items() if len(both) > 1 and min(both[:2]) >= 0}
    if len({completed for _, completed in pairs.values()}) != 1 or not pairs.keys() >= set(behind):
        return False
    least_queued = min(enqueued - completed for enqueued, completed in pairs.values())
    return least_queued > 1 or (least_queued == 1 and 2 * len(behind) >= len(pairs) > 2)


def _contradict(counters: Mapping[int, Sequence[int]]) -> bool:
    """Return whether the ranks that enqueued least wait themselves, and have completed more than another."""
    pairs = [(both[0], both[1]) for both in counters.values() if len(both) > 1 and min(both[:2]) >= 0]
    if len({enqueued for enqueued, _ in pairs}) < 2:
        return False
    enqueued, completed = min(pairs)
    others = min(done for queued, done in pairs if queued > enqueued)
    return enqueued > completed > others


def missing_ranks(ranks: set[int]) -> list[int]:
    """Return the ranks missing between 0 and the highest; [] if so many that the log must be partial."""
    if len(ranks) < 4 or max(ranks) >= 4 * len(ranks):
        return []
    missing = sorted(set(range(max(ranks) + 1)) - ranks)
    return missing if 4 * len(missing) <= len(ranks) else []


def _odd_operation(ranks: dict[int, _Rank]) -> list[int]:
    """Return the minority of ranks that wait in a different operation at the same sequence number."""
    calls: dict[str, dict[tuple[str, str], list[int]]] = {}
    for rank, known in ranks.items():
        number, kind, elements = known.op
        if number and kind:
            even = elements if kind in _EVEN else ""
            calls.setdefault(number, {}).setdefault((kind, even), []).append(rank)
    for same in calls.values():
        if len(same) > 1:
            fewest: list[int] = min(same.values(), key=lambda members: (len(members), members))
            return sorted(fewest)
    return []


def _ras_table(watch: Watch, table: Iterable[str]) -> None:
    for line in table:
        if row := _RAS_ROW.fullmatch(line):
            watch.ras[row["errors"]] = watch.ras.get(row["errors"], 0) + 1
        elif (dead := _RAS_DEAD.match(line)) and len(watch.ras_dead) < 4096:
            watch.ras_dead.setdefault(dead["node"], line.strip())
        elif not _RAS_TEXT.match(line):
            continue
        understood(line)


def _ras(watch: Watch) -> Iterator[Diagnosis]:
    """Report what RAS detects itself: unreachable processes, and ranks whose operation counts differ."""
    if watch.ras_dead:
        events = [{"suspect": node} for node in watch.ras_dead]
        what = f"RAS cannot reach processes on {', '.join(sorted(watch.ras_dead)[:8])}"
        yield diagnosis_for_rule("nccl.ras-dead", [what, *list(watch.ras_dead.values())[:2]], events=events)
    bad = {errors: count for errors, count in watch.ras.items() if errors != "OK"}
    if bad and not watch.ras_dead and not watch.timeout_lines:
        what = ", ".join(f"{count} communicators {errors}" for errors, count in sorted(bad.items()))
        yield diagnosis_for_rule("nccl.ras-mismatch", [f"RAS: {what}"])
    if watch.ras and not bad and not watch.timeout_lines and not watch.ras_dead:
        yield diagnosis_for_rule("nccl.ras-well", [f"RAS: {watch.ras['OK']} communicators OK"], event_count=0)


def _ranks(ranks: Sequence[int]) -> list[dict[str, Any]]:
    return [{"rank": rank} for rank in sorted(ranks)[:1024]]


def _format_ranks(ranks: Sequence[int]) -> str:
    """Format ranks as "rank 3", "ranks 3, 4" or "ranks 3, 4, ... (17)"."""
    shown = ", ".join(str(rank) for rank in ranks[:8])
    more = f", ... ({len(ranks)})" if len(ranks) > 8 else ""
    return f"rank{'s' if len(ranks) != 1 else ''} {shown}{more}"
