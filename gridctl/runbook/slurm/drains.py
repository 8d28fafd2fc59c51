"""Decide who owns a Slurm drain, and what gridctl may do to a node in Slurm. Pure.

A node has a single reason. Overwriting someone else's takes over their drain and later lifts it
(github.com/mej/nhc issue 134). So a reason is replaced, or a node resumed, only if the reason is all ours.
"""

import re
import zlib
from collections import defaultdict
from collections.abc import Iterable

from gridctl.model.slurm import Reservation, SlurmNode

#: Name prefix of our reservations.
RESERVED = "gridctl-"
_OURS = re.compile(r"(gridctl: .* \[.*) ([0-9a-f]{4})\](?: : [Rr]eboot [a-z ]{1,16})*")
#: Slurm's own reasons, which it clears by itself.
_SLURM_REASONS = ("", "Not responding")
_CORDON_PREFIX = "gridctl: cordoned"
_SOON_S = 3600.0


def reason_of(who: str, why: str, incident: str) -> str:
    """Return the reason for sinfo -R. It ends in a checksum, so an edited reason no longer counts as ours."""
    text = f"gridctl: {why[:160]} [{who[:64]} {incident or '-'}"
    text = "".join(char if char.isprintable() and char != '"' else " " for char in text)
    return f"{text} {_checksum(text)}]"


def is_ours(node: SlurmNode) -> bool:
    """Return whether the node's reason is ours, ignoring the reboot progress that Slurm appends."""
    found = _OURS.fullmatch(node.reason)
    return found is not None and _checksum(found[1]) == found[2]


def is_out(node: SlurmNode) -> bool:
    """Return whether the node takes no new jobs until it is resumed."""
    return node.state.base == "DOWN" or bool({"DRAIN", "FAIL"} & set(node.state.flags))


def objection(verb: str, node: SlurmNode) -> str:
    """Return why gridctl may not drain, resume or reboot the node, or ""."""
    if not is_ours(node) and node.reason not in (("",) if verb == "resume" else _SLURM_REASONS):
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


class SlurmView:
    """Slurm's nodes and reservations at one point in time."""

    def __init__(self, nodes: Iterable[SlurmNode] = (), reservations: Iterable[Reservation] = ()) -> None:
        self.nodes = {node.name: node for node in nodes}
        self._reserved = defaultdict(list)
        for reservation in reservations:
            for name in [] if reservation.name.startswith(RESERVED) else reservation.nodes:
                self._reserved[name].append(reservation)

    def taken(self, name: str) -> str:
        """Return why the node must be left alone, e.g. someone's drain or comment, or ""."""
        if (node := self.nodes.get(name)) is None:
            return ""
        by_hand = is_ours(node) and not node.reason.startswith(_CORDON_PREFIX)
        return objection("work", node) or f"someone took {name} out of service: {node.reason}" * by_hand

    def reserved(self, name: str, from_unix_s: float, until_unix_s: float) -> Reservation | None:
        """Return someone else's reservation of the node that overlaps this period, or None."""
        found = self._reserved.get(name, [])
        return next((r for r in found if r.start_unix_s <= until_unix_s and r.end_unix_s > from_unix_s), None)

    def why_barred(self, name: str, now_unix_s: float) -> str:
        """Return why no rank should move there, or "". Non-MAINT reservations may well be the job's own."""
        node = self.nodes.get(name)
        if node and is_out(node) and not node.reason.startswith(_CORDON_PREFIX):  # cordons: trust the agent
            return f"{name} is out of service in Slurm: {node.reason or 'no reason'}"
        for reservation in self._reserved.get(name, []):
            if (
                "MAINT" in reservation.flags
                and reservation.start_unix_s - _SOON_S <= now_unix_s < reservation.end_unix_s
            ):
                return f"{name} is in Slurm maintenance reservation {reservation.name}"
        return ""


def _checksum(text: str) -> str:
    return f"{zlib.crc32(text.encode()) & 0xFFFF:04x}"
