"""Decide who owns a Slurm drain, and what gridctl may do to a node in Slurm. Pure.

A node has a single reason. Overwriting someone else's takes over their drain and later lifts it
(github.com/mej/nhc issue 134). So a reason is replaced, or a node resumed, only if the reason is all ours.
"""

import copy
from collections.abc import Iterable

from gridctl.model.cluster.scheduler import SLURM, SchedulerNode
from gridctl.model.cluster.slurm import Reservation, SlurmNode
from gridctl.runbook.scheduling import SchedulerView, is_signed

#: Name prefix of our reservations.
RESERVED = "gridctl-"
#: Slurm's own reasons, which it clears by itself.
_SLURM_REASONS = ("", "Not responding")


def reason_in_force(node: SlurmNode) -> str:
    """Return why the node is out, or "". Without slurmdbd, 23.11 to 25.11 keep the reason after a resume."""
    return node.reason if is_out(node) else ""


def is_ours(node: SlurmNode) -> bool:
    """Return whether the node is out for a reason that is all ours."""
    return is_signed(reason_in_force(node))


def is_out(node: SlurmNode) -> bool:
    """Return whether the node takes no new jobs until it is resumed."""
    return node.state.base == "DOWN" or bool({"DRAIN", "FAIL"} & set(node.state.flags))


def objection(verb: str, node: SlurmNode) -> str:
    """Return why gridctl may not drain, resume or reboot the node, or ""."""
    if not is_ours(node) and reason_in_force(node) not in (("",) if verb == "resume" else _SLURM_REASONS):
        return (
            f"{node.name} has a reason set by {node.reason_by or 'someone else'}, who must clear it:"
            f" {node.reason}"
        )
    if verb != "drain" and node.comment:
        return f"{node.name} has someone else's comment: {node.comment}"
    if any(flag.startswith("REBOOT") for flag in node.state.flags):
        return f"{node.name} is being rebooted: wait, or run `scontrol cancel_reboot`"
    if verb == "resume" and not is_out(node):
        return f"{node.name} is neither drained nor down"
    if is_out(node) and not node.reason:
        return f"someone took {node.name} out of service without giving a reason"
    return ""


def scheduler_node(node: SlurmNode) -> SchedulerNode:
    """Return the node in the terms that the schedulers share."""
    return SchedulerNode(
        name=node.name,
        scheduler=SLURM,
        out=is_out(node),
        closed=is_out(node),
        draining=bool({"DRAIN", "FAIL"} & set(node.state.flags)),
        ours=is_ours(node),
        reason=reason_in_force(node),
        own_reason=node.reason if is_ours(node) else "",
        reason_by=node.reason_by if is_out(node) else "",
        busy=node.state.running,
        why_not_drain=objection("drain", node),
        why_not_resume=objection("resume", node),
        why_not_work=objection("work", node),
    )


class SlurmView(SchedulerView):
    """Slurm's part of the view. `nodes` has what only Slurm reports."""

    def __init__(self, nodes: Iterable[SlurmNode] = (), reservations: Iterable[Reservation] = ()) -> None:
        self.nodes = {node.name: node for node in nodes}
        theirs = (reservation for reservation in reservations if not reservation.name.startswith(RESERVED))
        super().__init__(map(scheduler_node, self.nodes.values()), theirs)

    def stale(self, why: str) -> "SlurmView":
        """Return the same view, marked as out of date."""
        view = copy.copy(self)
        view.unknown = {SLURM: why}
        return view
