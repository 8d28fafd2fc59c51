"""Read the input: log lines without the collectors' prefixes, and telemetry fields by meaning.

Telemetry comes in ad-hoc shapes: JSON lines, one array, one object around a list, CSV with a header.
`FIELDS` lists the known spellings of each field, which are compared ignoring case and punctuation
("linkDowned", "link_downed" and "Link-Downed" are the same). Nothing here raises.
"""

import math
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import islice

from gridagent.common.signals.lines import LINE_CHARS_MAX, unwrap
from gridagent.common.signals.values import number as as_number
from gridctl.diagnose.input.heads import TIME
from gridctl.diagnose.input.json_docs import documents, looks_like_json, sized_documents
from gridctl.diagnose.input.normalise import normalised
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.prefixes import origin_of, without_labels
from gridctl.diagnose.input.text import all_lines, contains_any, lines_of, lines_with, pieces_of
from gridctl.model.health.diagnosis import WHOLE_CHARS_MAX, InputText

#: Meaning -> spellings, the most exact first.
FIELDS: dict[str, str] = {
    "time": "t ts time timestamp t_unix_s unix_s unixtime epoch ts_s t_s time_s at date datetime elapsed_s",
    "host": "host hostname node nodename node_hostname machine server instance",
    "job": "job job_id slurm_job_id run run_id",
    "rank": "rank global_rank rank_id world_rank",
    "replica": "dp_rank data_parallel_rank replica replica_id replica_rank dp",
    "step": "step iteration iter global_step train_step steps_done completed_steps current_step",
    "line": "line message msg log text",
    "by": "by actor user owner who set_by issuer",
    "reason": "reason why comment note detail message msg text",
    "event": "event kind type what action",
}

_PUNCTUATION = re.compile(r"[^a-z0-9]+")
_CAMEL = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")
_CACHED_MAX = 4096
_DEPTH_MAX = 6
_KEYS_MAX = 20_000
_NAMES_MAX = 4096
_SORTED_MAX = 16_384
_RANKS = re.compile(r"[0-9]{1,7}(?: ?(?:-|\.\.) ?[0-9]{1,7})?")
#: Slurm's time, and torchrun's label with a role of the user's. `normalised` may keep them.
_BRACKETED = re.compile(rf"^(?:\[{TIME}\]|\[[a-z]{{4,8}} ?[0-9]{{1,6}}\]:)[ \t]*")


@lru_cache(_CACHED_MAX)  # the same few names come in every record
def key_of(text: str) -> str:
    """Return a field's name without case and punctuation; only the first 200 characters count."""
    return _PUNCTUATION.sub("", text[:200].lower())


@lru_cache(_CACHED_MAX)
def words_of(text: str) -> tuple[str, ...]:
    """Split the first 200 characters of a name into words: "rngDigest_saved" -> rng, digest, saved."""
    return tuple(word for word in _PUNCTUATION.split(_CAMEL.sub(" ", text[:200]).lower()) if word)


_SPELLINGS = {meaning: tuple(key_of(name) for name in names.split()) for meaning, names in FIELDS.items()}


def bare(line: str) -> str:
    """Strip a system log's head, which `normalised` keeps, and the labels around it from a program's line."""
    line = line[:LINE_CHARS_MAX].lstrip(" \t")
    for _ in range(3):
        begin = line
        line = _BRACKETED.sub("", without_labels(f"\n{line}")[1:].lstrip(" \t"))
        if line[:1].isdecimal() or line[:1].isupper():
            line = unwrap(line).message
        if line == begin:
            break
    return line


class TelemetryRow:
    """One telemetry record. Values in nested objects are found by their leaf names."""

    def __init__(self, record: Mapping[str, object], around: Mapping[str, object] | None = None) -> None:
        self.record = record
        self.input: InputText | str = ""  #: its line or document, to pass to `understood`
        self.values: dict[str, object] = {}
        for mapping in (record, around or {}):
            deep = False
            for name, value in mapping.items():
                if isinstance(value, dict):
                    deep = True
                else:
                    self.values.setdefault(key_of(name), value)
            if deep:
                for path, value in leaves(mapping):
                    self.values.setdefault(key_of(path[-1]), value)
        metric = self.values.get("metric")
        if isinstance(metric, str) and "value" in self.values:
            self.values.setdefault(key_of(metric), self.values["value"])

    def get(self, *names: str) -> object:
        """Return the first value found under one of the names: a key of `FIELDS`, or a literal spelling."""
        for name in names:
            for key in _SPELLINGS.get(name) or (key_of(name),):
                if self.values.get(key) is not None:
                    return self.values[key]
        return None

    def number(self, *names: str) -> float | None:
        """Return the value as a number; None if it is not one, or is a placeholder for "unknown"."""
        return as_number(self.get(*names))

    def text(self, *names: str) -> str:
        """Return the value as text of at most `LINE_CHARS_MAX` characters; "" if there is none."""
        value = self.get(*names)
        return "" if value is None or isinstance(value, dict | list) else str(value)[:LINE_CHARS_MAX]

    def time_s(self) -> float | None:
        """Return the time in seconds from any origin; converts ISO times, milliseconds, hours and days."""
        value = self.get("time")
        if isinstance(value, str) and (time := unwrap(value.strip() + " .").t_unix_s) is not None:
            return time
        t_s = as_number(value)
        if t_s is not None:
            for limit, divisor in ((1e17, 1e9), (1e14, 1e6), (1e11, 1e3)):
                if abs(t_s) >= limit:
                    return t_s / divisor
            return t_s
        for names, factor in (
            (("d", "day", "days"), 86400.0),
            (("h", "hour", "hours"), 3600.0),
            (("min", "minute", "t_min"), 60.0),
        ):
            if (amount := self.number(*names)) is not None:
                return amount * factor
        return None


def leaves(
    record: Mapping[str, object], path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], object]]:
    """Yield the paths and values of nested objects, breadth first. Lists count as values."""
    deeper = deque([(path, record)])
    count = 0
    while deeper:
        here, mapping = deeper.popleft()
        for name, value in mapping.items():
            count += 1
            if count > _KEYS_MAX:
                return
            inner = _unwrapped(value)
            if isinstance(inner, dict) and len(here) < _DEPTH_MAX:
                deeper.append(((*here, str(name)), inner))
            elif not isinstance(inner, dict):
                yield (*here, str(name)), inner


def _unwrapped(value: object) -> object:
    """Unwrap a number from the {set, infinite, number} object of Slurm's REST API."""
    if isinstance(value, dict) and "number" in value and set(value) <= {"set", "infinite", "number"}:
        return value["number"] if value.get("set", True) is True and not value.get("infinite") else None
    return value


def rows_of(input_text: InputText, roots: str = "") -> Iterator[TelemetryRow]:
    """Yield the records of an input: JSON lines, arrays, objects around a list of objects, or CSV.

    With `roots`, skip a JSON input that mentions none of them.
    """
    return (row for row, _ in _sized_rows(input_text, roots))


def rows_in_order(inputs: Iterable[InputText], roots: str = "") -> Iterator[TelemetryRow]:
    """Yield the records of all inputs, stably sorted by time.

    Records without a time come first, in their original order. Records beyond a limit on number or size are
    not sorted.
    """
    rows = (pair for input_text in inputs for pair in _sized_rows(input_text, roots))
    first: list[TelemetryRow] = []
    chars = 0
    for row, size in rows:
        first.append(row)
        chars += size
        if len(first) >= _SORTED_MAX or chars > WHOLE_CHARS_MAX:
            break
    times = [row.time_s() for row in first]
    yield from (
        row
        for _, row in sorted(
            zip(times, first, strict=True), key=lambda pair: -math.inf if pair[0] is None else pair[0]
        )
    )
    del first
    yield from (row for row, _ in rows)


def _sized_rows(input_text: InputText, roots: str) -> Iterator[tuple[TelemetryRow, int]]:
    """Yield each record with a size: the characters of its JSON value or line for the first, else 0."""
    if looks_like_json(input_text):
        for value, chars, read in sized_documents(input_text, roots):
            for row in _rows(value, {}, 0):
                row.input = read
                yield row, chars
                chars = 0
    else:
        yield from _csv(input_text)


def _rows(value: object, around: Mapping[str, object], depth: int) -> Iterator[TelemetryRow]:
    if isinstance(value, list):
        for item in value:
            if isinstance(item, dict | list) and depth < _DEPTH_MAX:
                yield from _rows(item, around, depth + 1)
    elif isinstance(value, dict):
        lists = [v for v in value.values() if isinstance(v, list) and v and isinstance(v[0], dict)]
        if len(lists) == 1 and depth < _DEPTH_MAX:
            rest = {name: v for name, v in value.items() if not isinstance(v, list)}
            yield from _rows(lists[0], {**around, **rest}, depth + 1)
        else:
            yield TelemetryRow(value, around)


def _csv(input_text: InputText) -> Iterator[tuple[TelemetryRow, int]]:
    first = next(pieces_of(input_text), "")[:LINE_CHARS_MAX].partition("\n")[0]
    heading = [cell.strip().strip('"') for cell in first.lstrip("#").split(",")]
    if len(heading) < 2 or not all(re.fullmatch(r"[A-Za-z_@][\w .()/%-]{0,60}", cell) for cell in heading):
        return
    for line in islice(all_lines(input_text), 1, None):
        cells = [cell.strip().strip('"') for cell in line.split(",")]
        if len(cells) == len(heading):
            row = TelemetryRow(dict(zip(heading, cells, strict=True)))
            row.input = input_text
            yield row, len(line)


def log_lines(input_text: InputText, *words: str, form: str = "") -> Iterator[Line]:
    """Yield the log lines of an input that contain one of `words`, including those inside JSON records.

    `form` as in `lines_with`.
    """
    if (records := looks_like_json(input_text)) and contains_any(input_text, *words):
        source = normalised(input_text).source
        for row in rows_of(input_text):
            for text in lines_of(row.text("line")):
                if any(word in text for word in words):
                    bare = without_labels(f"\n{text}")[1:]
                    origin = origin_of(text[: len(text) - len(bare)], row.text("host"))
                    yield Line.of(bare, 0, origin, source)
    for line in lines_with(input_text, *words, form=form):
        if not (records and line.startswith(("{", "[{"))):
            yield line


def objects_of(inputs: Iterable[InputText], roots: str = "") -> Iterator[tuple[InputText, dict[str, object]]]:
    """Yield each JSON object, also those in arrays, with its input. `roots` as in `rows_of`."""
    for input_text in inputs:
        for value in documents(input_text, roots):
            for item in value if isinstance(value, list) else (value,):
                if isinstance(item, dict):
                    yield input_text, item


def field(record: Mapping[str, object], *names: str) -> object:
    """Return the value of the first name that is present, ignoring case and punctuation; else None."""
    by_key = {key_of(str(name)): value for name, value in record.items()}
    for name in names:
        if (value := by_key.get(key_of(name))) is not None:
            return _unwrapped(value)
    return None


def ranks_in(value: object) -> set[int]:
    """Parse the ranks in "0-3,7", "{1, 2}", [1, 2] or 5; at most 4096, so no text can name millions."""
    found: set[int] = set()
    if isinstance(value, list):
        for item in value[:_NAMES_MAX]:
            found |= ranks_in(item)
    elif isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 10_000_000:
        found.add(value)
    elif isinstance(value, str):
        for match in _RANKS.finditer(value[:LINE_CHARS_MAX]):
            first, *last = (int(n) for n in re.findall(r"[0-9]+", match[0]))
            found.update(range(first, min(last[0] if last else first, first + _NAMES_MAX) + 1))
            if len(found) > _NAMES_MAX:
                break
    return set(sorted(found)[:_NAMES_MAX])


def hosts_in(text: str) -> list[str]:
    """Expand a Slurm host list such as "c[003,020-022],d1" to at most 4096 names."""
    names: list[str] = []
    for match in re.finditer(
        r"([\w.-]{1,200})(?:\[([0-9,-]{1,2000})\])?([\w.-]{0,60})", text[:LINE_CHARS_MAX]
    ):
        if match[2] is None:
            names.append(match[1] + match[3])
        for part in (match[2] or "").split(","):
            first, _, last = part.partition("-")
            if first.isdecimal() and (last or first).isdigit() and len(first) < 9 and len(last) < 9:
                end = min(int(last or first), int(first) + _NAMES_MAX)
                width = len(first)
                names += [f"{match[1]}{n:0{width}}{match[3]}" for n in range(int(first), end + 1)]
        if len(names) >= _NAMES_MAX:
            break
    return names[:_NAMES_MAX]
