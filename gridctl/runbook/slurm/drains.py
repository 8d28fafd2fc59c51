"""Whose a drain in Slurm is, and what gridctl may do to a node there. Pure.

A node has one reason. Who writes over somebody's makes that drain his own, and lifts it later
(github.com/mej/nhc issue 134). So a reason is replaced, or a node resumed, only if all of it is ours.
"""

import re
import zlib
from collections import defaultdict
from collections.abc import Iterable

from gridctl.model.slurm import Reservation, SlurmNode

#: What our reservations' names begin with.
RESERVED = "gridctl-"
_OURS = re.compile(r"(gridctl: .* \[.*) ([0-9a-f]{4})\](?: : [Rr]eboot [a-z ]{1,16})*")
#: Slurm's own, which it takes back by itself.
_NOBODYS = ("", "Not responding")
_OF_A_CORDON = "gridctl: cordoned"
_SOON_S = 3600.0


def reason_of(who: str, why: str, incident: str) -> str:
    """For sinfo -R. It ends in a check, so that words which somebody adds make it theirs."""
    text = f"gridctl: {why[:160]} [{who[:64]} {incident or '-'}"
    text = "".join(letter if letter.isprintable() and letter != '"' else " " for letter in text)
    return f"{text} {_check(text)}]"


def is_ours(node: SlurmNode) -> bool:
    """Slurm itself appends how far a reboot has come."""
    found = _OURS.fullmatch(node.reason)
    return found is not None and _check(found[1]) == found[2]


def is_out(node: SlurmNode) -> bool:
    """Does it take no new job until somebody says so?"""
    return node.state.base == "DOWN" or bool({"DRAIN", "FAIL"} & set(node.state.flags))


def objection(verb: str, node: SlurmNode) -> str:
    """Why gridctl does not drain, resume or reboot it; "": it does."""
    if not is_ours(node) and node.reason not in (("",) if verb == "resume" else _NOBODYS):
        return (
            f"{node.name} has a reason of {node.reason_by or 'somebody'}, who alone lifts it: {node.reason}"
        )
    if verb != "drain" and node.comment:
        return f"{node.name} has somebody's comment: {node.comment}"
    if any(flag.startswith("REBOOT") for flag in node.state.flags):
        return f"{node.name} is being rebooted: wait for that, or `scontrol cancel_reboot`"
    if verb == "resume" and not is_out(node):
        return f"{node.name} is neither drained nor down"
    if is_out(node) and not node.reason:
        return f"somebody has taken {node.name} out without a reason"
    return ""


class Seen:
    """What Slurm has said of its nodes at one time."""

    def __init__(self, nodes: Iterable[SlurmNode] = (), reservations: Iterable[Reservation] = ()) -> None:
        self.nodes = {node.name: node for node in nodes}
        self._reserved = defaultdict(list)
        for its in reservations:
            for name in [] if its.name.startswith(RESERVED) else its.nodes:
                self._reserved[name].append(its)

    def taken(self, name: str) -> str:
        """Somebody's word on a node, for which it is left alone; "": there is none."""
        if (node := self.nodes.get(name)) is None:
            return ""
        by_hand = is_ours(node) and not node.reason.startswith(_OF_A_CORDON)
        return objection("work", node) or f"somebody has taken {name} out: {node.reason}" * by_hand

    def reserved(self, name: str, from_unix_s: float, until_unix_s: float) -> Reservation | None:
        """Somebody else's that has the node at some moment of that time."""
        found = self._reserved.get(name, [])
        return next((r for r in found if r.start_unix_s <= until_unix_s and r.end_unix_s > from_unix_s), None)

    def bar(self, name: str, now_unix_s: float) -> str:
        """Why no rank should move there. Any other reservation may well be the job's own."""
        node = self.nodes.get(name)
        if node and is_out(node) and not node.reason.startswith(_OF_A_CORDON):  # the agent knows better
            return f"{name} is out in Slurm: {node.reason or 'no reason'}"
        for its in self._reserved.get(name, []):
            if "MAINT" in its.flags and its.start_unix_s - _SOON_S <= now_unix_s < its.end_unix_s:
                return f"{name} is in the maintenance {its.name} of Slurm"
        return ""


def _check(text: str) -> str:
    return f"{zlib.crc32(text.encode()) & 0xFFFF:04x}"
