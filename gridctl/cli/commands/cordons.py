"""`gridctl cordon` and `gridctl uncordon`: take a node out of service, and return it."""

from collections.abc import Sequence
from typing import Annotated

import typer
from msgspec.structs import replace

from gridctl.actions.nodes import CORDON, UNCORDON
from gridctl.cli import complete
from gridctl.cli.commands.fleet import nodes_page, with_ranks
from gridctl.cli.confirm import consent
from gridctl.cli.context import Console, DryRun, Reason, Yes, to_gate
from gridctl.cli.dry_run import calls_page
from gridctl.cli.output import Format, print_notice
from gridctl.cli.page import Output, present
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Node
from gridctl.model.plans import DryCall
from gridctl.runbook.engine.dry_run import leases


def cordon(
    context: typer.Context,
    node: Annotated[str, typer.Argument(help="Cordon this node.", autocompletion=complete.nodes)],
    yes: Yes = False,
    reason: Reason = "",
    dry_run: DryRun = False,
    output: Output = Format.table,
) -> None:
    """Keep new work off a node.

    Its ranks keep training, but its spares are not used, and Slurm drains it. `gridctl swap NODE` moves the
    ranks; `gridctl uncordon NODE` lifts the cordon.
    """
    console = Console.of(context)
    if dry_run:
        present(calls_page(_calls(console.controller.view("nodes", Node), node, "cordon")), output)
        return
    console.require_writable("cordon a node")
    confirmation = consent(node, yes=yes, reason=reason)
    cordoned = CORDON.call(console.controller, node, to_gate(confirmation))
    _present(console, cordoned, output)
    print_notice(CORDON.result(node, cordoned))


def uncordon(
    context: typer.Context,
    node: Annotated[str, typer.Argument(help="Uncordon this node.", autocompletion=complete.nodes)],
    yes: Yes = False,
    reason: Reason = "",
    dry_run: DryRun = False,
    output: Output = Format.table,
) -> None:
    """Return a repaired node to service.

    Lifts a cordon set by hand or by a swap. For a quarantined node, use `gridctl quarantine return`.
    A cordon set outside gridctl stays until its owner lifts it.
    """
    console = Console.of(context)
    if dry_run:
        present(calls_page(_calls(console.controller.view("nodes", Node), node, "uncordon")), output)
        return
    console.require_writable("lift a cordon")
    confirmation = consent(node, yes=yes, reason=reason)
    uncordoned = UNCORDON.call(console.controller, node, to_gate(confirmation))
    _present(console, uncordoned, output)
    print_notice(f"{node}: uncordoned")


def _present(console: Console, node: Node, output: Format) -> None:
    judged = next((n for n in console.controller.view("judged-nodes", Node) if n.name == node.name), node)
    node = replace(node, verdict=judged.verdict, risk=judged.risk, findings=judged.findings)
    present(nodes_page(with_ranks([node], console.controller.view("jobs", Job))), output)


def _calls(nodes: Sequence[Node], name: str, verb: str) -> list[DryCall]:
    urls = {node.name: node.url for node in nodes}
    if name not in urls:
        raise Refused("unknown-node", f"the fleet has no node {name!r}; `gridctl nodes` lists them")
    ops = DryCall(step=verb, when="do", method="POST", url=f"{urls[name]}/v1/ops", kind=f"node.{verb}")
    return [*leases({name: urls[name]}), ops]
