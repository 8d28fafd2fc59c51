"""A node as Slurm describes it."""

import re

import msgspec

from gridctl.model.cluster.slurm_states import State

NODES_MAX = 100_000
_STAMP = re.compile(
    r" ?\[(?P<user>[\w.@+-]{1,64})@(?P<time>[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2})\]\s*$"
)


class Node(msgspec.Struct, frozen=True):
    """One node, as one source describes it."""

    name: str
    state: State | None = None
    reason: str = ""
    user: str = ""  #: who gave the reason
    gpus_used: tuple[int, ...] = ()
    gres: str = ""
    source: str = ""


def without_stamp(text: str) -> tuple[str, str]:
    """Strip Slurm's trailing " [user@time]" from a reason; return the reason and the user."""
    match = _STAMP.search(text)
    return (text[: match.start()].strip(), match["user"]) if match else (text.strip(), "")
