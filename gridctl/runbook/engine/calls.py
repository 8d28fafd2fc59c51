"""Calls of a plan to a process or to its node, and refusals of theirs that a plan may put up with."""

from collections.abc import Sequence
from typing import Any

from gridagent.wire import Member
from gridctl.model.fleet import Node
from gridctl.model.plans import Call

#: The process is not there any more: then there is nothing to undo or to release.
GONE = ["not-found"]
#: It may end before it has answered, or never have heard of the hand-over; what was prepared also ends
#: by itself (`ttl_s`).
ENDING = [*GONE, "op-failed"]
#: A node that is left may well die. Its old process is fenced by its epoch and never trains again.
LEFT = [*ENDING, "node-unreachable"]


def to_node(node: Node, kind: str, job: str, args: dict[str, Any], deadline_s: float = 30.0) -> Call:
    """One that the agent carries out."""
    return Call(node=node.name, url=node.url, kind=kind, job=job, args=args, deadline_s=deadline_s)


def to_session(
    member: Member,
    kind: str,
    job: str,
    args: dict[str, Any],
    deadline_s: float = 30.0,
    tolerate: Sequence[str] = (),
) -> Call:
    """One that is about a process."""
    return Call(
        node=member.node,
        url=member.url,
        kind=kind,
        job=job,
        args={**args, "session": member.session},
        deadline_s=deadline_s,
        tolerate=list(tolerate),
    )
