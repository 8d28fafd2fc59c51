"""`gridctl incidents`, `incident show` and `digest`: what went wrong, and what was done about it."""

import time
from collections.abc import Sequence
from dataclasses import replace
from shlex import quote
from typing import Annotated, Any

import typer

from gridagent.common.plural import plural
from gridctl.cli import complete, pager
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import (
    Output,
    Page,
    Watch,
    age,
    fetch_and_present,
    filter_items,
    listing,
    local_time,
    present,
    to_full_builtins,
    where_option,
)
from gridctl.cli.stalls import stall_facts
from gridctl.client.queries import repairs_of, stalls_of
from gridctl.common.job_folder import JobFolder
from gridctl.errors import UsageError
from gridctl.model.cluster.hostlist import compress
from gridctl.model.display import units
from gridctl.model.display.digest import AWAITING_REPAIR, FaultRecord
from gridctl.model.display.units import AT_ASSUMED, dollars
from gridctl.model.recovery.fixes import Stall
from gridctl.model.runs import Incident

#: Default for --limit: a large fleet has fifty thousand incidents a year, each with a timeline.
LIMIT = 500

INCIDENTS = (
    *attribute_columns("id", "state", "kind"),
    Column("node", lambda i: i.node or compress(i.nodes)),
    Column("job", lambda i: i.job),
    Column("opened_unix_s", lambda i: i.opened_unix_s, lambda t: f"{age(t)} ago"),
    *attribute_columns("runs", "acked_by", "assigned_to", "title"),
)
FIXES = (Column("id", lambda i: i.id), Column("fix", lambda i: i.fix.line, label="what to do", wraps=True))
REPAIRS = (
    *attribute_columns("node", "incident"),
    Column("opened_unix_s", lambda repair: repair.t_unix_s, lambda t: f"{age(t)} ago"),
    Column("title", lambda repair: repair.title, wraps=True),
)
TIMELINE = (
    Column("t_unix_s", lambda m: m.t_unix_s, local_time),
    Column("kind", lambda m: m.kind),
    Column("what", lambda m: m.what, wraps=True),
)
ALTERNATIVES = (
    Column("action", lambda a: a["action"]),
    Column("gpu_h", lambda a: a["cost"]["gpu_h"], units.gpu_time, label="GPU time"),
    Column("usd", lambda a: a["cost"]["usd"], cell=lambda a: dollars(a["cost"]["gpu_h"], a["cost"]["usd"])),
    Column("refused", lambda a: a.get("refused", "")),
    Column("parts", lambda a: _parts(a["cost"]), wraps=True),
)


def incidents(
    context: typer.Context,
    everything: Annotated[bool, typer.Option("--all", "-a", help="Include closed incidents.")] = False,
    members: Annotated[
        bool, typer.Option("--members", help="Also list each node's incident of a shared cause.")
    ] = False,
    where: Annotated[str, where_option(INCIDENTS)] = "",
    limit: Annotated[
        int,
        typer.Option(min=0, help="With --all, list only this many of the newest. 0 or --where lists all."),
    ] = LIMIT,
    output: Output = Format.table,
    watch: Watch = False,
) -> None:
    """List open incidents, oldest first. Nodes that share a cause are listed as one incident."""
    console = Console.of(context)
    shown = limit if everything and not where else 0

    def fetch() -> list[Incident]:
        if not everything:
            return console.controller.view("open-incidents", Incident)
        return console.controller.view("incidents", Incident, limit=shown and shown + 1)

    def page(found: list[Incident]) -> Page:
        empty = "no incidents" if everything else "no open incidents"
        found = found[-shown:]
        if not members:  # a member is listed only if its cause is not
            listed = {incident.id for incident in filter_items(found, INCIDENTS, where)}
            found = [incident for incident in found if incident.part_of not in listed]
        shown_page = listing(found, INCIDENTS, empty, where)
        open_ones = [incident for incident in shown_page.items if incident.fix]
        below = [Page(data=None, columns=FIXES, items=open_ones, title="Recommended")] if open_ones else []
        if output.is_table and not (everything or where) and (repairs := repairs_of(console.controller)):
            below.append(Page(data=None, columns=REPAIRS, items=repairs, title=AWAITING_REPAIR))
        return replace(shown_page, facts=stall_facts(stalls_of(console.controller)), below=below)

    if len(fetch_and_present(fetch, page, output, watch)) > shown > 0:
        print_notice(f"output truncated to the newest {plural(shown, 'incident')}; --limit 0 prints all")


def _evidence(incident: Incident) -> str:
    """Describe when evidence was collected and where it is stored, or what a due action would destroy."""
    from gridctl.runbook.engine.evidence import missing

    collected = [
        f"{found['node']}, collected {local_time(found['taken_unix_s'])} by {found['who']}: {found['file']}"
        for found in incident.evidence
        if found["state"] == "collected"
    ]
    if incident.members:
        return "; ".join(collected) or "collected for each member: gridctl collect MEMBER"
    if collected or incident.stacks:
        return "; ".join(collected) or "the stacks above"
    actions = [str(found.get("action")) for found in (incident.decision, *incident.findings)]
    warning = next((problem.text for action in actions if (problem := missing(incident, action))), "")
    return warning or f"none collected: gridctl collect {incident.id}"


def _page(incident: Incident, stalls: Sequence[Stall] = ()) -> Page:
    facts: list[tuple[str, object]] = [
        *stall_facts([s for s in stalls if incident.fix and s.fix.line == incident.fix.line])[:1],
        ("title", incident.title),
        ("recommended", incident.fix and incident.fix.line),
        ("incident", incident.id),
        ("state", incident.state),
        ("kind", incident.kind),
        ("node", incident.node),
        ("nodes", compress(incident.nodes)),
        ("members", " ".join(incident.members)),
        ("part of", incident.part_of and f"{incident.part_of}, a cause that it shares with others"),
        ("job", incident.job),
        ("opened", local_time(incident.opened_unix_s)),
        ("closed", local_time(incident.closed_unix_s) if incident.closed_unix_s else ""),
        ("verdict", incident.verdict.replace("_", " ")),
        ("merged into", incident.merged_into),
        ("includes", " ".join(incident.merged)),
        ("acked by", incident.acked_by),
        ("assigned to", incident.assigned_to),
        *(("links" if not index else "", link["value"]) for index, link in enumerate(incident.links)),
        ("plans", " ".join(incident.plans)),
        ("runs", " ".join(incident.runs)),
        *(("" if index else "stacks", line) for index, line in enumerate(incident.stacks)),
        ("evidence", _evidence(incident)),
    ]
    choice = {} if incident.is_of_stall else incident.choice
    if choice:
        facts += choice_facts(choice, choice["p_24h"], choice["basis"], "assessment")
    below = [alternatives(choice.get("alternatives", []))]
    return Page(
        data=to_full_builtins(incident), columns=TIMELINE, items=incident.timeline, facts=facts, below=below
    )


def choice_facts(
    choice: dict[str, Any], p_24h: float, basis: str, label: str = "recommended"
) -> list[tuple[str, object]]:
    """Return the assessment of a node as facts of a page."""
    wanted = choice["wanted"]
    remark = "" if wanted == choice["action"] else f" (preferred: {wanted})"
    automatic = ", automatic" if choice["automatic"] else ""
    close = "; a close call" if choice["uncertain"] else ""
    return [
        (label, f"{choice['action']}{automatic}{remark}"),
        *(("" if index else "because", line) for index, line in enumerate(choice["why"])),
        ("forecast", f"P(fault in 24 h) {p_24h:.2g}: {basis}"),
        ("cheapest", f"{choice['cheapest']}{close}"),
    ]


def alternatives(items: list[dict[str, Any]]) -> Page:
    """Return a page with the alternatives of a choice and their costs."""
    is_assumed = any(item["cost"]["usd"] is None and item["cost"]["gpu_h"] for item in items)
    title = "Alternatives, expected cost over 24 h" + (f", {AT_ASSUMED}" if is_assumed else "")
    return Page(data=None, columns=ALTERNATIVES, items=items, title=title)


def _parts(cost: dict[str, Any]) -> str:
    return "; ".join(
        f"{part['name']} {units.gpu_time(part['gpu_h'])} ({part['how']})" for part in cost["parts"]
    )


def show(
    context: typer.Context,
    incident: Annotated[
        str, typer.Argument(help="Specify the incident's ID.", autocompletion=complete.incidents)
    ],
    output: Output = Format.table,
    watch: Watch = False,
) -> None:
    """Show an incident's recommended action, findings, runs and timeline."""
    console = Console.of(context)
    fetch_and_present(
        lambda: console.controller.get("incident", incident, Incident),
        lambda found: _page(found, stalls_of(console.controller)),
        output,
        watch,
    )


def _with_other_jobs(shown: list[str], job: JobFolder, since_unix_s: float) -> list[str]:
    """A launched job's digest must not pass for an all-clear of its folder."""
    from gridctl.client.folder_jobs import others_with_faults

    if not (others := others_with_faults(job, since_unix_s)):
        return shown
    first = f"{job.name}: {shown[0]}; {plural(len(others), 'other job')} of this folder had faults"
    commands = (f"  gridctl digest --job {quote(name)}" for name in others)
    return [first, *shown[1:], "", "Other jobs with faults", *commands]


def digest(
    context: typer.Context,
    since: Annotated[str, typer.Option(help="Start at this time: 12h, 7d, or a date (default UTC).")] = "12h",
    job: Annotated[str, typer.Option(autocompletion=complete.jobs, help="Cover only this job.")] = "",
    output: Output = Format.table,
) -> None:
    """Sum up the faults of a night, and what needs a person now.

    Lists each fault with its recovery, the automatic swaps, and the nodes that await repair or are still out.
    `?` is an unknown figure. CSV has a row for each fault and swap.
    """
    from gridctl.client.queries import fetch_digest
    from gridctl.history.query.ask import parse_time
    from gridctl.notify.digest import lines

    now_unix_s = time.time()
    if (last_s := round(now_unix_s - parse_time(since, now_unix_s), 3)) <= 0:
        raise UsageError("--since must be in the past, such as 12h")
    console = Console.of(context)
    found = fetch_digest(console.controller, last_s, job)
    if output.is_table:
        shown = lines(found)
        if console.home.job and not job:
            shown = _with_other_jobs(shown, console.home.job, now_unix_s - last_s)
        pager.show("".join(f"{line}\n" for line in shown))
        return
    swaps = set(map(id, found.swaps))
    columns = [
        Column("type", lambda entry: "swap" if id(entry) in swaps else "fault"),
        *attribute_columns(*FaultRecord.__struct_fields__),
    ]
    present(
        Page(to_full_builtins(found), columns, [*found.faults, *found.other_faults, *found.swaps]), output
    )
