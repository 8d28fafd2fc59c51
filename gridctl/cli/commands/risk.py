"""`gridctl risk`: show fault probabilities, the basis of each, and the recommended action."""

from typing import Annotated, Any

import typer

from gridctl.cli import complete
from gridctl.cli.commands.incidents import alternatives, choice_facts
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import Output, Page, Watch, fetch_and_present, listing, to_full_builtins, where_option
from gridctl.model.display.units import duration

PROBABILITY = "{:.2g}".format

NODES = (
    Column("node", lambda r: r.node),
    Column("index", lambda r: r.indices[0].index),
    Column("verdict", lambda r: r.verdict),
    Column("p_1h", lambda r: r.forecast.p_1h, PROBABILITY),
    Column("p_6h", lambda r: r.forecast.p_6h, PROBABILITY),
    Column("p_24h", lambda r: r.forecast.p_24h, PROBABILITY),
    Column(
        "remaining_h",
        lambda r: r.forecast.remaining_h,
        lambda hours: duration(hours * 3600),
        label="expected uptime",
    ),
    Column("action", lambda r: r.choice.action),
    Column("basis", lambda r: r.forecast.basis + _index_basis(r.indices[0]), wraps=True),
)
CLASSES = (
    Column("class", lambda c: c.name),
    Column("p_1h", lambda c: c.p_1h, PROBABILITY),
    Column("p_6h", lambda c: c.p_6h, PROBABILITY),
    Column("p_24h", lambda c: c.p_24h, PROBABILITY),
    Column("base_24h", lambda c: c.base_24h, PROBABILITY),
    Column("basis", lambda c: c.basis, wraps=True),
)
PARTS = (
    Column("device", lambda p: p[0].device),
    Column("index", lambda p: p[0].index),
    Column("takes", lambda p: p[1].weight, lambda weight: f"{weight:.0%}", label="weight"),
    Column("what", lambda p: p[1].what),
    Column("rule", lambda p: p[1].rule, wraps=True),
)
SKILL = (
    Column("class", lambda s: s.name),
    *attribute_columns("forecasts", "events"),
    Column("brier", lambda s: s.brier, "{:.3g}".format),
    Column("brier_base", lambda s: s.brier_base, "{:.3g}".format),
    Column("skill", lambda s: s.skill, lambda skill: "" if skill is None else f"{skill:.2f}"),
    Column("verdict", lambda s: s.verdict, wraps=True),
)


def risk(
    context: typer.Context,
    node: Annotated[
        str, typer.Argument(help="Show this node in detail.", autocompletion=complete.nodes)
    ] = "",
    skill: Annotated[
        bool, typer.Option("--skill", help="Score past forecasts against each class's base rate.")
    ] = False,
    where: Annotated[str, where_option(NODES)] = "",
    output: Output = Format.table,
    watch: Watch = False,
) -> None:
    """Show each node's failure risk and the recommended action.

    Probabilities are for the next 1, 6 and 24 hours. A basis of just "base rate" means that nothing sets
    the node apart: most faults come without warning. Any other basis names what raised the number.
    """
    from gridctl.assess.outlook import NodeRisk

    console = Console.of(context)
    if skill:
        if node:
            raise typer.BadParameter("--skill applies to the whole fleet; omit the node", param_hint="node")
        empty = "no full day of forecasts to score yet"
        fetch_and_present(
            lambda: _skills(console), lambda found: listing(found, SKILL, empty, where), output, watch
        )
        return

    if node and where:
        raise typer.BadParameter("--where filters the list; omit the node", param_hint="node")
    if node:
        fetch_and_present(lambda: console.controller.get("risk", node, NodeRisk), _page, output, watch)
        return

    def fetch() -> list[NodeRisk]:
        found = console.controller.view("risk", NodeRisk)
        return sorted(
            found,
            key=lambda node_risk: (-node_risk.indices[0].index, -node_risk.forecast.p_24h, node_risk.node),
        )

    fetch_and_present(fetch, lambda found: listing(found, NODES, "no nodes", where), output, watch)


def _page(found: Any) -> Page:
    choice = to_full_builtins(found.choice)
    facts = [
        ("node", found.node),
        ("verdict", found.verdict),
        ("risk index", f"{found.indices[0].index} of 100"),
        ("P(fault)", _format_probabilities(found.forecast)),
        ("useful hours", f"{found.forecast.remaining_h:.0f} expected, if conditions do not change"),
        *choice_facts(choice, found.forecast.p_24h, found.forecast.basis),
    ]
    parts = [(index, part) for index in found.indices for part in index.parts]
    below = [
        Page(
            data=None, columns=PARTS, items=parts, title="Contributions to the risk index, node and devices"
        ),
        alternatives(choice["alternatives"]),
    ]
    classes = found.forecast.classes
    return Page(
        data=to_full_builtins(found),
        columns=CLASSES,
        items=classes,
        facts=facts,
        below=below,
        title="By class",
    )


def _index_basis(index: Any) -> str:
    """Return the weightiest parts of an index; a node's own page has them all."""
    reasons = list(dict.fromkeys(part.what for part in index.parts if part.weight))
    more = f" and {len(reasons) - 3} more" if len(reasons) > 3 else ""
    return f"; index: {', '.join(reasons[:3])}{more}" if reasons else ""


def _format_probabilities(found: Any) -> str:
    low, high = found.p_24h_range
    chances = f"1 h {found.p_1h:.2g}, 6 h {found.p_6h:.2g}, 24 h {found.p_24h:.2g}"
    return f"{chances} (90 % range {low:.2g} to {high:.2g}; base rate {found.base_24h:.2g})"


def _skills(console: Console) -> list[Any]:
    from gridctl.control.hosted import reports
    from gridctl.model.fleet import Node

    gpus = {n.name: n.status.gpus for n in console.controller.view("nodes", Node) if n.status}
    return reports.skills(console.home, gpus)
