"""A real agent keeps the slots of the node that it expects, whole or not at all, and in no file."""

import os
from urllib.parse import urlencode

import msgspec
import pytest

from gridagent import wire
from gridagent.common.lanes.client import Request, StandingClient
from gridagent.common.lanes.pacing import Flow
from gridagent.common.lanes.routes import Routes
from gridagent.wire.protection import SlotPart
from support.fleets import agents

SERIES = "0badcafe"


def test_a_buddy_keeps_whole_slots_of_expected_senders_over_one_connection() -> None:
    secret = os.urandom(16)

    def put(client: StandingClient, step: int, lineage: str = "a", size_bytes: int = len(secret)) -> None:
        query = urlencode(wire.plain(SlotPart(SERIES, 1, lineage, 0, step, size_bytes)))
        client.send(Request("PUT", f"/v1/slot/kept?{query}", len(secret), lambda: [memoryview(secret)]))

    def listed() -> list[tuple[str, int]]:
        found = buddy.client().op("snapshot.list", {"series": SERIES, "slots": True}).value
        return [(one.sender, one.step) for one in msgspec.convert(found, list[wire.Snapshot])]

    with agents.fleet() as fleet:
        buddy = fleet.agent("n1", f'snapshot_memory = "{fleet.root}"\n').start()
        holder, routes = wire.Holder("n1", buddy.url), Routes("snapshots", ["127.0.0.1"])
        expected, other = (
            StandingClient(routes, holder, fleet.agent(name).home / "trust", 60, Flow("replication"))
            for name in ("n2", "n3")
        )
        buddy.client().lease()
        buddy.client().op("snapshot.expect", {"series": SERIES, "senders": ["n2"]})
        with pytest.raises(OSError, match="expects no snapshots from n3"):
            put(other, 0)
        put(expected, 0)
        connections = list(expected._idle.values())
        put(expected, 5)
        assert list(expected._idle.values()) == connections != []
        for wrong in ((6, "b"), (6, "a", 15), (6, "a", 17), (-1,), (6, "a", 1 << 60)):
            with pytest.raises(OSError, match=r"common part|received|>= 0|can spare"):
                put(expected, *wrong)
        put(expected, 7)
        assert listed() == [("n2", 5), ("n2", 7)]
        assert not any(secret in path.read_bytes() for path in fleet.root.rglob("*") if path.is_file())
        buddy.client().op("snapshot.free", {"series": SERIES})
        assert listed() == []
        expected.close()
