"""Word the death of a job: its last step, each rank's exit, and the checkpoint to resume from."""

import shlex
from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import groupby

import msgspec

from gridagent.common.plural import plural
from gridagent.wire import RankExit
from gridctl.detect.job.dead_jobs import JOB_DIED, Ending
from gridctl.model.display.live import Saved
from gridctl.model.fleet import join_names
from gridctl.model.health.findings import Finding
from gridctl.model.recovery.checkpoints import GOOD, Catalog

RULE = "job.died"
#: The most groups of ranks whose exception gets a line.
_DETAILS_MAX = 8


class ExitGroup(msgspec.Struct, frozen=True):
    """Ranks that ended alike."""

    ranks: list[int]
    nodes: list[str]
    how: str  #: as in `RankExit`, or unknown
    signal: str
    code: int | None
    text: str


class ResumePoint(msgspec.Struct, frozen=True):
    """The newest checkpoint of a job."""

    text: str
    path: str = ""  #: its id, or the path that the script reported; "": none is known
    step: int = -1


def title(ending: Ending) -> str:
    """Return the title of the incident."""
    return f"job {ending.job} died {_when(ending)}"


def finding(ending: Ending, resume: ResumePoint, hints: Iterable[str] = ()) -> Finding:
    """Return the finding. A notification shows only its first three reasons."""
    groups, first = exit_groups(ending), ending.exits[0]
    left = "no rank is known to be left" if ending.unseen else "no rank is left"
    details = {ended.of.detail: ended for ended in reversed(ending.exits) if ended.of.detail}
    earliest = sorted(details.values(), key=lambda ended: ended.of.t_unix_s)[:_DETAILS_MAX]
    why = [
        f"{title(ending)}: {left}. Rank {first.of.rank} on {first.node} ended first, at"
        f" {_utc(first.of.t_unix_s)}: {first.of.detail or describe(first.of)}",
        "; ".join(f"{_ranks_and_nodes(group)}: {group.text}" for group in groups),
        resume.text,
        *(
            f"rank {ended.of.rank} on {ended.node}: {ended.of.detail}"
            for ended in earliest
            if ended is not first
        ),
        *hints,
        f"this incident closes when a job named {ending.job} trains again, or when you close it",
    ]
    return Finding(
        t_unix_s=ending.ended_unix_s,
        node="",
        device="node",
        kind=JOB_DIED,
        severity="critical",
        action="manual_review",
        why=why,
        rule=RULE,
        layer="progress",
        fault="unknown",
        job=ending.job,
        whose=ending.session,
    )


def describe(ended: RankExit) -> str:
    """Return how a process ended, in a few words."""
    if ended.how == "finished":
        return "finished"
    if ended.how == "stopped":
        return f"stopped by {ended.signal}" if ended.signal else "stopped by gridctl"
    if ended.signal:
        return f"killed by {ended.signal}"
    if ended.code is None:
        return "exit unknown"
    return f"exit code {ended.code}" + (" (to be requeued)" if ended.how == "requeued" else "")


def exit_groups(ending: Ending) -> list[ExitGroup]:
    """Group the ranks by their exit, the earliest group first."""
    alike: dict[tuple[str, str, int | None, str], dict[int, str]] = defaultdict(dict)
    for ended in ending.exits:
        alike[ended.of.how, ended.of.signal, ended.of.code, describe(ended.of)][ended.of.rank] = ended.node
    for rank, node in ending.unseen.items():
        why = "the node does not answer" if node else "no agent reports it"
        alike["unknown", "", None, f"exit unknown ({why})"][rank] = node
    return [
        ExitGroup(sorted(ranks), sorted(set(ranks.values()) - {""}), *key) for key, ranks in alike.items()
    ]


def resume_point(ending: Ending, catalog: Catalog, told: Saved | None) -> ResumePoint:
    """Choose the newer of gridctl's newest good checkpoint and the last one that the script reported."""
    good = [c for c in catalog.checkpoints if c.job == ending.job and c.state in GOOD and not c.abandoned]
    doubt = f" ({join_names(catalog.blind)})" if catalog.blind else ""
    if told and told.state == "told" and not (good and good[-1].t_unix_s >= told.t_unix_s):
        text = f"{_checkpoint(ending, told.step, told.t_unix_s)}, reported by the script and not verified"
        return ResumePoint(f"{text}: {told.path}", told.path, told.step)
    if not good:
        none = "no checkpoint to resume from"
        text = f"{none} was found, but not all places could be read{doubt}" if doubt else f"{none} is known"
        return ResumePoint(text)
    newest, job = good[-1], shlex.quote(ending.job)
    text = (
        f"{_checkpoint(ending, newest.step, newest.t_unix_s)}, {newest.state}: {newest.id}. Start the ranks"
        f" with `gridagent exec --job {job} --resume`, then run `gridctl checkpoint restore {job}`"
    )
    return ResumePoint(text + (f". A newer one may exist{doubt}" if doubt else ""), newest.id, newest.step)


def _checkpoint(ending: Ending, step: int, t_unix_s: float) -> str:
    lost = ending.step + 1 - step
    cost = f", {plural(lost, 'step')} lost" if lost >= 0 else ""
    return f"newest checkpoint: step {step} of {_utc(t_unix_s)}{cost}"


def _when(ending: Ending) -> str:
    return f"after step {ending.step}" if ending.step >= 0 else "before it reported a step"


def _ranks_and_nodes(group: ExitGroup) -> str:
    runs = [[rank for _, rank in run] for _, run in groupby(enumerate(group.ranks), lambda p: p[1] - p[0])]
    numbers = ",".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)
    where = f" on {join_names(group.nodes)}" if group.nodes else ""
    return f"{'ranks' if group.ranks[1:] else 'rank'} {numbers}{where}"


def _utc(t_unix_s: float) -> str:
    try:
        return f"{datetime.fromtimestamp(t_unix_s, UTC):%Y-%m-%dT%H:%M:%SZ}"
    except (ValueError, OverflowError, OSError):  # a node's clock can have any value
        return "an unknown time"
