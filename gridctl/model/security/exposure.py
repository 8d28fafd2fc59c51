"""An exposure: a node may hold a job's keys or plaintext, until the node itself confirms the opposite."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from gridagent.wire import Member, Terms
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.model.fleet import Node, ranks_of
from gridctl.model.plans import Plan

#: What is held: a process's state and transfer keys; released data keys; all that a departing node stores.
PLAINTEXT, KEY, STORED = "plaintext", "key", "stored"
#: The first of these calls may send state.
_SENDS = frozenset(
    {
        "handover.startup",
        "handover.shadow",
        "handover.prove",
        "handover.join",
        "handover.admit",
        "snapshot.fetch",
    }
)


class Exposure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Identified by `run`, `node` and `holder`."""

    run: str  #: a run, restore, verified checkpoint, maintenance or quarantine ticket
    node: str
    holder: str  #: a session, the offer of a key's release, or a chassis serial
    holds: str
    role: str  #: source, donor, target, restored, reader, repair
    job: str = ""
    rank: int | None = None


def opening(exposures: Iterable[Exposure]) -> dict[str, Any]:
    """Return the field that opens them. It rides on the record that precedes the act, and costs no write."""
    found = {(one.node, one.holder): one for one in exposures if not is_rehearsal(one.job)}
    return {"exposes": msgspec.to_builtins(list(found.values()))} if found else {}


def of_key(run: str, job: str, terms: Terms) -> Exposure:
    """Return the exposure of a key's release."""
    return Exposure(run=run, node=terms.node, holder=terms.offer, holds=KEY, role="reader", job=job)


def of_restore(run: str, job: str, members: Iterable[Member]) -> list[Exposure]:
    """Return the exposures of the processes that load a checkpoint."""
    return [
        Exposure(
            run=run, node=m.node, holder=m.session, holds=PLAINTEXT, role="restored", job=job, rank=m.rank
        )
        for m in members
    ]


def of_step(run: str, plan: Plan, step: str, nodes: Mapping[str, Node]) -> list[Exposure]:
    """Return a run's exposures if this is its first step that may send state."""
    first = next((s.name for s in plan.steps if any(call.kind in _SENDS for call in s.calls)), "")
    return [
        Exposure(run=run, node=node, holder=session, holds=PLAINTEXT, role=role, job=plan.job, rank=rank)
        for role, rank, node, session in (_processes(plan, nodes) if step == first else ())
    ]


def _processes(plan: Plan, nodes: Mapping[str, Node]) -> Iterator[tuple[str, int, str, str]]:
    calls = [call for step in plan.steps for call in step.calls]
    if plan.traits.restarts:  # its members are runners, which read no state
        readers = (call for call in calls if call.kind == "job.convert")
        yield from (("reader", call.args["rank"], call.node, call.args["session"]) for call in readers)
        return
    restores = any(call.kind == "snapshot.fetch" for call in calls)
    for member in plan.members:
        if member.role == "target":
            yield "target", member.rank, member.node, member.session
        elif restores and member.role == "survivor":
            yield "restored", member.rank, member.node, member.session
        if member.adopts >= 0:
            yield "target", member.adopts, member.node, member.session
            yield _dead(plan.job, member.adopts, plan.node, nodes.values())
    for move in plan.moves if plan.has_cutover else ():
        if move.dead and (plan.standing or plan.traits.quorum):  # before a grow, the shrink has recorded it
            yield _dead(plan.job, move.rank, move.origin, filter(None, [nodes.get(move.origin)]))
        if not (move.dead and restores):
            yield "donor" if move.dead else "source", move.rank, move.source.node, move.source.session


def _dead(job: str, rank: int, origin: str, nodes: Iterable[Node]) -> tuple[str, int, str, str]:
    """Find a dead rank's last process. If nobody remembers it, nobody can confirm its end."""
    found = [r for node in nodes for r in ranks_of(node) if (r.job, r.rank) == (job, rank)]
    if last := max(found, key=lambda r: (r.t_step_unix_s, r.epoch), default=None):
        return "source", rank, last.node, last.session
    return "source", rank, origin, f"unknown process of rank {rank}"
