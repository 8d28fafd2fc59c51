"""The fleet state built from `gridctl.model.live` updates, and the update between two such states."""

import msgspec
from msgspec.structs import replace

from gridctl.model.fleet import Spare
from gridctl.model.live import Figures, Health, IncidentRow, JobRow, Live, NodeRow, steady
from gridctl.model.runs import Run


class Picture(msgspec.Struct, frozen=True, kw_only=True):
    """A fleet at one moment."""

    t_unix_s: float = 0.0  #: by the controller's clock; 0: nothing received yet
    health: Health | None = None
    nodes: dict[str, NodeRow] = {}
    jobs: list[JobRow] = []
    spares: list[Spare] = []
    incidents: list[IncidentRow] = []
    runs: list[Run] = []

    def updated(self, line: Live) -> "Picture":
        """Return the state after applying an update."""
        before = Picture() if line.whole else self
        gone = set(line.gone)
        changed = {row.name: row for row in line.nodes}
        nodes = before.nodes
        changed |= {
            figures.name: replace(
                row,
                temp_c=figures.temp_c,
                power_w=figures.power_w,
                util_pct=figures.util_pct,
                step_s=figures.step_s,
            )
            for figures in line.figures
            if (row := nodes.get(figures.name)) is not None
        }
        if gone or changed:
            nodes = nodes | changed
            for name in gone - changed.keys():
                nodes.pop(name, None)
        return Picture(
            t_unix_s=line.t_unix_s,
            health=before.health if line.health is None else line.health,
            nodes=nodes,
            jobs=before.jobs if line.jobs is None else line.jobs,
            spares=before.spares if line.spares is None else line.spares,
            incidents=before.incidents if line.incidents is None else line.incidents,
            runs=before.runs if line.runs is None else line.runs,
        )


def update_between(before: Picture | None, now: Picture) -> Live:
    """Return the update from `before` to `now`; a complete one if `before` is None."""
    known = before or Picture()
    rows, figures = [], []
    for name, row in now.nodes.items():
        if (was := known.nodes.get(name)) is None or (was is not row and steady(was) != steady(row)):
            rows.append(row)
        elif was != row:
            figures.append(Figures(name, row.temp_c, row.power_w, row.util_pct, row.step_s))
    return Live(
        t_unix_s=now.t_unix_s,
        whole=before is None,
        health=None if now.health == known.health else now.health,
        nodes=rows,
        figures=figures,
        gone=[name for name in known.nodes if name not in now.nodes],
        jobs=None if now.jobs == known.jobs else now.jobs,
        spares=None if now.spares == known.spares else now.spares,
        incidents=None if now.incidents == known.incidents else now.incidents,
        runs=None if now.runs == known.runs else now.runs,
    )
