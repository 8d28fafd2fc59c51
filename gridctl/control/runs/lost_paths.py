"""Journal a path that a hot standby loses after the run that added it has ended."""

from collections.abc import Iterable

from msgspec.structs import replace

from gridctl.journal.state import JournalState
from gridctl.model.fleet import Node
from gridctl.model.records import Audit

#: Each write blocks the event loop on the disk, and one switch can take every standby's path.
_WRITES_PER_TICK = 16


def journal_lost_paths(state: JournalState, nodes: Iterable[Node]) -> None:
    """Write one record for each process and path. Raises `Refused` if the journal cannot be written."""
    losses = [
        (node.name, rank, path, key)
        for node in nodes
        for rank in (node.status.ranks if node.status else ())
        for path in rank.protection.lost_paths
        if (key := ("path-lost", rank.session, path)) not in state.journaled_keys
    ]
    for name, rank, path, key in losses[:_WRITES_PER_TICK]:
        text = f"rank {rank.rank} of {rank.job} lost the path {path} to its hot standby, and uses the others"
        audit = Audit(what="path-lost", who="gridctl", node=name, job=rank.job, text=text, key=list(key))
        state.write(replace(audit, rest={"path": path}))
