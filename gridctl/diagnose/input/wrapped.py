"""Rejoin the lines that a terminal or a mail program wrapped.

A wrong join hides the second line from every reader. So lines are joined only at the width of the longest
line, only if that width is a usual one or was reached more than once, and never before a line that begins
like the others do or has the columns of the line above.
"""

import re
from collections.abc import Callable

_WIDTH_MIN, _WIDTH_MAX = 60, 320
_USUAL_WIDTHS = (72, 76, 78, 79, 80, 100, 120, 132)
_MAIL_WIDTH_MAX = 80
#: The time before a log line.
_STAMP = re.compile(
    r"(?:[\w.-]{1,100}: )?(?:<[0-9]{1,3}>|kern *:\w+ *: )?(?:\[ *[0-9]+\.[0-9]+\]|\[\w{3} \w{3} [ 0-9][0-9] "
    r"|\w{3} [ 0-9][0-9] [0-9]{2}:[0-9]{2}:|\[?[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9]{2}:)"
)
_START = re.compile(
    r"  |\t| ?[|+]|[{}]|<[/?A-Z]|[#$] |[-=]{3}|`|\[(?:rank|default|pod/|[A-Z][0-9]{3})"
    r"|\S+@\S+ ?\S*[$#] |NVRM: |Traceback "
    r"|[\w.]+(?:Error|Exception|Warning)\b|[\w.-]+:[0-9]+:[0-9]+ | ?[0-9]{1,5}: |(?:slurmstepd|srun): "
    r"|GPU [0-9]|Unable to |Failed to |NVML: |DCGM_|WARNING: |No devices "
    r"|(?:Killed|Aborted|Terminated|Bus error|Segmentation fault)(?: \(core dumped\))?$|Memory access fault "
    r"|(?:salloc|sbatch): |(?:NodeName|JobId)=|terminate called |/\S+\.py:[0-9]+: \w+Warning"
    r"|[A-Z][A-Za-z -]{2,30}:(?:$|  )"  # a key of kubectl describe
    r"|validate_node_specs: "  # slurmctld
)
#: The beginning of a line of NCCL or torch.
_JOB_RECORD = re.compile(r"[\w.-]+:[0-9]+:[0-9]+ \[|(?:\[rank[0-9]+\]: ?)?\[[EFW][0-9]{0,4} ")
_COLUMN = re.compile(r"(?<=\S) {2,}+(?=\S)")
_DIGITS = re.compile(r"[0-9]+")


def unwrapped(
    lines: list[str], stands_alone: Callable[[str], bool] | None = None
) -> list[tuple[int, str]] | None:
    """Return the rejoined lines, each with the index of its first part; None if nothing was wrapped."""
    width = max(map(len, lines), default=0)
    if not _WIDTH_MIN <= width <= _WIDTH_MAX:
        return None
    glue = _cut_at_width(lines, width) or _cut_at_spaces(lines, width)
    if stands_alone is not None:
        glue = {index: text for index, text in glue.items() if not stands_alone(lines[index])}
    if not glue:
        return None
    joined: list[tuple[int, str]] = []
    for index, line in enumerate(lines):
        if index in glue:
            joined[-1] = (joined[-1][0], joined[-1][1] + glue[index] + line)
        else:
            joined.append((index, line))
    return joined


def _shape(line: str) -> str:
    return _DIGITS.sub("0", line[:16])[:6]


def _continues(line: str) -> bool:
    return bool(line.strip()) and not _START.match(line) and not _STAMP.match(line)


def _same_columns(one: str, other: str) -> bool:
    """Return whether two lines are rows of one table, which often have the same length."""
    cells = [{gap.end() for gap in _COLUMN.finditer(line)} for line in (one, other)]
    ends = [{gap.start() for gap in _COLUMN.finditer(line)} for line in (one, other)]
    separated = any(one.count(mark) == other.count(mark) > 1 for mark in "|;\t")
    return separated or bool(cells[0] & cells[1]) or len(ends[0] & ends[1]) > 1


def _cut_at_width(lines: list[str], width: int) -> dict[int, str]:
    """Return the lines that continue one that a terminal cut, by index, with the text to put before each."""
    starts = {
        _shape(line) for before, line in zip(["", *lines], lines, strict=False) if len(before) < width - 1
    }
    glue: dict[int, str] = {}
    for index in range(1, len(lines)):
        before, line = lines[index - 1], lines[index]
        # Copying from a terminal drops a space in the last column.
        full = len(before) == width or (len(before) == width - 1 and width in _USUAL_WIDTHS)
        same_row = (
            line.count(",") == before.count(",") > 1 and index - 1 not in glue and not _STAMP.match(before)
        )
        if (
            full
            and before[-1] not in "|+"
            and _continues(line)
            and _shape(line) not in starts
            and not same_row
            and not _same_columns(before, line)
        ):
            glue[index] = "" if len(before) == width else " "
    exact = sum(not text for text in glue.values())
    if len(_cut_at_spaces(lines, width)) > len(glue):
        return {}
    return glue if exact >= (1 if width in _USUAL_WIDTHS else 2) else {}


def _cut_at_spaces(lines: list[str], width: int) -> dict[int, str]:
    """Like `_cut_at_width`, for a log with times that was wrapped between words."""
    glue: dict[int, str] = {}
    for index in range(1, len(lines)):
        before, line = lines[index - 1].rstrip(), lines[index]
        of_job = width <= _USUAL_WIDTHS[-1] and _JOB_RECORD.match(before)
        in_record = index - 1 in glue or _STAMP.match(before) or of_job
        if in_record and _continues(line) and len(before) + 1 + len(line.split()[0]) > width - 1:
            glue[index] = "" if lines[index - 1].endswith(" ") or line.startswith(" ") else " "
    return glue if len(glue) >= (1 if width <= _MAIL_WIDTH_MAX else 2) else {}
