"""Commands that show live state: fleet, nodes, jobs, spares."""

import contextlib
import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Annotated, Any, NamedTuple

import msgspec
import typer

from gridagent.common.plural import plural
from gridctl.cli import complete, job_names
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import (
    Output,
    Page,
    Watch,
    age,
    fetch_and_present,
    filter_items,
    listing,
    local_time,
    to_full_builtins,
    where_option,
)
from gridctl.cli.stalls import risk_facts, stall_facts
from gridctl.client.queries import protection_of, stalls_of
from gridctl.common.job_folder import JobFolder
from gridctl.errors import Refused
from gridctl.model.display.lag import lag_warning
from gridctl.model.display.live import shown_state
from gridctl.model.display.units import step_time
from gridctl.model.fleet import (
    ACTIVE_STATES,
    Job,
    Node,
    Rank,
    Spare,
    disk_warning,
    join_names,
    loss_text,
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


def nodes_page(found: Sequence[NodeRanks], where: str = "") -> Page:
    """Return a page of the nodes that match `where`. Raises `WhereError`."""
    empty = "no nodes: `gridctl enroll NODE` adds one"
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


def _rank_state(rank: Rank) -> str:
    return "resuming" if rank.protection.resuming and rank.state == "training" else rank.state


def _is_stopped(rank: Rank) -> bool:
    return bool(rank.stopped_unix_s) and rank.state in ACTIVE_STATES


RANKS = (
    *attribute_columns("rank", "node"),
    Column("state", _rank_state, cell=lambda r: "stopped" if _is_stopped(r) else _rank_state(r)),
    Column("epoch", lambda r: r.epoch, label="generation"),
    Column("step", lambda r: r.step),
    Column("step_s_median", lambda r: r.step_s_median, step_time, label="step time"),
    Column("loss", lambda r: r.loss, cell=lambda r: loss_text(r.loss, r.no_loss, ".4f")),
    *attribute_columns("pid", "session"),
)
SPLIT = Column("split", lambda r: r.split.text if r.split else "", label="data/compute/wait")

JOBS = (
    Column("name", lambda j: j.name),
    Column("state", lambda j: j.state, cell=shown_state),
    Column(
        "ranks", lambda j: len(j.ranks), cell=lambda j: str(sum(r.state in ACTIVE_STATES for r in j.ranks))
    ),
    Column("world_size", lambda j: j.world_size),
    Column("epoch", lambda j: j.epoch, label="generation"),
    Column("step", lambda j: j.step),
    Column("nodes", lambda j: sorted({rank.node for rank in j.ranks})),
)
#: Shown if the ranks of a job report one.
LEVEL = Column("level", lambda j: j.level)
#: Shown while a job that has ended is listed.
ENDED = Column("ended_why", lambda j: j.ended_why, wraps=True, label="first exit")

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
        return dataclasses.replace(nodes_page(found, where), facts=facts)

    fetch_and_present(lambda: (fetch(), console.controller.health().get("lag_s", 0.0)), page, output, watch)


def _last_end(job: JobFolder) -> str:
    """Return how the last start of a job of `gridctl launch` has ended; "" if it has not."""
    with contextlib.suppress(OSError):
        term = job.newest_term()[1]
        if ending := term and job.ending(term.start):
            history = "`gridctl logs`, `incidents --all` and `sql` show its history"
            return f"job {job.name} {ending.verdict}; {history}"
    return ""


def jobs(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="List this job's ranks.", autocompletion=complete.jobs)] = "",
    where: Annotated[str, where_option(JOBS)] = "",
    output: Output = Format.table,
    watch: Watch = False,
) -> None:
    """List training jobs, or the ranks of one job."""
    console = Console.of(context)
    ended = _last_end(console.home.job) if console.home.job else ""

    def page(found: list[Job], stalled: set[str]) -> Page:
        state = dataclasses.replace(JOBS[1], cell=lambda job: shown_state(job, stalled))
        if not name:
            empty = ended or "no jobs: `gridagent exec --job NAME -- ...` starts a rank"
            is_wanted = output is Format.table and any(job.ended_why for job in found)
            levels = [LEVEL] if output is Format.table and any(job.level for job in found) else []
            columns = (JOBS[0], state, *JOBS[2:], *levels, *([ENDED] if is_wanted else []))
            return listing(found, columns, empty, where)
        by_name = {job.name: job for job in found}
        job = by_name.get(job_names.full_name(name, by_name))
        if job is None:
            raise Refused("unknown-job", ended or f"no running job {name!r}; `gridctl jobs` lists them")
        facts: list[tuple[str, Any]] = [("job", job.name), ("state", shown_state(job, stalled))]
        if job.ended_why:
            facts.append(("first exit", job.ended_why))
        facts += [("generation", job.epoch), ("step", job.step)]
        if job.ranks[0].protection.tenant_by:
            facts.append(("tenant", job.tenant))
        facts += [("user", user_of(rank)) for rank in job.ranks[:1] if rank.owner and rank.owner.guest]
        facts += _protection(job)
        facts += job.restart_facts
        facts += [fact for found in protection_of(console.controller, job.name) for fact in found.facts()]
        job = msgspec.structs.replace(job, ranks=filter_items(job.ranks, RANKS, where))
        has_split = output is Format.table and any(rank.split for rank in job.ranks)
        columns = (*RANKS[:-2], *([SPLIT] if has_split else []), *RANKS[-2:])
        return Page(data=to_full_builtins(job), columns=columns, items=job.ranks, facts=facts)

    def with_stalls(found: list[Job]) -> Page:
        full_name = job_names.full_name(name, [job.name for job in found]) if name else ""
        stalls = [stall for stall in stalls_of(console.controller) if full_name in ("", stall.job)]
        stalled = {stall.job for stall in stalls}
        shown, meant = page(found, stalled), [job for job in found if full_name in ("", job.name)]
        risks = risk_facts(meant, console.controller.view("open-incidents", Incident), stalled)
        return dataclasses.replace(shown, facts=[*stall_facts(stalls), *risks, *shown.facts])

    fetch_and_present(lambda: console.controller.view("jobs", Job), with_stalls, output, watch)


def _protection(job: Job) -> list[tuple[str, str]]:
    facts = [("running without", text) for text in job.adoptions]
    if job.absent and job.state == "training" and not job.shrunk_for_good:
        facts.append(("to grow again", f"park a spare, then run `gridctl grow {job.name}`"))
    facts += job.quorum.facts() if job.quorum else ()
    if uneven := {rank.rank: count for rank in job.ranks if (count := rank.protection.portion)}:
        least = min(uneven, key=uneven.__getitem__)
        facts.append(
            (
                "uneven shares",
                f"rank {least} has {plural(uneven[least], 'micro-batch', 'micro-batches')},"
                f" others up to {max(uneven.values())}",
            )
        )
    if job.replication:
        cadence = job.replication.cadence
        tiers = {"memory": cadence.memory_steps, "disk": cadence.disk_steps, "remote": cadence.remote_steps}
        intervals = (f"{tier} every {plural(n, 'step')}" for tier, n in tiers.items() if n)
        stored = "encrypted" if job.replication.escrow else "NOT encrypted"
        facts.append(("snapshots", ", ".join([*intervals, stored])))
    failed = [f"rank {rank.rank}: {rank.protection.trouble}" for rank in job.ranks if rank.protection.trouble]
    return [*facts, ("snapshot FAILED", join_names(failed)), *_checkpoints(job)]


def _checkpoints(job: Job) -> Iterator[tuple[str, str]]:
    if job.state == "resuming":
        yield "waiting for", f"gridctl checkpoint restore {job.name}"
    if job.checkpointing is None:
        return
    from gridctl.runbook.checkpointing import describe_schedule

    yield "checkpoints", describe_schedule(job.checkpointing.schedule)
    savings = {rank.rank: saving for rank in job.ranks if (saving := rank.protection.saving)}
    stall_s, write_s, waited_s, missed = (
        max(getattr(saving, name) for saving in savings.values())
        for name in ("stall_s", "write_s", "waited_s", "missed")
    )
    if (step := min(saving.step for saving in savings.values())) >= 0:
        yield "last checkpoint", f"step {step}: {stall_s * 1e3:.0f} ms stall, written after {write_s:.2f} s"
    if waited_s or missed:
        yield (
            "back-pressure",
            f"training waited {waited_s:.1f} s for storage; {plural(missed, 'checkpoint')} missed",
        )
    not_saving = [
        f"rank {rank.rank} is not checkpointing: run `gridctl checkpoint start` again"
        for rank in job.ranks
        if rank.rank not in savings
    ]
    yield (
        "checkpoint FAILED",
        join_names([*not_saving, *(f"rank {r}: {s.trouble}" for r, s in savings.items() if s.trouble)]),
    )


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
