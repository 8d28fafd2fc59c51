"""Diagnose torch's flight recorder: its analyser's output, the dumps themselves, and missing dumps.

Ranks that called the same collective differently point to a bug in the program. A rank that could not even
write its dump is the one that had stopped running.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain

from gridctl.diagnose.input.fields import field, hosts_in, objects_of, ranks_in
from gridctl.diagnose.input.text import LISTED, all_lines, contains_any, lines_with, sought, understood
from gridctl.diagnose.job.dumps import absent, compare_dumps
from gridctl.diagnose.job.torch_log import missing_ranks
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.model.health.dumps import Dump, dump_of
from gridctl.rules.diagnosis import diagnosis_for_rule

_CULPRIT = re.compile(
    r"\s*(?:\[[0-9]+\] )?[Cc]ulprit ranks?:? ?(?P<ranks>[\[{(]?[0-9][0-9, .-]{0,400})[\]})]?[;,]? *"
    r"(?:and )?(?:[Ee]rror [Tt]ype:? ?(?:MatchState\.)?(?P<error>[A-Z_]{4,60}))?"
)
_ERROR = re.compile(r"\s*[Ee]rror [Tt]ype:? ?(?:MatchState\.)?(?P<error>[A-Z_]{4,60})")
_MISSING = re.compile(r"\s*(?:and )?[Mm]issing ranks?(?: are)?:? ?(?P<ranks>[\[{(]?[0-9][0-9, .-]{0,400})")
_COLLECTIVE = re.compile(r"\s*[Cc]ollective (?:id|[Ss]equence [Nn]umber|seq id):? ?(?P<id>[0-9]{1,18})")
#: What the analyser prints about the collective.
_DETAIL = re.compile(
    r"\s*(?:(?:[Ee]xpected ranks|internal record id|group info|collective(?: state| stack trace)?"
    r"|world size|(?:in|out)put (?:sizes|numel)|P2P sequence number|error msg)\b"
    r"|Not all ranks joining|Collective \S+ at)"
)
_WORLD_SIZE = re.compile(r"\s*world size:? ?([0-9]{1,7})")
_PROGRAM_ERRORS = {"COLLECTIVE_TYPE_MISMATCH", "SIZE_OR_SYNTAX_MISMATCH", "COLLECTIVE_DTYPE_MISMATCH"}
_DUMP_NAME = re.compile(r"(?:.*[/\s])?[\w.-]{0,80}?rank[_.-]?(?P<rank>[0-9]{1,7})(?:\.\w{1,12}){0,3}")
_TRACE_NAME = re.compile(r"nccl|trace|flight|fr_|dump", re.IGNORECASE)
_LISTED = re.compile(r"\s*(?:(?P<size>[0-9]{1,18})\s+)?(?P<path>\S{1,500})\s*")
_LS_LINE = re.compile(
    r"[-l][rwxsStT-]{9}\S? +[0-9]+ +\S+ +\S+ +(?P<size>[0-9]+) .{5,30} (?P<path>\S{1,500})\s*"
)
_ANALYSIS_WORDS = sought("ulprit rank", "issing ranks")
_RANKS_MAX = 262_144
_LISTED_MAX = 20_000


def flight_recorder(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose analyser output, dumps within text, and listings of dumps."""
    for input_text in inputs:
        yield from _analysis(input_text)
    dumps: list[tuple[str, Dump]] = []
    for input_text, document in objects_of(inputs, "rank world_size worldsize"):
        if dump := dump_of(document):
            if len(dumps) < _RANKS_MAX:
                dumps.append((input_text.name, dump))
                understood(input_text)
        elif described := list(_described(document)):
            understood(input_text)
            yield from described
    if dumps:
        yield from compare_dumps(dumps)
    elif listed := _listing(inputs):
        present, empty, hosts = listed
        yield from absent(present - empty, set(missing_ranks(present)) | empty, hosts, "listing")


def _analysis(input_text: InputText) -> Iterator[Diagnosis]:
    """Parse the analyser's output: per collective, a culprit and an error type, or missing ranks."""
    if not contains_any(input_text, *_ANALYSIS_WORDS):
        return
    collective = ""
    found: dict[tuple[str, tuple[int, ...]], list[str]] = {}
    for line in all_lines(input_text):
        if match := _COLLECTIVE.match(line):
            collective = line.strip()
        elif (match := _CULPRIT.match(line)) or (match := _MISSING.match(line)):
            error = match.groupdict().get("error") or ("MISSING" if _MISSING.match(line) else "")
            key = (error, tuple(sorted(ranks_in(match["ranks"]))))
            if len(found) < 1024:
                found.setdefault(key, [collective, line.strip()])
        elif (match := _ERROR.match(line)) and found and not next(reversed(found))[0]:
            (_, ranks), lines = found.popitem()
            found[match["error"], ranks] = [*lines, line.strip()]
        elif not _DETAIL.match(line):
            continue
        understood(line)
    missing = {key: lines for key, lines in found.items() if key[0] == "MISSING"}
    absent = [set(ranks) for _, ranks in missing]
    if absent and _leave_no_victim(absent, input_text):
        yield diagnosis_for_rule("recorder.contradictory", filter(None, chain(*missing.values())))
        found = {key: lines for key, lines in found.items() if key not in missing}
    for (error, culprits), lines in found.items():
        yield _verdict(error, culprits, [line for line in lines if line])


def _leave_no_victim(absent: Sequence[set[int]], input_text: InputText) -> bool:
    """Return whether the ranks that are missing from some collective are more than half of the job."""
    sizes = [int(world[1]) for line in all_lines(input_text) if (world := _WORLD_SIZE.match(line))]
    if set.intersection(*absent) and len(absent) > 1:  # one rank is missing everywhere
        return False
    ranks = set().union(*absent)
    size = max(sizes, default=max(ranks, default=0) + 1 if len(absent) > 1 else 2 * len(ranks))
    return 2 * len(ranks) > size


def _verdict(error: str, culprits: Sequence[int], lines: list[str]) -> Diagnosis:
    error = error.rpartition(".")[2].upper()
    if error in _PROGRAM_ERRORS:
        rule = "recorder.program-mismatch"
    elif error in ("MISSING", "COLLECTIVE_STATE_MISMATCH"):
        rule = "recorder.rank-missing"
    else:
        rule = "recorder.unclear"
    return diagnosis_for_rule(rule, lines, events=[{"rank": rank, "error_type": error} for rank in culprits])


def _described(document: Mapping[str, object]) -> Iterator[Diagnosis]:
    """Diagnose a description of the dumps: the expected ranks, and the files that exist."""
    culprits = ranks_in(field(document, "culprit_rank", "culprit_ranks", "missing_ranks"))
    if culprits:
        error = str(field(document, "error_type", "error", "mismatch") or "MISSING")
        yield _verdict(error, sorted(culprits), [f"{error}: ranks {sorted(culprits)[:16]}"])
        return
    size = field(
        document, "world_size", "nranks", "num_ranks", "ranks_expected", "expected_ranks", "ranks_total"
    )
    files = field(
        document, "files", "dumps", "traces", "dump_files", "trace_files", "present", "ranks_present"
    )
    if files is None or size is None or not _TRACE_NAME.search(f"{list(document)} {str(files)[:400]}"):
        return
    names = list(files) if isinstance(files, list | dict) else []
    present = {rank for rank in (_rank_named(name) for name in names[:_RANKS_MAX]) if rank is not None}
    sizes = files if isinstance(files, dict) else {}
    empty = {rank for name, value in sizes.items() if value == 0 and (rank := _rank_named(name)) is not None}
    whole = isinstance(size, int) and not isinstance(size, bool)
    expected = set(range(min(int(str(size)), _RANKS_MAX))) if whole else ranks_in(size)
    if expected and present:
        hosts = _hosts(field(document, "rank_to_host", "hosts", "rank_hosts", "placement"))
        yield from absent(present - empty, expected - (present - empty), hosts, "dumps")


def _rank_named(name: object) -> int | None:
    if isinstance(name, dict):
        name = field(name, "rank", "name", "file", "path")
    if isinstance(name, int) and not isinstance(name, bool):
        return name
    match = _DUMP_NAME.fullmatch(str(name)[:1000])
    if match:
        return int(match["rank"])
    return int(str(name)) if str(name).isdecimal() and len(str(name)) < 8 else None


def _hosts(value: object) -> dict[int, str]:
    """Return rank -> host, from {"3": "a"}, {"a": [0, 1]} or {"a": "0-7"}."""
    found: dict[int, str] = {}
    for key, other in value.items() if isinstance(value, dict) else ():
        if str(key).isdecimal() and len(str(key)) < 8 and isinstance(other, str):
            found[int(str(key))] = other
        else:
            found |= dict.fromkeys(ranks_in(other), (hosts_in(str(key)) or [str(key)])[0])
    return found


def _listing(inputs: Sequence[InputText]) -> tuple[set[int], set[int], dict[int, str]] | None:
    """Return the ranks with a listed dump and those with an empty one; None if no input lists dumps."""
    present: set[int] = set()
    empty: set[int] = set()
    listed: list[str] = []
    for input_text in inputs:
        for line in lines_with(input_text, "rank", form=LISTED):
            match = _LS_LINE.fullmatch(line) or _LISTED.fullmatch(line)
            named = _DUMP_NAME.fullmatch(match["path"]) if match else None
            if match and named and _TRACE_NAME.search(match["path"]) and len(present) < _RANKS_MAX:
                present.add(int(named["rank"]))
                listed += [line] if len(listed) < _LISTED_MAX else []
                if match["size"] is not None and int(match["size"]) == 0:
                    empty.add(int(named["rank"]))
    if len(present) <= 3:
        return None
    if empty or missing_ranks(present):
        understood(*listed)
    return present, empty, {}
