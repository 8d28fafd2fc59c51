"""`gridctl swap`: plan and apply the move of a node's ranks to spares."""

import time
from enum import StrEnum
from typing import Annotated, Any

import typer
from msgspec.structs import replace
from typer._click.shell_completion import CompletionItem
from typer.core import TyperGroup

from gridctl.cli import complete, job_names
from gridctl.cli.confirm import check_can_confirm, who
from gridctl.cli.context import Console, DryRun, Reason, Yes
from gridctl.cli.follow import Detach, PlanId, confirm_and_apply
from gridctl.cli.output import Column, Format, print_notice
from gridctl.cli.page import Output, Page, local_time, present, print_preview, to_full_builtins
from gridctl.errors import Refused
from gridctl.model.display.plan_text import evidence, verdict
from gridctl.model.display.units import duration
from gridctl.model.plans import Plan, Request


class _NodeFirst(TyperGroup):
    """Reads `swap NODE` as `swap now NODE`."""

    def parse_args(self, context: Any, args: list[str]) -> list[str]:
        if args and args[0] not in (*self.commands, "-h", "--help"):
            args = ["now", *args]
        return super().parse_args(context, args)

    def shell_complete(self, ctx: Any, incomplete: str) -> list[CompletionItem]:
        return [
            *super().shell_complete(ctx, incomplete),
            *map(CompletionItem, complete.nodes(incomplete, ctx)),
        ]


app = typer.Typer(
    cls=_NodeFirst,
    subcommand_metavar="NODE | COMMAND [ARGS]...",
    no_args_is_help=True,
    help="Move a node's ranks to warm spares.\n\n`gridctl swap NODE` plans, shows and asks in one go."
    " To review the plan first, run `plan`, then `apply`.",
)

MOVES = (
    Column("rank", lambda m: m.rank),
    Column("from", lambda m: m.origin or m.source.node),
    Column("state_from", lambda m: m.source.state_from or m.source.node),
    Column("to", lambda m: m.target.node),
    Column("gpus", lambda m: m.gpus),
)
STEPS = (
    Column("step", lambda s: s.name),
    Column("calls", lambda s: len(s.calls)),
    Column("undone_by", lambda s: sorted({call.kind for call in s.inverse})),
    Column("deadline_s", lambda s: s.deadline_s, duration),
    Column("text", lambda s: s.text, wraps=True),
)
BLOCKERS = (Column("code", lambda b: b.code), Column("text", lambda b: b.text, wraps=True))
RANKING = (
    Column("node", lambda r: r.node),
    Column("behind_for", lambda r: r.behind, label="ranked lower because"),
    Column("reasons", lambda r: ", ".join(r.reasons), wraps=True),
)
SOURCES = (
    Column("source", lambda s: s.name),
    Column("chosen", lambda s: s.chosen),
    Column("steps_lost", lambda s: s.steps_lost),
    Column("text", lambda s: s.text, wraps=True),
)

To = Annotated[
    str,
    typer.Option(
        help="Use the spare on this node (default: chosen automatically).", autocompletion=complete.nodes
    ),
]
JobOption = Annotated[
    str, typer.Option(help="Select the job, if several run on the node.", autocompletion=complete.jobs)
]
AssumeDead = Annotated[
    bool,
    typer.Option(
        help="Treat an unreachable node as dead. Use only if its job is stalled and you know that no"
        " process of the job is alive there."
    ),
]


class Transport(StrEnum):
    """The values of --transport."""

    tcp = "tcp"
    backend = "backend"


TransportOption = Annotated[
    Transport | None,
    typer.Option(
        help="Send the state over encrypted TCP, or unencrypted through the job's backend (NCCL)."
        " Default: the faster one that the policy allows."
    ),
]
Devices = Annotated[
    list[str] | None,
    typer.Option(help="Move only the ranks on this device, e.g. gpu:1; repeatable."),
]
IncidentOption = Annotated[
    str,
    typer.Option(
        help="Attach the plan to this incident. Default: the node's open incident, or a new one.",
        autocompletion=complete.incidents,
    ),
]
Shadow = Annotated[
    bool | None,
    typer.Option(
        help="Make the spare a hot standby first. No state then moves during the pause."
        " Default: if the state is large."
    ),
]


def plan_page(plan: Plan, why_not: str = "") -> Page:
    """Return a plan's page: its verdict, then the evidence. `why_not`: why the plan is only a preview."""
    facts = [*evidence(plan), ("expires", local_time(plan.expires_unix_s)), ("digest", plan.digest)]
    below = [
        Page(
            data=None,
            columns=MOVES,
            items=plan.moves,
            title=plan.traits.moves_title,
        ),
        Page(data=None, columns=RANKING, items=plan.ranking, title="Spares, best first; --to overrides"),
        Page(data=None, columns=SOURCES, items=plan.sources, title="Sources of state, in order"),
        Page(
            data=None,
            columns=BLOCKERS,
            items=plan.blockers,
            title="What you accept" if plan.traits.restarts else "Why it would not be bit-identical",
        ),
    ]
    return Page(
        data=to_full_builtins(plan),
        columns=STEPS,
        items=plan.steps,
        verdict=verdict(plan, time.time(), why_not),
        facts=facts,
        below=below,
        title="Steps",
    )


def propose(
    context: typer.Context,
    request: Request,
    form: Format,
    *,
    dry_run: bool = False,
) -> None:
    """Request a plan from the controller and print it; only a preview in a dry run or read-only mode."""
    console, request = Console.of(context), replace(request, who=who())
    request = replace(request, job=job_names.resolve(console, request.job))
    if why := "this was a dry run" if dry_run else console.read_only_reason():
        present(plan_page(console.controller.preview(request), why), form)
        print_notice(f"Nothing has been done, and this plan cannot be applied: {why}.")
        return
    made = console.controller.plan(request)
    present(plan_page(made), form)
    print_notice(f"Nothing has been done yet. To do it: {made.apply_command}")


def _request(given: dict[str, Any]) -> Request:
    """Return the request for the options that `now` and `plan` share."""
    same = {name: given[name] for name in ("node", "to", "job", "assume_dead", "incident", "shadow")}
    return Request(
        **same,
        devices=list(given["device"] or ()),
        transport=Transport(given["transport"]).value if given["transport"] else "",
        who=who(),
    )


@app.command()
def now(
    context: typer.Context,
    node: Annotated[str, typer.Argument(help="Move the ranks off this node.", autocompletion=complete.nodes)],
    to: To = "",
    job: JobOption = "",
    device: Devices = None,
    incident: IncidentOption = "",
    assume_dead: AssumeDead = False,
    shadow: Shadow = None,
    transport: TransportOption = None,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the plan.")] = False,
    detach: Detach = False,
    output: Output = Format.table,
) -> None:
    """Plan a swap, show it, ask, and follow it to the end.

    `gridctl swap NODE` is short for this. With --yes, a plan that would not be bit-identical is refused.
    """
    plan_and_move(context, _request(context.params), reason, output, yes=yes, dry_run=dry_run, detach=detach)


def plan_and_move(
    context: typer.Context,
    request: Request,
    reason: str,
    output: Format,
    *,
    yes: bool,
    dry_run: bool,
    detach: bool,
) -> None:
    """Plan, confirm and follow a swap or a grow."""
    console, grows = Console.of(context), request.traits.grows
    if dry_run:
        propose(context, request, output, dry_run=True)
        return
    console.require_writable("grow a job" if grows else "swap a node")
    check_can_confirm(yes=yes, reason=reason)
    made = console.controller.plan(replace(request, job=job_names.resolve(console, request.job, yes=yes)))
    if yes:
        print_preview(plan_page(made))
        if made.accepts_differences:  # nobody has read this plan
            why = (
                "more than the order of summation would differ"
                if grows
                else "the swap would not be bit-identical"
            )
            raise Refused("not-confirmed", f"{why}; to accept that: {made.apply_command}")
    confirm_and_apply(
        console, made.id, "hot-swap", plan_page, reason, output, yes=yes, dry_run=False, detach=detach
    )


@app.command()
def plan(
    context: typer.Context,
    node: Annotated[str, typer.Argument(help="Move the ranks off this node.", autocompletion=complete.nodes)],
    to: To = "",
    job: JobOption = "",
    device: Devices = None,
    incident: IncidentOption = "",
    assume_dead: AssumeDead = False,
    shadow: Shadow = None,
    transport: TransportOption = None,
    output: Output = Format.table,
) -> None:
    """Plan a swap; changes nothing.

    Shows which ranks move, what it costs and what may differ. Opens an incident if none is open. The plan
    expires after five minutes.
    """
    propose(context, _request(context.params), output)


@app.command()
def apply(
    context: typer.Context,
    plan: PlanId,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: DryRun = False,
    detach: Detach = False,
    output: Output = Format.table,
) -> None:
    """Apply a plan and follow its run to the end.

    On a terminal, prompts for the name of the node or job, and a reason. The run continues after Ctrl-C.
    """
    console = Console.of(context)
    confirm_and_apply(
        console, plan, "hot-swap", plan_page, reason, output, yes=yes, dry_run=dry_run, detach=detach
    )
