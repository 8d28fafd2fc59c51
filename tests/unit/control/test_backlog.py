"""In a large fleet, routine batches give way to events and keep their order."""

import asyncio
import random

import pytest

from gridagent.wire import StreamRecord
from gridagent.wire.batches import Packer, Unpacker
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.polling.streams import HOLD_NODES, WAITING_MAX, NodeStreams
from gridctl.ports.agents import AgentTimeout
from support.samples.runbook_world import node, status

NAMES = [f"n{number}" for number in range(HOLD_NODES)]


def feed_order(kinds, broken=()):
    """Stream one batch for each of a node's `kinds`, all at once. Return the (node, seq) that are fed."""
    fed = []

    class Agents:
        async def stream(self, url, name, *_):
            packer, unpacker = Packer(), Unpacker(name)
            for seq, kind in enumerate(kinds[name], 1):
                packer.add(StreamRecord(seq=seq, boot="b", t_unix_s=seq, node=name, kind=kind, v={}))
                yield unpacker.unpack(packer.line(0.0))
                assert seq - sum(sender == name for sender, _ in fed) < WAITING_MAX
            if name in broken:
                raise AgentTimeout("timed out")
            await asyncio.Event().wait()

    async def main():
        agents = Agents()
        streams = NodeStreams(agents, lambda r: fed.append((r.node, r.seq)), Poll(agents), None, {}, print)
        streams.sync({name: node(status(name)) for name in kinds})
        while streams.seqs != {name: len(sent) for name, sent in kinds.items()}:
            await asyncio.sleep(0)
        await streams.close()

    asyncio.run(main())
    return fed


def test_an_event_overtakes_other_nodes_but_not_its_own():
    kinds = {name: ["beat", "progress"] for name in NAMES} | {NAMES[-1]: ["beat", "log"]}
    assert feed_order(kinds)[:2] == [(NAMES[-1], 1), (NAMES[-1], 2)]


@pytest.mark.parametrize("seed", range(5))
def test_every_record_arrives_once_and_in_order_even_if_its_stream_breaks(seed):
    rng = random.Random(seed)
    kinds = {
        name: rng.choices(["beat", "progress", "log"], [5, 3, 1], k=rng.randint(1, 12)) for name in NAMES
    }
    fed = feed_order(kinds, broken=rng.sample(NAMES, 20))
    for name, sent in kinds.items():
        assert [seq for sender, seq in fed if sender == name] == list(range(1, len(sent) + 1))
