"""The pages of `gridctl jobs` for jobs that a controller sees."""

import dataclasses
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from gridagent.common.plural import plural
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import Page, filter_items, listing, to_full_builtins
from gridctl.client.queries import protection_of
from gridctl.model.display.live import shown_state
from gridctl.model.display.units import step_time
from gridctl.model.fleet import ACTIVE_STATES, Job, Rank, join_names, loss_text, user_of

if TYPE_CHECKING:
    from gridctl.client.api import Client


def _rank_state(rank: Rank) -> str:
    return "resuming" if rank.protection.resuming and rank.state == "training" else rank.state


def _is_stopped(rank: Rank) -> bool:
    return bool(rank.stopped_unix_s) and rank.state in ACTIVE_STATES


def _reports_step(rank: Rank) -> bool:
    return rank.step > 0 or not rank.protection.sessionless


RANKS = (
    *attribute_columns("rank", "node"),
    Column("state", _rank_state, cell=lambda r: "stopped" if _is_stopped(r) else _rank_state(r)),
    Column("epoch", lambda r: r.epoch, label="generation"),
    Column("step", lambda r: r.step, cell=lambda r: str(r.step) if _reports_step(r) else ""),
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


def jobs_page(found: list[Job], stalled: Collection[str], where: str, output: Format) -> Page:
    """Return the list of a fleet's jobs."""
    state = dataclasses.replace(JOBS[1], cell=lambda job: shown_state(job, stalled))
    levels = [LEVEL] if output is Format.table and any(job.level for job in found) else []
    ends = [ENDED] if output is Format.table and any(job.ended_why for job in found) else []
    empty = "no jobs: `gridctl launch -- python train.py` starts one"
    page = listing(found, (JOBS[0], state, *JOBS[2:], *levels, *ends), empty, where)
    remarks = [(job.name, job.remarks.text) for job in page.items if job.remarks]
    below = [Page(data=None, columns=(), items=(), facts=remarks)] if remarks else []
    return dataclasses.replace(page, below=below)


def ranks_page(client: "Client", job: Job, stalled: Collection[str], where: str, output: Format) -> Page:
    """Return one job's protection and ranks."""
    facts: list[tuple[str, Any]] = [("job", job.name), ("state", shown_state(job, stalled))]
    if job.ended_why:
        facts.append(("first exit", job.ended_why))
    facts += job.remarks.facts()
    facts += [("generation", job.epoch), ("step", job.step)]
    if job.ranks[0].protection.tenant_by:
        facts.append(("tenant", job.tenant))
    facts += [("user", user_of(rank)) for rank in job.ranks[:1] if rank.owner and rank.owner.guest]
    facts += _protection(job)
    facts += job.restart_facts
    facts += [fact for found in protection_of(client, job.name) for fact in found.facts()]
    job = msgspec.structs.replace(job, ranks=filter_items(job.ranks, RANKS, where))
    has_split = output is Format.table and any(rank.split for rank in job.ranks)
    *first, pid, session = RANKS
    if job.sessionless:  # the script's process is a child of that one
        pid = dataclasses.replace(pid, label="runner pid")
    columns = (*first, *([SPLIT] if has_split else []), pid, session)
    return Page(data=to_full_builtins(job), columns=columns, items=job.ranks, facts=facts)


def _protection(job: Job) -> list[tuple[str, str]]:
    facts = [("running without", text) for text in job.adoptions]
    if job.absent and job.state == "training":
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
