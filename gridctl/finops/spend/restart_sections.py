"""Lay out restart against hot-swap."""

from gridagent.common.plural import plural
from gridctl.finops.figure import Figure, amount
from gridctl.finops.inputs.common import NODES
from gridctl.finops.inputs.spend import EGRESS_SHARE, JOB_DAYS
from gridctl.finops.scenario import assumptions, figure_table
from gridctl.finops.spend.hourly import LABELS
from gridctl.finops.spend.restart import BreakEven, Comparison
from gridctl.history.report.charts import Bar, Bars
from gridctl.history.report.document import Section, Table, Text


def summary(result: Comparison) -> list[str]:
    """Return the verdict in plain sentences."""
    net = result.net_saving_usd
    nodes = plural(round(result.inputs[NODES.name].value), "node")
    job = f"a job of {nodes} and {result.inputs[JOB_DAYS.name].text}"
    usd = amount(abs(net.value), "USD")
    outcome = f"saves {usd} against" if net.value > 0 else f"does not pay: it costs {usd} more than"
    found = [f"For {job}, hot-swap {outcome} well-tuned restarts, adoption included ({net.source})."]
    if net.interval:
        found.append(
            f"The saving may be {net.interval}; it is above zero in"
            f" {amount(result.pays.value, result.pays.unit, 2)} of the simulated cases."
        )
    return found


def sections(result: Comparison) -> list[Section]:
    """Return the sections for the terminal, the console and the report."""
    return [
        verdict(result),
        _plans(result),
        _scenarios(result),
        assumptions(result.inputs),
    ]


def verdict(result: Comparison) -> Section:
    """Return whether hot-swap pays, and how soon."""
    return Section("Restart or hot-swap", [Text(" ".join(summary(result))), _returns(result)])


def _returns(result: Comparison) -> Table:
    figures = {
        "net saving": result.net_saving_usd,
        "spend on hot-swap": result.spend_usd,
        "return on it": result.return_on_spend,
    }
    table = figure_table({name: one for name, one in figures.items() if one})
    return Table(
        table.heads,
        [
            *table.rows,
            ["break-even, days", *_cells(result.break_even_days)],
            ["break-even, faults/1,000 node-days", *_cells(result.break_even_fault_rate)],
        ],
    )


def _cells(point: BreakEven) -> list[str]:
    value, low, high = (
        "never" if one is None else amount(one, digits=2) for one in (point.value, point.low, point.high)
    )
    return [value, "" if low == high else f"{low} to {high}", point.source]


def _plans(result: Comparison) -> Section:
    plans = {
        "restart, as set": result.restart_as_set,
        "restart, best": result.restart,
        "hot-swap, as set": result.hot_swap_as_set,
        "hot-swap, best": result.hot_swap,
    }
    rows = [
        [name, f"{one.spares:,}", _every(one.checkpoint_interval_s), str(one.lost_gpu_h)]
        for name, one in plans.items()
    ]
    bars = [Bar(name, one.usd.value, one.usd.low, one.usd.high) for name, one in plans.items()]
    items = [
        [LABELS[item], _dollars(usd), _dollars(result.hot_swap.items[item])]
        for item, usd in result.restart.items.items()
    ]
    return Section(
        "Checkpoint interval and spares",
        [
            Table(["plan", "spares", "interval", "lost"], rows),
            Bars(f"Cost without adoption, {result.restart.usd.source}", "USD", bars),
            Table(["item", "restart, best", "hot-swap, best"], items),
        ],
    )


def _scenarios(result: Comparison) -> Section:
    rows = [
        [
            f"{case.restart_multiplier:g} x",
            amount(case.egress_usd_per_tb, "USD/TB"),
            f"{case.spares:,}",
            _every(case.checkpoint_interval_s),
            str(case.net_saving_usd),
        ]
        for case in result.scenarios
    ]
    note = (
        "The scenarios put a restart at 1 to 5 times its labour and compute, and checkpoint traffic"
        f" at $20 to $60 a TB. Here {result.inputs[EGRESS_SHARE.name].text} of that traffic is billed"
        f" ({EGRESS_SHARE.flag}). Spares and interval are the best with hot-swap."
    )
    heads = ["restart", "traffic", "spares", "interval", f"net saving ({result.net_saving_usd.source})"]
    return Section("Scenarios", [Text(note), Table(heads, rows)])


def _every(seconds: float) -> str:
    if seconds < 120:
        return amount(seconds, "s")
    return amount(seconds / 60, "min") if seconds < 7200 else amount(seconds / 3600, "h")


def _dollars(usd: Figure) -> str:
    value, low, high = (amount(round(one), "USD") for one in (usd.value, usd.low, usd.high))
    return value if low == high else f"{value} ({low} to {high})"
