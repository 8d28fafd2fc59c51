"""One cause on many nodes in the controller: journal, notifications, and what operators see and do."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

from gridagent.wire import StreamRecord
from gridctl.control.fleet.polling.step_cache import StepLog
from gridctl.control.incidents import monitor
from gridctl.control.incidents.actions import apply_action
from gridctl.history import History
from gridctl.history.report import markdown
from gridctl.history.report.derive import report
from gridctl.history.report.document import document
from gridctl.history.report.source import read
from gridctl.journal.state import close_incident
from gridctl.model.display.live import FleetPicture
from gridctl.model.display.notices import SilenceRequest
from gridctl.model.display.rows import incident_row
from gridctl.model.health.findings import Decision
from gridctl.model.runs import Incident, IncidentAction
from gridctl.tui.views.incident import incident_lines
from support.samples.runbook_world import node, rank, status
from support.services.notices import NotifierHarness, Web, config, served
from support.set_clock import SetClock

NOW = 1_800_000_000.0
LOST = "NVRM: Xid (PCI:0000:8a:00): 79, pid=7, name=train, GPU has fallen off the bus."
HEAT, BRAKE = 0x60, 0x80


class Site:
    """A controller's monitor, journal and notifier over racks of eight nodes, n0 to n79, on a set clock."""

    def __init__(self, home: Path, web: Web, routes: str) -> None:
        self.now_s, self.web, self.moved = NOW, web, list[tuple[str, str]]()
        self._clock = SetClock(unix_s=lambda: self.now_s, monotonic_s=lambda: self.now_s)
        self._home, self._config = home, routes + config(f'kind = "webhook"\nurl = "{web.url}"')
        self._records: list[StreamRecord] = []
        self._start()

    def _start(self) -> None:
        self.harness = NotifierHarness(self._home, self._config, self._clock)
        self.state = self.harness.state
        self.harness.nodes = {
            f"n{i}": node(status(f"n{i}", rack=f"r{i // 8}", ranks=[rank(i, world_size=80)]))
            for i in range(80)
        }
        self.monitor = monitor.IncidentMonitor(self.state, StepLog(), self._propose)
        self.monitor.nodes_changed(self.harness.nodes.values())

    async def _propose(self, incident: Incident, decision: Decision) -> bool:
        self.moved.append((decision.node, incident.node))
        return True

    async def close(self) -> None:
        await self.monitor.close()
        await self.harness.close()

    async def restart(self) -> None:
        """Start another controller, which rereads the streams node by node."""
        await self.close()
        self._start()
        for record in sorted(self._records, key=lambda record: record.node, reverse=True):
            self.monitor.feed(record)
        await self.at(self.now_s - NOW)

    async def at(self, t_s: float) -> None:
        """Set the clock, and deliver what is due."""
        self.now_s = NOW + t_s
        for record in {record.node: record for record in self._records}.values():
            self.monitor.feed(StreamRecord(0, "b", self.now_s, record.node, "beat", {}))
        self.monitor.tick()
        await asyncio.sleep(0)
        await self.harness.notifier.tick()
        await asyncio.gather(*self.harness.notifier._sending.values())

    async def _send(self, t_s: float, name: str, kind: str, *values: dict[str, Any]) -> None:
        await self.at(t_s)
        for v in values:
            self._records.append(StreamRecord(len(self._records), "b", NOW + t_s, name, kind, v))
            self.monitor.feed(self._records[-1])
        await self.at(t_s)

    async def loses_gpu(self, t_s: float, name: str) -> None:
        await self._send(t_s, name, "log", {"source": "kmsg", "line": LOST})

    async def throttles(self, t_s: float, name: str, bits: int = HEAT) -> None:
        samples = [{"device": f"gpu:{gpu}", "v": {"throttle": bits}} for gpu in (0, 1)]
        await self._send(t_s, name, "sample", *samples * 10)

    def listed(self) -> list[Incident]:
        return [incident for incident in self.state.incidents.open() if not incident.part_of]

    def pages(self) -> list[tuple[str, str]]:
        return [(body["event"], body["incidents"][0]["node"]) for _, body, _, _ in self.web.received]

    def act(self, name: str, verb: str, value: str = "") -> None:
        apply_action(self.state, name, verb, IncidentAction(who="ann", reason="seen", value=value))


Open = Callable[..., Any]


@pytest.fixture
def opened(tmp_path: Path) -> Open:
    @asynccontextmanager
    async def site(routes: str = "") -> AsyncIterator[Site]:
        async with served() as web:
            made = Site(tmp_path, web, routes)
            try:
                yield made
            finally:
                await made.close()

    return site


def in_loop(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(test)
    def run(**arguments: Any) -> None:
        asyncio.run(test(**arguments))

    return run


@pytest.mark.parametrize("restart_after", [None, 0, 1, 4])
@pytest.mark.parametrize("bits", [HEAT, BRAKE])
@in_loop
async def test_a_rack_is_one_incident_and_one_page(
    opened: Open, bits: int, restart_after: int | None
) -> None:
    async with opened() as site:
        for index in range(8):
            await site.throttles(30.0 * index, f"n{index}", bits)
            if index == restart_after:
                await site.restart()
        await site.at(290)
        (cause,) = site.listed()
        assert cause.nodes == [f"n{index}" for index in range(8)]
        assert cause.title.endswith("on 8 nodes of rack r0")
        assert (site.pages(), site.moved) == ([("opened", "n0")], [])


@pytest.mark.parametrize("restart_after", [None, 1, 2, 9])
@in_loop
async def test_one_fault_on_twenty_nodes_pages_once_and_still_moves_jobs(
    opened: Open, restart_after: int | None
) -> None:
    names = [f"n{index * 9 % 80}" for index in range(20)]
    async with opened() as site:
        for index, name in enumerate(names):
            await site.loses_gpu(9.0 * index, name)
            if index == restart_after:
                await site.restart()
        await site.at(1000)
        (cause,) = site.listed()
        assert (cause.nodes, site.pages()) == (sorted(names), [("opened", "n0")])
        assert site.moved[:3] == [(name, name) for name in names[:3]], "each with its own node's incident"
        assert restart_after or len(site.moved) == 8, "as many as the breaker allows"


@in_loop
async def test_two_faults_that_only_coincide_are_both_notified(opened: Open) -> None:
    async with opened() as site:
        await site.loses_gpu(0, "n0")
        await site.loses_gpu(60, "n40")
        assert (len(site.listed()), len(site.moved), len(site.pages())) == (2, 2, 1)
        await site.restart()
        await site.at(241)
        assert site.pages() == [("opened", "n0"), ("opened", "n40")]


@pytest.mark.parametrize("member", ["n0", "n2"])
@in_loop
async def test_another_fault_on_a_member_is_an_incident_of_its_own(opened: Open, member: str) -> None:
    async with opened() as site:
        for index in range(4):
            await site.throttles(index, f"n{index}")
        await site.loses_gpu(20, member)
        cause, own = site.listed()
        assert (own.kind, own.node, own.decision["decision"]) == ("gpu_lost", member, "swap_now")
        assert site.pages() == [("opened", "n0"), ("opened", member)]
        assert site.state.incidents.open_for(member, "lm") == own
        close_incident(site.state, own.id, "run r1 is done")
        assert site.listed() == [cause]


@in_loop
async def test_each_route_hears_of_a_cause_once_and_a_silence_covers_only_its_node(opened: Open) -> None:
    other = '[[route]]\nname = "other"\nreceivers = ["to0"]\nmatch = {node = "n3 n4"}\n'
    async with opened(other) as site:
        silence = SilenceRequest(match={"node": "n0"}, until_unix_s=NOW + 3600, who="ann", reason="known")
        site.harness.notifier.silence(silence)
        for index in range(6):
            await site.throttles(index, f"n{index}")
        assert site.pages() == [("opened", "n1"), ("opened", "n3")]
        assert "on 4 nodes of rack r0" in site.web.received[1][1]["subject"]


@in_loop
async def test_a_tenants_route_hears_nothing_of_the_other_nodes_of_a_cause(opened: Open) -> None:
    async with opened('[[route]]\nname = "acme"\nreceivers = ["to0"]\nmatch = {tenant = "acme"}\n') as site:
        site.state.tenants.tenant_of = lambda job, node: {"n3": "acme", "": ""}.get(node, "zeta")
        wish = SilenceRequest(match={"node": "n*"}, until_unix_s=NOW + 3600, who="zoe", reason="known")
        site.harness.notifier.silence(wish, {"tenant": "zeta"})
        for index in range(6):
            await site.throttles(index, f"n{index}")
        assert site.pages() == [("opened", "n3")]
        sent = site.web.received[0][3].decode()
        assert "other nodes or jobs share" in sent
        assert not [word for word in ("n[0", "4 nodes", "zeta") if word in sent]


@pytest.mark.parametrize("by_cause", [True, False])
@in_loop
async def test_a_cause_is_acknowledged_and_closed_as_one(opened: Open, *, by_cause: bool) -> None:
    async with opened() as site:
        for index in range(3):
            await site.throttles(index, f"n{index}")
        (cause,) = site.listed()
        site.act(cause.id if by_cause else cause.members[0], "ack")
        await site.throttles(10, "n3")
        assert site.listed()[0].acked_by == "ann"
        site.act(cause.id, "close", "true_fault")
        await site.at(20)
        assert {(i.state, i.verdict) for i in site.state.incidents.all()} == {("closed", "true_fault")}
        assert [event for event, _ in site.pages()] == ["opened", "acked", "closed"]


@in_loop
async def test_a_cause_stays_open_until_its_last_member_is_closed(opened: Open) -> None:
    async with opened() as site:
        for index in range(3):
            await site.loses_gpu(index, f"n{index * 8}")
        (cause,) = site.listed()
        for name in cause.members:
            await site.at(500)
            assert (len(site.listed()), len(site.pages())) == (1, 1)
            close_incident(site.state, name, "its run is done")
        await site.at(501)
        assert (site.listed(), site.pages()) == ([], [("opened", "n0"), ("closed", "n0")])


@pytest.mark.parametrize("seed", range(4))
@in_loop
async def test_the_order_in_which_streams_are_read_does_not_matter(opened: Open, seed: int) -> None:
    faults = [(100.0 * index, f"n{index * 8}") for index in range(10)]
    async with opened() as site:
        for t_s, name in random.Random(seed).sample(faults, len(faults)):
            v = {"source": "kmsg", "line": LOST}
            site.monitor.feed(StreamRecord(1, "b", NOW + t_s, name, "log", v))
        (cause,) = site.listed()
        assert cause.nodes == sorted(name for _, name in faults)


@in_loop
async def test_members_are_visible_in_the_console_the_history_and_the_postmortem(
    opened: Open, tmp_path: Path
) -> None:
    async with opened() as site:
        for index in range(3):
            await site.throttles(index, f"n{index}")
        (cause,) = site.listed()
        picture = FleetPicture(incidents=[incident_row(incident) for incident in site.state.incidents.all()])
    shown = "\n".join(incident_lines(cause, picture))
    assert "n[0-2]" in shown
    assert all(f"{name}  open  overheating on GPU 0" in shown for name in cause.members)
    history = History(tmp_path / "journal")
    rows = history.query("SELECT incident, member, node FROM incident_members ORDER BY node")[1]
    assert [tuple(row) for row in rows] == [(cause.id, m, f"n{i}") for i, m in enumerate(cause.members)]
    text = markdown.write(document(report(read(history, cause.id)), UTC))
    assert "n0, n1, n2" in text
    assert report(read(history, cause.members[0])).incident.part_of == cause.id
