"""What is computed for a few nodes equals that part of what is computed for the whole fleet."""

import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.wire import StreamRecord
from gridctl.control.incidents.monitor import JobCache
from gridctl.control.runs.placement import node_places
from gridctl.model.cluster.kubernetes import ClusterView
from gridctl.model.cluster.topology import Switch, Zone
from gridctl.model.fleet import JobIndex, Node, jobs, ranks_of
from gridctl.model.health.device_cache import DeviceLog
from gridctl.runbook.slurm.drains import SlurmView
from support.samples.runbook_world import node, rank, status


def random_nodes(chance: random.Random) -> dict[str, Node]:
    def ranks() -> list:
        states = chance.choices(["training", "standing", "lost", "finished"], k=chance.randrange(3))
        return [rank(chance.randrange(3), job=chance.choice("abcdef"), state=state) for state in states]

    statuses = [status(f"n{n}", ranks=ranks(), cooling_zone=chance.choice(["", "y", "z"])) for n in range(9)]
    found = {st.node: node(st, missed=ranks(), reachable=chance.random() < 0.8) for st in statuses}
    return found | {"n9": Node(name="n9", url="")}


@pytest.mark.parametrize("seed", range(10))
def test_the_jobs_of_a_node(seed: int) -> None:
    nodes = random_nodes(random.Random(seed)).values()
    index = JobIndex(nodes)
    for one in nodes:
        assert index.on(one) == [job for job in jobs(nodes) if job.name in {r.job for r in ranks_of(one)}]


@pytest.mark.parametrize("seed", range(10))
def test_cached_jobs_follow_every_change(seed: int) -> None:
    nodes, cache = random_nodes(chance := random.Random(seed)), JobCache()
    for _ in range(100):
        other = chance.choice(list(random_nodes(chance).values()))
        field, known = chance.choice(["status", "missed", "reachable", "complete"]), nodes[other.name]
        if field != "complete":
            nodes[other.name] = replace(known, **{field: getattr(other, field)})
        elif known.status:
            flipped = replace(known.status, complete=not known.status.complete)
            nodes[other.name] = replace(known, status=flipped)
        members = [one for one in nodes.values() if chance.random() < 0.97]
        assert cache.jobs(members) == jobs(members)


@pytest.mark.parametrize("seed", range(10))
def test_the_place_of_a_node(seed: int) -> None:
    nodes, devices = random_nodes(chance := random.Random(seed)), DeviceLog()
    for name in nodes:
        for second in (1, 2):
            link = {"state": 1, "rate_gbps": 400, "tx_bytes_total": (second + chance.random()) * 1e10}
            for device, values in {"gpu:0": {"power_w": chance.randrange(700)}, "nic:a/1": link}.items():
                v = {"device": device, "v": values}
                devices.feed(StreamRecord(seq=1, boot="b", t_unix_s=second, node=name, kind="sample", v=v))
    config = SimpleNamespace(switch=[Switch(name="s", nodes="n[0-4]")], zone=[Zone(name="z", capacity_w=9e3)])
    state = SimpleNamespace(maintenance=SimpleNamespace(cases={}))
    fleet = SimpleNamespace(
        clock=SYSTEM_CLOCK,
        nodes=nodes,
        devices=devices,
        config=config,
        slurm=SlurmView(),
        scheduling=SlurmView(),
        kubernetes=ClusterView(),
        state=state,
    )
    places = node_places(fleet)
    assert any(place.uplink_share for place in places)
    assert [place for name in nodes for place in node_places(fleet, {name})] == places
