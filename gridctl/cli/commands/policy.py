"""`gridctl policy`: explain the rules for an Xid or a fault kind; show and re-arm the rollout of `auto`."""

import difflib
import re
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gridctl.actions import safety
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import Output, Page, listing, present, to_full_builtins, where_option
from gridctl.cli.runner import Change, changes
from gridctl.client import routes
from gridctl.errors import Refused
from gridctl.model.recovery.rollout import RolloutStatus

if TYPE_CHECKING:
    from gridctl.rules.tables import DetectPolicy

app = typer.Typer(no_args_is_help=True, help="Explain the detection rules; show and re-arm automation.")

ROWS = (
    *attribute_columns("rule", "kind", "severity", "action", "preempt", "when", "fault", "table"),
    Column("meaning", lambda r: f"{r.meaning} [{r.source}]", wraps=True),
)
USES = (
    *attribute_columns("rule", "table"),
    Column("says", lambda u: u.says, wraps=True, label="description"),
)
CRITERIA = (
    Column("criterion", lambda c: c.name),
    *attribute_columns("count", "allowed"),
    Column("evidence", lambda c: "; ".join(c.evidence), wraps=True),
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


@app.command()
def status(context: typer.Context, output: Output = Format.table) -> None:
    """Show whether and where automation is armed.

    Shows the rollout's stage, and the count of each rollback criterion.
    """
    present(_status_page(Console.of(context).controller.request(routes.ROLLOUT)), output)


@app.command()
@changes("policy rearm")
def rearm(change: Change) -> None:
    """Arm automation again after a rollback criterion has tripped.

    Closes the incident, and counts from zero. Plans that wait already still need a confirmation.
    """
    change.check_writable()
    if not change.yes:
        if (before := change.client.request(routes.ROLLOUT)).state != "disarmed":
            raise Refused("not-now", "`auto` has not disarmed itself: see `gridctl policy status`")
        print_notice(f"disarmed by {before.why}")
        print_notice(f"this arms `auto` for {before.scope}")
    change.show(_status_page(change.run(safety.REARM, "fleet")))


def _status_page(found: RolloutStatus) -> Page:
    stage = found.stage or "none: policy.toml has no [rollout], so no rollback criteria apply"
    if found.config_error:
        stage = f"{found.stage or 'none'} in the last valid configuration"
    facts = [
        ("auto", found.state + (", unattended" if found.unattended else "")),
        ("why", found.why),
        ("incident", found.incident),
        ("error", "" if found.config_error in found.why else found.config_error),
        ("stage", stage),
        ("covers", found.scope if found.stage or found.state != "off" else ""),
        ("nodes", (found.nodes or "none: raise `share`") if found.stage == "share" else ""),
        ("swaps", f"{len(found.swaps)} counted" if found.stage else ""),
        ("next", "gridctl policy rearm" if found.state == "disarmed" else ""),
    ]
    return Page(data=to_full_builtins(found), columns=CRITERIA, items=found.criteria, facts=facts)


def _policy(context: typer.Context) -> "DetectPolicy":
    from gridctl.config.files import detect_policy
    from gridctl.control.hosted import config

    return detect_policy(config.policy(Console.of(context).home))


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
