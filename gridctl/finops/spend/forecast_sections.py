"""Lay out the forecast."""

import msgspec

from gridagent.common.plural import plural
from gridctl.finops.figure import FRACTION, PRIOR, Figure, amount
from gridctl.finops.inputs.common import BUDGET_USD_PER_MONTH, USD_PER_GPU_H
from gridctl.finops.inputs.spend import EGRESS_SHARE, JOB_NODES, REPAIR_WINDOW_DAYS
from gridctl.finops.scenario import assumptions, figure_table
from gridctl.finops.spend.forecast import Answer, Forecast
from gridctl.finops.spend.hourly import LABELS
from gridctl.history.report.charts import Swing, Tornado
from gridctl.history.report.document import Block, Section, Table, Text
from gridctl.model.display.units import AT_ASSUMED

_SWINGS_MAX = 8
#: If more of the futures cost more than the total, the reader is told.
_SKEWED = 0.6


def summary(result: Forecast) -> list[str]:
    """Return the recommendation and the total in plain sentences, then what they assume."""
    answer, usd = result.answer, result.answer.usd
    pool = plural(answer.spares, "spare")
    found = [
        _advice(answer),
        f"With {pool}, failures and the protection against them cost {amount(usd.value, 'USD')} in"
        f" {plural(len(result.months), 'month')}"
        + (f" ({usd.interval} in eight cases of ten)." if usd.interval else "."),
    ]
    if over := result.total.over_budget:
        found.append(
            f"A budget of {result.inputs[BUDGET_USD_PER_MONTH.name].text} is too small in"
            f" {amount(over.value, FRACTION, 2)} of the simulated cases."
        )
    if answer.dearer > _SKEWED:
        found.append(
            f"The inputs' ranges reach further up than down: {amount(answer.dearer, FRACTION, 2)} of the"
            " simulated cases cost more, so leave room in a budget."
        )
    price = result.inputs[USD_PER_GPU_H.name]
    at = f"{AT_ASSUMED}; set yours with {USD_PER_GPU_H.flag}" if price.source == PRIOR else f"at {price.text}"
    found.append(f"Lost time is valued {at}.")
    if result.inputs[JOB_NODES.name].source == PRIOR:
        found.append("All nodes are taken as one job; smaller jobs lose less to each fault.")
    if (billed := result.inputs[EGRESS_SHARE.name]).source == PRIOR:
        found.append(f"It is assumed that {billed.text} of checkpoint traffic is billed.")
    return found


def _advice(answer: Answer) -> str:
    best, usd = round(answer.recommended.value), {pool.spares: pool.usd for pool in answer.pools}
    advice = f"Hold {plural(best, 'spare')}, for {answer.recommended.basis}"
    if answer.held is None or answer.held == best:
        return advice + (", as you do." if answer.held == best else ".")
    saved = usd[answer.held] - usd[best]
    change = f"{amount(abs(saved), 'USD')} {'less' if saved >= 0 else 'more'}"
    return f"{advice}: {change} than with the {answer.held:,} that you have."


def lead(result: Forecast) -> list[Block]:
    """Return the answer, its figures, and what it assumes."""
    answer, lines = result.answer, summary(result)
    figures = {
        f"cost in {plural(len(result.months), 'month')}": answer.usd,
        "goodput": answer.goodput,
        "lost by jobs": answer.lost_gpu_h,
    }
    hours = (
        f"Goodput is what remains of {amount(answer.gpu_h, 'GPU-h')} after the jobs' losses and"
        f" {amount(answer.spare_gpu_h, 'GPU-h')} of idle spares."
    )
    return [
        Text(" ".join(lines[:2])),
        figure_table(figures, f"with {plural(answer.spares, 'spare')}"),
        Text(" ".join([hours, *lines[2:]])),
    ]


def details(result: Forecast) -> list[Section]:
    """Return the sections that explain the answer. Other choices show as differences from it."""
    return [_items(result.answer), _pools(result.answer), _repair(result), _sensitivity(result)]


def sections(result: Forecast) -> list[Section]:
    """Return the sections for the terminal and the console."""
    return [Section("Spend forecast", lead(result)), *details(result), assumptions(result.inputs)]


def _items(answer: Answer) -> Section:
    items = sorted(answer.items.items(), key=lambda item: -item[1].value)
    figures = {LABELS[item]: _whole(usd) for item, usd in items if usd.high >= 0.5} | {"total": answer.usd}
    note = Text("The values add up to the total; their ranges do not.")
    return Section("Where the money goes", [figure_table(figures, "item"), note])


def _whole(usd: Figure) -> Figure:
    value, low, high = (float(f"{round(end):.3g}") for end in (usd.value, usd.low, usd.high))
    return msgspec.structs.replace(usd, value=value, low=low, high=high)


def _difference(usd: float) -> str:
    return f"{amount(abs(round(usd)), 'USD')} {'more' if usd > 0 else 'less'}" if round(usd) else "the same"


def _pools(answer: Answer) -> Section:
    best = next(pool for pool in answer.pools if pool.spares == answer.recommended.value)
    rows = [
        [
            f"{pool.spares:,}" + (" (now)" if pool.spares == answer.held else ""),
            "recommended" if pool is best else _difference(pool.usd - best.usd),
            amount(pool.covered, FRACTION),
        ]
        for pool in answer.pools
    ]
    return Section(
        f"Why {plural(best.spares, 'spare')}",
        [
            Table(["spares", "cost", "time in which every failed node has one"], rows),
            Text("To size the pool for a share of the time, set --confidence."),
        ],
    )


def _repair(result: Forecast) -> Section:
    base = result.repair[0]
    rows = [
        [
            f"at a visit every {result.inputs[REPAIR_WINDOW_DAYS.name].text}" if one.deferred else "at once",
            amount(one.repair_h, "h"),
            "the base" if one is base else _difference(one.usd.value - base.usd.value),
        ]
        for one in sorted(result.repair, key=lambda one: (one.deferred, one.repair_h))
    ]
    note = "What a shorter repair time saves is the most to pay for it. Each row has its cheapest pool."
    return Section("Terms of repair", [Text(note), Table(["repair", "vendor's time", "cost"], rows)])


def _sensitivity(result: Forecast) -> Section:
    title = "Which input matters most"
    if not result.sensitivity:
        return Section(title, [Text("No input has a range that moves the cost. Write one as LOW..HIGH.")])
    first = result.sensitivity[0]
    swings = [Swing(one.input, one.at_low_usd, one.at_high_usd) for one in result.sensitivity[:_SWINGS_MAX]]
    return Section(
        title,
        [
            Text(f"{first.input} matters most. It is {result.inputs[first.input]}, {first.source}."),
            Tornado(
                "Expected cost at the ends of each input's range", "USD", result.expected_usd.value, swings
            ),
        ],
    )
