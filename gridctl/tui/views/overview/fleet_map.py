"""Draw the fleet in as much detail as fits: a mark for each node, or one for several. Pure."""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby

from gridctl.model.display.live import LETTERS, NodeRow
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
_TITLE_CELLS, _TILE_CELLS = 10, 12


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


def _tile(state: str, cells: int) -> str:
    mark = MARKS[state][0]
    if cells < 3:
        return mark.ljust(cells)
    return ("▆" * (cells - 1) if state == "training" else mark.center(cells - 1)) + " "


def rack_columns(racks: Sequence[Group], width: int, height: int) -> tuple[int, int]:
    """Return the width of the racks' titles, and the number of columns."""
    title = min(_TITLE_CELLS, max(len(rack.title) for rack in racks))
    return title, max(1, min(-(-len(racks) // height), width // (title + 3)))


def rack_lines(
    racks: Sequence[Group],
    states: Mapping[str, str],
    width: int,
    height: int,
    cursor: int,
    notes: Sequence[str] = (),
) -> tuple[list[Line], int]:
    """Return the page of racks with the cursor, and the number of nodes whose worst a mark shows."""
    title, columns = rack_columns(racks, width, height)
    noted = max(map(len, notes), default=0)
    room, most = max(1, width // columns - title - 2 - noted), max(len(rack.nodes) for rack in racks)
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
            (notes[at].ljust(noted) if notes else "", ""),
        ]
    return lines, share
