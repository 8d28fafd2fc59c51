"""Parse sinfo's tables. Their format is the user's: any columns, in any order, with any separator."""

import re
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from itertools import chain, islice

from gridctl.diagnose.input.fields import hosts_in
from gridctl.diagnose.input.json_docs import looks_like_json
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import PROMPT, all_lines, contains_any, sought, understood
from gridctl.diagnose.slurm.node import NODES_MAX, Node, without_stamp
from gridctl.model.cluster.slurm_states import State, parse_state
from gridctl.model.health.diagnosis import InputText

_CHARS_MAX = 4_000_000
_HEAD_LINES = 50
_HEAD_WORDS = sought("NODELIST", "HOSTNAMES")
_NAME_COLUMNS = ("NODELIST", "HOSTNAMES", "HOSTNAME", "NODE", "NODE_ADDR", "NODES")
_HEADING = re.compile(r"[A-Z][A-Z_:()/]{0,40}")
#: Headings that contain what could be a separator.
_COMPOUND = re.compile(r"S:C:T|\(A/I(?:/O/T)?\)")
_SEPARATOR = re.compile(r"[A-Z_\"] *([^\w\s\"]{1,3}|\t)")
_STAMP = r"[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}"
_TIME = re.compile(rf"{_STAMP}|Unknown|None")
_DATE = re.compile(r"[A-Z][a-z]{2} [A-Z][a-z]{2} [ 0-9][0-9] [0-9:]{8} [0-9]{4}\s*")  # above `sinfo -l`
_NODE_LIST = re.compile(r"[A-Za-z](?:[\w.-]|,(?=[A-Za-z])|\[[0-9,-]{1,2000}+\]){0,4000}+")
_DEVICE = re.compile(r"(?:mlx[45]_|eth|ib|ibp|en[ops]|bond|nvme|GPU|port|link)[0-9]\w{0,12}")
_DIGIT = re.compile("[0-9]")
_TIME_LIMIT = re.compile(r"infinite|n/a|(?:[0-9]+-)?[0-9]+(?::[0-9]{2}){1,2}")
_REASON_ROW = re.compile(rf"(?P<reason>\S.{{0,500}}?) +(?P<user>\S{{1,64}}) +{_STAMP} +(?P<nodes>\S+)\s*")
#: States that are also everyday words, so they do not show that a table is sinfo's.
_COMMON = {
    "down",
    "error",
    "err",
    "unknown",
    "fail",
    "failing",
    "block",
    "blocked",
    "boot",
    "reboot",
    "cloud",
}


def sinfo(input_text: InputText) -> Iterator[Node]:
    """Yield the nodes of all tables with a header, or of an input that is one table without a header."""
    if looks_like_json(input_text):
        return
    lines = (line for line in _first_lines(input_text) if line.strip())
    first = list(islice(lines, _HEAD_LINES))
    if any(map(_heading, first)) or (contains_any(input_text, *_HEAD_WORDS) and len(first) == _HEAD_LINES):
        yield from _tables(chain(first, lines))
    elif _without_header(first):  # the first lines rule out most texts
        for line, nodes in _without_header([*first, *islice(lines, NODES_MAX)]):
            understood(line)
            yield from nodes


def _first_lines(input_text: InputText) -> Iterator[Line]:
    chars = 0
    for line in all_lines(input_text):
        chars += len(line) + 1
        if chars > _CHARS_MAX:
            return
        yield line


def _tables(lines: Iterator[Line]) -> Iterator[Node]:
    head: tuple[str, list[str]] | None = None
    above: Line | None = None
    for line in lines:
        if found := _heading(line):
            head = found
            understood(line, above if above and _DATE.fullmatch(above) else "")
        elif PROMPT.match(line):
            head = None
        elif head and (nodes := _row(*head, line)) is not None:
            understood(line)
            yield from nodes
        above = line


def _heading(line: str) -> tuple[str, list[str]] | None:
    """Return the separator ("" for spaces) and the columns, if the line is a header."""
    text = line[:1000].upper()
    if "STATE" not in text and "REASON" not in text:
        return None
    text = _COMPOUND.sub("_COUNTS", text).replace(" _COUNTS", " COUNTS")
    separator = match[1] if (match := _SEPARATOR.search(text)) else ""
    cells = [cell.strip('_ "') for cell in _cells(text, separator)]
    cells = ["STATE" if cell.startswith("STATE") else cell for cell in cells]
    if "JOBID" in cells or not all(_HEADING.fullmatch(cell) for cell in cells if cell):
        return None
    return (
        (separator, cells) if set(_NAME_COLUMNS) & set(cells) and {"STATE", "REASON"} & set(cells) else None
    )


def _cells(line: str, separator: str) -> list[str]:
    """Split a line, but not inside brackets or quotes."""
    if not separator:
        return line.split()
    if separator == "  ":
        return re.split(" {2,}", line.strip())
    if separator != "," or not ('"' in line or "[" in line):
        return line.split(separator)
    cells: list[str] = []
    is_open = False
    for part in line.split(separator):
        cells.append(cells.pop() + separator + part if is_open else part)
        is_open = cells[-1].count('"') % 2 == 1 or cells[-1].rfind("[") > cells[-1].rfind("]")
    return cells


def _by_column(separator: str, head: list[str], name: str, line: str) -> dict[str, str] | None:
    """Return a line's cells, or None if it has too few. Only one cell may contain the separator."""
    cells = _cells(line, separator)
    if separator and len(cells) == len(head) + 1 and not cells[-1].strip():  # a separator at the end
        cells.pop()
    if not separator and len(cells) == len(head) - 1:  # a partition without nodes, or an empty reason
        cells.insert(head.index(name if "n/a" in cells or "REASON" not in head else "REASON"), "")
    if (spare := len(cells) - len(head)) < 0:
        return None
    at = head.index("REASON") if "REASON" in head else head.index(name) if separator == "," else len(head) - 1
    if separator == ":" and "TIMELIMIT" in head:
        at = head.index("TIMELIMIT")
    cells[at : at + spare + 1] = [(separator or " ").join(cells[at : at + spare + 1])]
    return {column: cell.strip().strip('"') for column, cell in zip(head, cells, strict=True)}


def _row(separator: str, head: list[str], line: str) -> list[Node] | None:
    """Parse a line below a header; None if it is no row."""
    name = next(column for column in _NAME_COLUMNS if column in head)
    if (row := _by_column(separator, head, name, line)) is None:
        return None
    if row.get("STATE") == "n/a":
        return []
    state = parse_state(row.get("STATE", ""))
    counted = name == "NODES" and row[name].isdecimal()
    if not (counted or _NODE_LIST.fullmatch(row[name])) or (state is None and "STATE" in row):
        return None
    if "TIMESTAMP" in row and not _TIME.fullmatch(row["TIMESTAMP"]):
        return None
    reason, user = _reason(row.get("REASON", ""))
    return [
        Node(host, state, reason, row.get("USER", user), gres=row.get("GRES", ""), source="sinfo")
        for host in ([""] if counted else hosts_in(row[name]))
    ]


def _reason(cell: str) -> tuple[str, str]:
    return without_stamp("" if cell.strip() in ("none", "None", "(null)") else cell)


def _without_header(lines: list[Line]) -> list[tuple[Line, list[Node]]]:
    """Return the rows of `sinfo -h`, or [] unless nearly all lines are such rows."""
    lines = [line for line in lines if not line.startswith("#") and not PROMPT.match(line)]
    enough = max(0.8 * len(lines), 1)
    listed = [(line, row) for line in lines if (row := _REASON_ROW.fullmatch(line[:3000]))]
    if len(listed := [(line, row) for line, row in listed if _NODE_LIST.fullmatch(row["nodes"])]) >= enough:
        return [
            (
                line,
                [
                    Node(host, None, row["reason"], row["user"], source="sinfo")
                    for host in hosts_in(row["nodes"])
                ],
            )
            for line, row in listed
        ]
    for separator in ("|", ";", "\t", ",", "  ", "", ":"):
        if (
            sum(separator in line for line in lines) >= enough
            and (len(lines) <= _HEAD_LINES or _guessed(lines[:_HEAD_LINES], separator))
            and len(rows := _guessed(lines, separator)) >= enough
        ):
            return rows
    return []


def _guessed(lines: list[Line], separator: str) -> list[tuple[Line, list[Node]]]:
    """Parse rows without a header: find the columns by their content."""
    rows = [(line, [cell.strip() for cell in _cells(line, separator)]) for line in lines]
    stated = [(line, cells, at) for line, cells in rows if (at := _state_at(cells, separator)) is not None]
    if all(cells[at].lower() in _COMMON and len(cells) > 2 for _, cells, at in stated):
        return []
    if (column := _name_column(stated, separator)) is not None:
        named = (row for row in stated if column < len(row[1]) and _is_name(row[1][column]))
        return [(line, _nodes_of(cells, column, at, separator)) for line, cells, at in named]
    if all(cells[at].lower() in _COMMON for _, cells, at in stated):
        return []
    counted = ((line, cells[at]) for line, cells, at in stated if any(map(str.isdecimal, cells)))
    return [(line, [Node("", parse_state(state), source="sinfo")]) for line, state in counted]


def _name_column(stated: list[tuple[Line, list[str], int]], separator: str) -> int | None:
    """Return the column with the most different names; None if nodes are only counted."""
    names = {
        (column, cell)
        for _, cells, at in stated
        for column, cell in enumerate(cells[:12])
        if _is_name(cell)
        and (_DIGIT.search(cell) or (max(column, at) < 2 and (len(cells) == 2 or separator == "|")))
    }
    weights = Counter[int]()
    for column, cell in sorted(names, key=lambda name: name[0]):
        weights[column] += 3 if "[" in cell else 2 if re.search("-|0[0-9]$", cell) else 1
    return weights.most_common(1)[0][0] if weights else None


def _nodes_of(cells: list[str], name_at: int, state_at: int, separator: str) -> list[Node]:
    state = _state(cells[state_at])
    in_use = state is not None and state.base in ("IDLE", "MIXED", "ALLOCATED") and not state.flags
    reason, user = _reason("" if in_use else _free_text(cells, max(state_at, name_at), separator))
    return [Node(host, state, reason, user, source="sinfo") for host in hosts_in(cells[name_at])]


def _free_text(cells: list[str], last: int, separator: str) -> str:
    """Return the cell that may be the reason. `last` is the column of the name or the state."""
    rest = [cell for cell in cells[last + 1 :] if cell[:1].isalpha() and not cell.startswith("gpu:")]
    if not separator:
        return " ".join(cells[cells.index(rest[0], last + 1) :]) if rest else ""
    return next((cell for cell in cells if " " in cell), rest[0] if rest else "")


@lru_cache(maxsize=4096)  # every cell is tried, and most repeat
def _state(cell: str) -> State | None:
    return None if _DIGIT.search(cell) else parse_state(cell)


def _is_name(cell: str) -> bool:
    return bool(_NODE_LIST.fullmatch(cell)) and not _DEVICE.fullmatch(cell) and _state(cell) is None


def _state_at(cells: list[str], separator: str) -> int | None:
    """Return the column of the state. One before a time limit is that of the partition."""
    for at, cell in enumerate(cells[:12]):
        # In running text only sinfo's own spelling counts, which is in lower case.
        spelled = separator or len(cells) == 2 or (cell.islower() and at < 6)
        if (
            spelled
            and "," not in cell
            and cell != "Unknown"  # a timestamp
            and _state(cell)
            and not _TIME_LIMIT.fullmatch("".join(cells[at + 1 : at + 2]))
        ):
            return at
    return None
