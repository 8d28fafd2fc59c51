"""Before a plan, a large fleet is polled only where the plan can depend on it."""

import asyncio
from collections.abc import Mapping

import pytest
from msgspec.structs import replace

from gridagent.wire import NodeStatus
from gridctl.config.files import FleetNode
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.runs.plan_inputs import SMALL_FLEET_NODES, survey_for
from gridctl.model.fleet import Node
from gridctl.model.plans import Request
from gridctl.ports.agents import AgentUnreachable
from support.samples.runbook_world import JOB, rank, spare, status

LARGE = SMALL_FLEET_NODES + 1


class UnpromptedOnce(Poll):
    """Polls each node once by itself, so that every later call is the survey's."""

    async def _poll_forever(self, member: FleetNode) -> None:
        await self._poll_node(member)


class Site:
    """n0 has a spare, n1 to n3 run the job, n4 and n5 another, and the rest are idle."""

    def __init__(self, size: int) -> None:
        held = {at: {"ranks": [rank(at - 1)]} for at in (1, 2, 3)} | {0: {"spares": [spare()]}}
        held |= {at: {"ranks": [rank(at - 4, job="other", world_size=2)]} for at in (4, 5)}
        statuses = [status(f"n{at}", **held.get(at, {})) for at in range(size)]
        self.statuses = {found.url: found for found in statuses}
        self.asked: list[int] = []
        self.down, self.cordoned = "", False

    async def status(self, url: str) -> NodeStatus:
        found = self.statuses[url]
        self.asked.append(int(found.node[1:]))
        if found.node == self.down:
            raise AgentUnreachable("no route")
        return replace(found, cordoned=self.cordoned)

    async def survey(self, request: Request, down: str = "") -> Mapping[str, Node]:
        """Survey after every node was cordoned, which only a new poll shows."""
        poll = UnpromptedOnce(self)
        poll.set_members(FleetNode(name=found.node, url=url) for url, found in self.statuses.items())
        try:
            while len(self.asked) < len(self.statuses):
                await poll.wait_first_poll()
            self.asked, self.down, self.cordoned = [], down, True
            return await survey_for(poll, request)
        finally:
            await poll.close()


@pytest.mark.parametrize(
    ("size", "wanted", "polled"),
    [
        (SMALL_FLEET_NODES, Request(node="n2"), list(range(SMALL_FLEET_NODES))),
        (LARGE, Request(node="n2"), [0, 1, 2, 3]),
        (200, Request(node="n2", to="n20"), [0, 1, 2, 3, 20]),
        (LARGE, Request(job="other"), [0, 4, 5]),
        (LARGE, Request(node="n4", job=JOB), [0, 1, 2, 3, 4, 5]),
        (LARGE, Request(node="n9", runbook="reset"), [0, 9]),
        (LARGE, Request(node="typo", job="typo"), [0]),
    ],
)
def test_who_is_polled(size: int, wanted: Request, polled: list[int]) -> None:
    site = Site(size)
    nodes = asyncio.run(site.survey(wanted))
    assert sorted(site.asked) == polled
    assert [at for at in range(size) if nodes[f"n{at}"].status.cordoned] == polled


def test_a_node_of_the_job_that_just_fell_silent_is_unreachable() -> None:
    nodes = asyncio.run(Site(LARGE).survey(Request(node="n2"), down="n3"))
    assert {name: node.error.endswith("no route") for name, node in nodes.items() if not node.reachable} == {
        "n3": True
    }
