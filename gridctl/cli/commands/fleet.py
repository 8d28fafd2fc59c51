"""Commands that show live state: fleet, nodes, spares."""

import dataclasses
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Annotated, Any, NamedTuple

import typer

from gridctl.cli import complete
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import (
    Output,
    Page,
    Watch,
    age,
    fetch_and_present,
    listing,
    local_time,
    to_full_builtins,
    where_option,
)
from gridctl.cli.stalls import risk_facts, stall_facts
from gridctl.client.queries import protection_of, stalls_of
from gridctl.errors import Refused
from gridctl.model.display.lag import lag_warning
from gridctl.model.fleet import (
    Job,
    Node,
    Rank,
    Spare,
    disk_warning,
    join_names,
    ranks_of,
    state_of,
    superseded_ranks,
    unmonitored,
    user_of,
)
from gridctl.model.recovery.protection import with_reasons
from gridctl.model.runs import ENDS, Incident, Run

_SKEWED_S = 1.0


class NodeRanks(NamedTuple):
    """A node, its dead ranks in stalled jobs, and leftover processes whose ranks now run elsewhere."""

    node: Node
    dead: list[Rank]
    old: list[tuple[Rank, Rank]]


def with_ranks(nodes: Iterable[Node], jobs: Iterable[Job]) -> list[NodeRanks]:
    """Pair each node with its dead ranks and leftover processes."""
    by_name = {job.name: job for job in jobs}
    dead: dict[str, list[Rank]] = {}
    for job in by_name.values():
        for rank in job.ranks if job.state == "standing" else ():
            if rank.state == "lost":
                dead.setdefault(rank.node, []).append(rank)

    def jobs_on(node: Node) -> list[Job]:
        names = {rank.job for rank in (*node.status.ranks, *node.missed)} if node.status else ()
        return [by_name[name] for name in names if name in by_name]

    return [NodeRanks(node, dead.get(node.name, []), superseded_ranks(node, jobs_on(node))) for node in nodes]


_WIDE = (
    Column("tenant", lambda h: h.node.tenant),
    Column("url", lambda entry: entry.node.url),
    Column("version", lambda entry: entry.node.status and entry.node.status.version),
    Column("attestation", lambda entry: entry.node.status and entry.node.status.attestation),
)


def nodes_page(found: Sequence[NodeRanks], where: str = "", *, is_of_job: bool = False) -> Page:
    """Return a page of the nodes that match `where`. Raises `WhereError`."""
    empty = "no nodes: the job is not running" if is_of_job else "no nodes: `gridctl enroll NODE` adds one"
    # Hide columns that are irrelevant for every node, to leave room for the reasons.
    relevant = {
        "frozen": any(entry.node.status and entry.node.status.frozen for entry in found),
        "skew_s": any(abs(entry.node.skew_s) >= _SKEWED_S for entry in found),
    }
    shown = [column for column in NODES if relevant.get(column.title, True)]
    return dataclasses.replace(
        listing(found, NODES, empty, where, lambda entry: entry.node), shown=shown, extra=_WIDE
    )


def _why(entry: NodeRanks) -> str:
    node = entry.node
    reasons = [f"rank {rank.rank} of {rank.job} died; the job is stalled" for rank in entry.dead]
    reasons += [
        f"rank {now.rank} of {now.job} has run on {now.node} since generation {now.epoch}; process {old.pid}"
        f" here {'is' if node.reachable else 'may be'} left over from generation {old.epoch}"
        for old, now in entry.old
    ]
    if not node.reachable:
        reasons.insert(0, node.error or "not polled yet")
    elif node.status and node.status.cordon_reason:
        reasons.append(node.status.cordon_reason)
    reasons += filter(None, (join_names(node.findings), disk_warning(node), unmonitored(node)))
    reasons += [
        f"{cap.device} is capped to {cap.limit_w:g} W"
        for cap in (node.status.power_caps if node.status else [])
    ]
    return "; ".join(reasons)


def _ranks(entry: NodeRanks) -> list[str]:
    """Return the node's active ranks, plus marked dead and leftover ones; omit those that ended or moved."""
    marks = {rank.session: "died" for rank in entry.dead} | {old.session: "old" for old, _ in entry.old}
    here = [rank for rank in ranks_of(entry.node) if rank.state in _ON_NODE_STATES or rank.session in marks]
    return [f"{r.job}/{r.rank}" + (f":{marks[r.session]}" if r.session in marks else "") for r in here]


#: States in which a rank counts as on its node; "unknown" if its last known node is unreachable.
_ON_NODE_STATES = ("training", "standing", "frozen", "unknown")


NODES = (
    Column("name", lambda h: h.node.name),
    Column("state", lambda h: state_of(h.node)),
    Column("rack", lambda h: h.node.status.rack if h.node.status and h.node.status.rack else h.node.rack),
    Column("gpus", lambda h: h.node.status.gpus if h.node.status else None),
    Column("ranks", _ranks),
    Column("spares", lambda h: len(h.node.status.spares) if h.node.status else None),
    Column("frozen", lambda h: h.node.status.frozen if h.node.status else []),
    Column("skew_s", lambda h: round(h.node.skew_s, 3), lambda skew: f"{skew:+.3f} s"),
    Column("seen_unix_s", lambda h: h.node.seen_unix_s, lambda t: f"{age(t)} ago" if t else "never"),
    Column("verdict", lambda h: h.node.verdict),
    Column("risk", lambda h: h.node.risk),
    Column("why", _why),
)


SPARES = (
    *attribute_columns("node", "state", "rack", "gpus", "session", "why"),
    Column("user", user_of),
)


def fleet(context: typer.Context, output: Output = Format.table, watch: Watch = False) -> None:
    """Show the lease holder, node status and running jobs."""
    console = Console.of(context)

    def fetch() -> tuple[dict[str, Any], list[tuple[str, object]]]:
        nodes = console.controller.view("judged-nodes", Node)
        all_jobs, stalls = console.controller.view("jobs", Job), stalls_of(console.controller)
        incidents = console.controller.view("open-incidents", Incident)
        statuses = [node.status for node in nodes if node.status]
        running = [run for run in console.controller.view("runs", Run) if run.state not in ENDS]
        found = {
            **console.controller.health(),
            "nodes": len(nodes),
            "nodes_ready": sum(state_of(node) == "ready" for node in nodes),
            "nodes_faulty": [node.name for node in nodes if node.verdict == "faulty"],
            "nodes_cordoned": [node.name for node in nodes if state_of(node) in ("cordoned", "quarantined")],
            "nodes_unreachable": [node.name for node in nodes if not node.reachable],
            "nodes_unmonitored": [node.name for node in nodes if unmonitored(node)],
            "nodes_low_on_disk": [node.name for node in nodes if disk_warning(node)],
            "jobs": [job.name for job in all_jobs],
            "stalled": to_full_builtins(stalls),
            "spares_parked": sum(
                spare.state == "parked" for spare in console.controller.view("spares", Spare)
            ),
            "incidents_open": [incident.id for incident in incidents],
            "runs_not_ended": [run.id for run in running],
            "lease_holders": sorted({status.lease_holder for status in statuses if status.lease_holder}),
            "frozen": sorted({scope for status in statuses for scope in status.frozen}),
            "frozen_by": sorted({f"{scope}: {by}" for s in statuses for scope, by in s.frozen_by.items()}),
        }
        return found, [*stall_facts(stalls), *risk_facts(all_jobs, incidents, {s.job for s in stalls})]

    fetch_and_present(fetch, lambda fetched: _fleet_page(*fetched), output, watch)


#: The table's lines; `-o wide` has the rest.
_ALWAYS = ("fleet", "mode", "nodes", "nodes_ready", "jobs", "spares_parked", "incidents_open")
_IF_ANY = (
    "problem",
    "why_read_only",
    "nodes_faulty",
    "nodes_cordoned",
    "nodes_unreachable",
    "nodes_unmonitored",
    "nodes_low_on_disk",
    "runs_not_ended",
    "frozen",
    "frozen_by",
    "journal_owed",
    "lease_holders",
    "leader",
    "samples_shed",
)
_FLEET_LABELS = {
    "journal_owed": "freezes not journaled",
    "runs_not_ended": "unfinished runs",
}


def _with_pointer(names: list[str]) -> str:
    return f"{join_names(names)} (`gridctl nodes` has the reason and the remedy)" if names else ""


_SHOWN = {"nodes_unmonitored": _with_pointer, "nodes_low_on_disk": _with_pointer}


def _fleet_page(found: dict[str, Any], facts: list[tuple[str, object]]) -> Page:
    columns = [Column(key, itemgetter(key), local_time if key.endswith("_unix_s") else None) for key in found]
    shown = [
        Column(
            column.title,
            column.value,
            _SHOWN.get(column.title, join_names) if isinstance(found[column.title], list) else column.show,
            label=_FLEET_LABELS.get(column.title, ""),
        )
        for column in columns
        if column.title in _ALWAYS or (column.title in _IF_ANY and found[column.title])
    ]
    shown.sort(key=lambda column: (*_ALWAYS, *_IF_ANY).index(column.title))
    if warning := lag_warning(found.get("lag_s", 0.0)):
        shown.append(Column("warning", lambda _: warning))
    return Page(data=found, columns=columns, items=[found], vertical=True, shown=shown, facts=facts)


def nodes(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="Show only this node.", autocompletion=complete.nodes)] = "",
    where: Annotated[str, where_option(NODES)] = "",
    output: Output = Format.table,
    watch: Watch = False,
) -> None:
    """List nodes, their state and what runs on them.

    An unreachable node's state is unknown, which is not the same as failed.
    """
    console = Console.of(context)

    def fetch() -> list[NodeRanks]:
        found = [node for node in console.controller.view("judged-nodes", Node) if name in ("", node.name)]
        if name and not found:
            raise Refused("unknown-node", f"the fleet has no node {name!r}; `gridctl nodes` lists them")
        return with_ranks(found, console.controller.view("jobs", Job))

    def page(fetched: tuple[list[NodeRanks], float]) -> Page:
        found, lag_s = fetched
        facts = [("warning", lag_warning(lag_s))] if lag_s else []
        facts += [("last test", entry.node.tested) for entry in found if name and entry.node.tested]
        listed = nodes_page(found, where, is_of_job=console.home.job is not None)
        return dataclasses.replace(listed, facts=facts)

    fetch_and_present(lambda: (fetch(), console.controller.health().get("lag_s", 0.0)), page, output, watch)


def spares(
    context: typer.Context,
    where: Annotated[str, where_option(SPARES)] = "",
    output: Output = Format.table,
    watch: Watch = False,
) -> None:
    """List spares, or hold and release them through Slurm.

    A spare is a parked process that can take over a rank.
    """
    if context.invoked_subcommand:
        return
    console = Console.of(context)
    fetch_and_present(
        lambda: with_reasons(console.controller.view("spares", Spare), protection_of(console.controller)),
        lambda found: listing(found, SPARES, "no spares: run `gridagent park` on an idle node", where),
        output,
        watch,
    )
