"""`gridctl attest`: check with each node's TPM what it has booted."""

from dataclasses import replace
from typing import Annotated

import typer

from gridctl.actions import attestation
from gridctl.cli import complete
from gridctl.cli.commands.recover import Node
from gridctl.cli.confirm import check_can_confirm, consent
from gridctl.cli.context import Console, Reason, Yes, to_gate
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, emit, print_notice
from gridctl.cli.page import Output, age, listing, present, where_option
from gridctl.errors import UsageError
from gridctl.model.security.attestation import BASELINE, MODES, Attestations

app = typer.Typer(no_args_is_help=True, help="Check with each node's TPM what it has booted.")

Nodes = Annotated[
    list[str] | None,
    typer.Argument(help="Names, hostlists or patterns; default: all.", autocompletion=complete.nodes),
]
#: It binds new TPMs and journals verdicts.
_QUOTE = "take quotes"
VERDICTS = (
    Column("node", lambda v: v.node),
    Column("state", lambda v: v.state),
    Column("cause", lambda v: v.cause),
    Column("checked_unix_s", lambda v: v.t_unix_s or None, age),
    Column("text", lambda v: v.text, wraps=True),
)
_WIDE = (
    Column("versions", lambda v: v.versions_text),
    Column("endorsement_key", lambda v: v.endorsement_key),
)
_REFERENCES = (
    Column("name", lambda r: r.name),
    Column("nodes", lambda r: r.nodes),
    Column("pcrs", lambda r: [f"{index}={value}" for index, value in r.pcrs.items()]),
)


@app.command()
def status(
    context: typer.Context,
    nodes: Nodes = None,
    where: Annotated[str, where_option(VERDICTS)] = "",
    output: Output = Format.table,
) -> None:
    """Show which nodes are attested, and why the others are not."""
    _present(attestation.status(Console.of(context).controller, " ".join(nodes or ())), output, where)


@app.command()
def verify(context: typer.Context, nodes: Nodes = None, output: Output = Format.table) -> None:
    """Judge a fresh quote of each node; exit with 7 unless all are attested."""
    console = Console.of(context)
    console.require_writable(_QUOTE)
    found = attestation.verify(console.controller, " ".join(nodes or ()))
    _present(found, output)
    if not (found.nodes and all(verdict.attested for verdict in found.nodes)):
        raise typer.Exit(Exit.NOT_VERIFIED)


@app.command()
def baseline(
    context: typer.Context,
    nodes: Nodes = None,
    save: Annotated[bool, typer.Option("--save", help="Add the values to policy.toml.")] = False,
    yes: Yes = False,
    reason: Reason = "",
    output: Output = Format.table,
) -> None:
    """Print reference values for policy.toml, from nodes that you know to be good.

    Nodes that booted alike share one reference. A node that departs from its references must be named.
    Exits with 7 if a node was left out.
    """
    console = Console.of(context)
    console.require_writable(_QUOTE)
    if save:
        check_can_confirm(yes=yes, reason=reason)
    elif yes:
        raise UsageError("without --save there is nothing to confirm: add it to write to policy.toml")
    found = attestation.measure(console.controller, " ".join(nodes or ()))
    if output is Format.table:
        emit("".join(f"\n{reference.as_toml()}" for reference in found.references))
    else:
        present(listing(found.references, _REFERENCES, ""), output)
    for note in found.notes():
        print_notice(note)
    if found.references and save:
        gate = to_gate(consent(BASELINE, yes=yes, reason=reason))
        print_notice(attestation.save(console.controller, found.references, gate))
    elif found.references:
        print_notice("not saved: add this to policy.toml, or repeat with --save")
    if found.failed:
        raise typer.Exit(Exit.NOT_VERIFIED)


@app.command()
def forget(context: typer.Context, node: Node, yes: Yes = False, reason: Reason = "") -> None:
    """Forget which TPM a node has, after its board was replaced or it was renamed."""
    console = Console.of(context)
    console.require_writable("forget a TPM")
    gate = to_gate(consent(node, yes=yes, reason=reason))
    print_notice(attestation.FORGET.call(console.controller, node, gate))


def _present(found: Attestations, output: Format, where: str = "") -> None:
    page = listing(found.nodes, VERDICTS, "no nodes yet: `gridctl enroll NAME` adds one", where)
    present(replace(page, facts=[("mode", f"{found.mode} ({MODES[found.mode]})")], extra=_WIDE), output)
