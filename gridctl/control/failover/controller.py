"""A controller that is a warm standby until it is elected, and again once it is deposed."""

import asyncio
import logging
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all, end_tasks
from gridctl.config.ha_settings import Settings
from gridctl.control.controller import Controller
from gridctl.control.failover.leadership import Leadership
from gridctl.control.failover.monitor import StandbyMonitor
from gridctl.control.failover.outage import OutageAlarm
from gridctl.control.fleet.polling.poller import POLL_S
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.notifier import Claim, Receipts
from gridctl.control.services import Service, run_forever
from gridctl.errors import Refused
from gridctl.ha.database import NoDatabase, Rows
from gridctl.home import Home
from gridctl.journal.state import JournalState, close_incident
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.fleet import jobs
from gridctl.model.records import Note
from gridctl.notify.schedule import Notice
from gridctl.notify.send import WHOLE_S
from gridctl.ports.agents import AgentRefused, AgentUnreachable

#: A sender that is silent for longer is dead. Its notice is then sent, perhaps again: never is worse.
CLAIM_S = WHOLE_S + 5.0
_RETRY_S = 0.5

_CLAIM = """
WITH purged AS (DELETE FROM gridctl.notices WHERE begun < now() - interval '7 days' AND key <> %(key)s)
INSERT INTO gridctl.notices AS known
SELECT %(key)s, %(sender)s, now(), false FROM gridctl.cluster WHERE term = %(term)s
ON CONFLICT (key) DO UPDATE SET sender = excluded.sender, begun = now()
WHERE known.sent OR known.sender = excluded.sender OR known.begun < now() - make_interval(secs => %(claim_s)s)
RETURNING sent
"""
_RELEASE = "DELETE FROM gridctl.notices WHERE key = %(key)s AND sender = %(sender)s AND NOT sent"
#: How long a new leader waits for the nodes of stalled jobs: one of them is probably dead.
_FRESH_S = 1.0
_NODES_PER_TICK = 128

log = logging.getLogger("gridctl.control")


class SharedReceipts(Receipts):
    """Keeps the next leader from repeating a notification, or from losing it.

    They are in the database, since a deposed leader cannot journal a notification that it was sending.
    """

    drain_s = 5.0

    def __init__(self, leadership: Leadership, state: JournalState) -> None:
        self._leadership, self._state = leadership, state

    def may_send(self) -> bool:
        return bool(self._leadership.term)

    def begin(self, notice: Notice) -> None:
        text = f"notifying {notice.receiver} of {notice.thread}"
        # `may_send` stops a deposed leader; nothing else may stop a page.
        with skip_if_refused("journaling a notice before it is sent"):
            self._state.write(Note(sending=msgspec.to_builtins(notice), text=text))

    async def claim(self, key: str) -> Claim:
        with suppress(NoDatabase):
            if (rows := await self._run(_CLAIM, key)) and self._leadership.term:
                return "sent" if rows[0][0] else "send"
        await self.release(key)
        return "wait"

    async def release(self, key: str) -> None:
        with suppress(NoDatabase):
            await self._run(_RELEASE, key)

    async def keep(self, key: str) -> None:
        while True:
            with suppress(NoDatabase):
                await self._run("UPDATE gridctl.notices SET sent = true WHERE key = %(key)s", key)
                return
            await asyncio.sleep(_RETRY_S)

    async def _run(self, sql: str, key: str) -> Rows:
        own = self._leadership
        values = {"key": key, "sender": own.settings.url, "term": own.term, "claim_s": CLAIM_S}
        return await asyncio.to_thread(own.cluster.database.repeat, sql, values)


class FailoverController(Controller):
    """One of several controllers. Raises like `Controller`, but starts even if the database is down."""

    monitor_type = StandbyMonitor
    monitor: StandbyMonitor

    def __init__(self, home: Home, settings: Settings, *, read_only: bool) -> None:
        self._leadership = Leadership(home, settings, read_only=read_only)
        super().__init__(home, read_only=read_only, role=self._leadership, journal=self._leadership.journal)
        self.notifier.receipts = SharedReceipts(self._leadership, self.fleet.state)
        self._alarm = OutageAlarm(self.fleet, self.fleet.role, settings, self.notifier.current_config)
        self._leadership.is_cut_off = self._is_cut_off
        self._duties: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        await self._leadership.attach(self.fleet.state)
        await super().start()

    async def close(self) -> None:
        try:
            await super().close()
        finally:
            await asyncio.gather(*map(end_tasks, self._duties))
            await asyncio.gather(*self._duties, return_exceptions=True)
            self._leadership.close()

    def _has_journaled_all(self) -> bool:
        return not self.monitor.holds_back

    def _is_cut_off(self) -> bool:
        nodes = self.fleet.nodes.values()
        return bool(nodes) and all(node.polled and not node.reachable for node in nodes)

    async def _run(self) -> None:
        alarm = partial(run_forever, [Service("reporting that none leads", self._alarm.tick)], POLL_S)
        self._duties = [
            asyncio.create_task(d()) for d in (self._leadership.campaign, self._leadership.follow, alarm)
        ]
        terms = asyncio.create_task(self._serve_terms())
        try:
            await next(asyncio.as_completed([terms, *self._duties]))
        finally:
            await cancel_all(terms)

    async def _serve_terms(self) -> None:
        leadership, fleet = self._leadership, self.fleet
        standing_by = (
            Service("standing by", self._stand_by),
            Service("watching Kubernetes", fleet.kubernetes.tick),
            Service(
                "renewing its certificate", partial(fleet.tls_identity.tick, fleet.agents, [], read_only=True)
            ),
            Service("pruning the spool", self.archiver.tick),
        )
        while True:
            await _run_until(standing_by, leadership.wait_elected())
            try:
                await self._take_over()
                first = Service("continuing runs", self.autopilot.resume_interrupted)  # a job may be waiting
                services = [
                    first,
                    *self._services(),
                    Service("announcing controllers", _Addresses(fleet).tick),
                ]
                await _run_until(services, leadership.wait_deposed())
            except Refused as error:
                log.warning("cannot take over: %s", error)
            leadership.resign()
            log.warning("this controller is a standby again")
            self.fleet.lease.forget()
            await self.monitor.stand_down()
            await self._close_actors()
            self._build_actors()

    async def _stand_by(self) -> None:
        self._watch_nodes()
        await self.fleet.attestor.tick()  # so that it has verdicts when it takes over
        with skip_if_refused("a standby's detection", repeats=True):
            self.monitor.tick()
        if self._leadership.leader:
            self.monitor.forget_old()

    async def _take_over(self) -> None:
        fleet, state = self.fleet, self.fleet.state
        url, term = self._leadership.settings.url, self._leadership.term
        fleet.refresh()
        fleet.lease.forget()
        text = f"{url} is the leader, in term {term}"
        state.write(Note(text=text, rest={"leader": url, "term": term}))
        log.info("%s", text)
        self._expect_handovers()
        self.autopilot.inherit()
        # The last leader may just have recovered them, and a stale view would page for it again.
        stalled = {r.node for job in jobs(fleet.nodes.values()) if job.state == "standing" for r in job.ranks}
        with suppress(TimeoutError):
            await asyncio.wait_for(fleet.poll.poll_now(stalled), _FRESH_S)
        for incident in state.incidents.open():  # the last leader may have ended between two records
            if incident.kind == NODE_DRAINED:
                continue
            last = incident.timeline[-1]
            if last.kind == "run" and incident.runs and state.run(incident.runs[-1]).state == "done":
                close_incident(state, incident.id, f"run {incident.runs[-1]} is done")
        self.monitor.take_over()


async def _run_until(services: Sequence[Service], event: Awaitable[None]) -> None:
    running = asyncio.create_task(run_forever(services, POLL_S))
    try:
        await event
    finally:
        await end_tasks(running)


class _Addresses:
    """Sends every controller's URL to the nodes, so that they can renew their certificates at any leader."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        self._sent: dict[str, list[str]] = {}  #: an agent's URL -> what it was sent

    async def tick(self) -> None:
        urls = self._fleet.role.urls
        self._sent = {n.url: self._sent.get(n.url, []) for n in self._fleet.nodes.values() if n.reachable}
        due = [agent for agent, sent in self._sent.items() if sent != urls and not self._fleet.read_only]
        await asyncio.gather(*(self._send(agent, urls) for agent in due[:_NODES_PER_TICK]))

    async def _send(self, agent: str, urls: list[str]) -> None:
        with suppress(AgentUnreachable):
            with suppress(AgentRefused):  # asking again would not help
                await self._fleet.agents.put_controllers(agent, urls)
            self._sent[agent] = urls
