"""`gridctl cordon` and `gridctl uncordon`: take a node out of service, and return it."""

from collections.abc import Sequence
from typing import Annotated

import typer
from msgspec.structs import replace

from gridctl.actions.nodes import CORDON, UNCORDON
from gridctl.actions.verb import Verb
from gridctl.cli import complete
from gridctl.cli.commands.fleet import nodes_page, with_ranks
from gridctl.cli.context import DryRun
from gridctl.cli.follow import calls_page
from gridctl.cli.output import print_notice
from gridctl.cli.runner import Change, changes
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Node
from gridctl.model.plans import DryCall
from gridctl.runbook.engine.dry_run import leases


@changes("cordon a node", dry_run=DryRun)
def cordon(
    change: Change,
    node: Annotated[str, typer.Argument(help="Cordon this node.", autocompletion=complete.nodes)],
) -> None:
    """Keep new work off a node.

    Its ranks keep training, but its spares are not used, and Slurm drains it. `gridctl swap NODE` moves the
    ranks; `gridctl uncordon NODE` lifts the cordon.
    """
    _set_cordon(change, CORDON, node)


@changes("lift a cordon", dry_run=DryRun)
def uncordon(
    change: Change,
    node: Annotated[str, typer.Argument(help="Uncordon this node.", autocompletion=complete.nodes)],
) -> None:
    """Return a repaired node to service.

    Lifts a cordon set by hand or by a swap. For a quarantined node, use `gridctl quarantine return`.
    A cordon set outside gridctl stays until its owner lifts it.
    """
    _set_cordon(change, UNCORDON, node)


def _set_cordon(change: Change, verb: Verb[Node], name: str) -> None:
    if change.dry_run:
        change.show(calls_page(_calls(change.client.view("nodes", Node), name, verb.name)))
        return
    node = change.run(verb, name)
    judged = next((n for n in change.client.view("judged-nodes", Node) if n.name == node.name), node)
    node = replace(node, verdict=judged.verdict, risk=judged.risk, findings=judged.findings)
    change.show(nodes_page(with_ranks([node], change.client.view("jobs", Job))))
    print_notice(verb.result(name, node))


def _calls(nodes: Sequence[Node], name: str, verb: str) -> list[DryCall]:
    urls = {node.name: node.url for node in nodes}
    if name not in urls:
        raise Refused("unknown-node", f"the fleet has no node {name!r}; `gridctl nodes` lists them")
    ops = DryCall(step=verb, when="do", method="POST", url=f"{urls[name]}/v1/ops", kind=f"node.{verb}")
    return [*leases({name: urls[name]}), ops]
