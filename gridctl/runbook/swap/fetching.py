"""The steps that bring snapshots to the processes that will load them. Pure."""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from gridagent.wire import Member, plain
from gridagent.wire.protection import SLOT
from gridctl.model.fleet import Job, Node
from gridctl.model.plans import Step
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.swap.sources import Copy


def fetch_steps(
    job: Job, readers: Sequence[tuple[Member, Copy]], nodes: Mapping[str, Node], deadline_s: float
) -> list[Step]:
    """Return the steps that put each snapshot into memory on its reader's node, and release its key."""
    senders = defaultdict(set)
    fetch = []
    for reader, copy in readers:
        args = {"snapshot": plain(copy.snapshot), "node": reader.node, "url": reader.url}
        fetch.append(to_node(nodes[copy.node], "snapshot.fetch", job.name, args, deadline_s))
        senders[reader.node].add(copy.node)
    first = readers[0][1].snapshot
    expect = [
        to_node(nodes[name], "snapshot.expect", job.name, {"series": first.series, "senders": sorted(names)})
        for name, names in sorted(senders.items())
    ]
    text = f"send the snapshots of step {first.step} to the ranks, which verify them"
    if first.tier == SLOT:
        text = f"give the ranks their slots of step {first.step}"
    return [
        Step(name="expect", text="notify the nodes of incoming snapshots", calls=expect),
        Step(name="fetch", text=text, calls=fetch, deadline_s=deadline_s + 15.0),
        *_unlock(job, readers, nodes),
    ]


def _unlock(job: Job, readers: Sequence[tuple[Member, Copy]], nodes: Mapping[str, Node]) -> list[Step]:
    """Return the step that releases the keys. A process needs none for what it wrote itself."""
    if not ((settings := job.replication) and settings.escrow) or readers[0][1].snapshot.tier == SLOT:
        return []
    calls = []
    for reader, copy in readers:
        snapshot = copy.snapshot
        if reader.role == "target" or (snapshot.rank, snapshot.epoch) != (reader.rank, job.epoch):
            args = {"snapshot": plain(snapshot), "tenant": settings.tenant, "is_signed": settings.is_signed}
            calls.append(to_node(nodes[reader.node], "snapshot.unlock", job.name, args))
    text = "release the key of each snapshot that another process may have written"
    return [Step(name="unlock", text=text, calls=calls)] if calls else []
