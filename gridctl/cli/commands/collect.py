"""`gridctl collect`: save a node's diagnostic evidence before an action destroys it."""

from pathlib import Path
from typing import Annotated

import typer

from gridagent.common.plural import plural
from gridctl.actions import nodes as node_actions
from gridctl.cli import complete
from gridctl.cli.context import Console, DryRun
from gridctl.cli.follow import calls_page
from gridctl.cli.output import Column, print_notice
from gridctl.cli.page import Page, local_time, to_full_builtins
from gridctl.cli.runner import Change, changes
from gridctl.errors import Refused
from gridctl.model.display.units import size
from gridctl.model.fleet import Node
from gridctl.model.health.evidence import CollectedEvidence
from gridctl.model.plans import DryCall
from gridctl.model.runs import Incident

ITEMS = (
    Column("name", lambda i: i.name),
    Column("bytes", lambda i: i.bytes, size),
    Column("sha256", lambda i: i.sha256, lambda digest: digest[:16] or "-"),
    Column("note", lambda i: i.note, wraps=True),
)


@changes("collect evidence", confirmed=False, dry_run=DryRun)
def collect(
    change: Change,
    target: Annotated[
        str,
        typer.Argument(
            metavar="NODE|INCIDENT",
            help="Collect for this node or incident.",
            autocompletion=complete.nodes_or_incidents,
        ),
    ],
    out: Annotated[Path, typer.Option("--out", help="Write the archive to this directory.")] = Path("."),
) -> None:
    """Collect evidence from a node.

    Saves the kernel log, device state, stacks, flight recorder, and vendor and BMC logs. It does not disturb
    training and needs no confirmation. An incident's evidence is collected once and only fetched after that;
    a node's is collected each time. Secrets are redacted by name. An unreachable node is reported (exit
    code 5) and is not retried later.
    """
    if change.dry_run:
        change.show(calls_page(_calls(change.console, target)))
        return
    found = change.run(node_actions.COLLECT, target, value=out)
    change.show(_page(found))
    missing = (
        f"; {len(found.missing_items)} of {plural(len(found.items), 'item')} missing"
        if found.missing_items
        else ""
    )
    print_notice(f"{found.node}: evidence saved to {found.file} ({size(found.bytes)}){missing}")


def _page(found: CollectedEvidence) -> Page:
    facts = [
        ("evidence", found.id),
        ("node", found.node),
        ("incident", found.incident),
        ("taken", local_time(found.taken_unix_s)),
        ("file", found.file),
        ("sha256", found.sha256),
    ]
    return Page(data=to_full_builtins(found), columns=ITEMS, items=found.items, facts=facts)


def _calls(console: Console, target: str) -> list[DryCall]:
    urls = {node.name: node.url for node in console.controller.view("nodes", Node)}
    incidents = {incident.id: incident.node for incident in console.controller.view("incidents", Incident)}
    node = incidents.get(target, target)
    if node not in urls:
        raise Refused("unknown-node", f"there is no node or incident {target!r}; `gridctl nodes` lists nodes")
    return [
        DryCall(step="collect", when="do", method="GET", url=f"{urls[node]}/v1/status"),
        DryCall(
            step="collect", when="do", method="POST", url=f"{urls[node]}/v1/ops", kind="evidence.collect"
        ),
        DryCall(step="fetch", when="do", method="GET", url=f"{urls[node]}/v1/evidence/ID"),
    ]
