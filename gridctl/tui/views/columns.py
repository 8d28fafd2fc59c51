"""The columns of the console's lists. Their names are those of `--where` on the command line."""

from collections.abc import Sequence
from typing import Any

from gridctl.model.display.live import IncidentRow, JobRow, NodeRow
from gridctl.model.display.units import step_time
from gridctl.model.fleet import NOT_FINITE, Spare, loss_text, user_of
from gridctl.model.runs import Run
from gridctl.tui.widgets.table import Column

#: Tone -> state names. The name is always shown too.
TONES = {
    "good": {"healthy", "ready", "training", "parked", "warm", "standby", "done", "finished", "closed"},
    "warn": {
        "suspect",
        "cordoned",
        "quarantined",
        "barred",
        "standing",
        "incomplete",
        "resuming",
        "running",
        "specialising",
        "aborted",
        "stopped",
        "requeued",
    },
    "bad": {
        "faulty",
        "unreachable",
        "lost",
        "died",
        "diverged",
        "stalled",
        "failed",
        "held",
        "open",
        "rolled-back",
        "interrupted",
    },
    "blind": {"blind", "unknown"},
}
_TONE_OF = {word: name for name, words in TONES.items() for word in words}


def tone(word: str) -> str:
    """Return the tone of a state name."""
    return _TONE_OF.get(word, "")


def share(value: Any) -> str:
    """Format a probability; "-" for None."""
    return "-" if value is None else f"{value:.1%}"


def several(value: Sequence[str]) -> str:
    """Format a list for a cell."""
    return " ".join(value) or "-"


def _hottest_c(row: NodeRow) -> int | None:
    try:
        return max(row.temp_c)  # type: ignore[type-var]  # fast path: runs for every node every second
    except (TypeError, ValueError):
        return max((temp_c for temp_c in row.temp_c if temp_c is not None), default=None)


NODES: tuple[Column[NodeRow], ...] = (
    Column("name", "NAME", lambda n: n.name, column_width=14, share=1, pinned=True),
    Column("verdict", "VERDICT", lambda n: n.verdict, column_width=8, tone=lambda n: tone(n.verdict)),
    Column("state", "STATE", lambda n: n.state, column_width=11, tone=lambda n: tone(n.state)),
    Column("gpu", "GPU", lambda n: n.devices, lambda text: text or "-", column_width=8),
    Column("risk", "RISK", lambda n: n.risk, column_width=4, right=True),
    Column("p_24h", "P(24H)", lambda n: n.p_24h, share, column_width=6, right=True, wide=True),
    Column("rack", "RACK", lambda n: n.rack, column_width=6),
    Column("why", "WHY", lambda n: n.why, lambda text: text or "-", column_width=16, share=3),
    Column("ranks", "RANKS", lambda n: n.ranks, several, column_width=12),
    Column("spare", "SPARE", lambda n: n.spare, lambda text: text or "-", column_width=7),
    Column("temp_c", "MAX °C", _hottest_c, column_width=6, right=True, figure=True),
    Column(
        "step_s",
        "STEP",
        lambda n: n.step_s or None,
        step_time,
        column_width=8,
        right=True,
        wide=True,
        figure=True,
    ),
    Column("driver", "DRIVER", lambda n: n.driver, lambda text: text or "-", column_width=11, wide=True),
    Column("incident", "INCIDENT", lambda n: n.incident, lambda text: text or "-", column_width=10),
)
JOBS: tuple[Column[JobRow], ...] = (
    Column("name", "NAME", lambda j: j.name, column_width=16, share=1, pinned=True),
    Column(
        "state",
        "STATE",
        lambda j: j.state,
        column_width=10,
        tone=lambda j: tone(j.state),
        renamed=(("stalled", "standing"),),
    ),
    Column("ranks", "RANKS", lambda j: j.ranks, column_width=5, right=True),
    Column("world_size", "WORLD", lambda j: j.world_size, column_width=5, right=True),
    Column("epoch", "GEN", lambda j: j.epoch, column_width=5, right=True),
    Column("step", "STEP", lambda j: j.step, column_width=9, right=True),
    Column("step_s", "STEP TIME", lambda j: j.step_s or None, step_time, column_width=9, right=True),
    Column(
        "loss",
        "LOSS",
        lambda j: float(j.no_loss) if j.no_loss in NOT_FINITE else j.loss,
        lambda loss: loss_text(loss, "", ".4f"),
        column_width=9,
        right=True,
    ),
    Column(
        "missing",
        "MISSING",
        lambda j: j.missing,
        several,
        column_width=10,
        tone=lambda j: "bad" if j.missing else "",
    ),
    Column("nodes", "NODES", lambda j: j.nodes, several, column_width=10, share=3),
)
INCIDENTS: tuple[Column[IncidentRow], ...] = (
    Column("id", "ID", lambda i: i.id, column_width=10, pinned=True),
    Column("state", "STATE", lambda i: i.state, column_width=6, tone=lambda i: tone(i.state)),
    Column("severity", "SEVERITY", lambda i: i.severity, lambda text: text or "-", column_width=8),
    Column("kind", "KIND", lambda i: i.kind, column_width=16, share=1),
    Column("node", "NODE", lambda i: i.node or i.nodes or "-", column_width=12, share=2),
    Column("job", "JOB", lambda i: i.job, lambda text: text or "-", column_width=10, share=1),
    Column(
        "decision",
        "DECISION",
        lambda i: i.fix.action if i.fix else i.decision,
        lambda text: text or "-",
        column_width=12,
    ),
    Column("run", "RUN", lambda i: i.run, lambda text: text or "-", column_width=10),
    Column("acked_by", "ACKED BY", lambda i: i.acked_by, lambda text: text or "-", column_width=12),
    Column("title", "TITLE", lambda i: i.title, column_width=10, share=4),
)
SPARES: tuple[Column[Spare], ...] = (
    Column("node", "NODE", lambda s: s.node, column_width=14, share=2, pinned=True),
    Column("state", "STATE", lambda s: s.state, column_width=12, tone=lambda s: tone(s.state)),
    Column("rack", "RACK", lambda s: s.rack, lambda text: text or "-", column_width=8),
    Column("gpus", "GPUS", lambda s: s.gpus, lambda v: " ".join(map(str, v)) or "-", column_width=10),
    Column("user", "USER", user_of, lambda text: text or "-", column_width=8),
    Column("session", "SESSION", lambda s: s.session, column_width=14, share=1),
    Column("why", "WHY", lambda s: s.why, lambda text: text or "-", column_width=10, share=2),
)
RUNS: tuple[Column[Run], ...] = (
    Column("id", "ID", lambda r: r.id, column_width=10, pinned=True),
    Column("state", "STATE", lambda r: r.state, column_width=11, tone=lambda r: tone(r.state)),
    Column("node", "NODE", lambda r: r.node, column_width=12, share=2),
    Column("job", "JOB", lambda r: r.job, lambda text: text or "-", column_width=10, share=1),
    Column("who", "WHO", lambda r: r.who, column_width=14, share=1),
    Column(
        "step",
        "STEP",
        lambda r: next((s.name for s in reversed(r.steps) if s.state != "planned"), ""),
        column_width=14,
    ),
    Column("text", "TEXT", lambda r: r.text, lambda text: text or "-", column_width=10, share=3),
)
