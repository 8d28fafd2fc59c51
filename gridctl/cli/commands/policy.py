"""`gridctl policy`: show what an Xid or a fault kind means, its source, and the rules that use it."""

import difflib
import re
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format
from gridctl.cli.page import Output, Page, listing, present, to_full_builtins, where_option
from gridctl.errors import Refused

if TYPE_CHECKING:
    from gridctl.rules.tables import DetectPolicy

app = typer.Typer(no_args_is_help=True, help="List the detection rules and explain one.")

ROWS = (
    Column("rule", lambda r: r.rule),
    Column("kind", lambda r: r.kind),
    Column("severity", lambda r: r.severity),
    Column("action", lambda r: r.action),
    Column("preempt", lambda r: r.preempt),
    Column("when", lambda r: r.when),
    Column("fault", lambda r: r.fault),
    Column("table", lambda r: r.table),
    Column("meaning", lambda r: f"{r.meaning} [{r.source}]", wraps=True),
)
USES = (
    Column("rule", lambda u: u.rule),
    Column("table", lambda u: u.table),
    Column("says", lambda u: u.says, wraps=True, label="description"),
)
_XID = re.compile(r"(?:xid[. ]?)?([0-9]{1,5})", re.IGNORECASE)


@app.command("list")
def list_(
    context: typer.Context, where: Annotated[str, where_option(ROWS)] = "", output: Output = Format.table
) -> None:
    """List all rule tables, with the overrides of policy.toml."""
    from gridctl.rules.listing import all_rows

    present(listing(all_rows(_policy(context)), ROWS, "", where), output)


@app.command()
def show(
    context: typer.Context,
    what: Annotated[
        str, typer.Argument(metavar="XID|KIND", help="Specify an Xid such as 79, or a kind such as gpu_lost.")
    ],
    output: Output = Format.table,
) -> None:
    """Explain an Xid or a fault kind.

    Shows its table row, the row's source, the site's override and the rules that use it.
    """
    policy = _policy(context)
    match = _XID.fullmatch(what.strip())
    present(_xid_page(policy, int(match[1])) if match else _kind_page(policy, what), output)


def _policy(context: typer.Context) -> "DetectPolicy":
    from gridctl.config import detect_policy, load_policy

    return detect_policy(load_policy(Console.of(context).home))


def _xid_page(policy: "DetectPolicy", xid: int) -> Page:
    from gridctl.rules.listing import uses, xid_entry
    from gridctl.rules.tables import builtin

    row, default, override = xid_entry(policy, xid), xid_entry(builtin(), xid), policy.overrides.get(xid)
    rules = uses(policy, xid)
    facts: list[tuple[str, Any]] = [
        (column.heading, column.text(row)) for column in ROWS if column.title != "meaning"
    ]
    facts += [("meaning", row.meaning), ("source", row.source)]
    if override:
        changed = [
            f"{name} {getattr(default, name)} -> {getattr(row, name)}"
            for name in ("severity", "action", "preempt", "when")
            if getattr(default, name) != getattr(row, name)
        ]
        facts += [("site override", ", ".join(changed) or "same as built-in")]
        facts += [("built-in source", default.source)]
    data = {
        "xid": xid,
        "in_force": to_full_builtins(row),
        "delivered": to_full_builtins(default),
        "site": to_full_builtins(override) if override else None,
        "uses": to_full_builtins(rules),
    }
    return Page(data=data, columns=USES, items=rules, facts=facts, title="Rules that use it")


def _kind_page(policy: "DetectPolicy", kind: str) -> Page:
    from gridctl.rules.listing import all_rows

    every = list(all_rows(policy))
    rows = [row for row in every if row.kind == kind]
    if not rows:
        near = difflib.get_close_matches(kind, sorted({row.kind for row in every}), n=3)
        hint = f"did you mean {' or '.join(near)}?" if near else "`gridctl policy list` shows all"
        raise Refused("unknown-kind", f"unknown fault kind {kind!r}: {hint}")
    return Page(data={"kind": kind, "rows": to_full_builtins(rows)}, columns=ROWS, items=rows)
