"""Controllers' leases against the agents' real lease logic, with nodes that some of them cannot reach."""

import asyncio
import contextlib
import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast

import pytest

from gridagent.errors import Refused as AgentRefusal
from gridagent.node.ops.lease import Lease
from gridagent.wire import LeaseReply, LeaseRequest
from gridctl.control.fleet.lease import FleetLease
from gridctl.errors import Refused
from gridctl.ports.agents import AgentRefused, AgentUnreachable
from gridctl.runbook.engine.scope import Scope

Nodes = dict[str, Lease]


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    monkeypatch.setattr("gridctl.control.fleet.lease.TTL_S", 3600.0)
    return {name: Lease(tmp_path / name, monotonic=lambda: 0.0) for name in "abcdefg"}


class Controller(FleetLease):
    def __init__(self, nodes: Nodes, holder: str, silent: Iterable[str] = ()) -> None:
        self.nodes, self.silent = nodes, set(silent)
        self.asked: set[str] = set()
        self.losses: asyncio.Queue[str] = asyncio.Queue()
        urls = {name: name for name in nodes}
        super().__init__(cast(Any, self), holder, lambda: urls, lambda code, _: self.losses.put_nowait(code))

    async def lease(self, url: str, request: LeaseRequest) -> LeaseReply:
        self.asked.add(url)
        await asyncio.sleep(0)
        if url in self.silent:
            raise AgentUnreachable("no answer")
        return self.nodes[url].acquire(request)

    async def starts(self, job: str) -> bool:
        with contextlib.suppress(Refused):
            await self.take(job, 0, Scope.of_job(job))
            self.check_granted([], job)
            return True
        return False

    def acts_on(self) -> str:
        found = ""
        for name, node in self.nodes.items():
            with contextlib.suppress(AgentRefusal):
                node.check(self.holder, self.fence_on(name))
                found += name
        return found


def test_controllers_share_a_fleet_but_no_node(nodes: Nodes) -> None:
    async def check() -> None:
        ann, bob = Controller(nodes, "ann"), Controller(nodes, "bob")
        assert await ann.starts("abc")
        assert ann.asked == set("abc")
        with pytest.raises(Refused, match="ann holds the lease on c"):
            await bob.take("run", 0, Scope.of_job("cde"))
        assert await bob.starts("fg")
        in_flight = ann.fence_on("c")
        assert await ann.starts("cde")
        assert ann.fence_on("c") == in_flight
        await ann.drop("abc")
        assert (ann.acts_on(), bob.acts_on()) == ("cde", "fg")

    asyncio.run(check())


@pytest.mark.parametrize(("job", "asked"), [("abc", "abc"), ("ab", "abcdefg")])
def test_a_dead_node_does_not_block_its_job(nodes: Nodes, job: str, asked: str) -> None:
    async def check() -> None:
        ann = Controller(nodes, "ann", silent="a")
        assert await ann.starts(job)
        assert ann.asked == set(asked)
        await ann.drop(job)
        assert not any(node.live for node in nodes.values())

    asyncio.run(check())


@pytest.mark.costly
def test_no_partition_gives_a_job_to_two_controllers(nodes: Nodes) -> None:
    async def winners(rng: random.Random) -> int:
        job, side = "abcde"[: rng.randint(1, 5)], {name for name in nodes if rng.random() < 0.5}
        other = {name for name in nodes if name not in side and rng.random() < 0.9}
        both = [Controller(nodes, "ann", side), Controller(nodes, "bob", other)]
        started = await asyncio.gather(*(controller.starts(job) for controller in both))
        await asyncio.gather(*(controller.drop(job) for controller in both))
        return sum(started)

    assert max(asyncio.run(winners(random.Random(seed))) for seed in range(60)) == 1


def test_a_new_leader_fences_the_old_one_at_once(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridctl.control.fleet.lease.TTL_S", 0.03)

    async def check() -> None:
        old, new = Controller(nodes, "team"), Controller(nodes, "team")
        await old.take("run", 0, Scope.of_nodes("ab"))
        await new.take("run", 1000, Scope.of_nodes("ab"))
        assert (old.acts_on(), new.acts_on()) == ("", "ab")
        assert await old.losses.get() == "fenced"
        await old.drop("run")
        assert new.acts_on() == "ab"

    asyncio.run(check())


@pytest.mark.parametrize("code", ["fenced", "no-lease"])
def test_a_lost_node_halts_only_its_own_run(nodes: Nodes, code: str) -> None:
    async def check() -> None:
        ann, lost = Controller(nodes, "team"), []
        ann.on_user_lost = lambda why, _, user: lost.append((user, why))
        assert await ann.starts("abc")
        assert await ann.starts("de")
        if code == "fenced":
            await Controller(nodes, "team").take("run", 1000, Scope.of_nodes("a"))
        else:
            ann.silent = set("abcfg")
            for name in "abc":
                ann._asks[name].until_s = 0.0
        await ann._request(ann._asks.values(), 3600.0)
        await ann._check_renewed()
        assert (lost, ann.granted) == ([("abc", code)], ["d", "e"])
        await ann.drop("abc")
        assert ann.acts_on() == "de"

    asyncio.run(check())


def test_a_leader_deposed_while_it_asks_does_not_outbid_the_new_one(nodes: Nodes) -> None:
    async def check() -> None:
        old, new = Controller(nodes, "team"), Controller(nodes, "team")
        await new.take("run", 1000, Scope.of_job("abc"))
        asking = asyncio.create_task(old.starts("abc"))
        await asyncio.sleep(0)
        old.forget()
        assert not await asking
        assert new.acts_on() == "abc"

    asyncio.run(check())


def test_a_node_that_did_not_grant_the_lease_or_too_few_voters_keep_a_run_from_starting(nodes: Nodes) -> None:
    async def check() -> None:
        ann = Controller(nodes, "ann", silent="ab")
        await ann.take("run", 0, Scope.of_job("abc"))
        ann.check_granted("cd", "ac")
        with pytest.raises(Refused, match="a did not grant the lease: no answer"):
            ann.check_granted("ca")
        with pytest.raises(Refused, match="1 of 3 nodes of the job"):
            ann.check_granted("c", "abc")
        assert ann.held
        await ann.drop("run")
        assert not ann.held

    asyncio.run(check())


def test_a_refusal_leaves_no_lease_behind(nodes: Nodes) -> None:
    class Viewer(Controller):
        async def lease(self, url: str, request: LeaseRequest) -> LeaseReply:
            raise AgentRefused("forbidden", "a viewer may not act")

    async def check() -> None:
        for controller, code in (
            (Controller(nodes, "ann", "abcd"), "no-lease"),
            (Viewer(nodes, "v"), "forbidden"),
        ):
            with pytest.raises(Refused) as refused:
                await controller.take("run", 0)
            assert (refused.value.code, any(node.live for node in nodes.values())) == (code, False)

    asyncio.run(check())


def test_a_deposed_leader_gets_no_lease_even_without_a_vote(nodes: Nodes) -> None:
    async def check() -> None:
        old = Controller(nodes, "team")
        asking = asyncio.create_task(old.take("run", 0, Scope.of_nodes("a")))
        await asyncio.sleep(0)
        old.forget()
        with pytest.raises(Refused, match="lost its leases"):
            await asking

    asyncio.run(check())


def test_it_is_renewed_as_long_as_any_run_needs_it(nodes: Nodes) -> None:
    async def check() -> None:
        ann = Controller(nodes, "ann")
        assert [await ann.starts("a"), await ann.starts("b")] == [True, True]
        await ann.drop("a")
        assert ann._renewal
        await ann.drop("b")
        assert not ann._renewal

    asyncio.run(check())


def test_a_fence_that_was_overtaken_is_lost_even_after_the_other_has_let_go(nodes: Nodes) -> None:
    async def check() -> None:
        old, new = Controller(nodes, "team"), Controller(nodes, "team")
        await old.take("run", 0, Scope.of_nodes("a"))
        await new.take("run", 1000, Scope.of_nodes("a"))
        await old._request(old._asks.values(), 3600.0)
        with pytest.raises(Refused, match="team holds it with fence 1001"):
            old.check_granted("a")
        await new.drop("run")
        await old._request(old._asks.values(), 3600.0)
        with pytest.raises(Refused, match="seen a newer fence"):
            old.check_granted("a")
        with pytest.raises(Refused, match="another controller took the lease"):
            await old._check_renewed()
        assert not old.held
        assert await Controller(nodes, "bob").starts("a"), "it asks again above the fence that it is told"

    asyncio.run(check())


def test_a_node_that_had_seen_the_same_fence_does_not_halt_the_run(nodes: Nodes) -> None:
    async def check() -> None:
        ann, bob = Controller(nodes, "ann", silent="a"), Controller(nodes, "bob")
        assert [await ann.starts("abc"), await bob.starts("a")] == [True, True]
        await bob.drop("a")
        ann.silent.clear()
        await ann._request(ann._asks.values(), 3600.0)
        await ann._check_renewed()
        assert ann.acts_on() == "bc"
        ann._asks["b"].until_s = 0.0
        with pytest.raises(Refused, match="it ran out"):
            ann.check_granted("b")

    asyncio.run(check())
