"""`gridctl fabric`: the paths between nodes, and each node's queues and MPTCP."""

from dataclasses import replace
from typing import Annotated, Literal

import typer

from gridagent.wire.fabric import RATE_MBIT_MAX, SetupRequest
from gridctl.actions import fabric
from gridctl.cli import complete
from gridctl.cli.commands.attest import Nodes
from gridctl.cli.commands.recover import Node
from gridctl.cli.context import Console, DryRun
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, emit, escape, print_notice
from gridctl.cli.page import Output, age, listing, present, to_full_builtins, where_option
from gridctl.cli.runner import Change, changes
from gridctl.errors import UsageError
from gridctl.model.cluster.fabric import LOAD, Fabric, FabricQuery, bandwidth_text, latency_text

app = typer.Typer(no_args_is_help=True, help="Measure the paths between nodes, and set up their lanes.")

To = Annotated[
    str,
    typer.Option(
        metavar="NODE", help="Pair them with this node, not their neighbours.", autocompletion=complete.nodes
    ),
]
Only = Annotated[Literal["queues", "mptcp"] | None, typer.Option(help="Leave the other part as it is.")]
_SHOWN = (
    *attribute_columns("node", "peer", "remote", "state"),
    Column("bytes_per_s", lambda p: p.bytes_per_s, bandwidth_text, label="bandwidth"),
    Column("rtt_us", lambda p: p.rtt_us, latency_text, label="rtt"),
    Column("slo_us", lambda p: p.slo_us, latency_text, label="slo"),
    *attribute_columns("microbursts", "marks"),
    Column("checked_unix_s", lambda p: p.t_unix_s, age),
    Column("why", lambda p: p.why, wraps=True),
)
_PATHS = (
    *_SHOWN,
    *attribute_columns("local", "device"),
    Column("median_rtt_us", lambda p: p.median_rtt_us, latency_text, label="median rtt"),
    Column("longest_rtt_us", lambda p: p.longest_rtt_us, latency_text, label="longest rtt"),
    Column("congested", lambda p: p.congested),
    Column("loaded_unix_s", lambda p: p.bandwidth_unix_s, age),
)
_NODES = (
    *attribute_columns("node", "state"),
    Column("why", lambda n: n.why, wraps=True),
)


@app.command()
def paths(
    context: typer.Context,
    nodes: Nodes = None,
    to: To = "",
    where: Annotated[str, where_option(_PATHS)] = "",
    output: Output = Format.table,
) -> None:
    """Show the paths as they were last measured, worst first."""
    query = FabricQuery(nodes=" ".join(nodes or ()), to=to)
    _present(fabric.paths(Console.of(context).controller, query), output, where)


@app.command()
@changes("send probes")
def check(
    change: Change,
    nodes: Nodes = None,
    to: To = "",
    load: Annotated[
        bool, typer.Option("--load", help="Also measure the bandwidth of nodes that train.")
    ] = False,
) -> None:
    """Measure the paths now; exit with 7 unless all are up."""
    change.check_writable()
    gate = change.confirm(LOAD) if load else None
    found = fabric.check(change.client, FabricQuery(nodes=" ".join(nodes or ()), to=to, load=gate))
    _present(found, change.output)
    if not found.passed:
        raise typer.Exit(Exit.NOT_VERIFIED)


@app.command()
@changes("change a node's network", output=False)
def setup(
    change: Change,
    node: Node,
    apply: Annotated[bool, typer.Option("--apply", help="Run the commands on the node.")] = False,
    only: Only = None,
    rate_mbit: Annotated[
        int | None, typer.Option(min=1, max=RATE_MBIT_MAX, help="Set the links' rate; default: their speed.")
    ] = None,
) -> None:
    """Print the commands that give a node its three lanes and MPTCP."""
    if change.yes and not apply:
        raise UsageError("without --apply there is nothing to confirm: add it to run the commands")
    request = SetupRequest(only=only or "", rate_mbit=rate_mbit or 0)
    _set_up(change, node, request, apply=apply)


@app.command()
@changes("change a node's network", dry_run=DryRun, output=False)
def undo(change: Change, node: Node, only: Only = None, dry_run: DryRun = False) -> None:
    """Take a node's set-up back, except what somebody has changed since."""
    _set_up(change, node, SetupRequest(undo=True, only=only or ""), apply=not dry_run)


def _set_up(change: Change, node: str, request: SetupRequest, *, apply: bool) -> None:
    if apply:
        change.begin()
    shown = fabric.preview(change.client, node, request)
    emit("".join(f"{escape(line)}\n" for line in fabric.lines(shown)))
    if apply and shown.commands:
        print_notice(fabric.change(change.client, node, request, shown, change.confirm(node)))
    elif apply:
        print_notice(fabric.nothing_to_do(node, shown))
    elif shown.commands and not request.undo:
        print_notice(f"not applied: run this as root on {node}, or repeat with --apply")


def _present(found: Fabric, output: Format, where: str = "") -> None:
    page = listing(found.paths, _PATHS, "no paths: the fleet has fewer than two nodes", where)
    weakened = [node for node in found.nodes if node.addresses[1:] and node.why and node.state != "unknown"]
    data = {"paths": page.data, "nodes": to_full_builtins(found.nodes)}
    below = [listing(weakened, _NODES, "")]
    present(replace(page, data=data, facts=found.facts(), shown=_SHOWN, below=below), output)
