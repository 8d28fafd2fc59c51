"""Collect a node's diagnostics into an archive before anything destroys them.

A collection runs in a child process (`python -m gridagent.node.evidence`), so that a driver hang or high
memory use cannot harm the agent. The child reads an `Order` from stdin and prints an `CollectionResult`.
"""

from typing import Any

import msgspec

from gridagent.wire import EvidenceItem, Owner

#: The limit on an archive's uncompressed size, and how far back its spool excerpt goes.
BYTES_MAX = 256 << 20
SPOOL_S = 3600.0


class RankProcess(msgspec.Struct, frozen=True, kw_only=True):
    """A rank of this node. `env` comes from its launch spec and has no secrets."""

    job: str
    rank: int
    pid: int
    state: str
    argv: list[str] = []
    env: dict[str, str] = {}
    owner: Owner | None = None


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """The input of a collector process."""

    id: str
    folder: str  #: the archives' folder
    sysroot: str
    spool: str
    about: dict[str, Any]  #: for the manifest: node, boot, incident, requester
    status: dict[str, Any]  #: the agent's NodeStatus
    ranks: list[RankProcess]
    logs: list[str]  #: log files that the agent follows, absolute below `sysroot`
    t_unix_s: float
    deadline_s: float  #: for the whole collection
    bytes_max: int = BYTES_MAX


class CollectionResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a collection; `error` says why there is no archive."""

    bytes: int = 0
    sha256: str = ""
    items: list[EvidenceItem] = []
    error: str = ""
