"""Draw the fleet in as much detail as fits: a line or a mark for each node, or one for several. Pure."""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby

from gridctl.model.live import LETTERS, NodeRow
from gridctl.tui.widgets.heatmap import Group
from gridctl.tui.widgets.lines import Line
from gridctl.tui.widgets.text import fitted

#: Each state's mark and style, worst first.
MARKS = {
    "faulty": ("X", "bad reverse"),
    "suspect": ("!", "warn reverse"),
    "unreachable": ("U", "blind reverse"),
    "quarantined": ("Q", "bad"),
    "cordoned": ("C", "warn"),
    "unmonitored": ("?", "blind"),
    "training": ("■", "good"),
    "spare": ("S", "accent"),
    "idle": (".", "dim"),
}
#: The fields that `node_state` reads.
FIELDS = ("verdict", "state", "devices", "unmonitored", "spare", "ranks")
_TITLE_CELLS, _TILE_CELLS = 10, 6


def node_state(row: NodeRow) -> str:
    """Return the worst of `MARKS` that applies."""
    for word in (row.verdict, row.state):
        if word in MARKS:
            return word
    if row.verdict != "healthy" or row.unmonitored or LETTERS["blind"] in row.devices:
        return "unmonitored"
    return "training" if row.ranks else "spare" if row.spare else "idle"


def legend(states: Mapping[str, str], width: int) -> list[Line]:
    """Return each mark in use, with its count and meaning."""
    counts, left = Counter(states.values()), 0
    lines: list[Line] = []
    for state in filter(counts.get, MARKS):
        text = f" {counts[state]:,} {state}  "
        if len(text) >= left:
            lines.append([])
            left = width
        lines[-1] += [MARKS[state], (text, "")]
        left -= len(text) + 1
    return lines


def node_line(row: NodeRow) -> Line:
    """Return a node's state, hottest GPU, and trouble or ranks."""
    state = node_state(row)
    temp_c = max((value for value in row.temp_c if value is not None), default="-")
    text = f" {fitted(row.name, 14)} {fitted(row.rack, 8)} {state:<12}{row.gpus:>2} GPU {temp_c:>3} °C  "
    return [MARKS[state], (text, ""), (row.why or " ".join(row.ranks), "dim")]


def _tile(state: str, cells: int) -> str:
    mark = MARKS[state][0]
    if cells < 3:
        return mark.ljust(cells)
    return ("▆" * (cells - 1) if state == "training" else mark.center(cells - 1)) + " "


def rack_lines(
    racks: Sequence[Group], states: Mapping[str, str], width: int, height: int, cursor: int
) -> tuple[list[Line], int]:
    """Return the page of racks with the cursor, and the number of nodes whose worst a mark shows."""
    title = min(_TITLE_CELLS, max(len(rack.title) for rack in racks))
    columns = max(1, min(-(-len(racks) // height), width // (title + 3)))
    room, most = max(1, width // columns - title - 2), max(len(rack.nodes) for rack in racks)
    share, gap = -(-most // room), " " * (min(_TILE_CELLS, room // most) - 1)
    page, order = columns * height, list(MARKS)
    first = max(0, cursor) // page * page
    lines: list[Line] = [[] for _ in racks[:height]]
    for at, rack in enumerate(racks[first : first + page], first):
        found = [states[name] for name in rack.nodes]
        worst = [min(found[i : i + share], key=order.index) for i in range(0, len(found), share)]
        lines[at % height] += [
            (fitted(rack.title, title), "reverse" if at == cursor else "dim"),
            (" ", ""),
            *(
                (_tile(state, 1 + len(gap)) * len(list(run)), MARKS[state][1])
                for state, run in groupby(worst)
            ),
            (" " * (room + 1 - len(worst) * (1 + len(gap))), ""),
        ]
    return lines, share
