"""`gridctl fabric` with real agents, and the bounds of a check on a large fleet."""

import asyncio
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.common.home import AgentConfig
from gridagent.node.api import arrived_dscp
from gridagent.node.fabric.prober import Prober
from gridagent.wire.fabric import PathProbe, PathReading
from gridctl.assess.path_log import PathLog
from gridctl.cli.exits import Exit
from gridctl.control.runs import path_probes
from gridctl.model.policy import Policy
from gridctl.ports.agents import AgentRefused
from support.fleets.agents import Refused
from support.fleets.command_line import data, gridctl
from support.fleets.links import NEEDS_MPTCP, run_apart, run_apart_as_root
from support.fleets.swap_fleet import swap_fleet
from support.samples.runbook_world import node, rank, status

SCENARIOS = [
    "probes lanes",
    pytest.param("setup", marks=[pytest.mark.matrix, NEEDS_MPTCP]),
    *(
        pytest.param(name, marks=pytest.mark.rotating)
        for name in ("losses", "own_faults", "congestion", "planning")
    ),
    *(
        pytest.param(name, marks=[pytest.mark.rotating, NEEDS_MPTCP])
        for name in ("troubled_setup", "console")
    ),
]


@pytest.mark.parametrize("names", SCENARIOS)
def test_on_two_links(names: str) -> None:
    print(run_apart("support.fleets.fabric_site", *names.split()))


@pytest.mark.rotating
def test_a_mark_that_is_rewritten_on_the_way_degrades_its_path() -> None:
    run_apart_as_root("support.fleets.fabric_site", "rewritten_marks")


@pytest.mark.parametrize("dscp", [0, 36, 63])
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_the_mark_that_arrives_is_reported(host: str, dscp: int) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    option = (socket.IPPROTO_IPV6, socket.IPV6_TCLASS) if ":" in host else (socket.IPPROTO_IP, socket.IP_TOS)
    try:
        server = socket.create_server((host, 0), family=family)
    except OSError:
        pytest.skip(f"this machine has no {host}")
    with server, socket.socket(family) as client:
        client.setsockopt(*option, dscp << 2)
        client.connect(server.getsockname())
        with server.accept()[0] as accepted:
            accepted.setsockopt(*option, 8 << 2)
            assert arrived_dscp(accepted) == dscp


def test_congestion_counters_are_read_around_a_probe(tmp_path: Path) -> None:
    counter = tmp_path / "sys/class/infiniband/mlx5_0/ports/1/hw_counters/np_cnp_sent"
    counter.parent.mkdir(parents=True)
    counter.write_text("7")

    class Meanwhile(list[int]):
        def __contains__(self, _: object) -> bool:
            return bool(counter.write_text(str(10**12)))

    with swap_fleet() as fleet:
        config = AgentConfig(node="n1", listen="127.0.0.1:0", sysroot=str(tmp_path))
        prober, probe = (
            Prober(config, fleet.agent().trust),
            PathProbe("n2", ["127.0.0.1"], 1, skip=Meanwhile()),
        )
        assert [asyncio.run(prober.probe(probe))[0].congestion[:4] for _ in range(2)] == ["CNPs", ""]


@pytest.mark.matrix
def test_one_address_and_bad_input() -> None:
    with swap_fleet() as fleet:
        first, second = fleet.nodes("n1", "n2")
        fleet.home.policy_file.write_text("[slo]\nrack_latency_us = 0.5\n")
        fleet.controller()
        shown = gridctl(fleet.root, "fabric", "check", expect=Exit.NOT_VERIFIED).stdout
        assert "one path only: n[1-2]" in shown
        (path,) = data(fleet.root, "fabric", "paths", "--where", "node=n1")["paths"]
        assert "exceeds the objective" in path["why"]
        assert path["bytes_per_s"]
        assert len(gridctl(fleet.root, "fabric", "paths", "-o", "csv").stdout.splitlines()) == 3
        for words in ("check n[1-3]", "paths --to n9", "setup a/b"):
            gridctl(fleet.root, "fabric", *words.split(), expect=Exit.NOT_FOUND)
        mistaken = PathProbe("n7", [second.address], second.client().port)
        assert first.client().post("/v1/fabric/probe", mistaken)[0]["outcome"] == "unknown"
        with pytest.raises(Refused, match="forbidden"):
            first.client("viewer").post("/v1/fabric/probe", mistaken)


def test_a_large_fleet_is_probed_within_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = {
        f"n{n}": node(
            status(
                f"n{n}",
                rack=f"r{n // 16}",
                ranks=[rank(n)] * (n % 10 > 0),
                addresses=["a", "b"][: 1 + (n < 4)],
            )
        )
        for n in range(2500)
    }
    names, in_use, calls = {one.url: name for name, one in nodes.items()}, set(), []

    async def answer(url: str, _: str, probe: PathProbe, __: Any) -> list[PathReading]:
        ends = {names[url], probe.peer}
        assert not in_use & ends
        assert not (probe.load and any(nodes[name].status.ranks for name in ends))
        in_use.update(ends)
        calls.append((probe.load, len(in_use) // 2))
        await asyncio.sleep(0)
        in_use.difference_update(ends)
        if names[url] == "n7":
            raise AgentRefused("forbidden", "not for this caller", 403)
        return [PathReading("answered", round_trips_us=[9], bytes_per_s=1e9)] * 2

    fleet: Any = SimpleNamespace(
        clock=SYSTEM_CLOCK, nodes=nodes, paths=PathLog(), policy=Policy(), read_only=""
    )
    fleet.agents = SimpleNamespace(fabric=answer)
    fleet.poll = SimpleNamespace(poll_now=lambda _: asyncio.sleep(0))

    async def play() -> None:
        monkeypatch.setattr(path_probes, "SWEEP_S", 0)
        probes = path_probes.PathProbes(fleet)
        with monkeypatch.context() as late:
            late.setattr(path_probes, "CHECK_S", 0)
            assert {path.state for path in (await probes.check(nodes, "", load=False)).paths} == {"unknown"}
        await probes.tick()
        await probes._sweep
        assert [load for load, _ in calls] == [False] * 4, "by itself, only nodes with several addresses"
        found = await probes.check(nodes, "", load=False)
        assert [(p.node, "not for this caller" in p.why) for p in found.paths if p.state != "up"] == [
            ("n7", True)
        ]

    asyncio.run(play())
    assert dict(sorted(calls)) == {False: path_probes.PROBES_MAX, True: path_probes.LOADS_MAX}
    assert len(calls) < 2 * len(nodes)
