"""`gridctl attest`: check with each node's TPM what it has booted."""

from dataclasses import replace
from typing import Annotated

import typer

from gridctl.actions import attestation
from gridctl.cli import complete
from gridctl.cli.commands.recover import Node
from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, emit, print_notice
from gridctl.cli.page import Output, age, listing, present, where_option
from gridctl.cli.runner import Change, changes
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
    *attribute_columns("node", "state", "cause"),
    Column("checked_unix_s", lambda v: v.t_unix_s or None, age),
    Column("text", lambda v: v.text, wraps=True),
)
_WIDE = (
    Column("versions", lambda v: v.versions_text),
    Column("endorsement_key", lambda v: v.endorsement_key),
)
_REFERENCES = (
    *attribute_columns("name", "nodes"),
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
@changes(_QUOTE, confirmed=False)
def verify(change: Change, nodes: Nodes = None) -> None:
    """Judge a fresh quote of each node; exit with 7 unless all are attested."""
    found = change.run(attestation.VERIFY, " ".join(nodes or ()))
    _present(found, change.output)
    if not (found.nodes and all(verdict.attested for verdict in found.nodes)):
        raise typer.Exit(Exit.NOT_VERIFIED)


@app.command()
@changes(_QUOTE)
def baseline(
    change: Change,
    nodes: Nodes = None,
    save: Annotated[bool, typer.Option("--save", help="Add the values to policy.toml.")] = False,
) -> None:
    """Print reference values for policy.toml, from nodes that you know to be good.

    Nodes that booted alike share one reference. A node that departs from its references must be named.
    Exits with 7 if a node was left out.
    """
    change.check_writable()
    if save:
        change.begin()
    elif change.yes:
        raise UsageError("without --save there is nothing to confirm: add it to write to policy.toml")
    found = attestation.measure(change.client, " ".join(nodes or ()))
    if change.output is Format.table:
        emit("".join(f"\n{reference.as_toml()}" for reference in found.references))
    else:
        change.show(listing(found.references, _REFERENCES, ""))
    for note in found.notes():
        print_notice(note)
    if found.references and save:
        print_notice(attestation.save(change.client, found.references, change.confirm(BASELINE)))
    elif found.references:
        print_notice("not saved: add this to policy.toml, or repeat with --save")
    if found.failed:
        raise typer.Exit(Exit.NOT_VERIFIED)


@app.command()
@changes("forget a TPM", output=False)
def forget(change: Change, node: Node) -> None:
    """Forget which TPM a node has, after its board was replaced or it was renamed."""
    change.report(attestation.FORGET, node)


def _present(found: Attestations, output: Format, where: str = "") -> None:
    page = listing(found.nodes, VERDICTS, "no nodes yet: `gridctl enroll NAME` adds one", where)
    present(replace(page, facts=[("mode", f"{found.mode} ({MODES[found.mode]})")], extra=_WIDE), output)
