"""Who is told what under auto = "unattended", with a real journal, notifier and receivers."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from gridctl.control.api.limited.tenant_view import TenantView
from gridctl.control.incidents.digests import gather
from gridctl.journal.state import close_incident
from gridctl.model.display.digest import DigestPolicy
from gridctl.model.fleet import Node
from gridctl.model.policy import Policy, Rollout
from gridctl.model.records import parse
from gridctl.model.security.tenants import Tenant, Tenants
from gridctl.notify.digest import lines
from support.services.nights import FIRST_FAILURE, Night
from support.services.notices import NotifierHarness, Web, served
from support.set_clock import SetClock

TWO_ROUTES = """
route = [{name = "severe", receivers = ["page"]},
         {name = "rest", severity_min = "info", receivers = ["chat"]}]
"""
ONE_ROUTE = 'route = [{name = "all", severity_min = "info", receivers = ["page"]}]'
UNATTENDED = Policy(auto="unattended", digest=DigestPolicy(at=""))


class Site:
    """The receiver "page" is PagerDuty; the others are webhooks."""

    def __init__(self, home: Path, web: Web, routes: str) -> None:
        self.home, self.web, self.policy, self.ahead_s = home, web, UNATTENDED, 0.0
        self.config = routes + "".join(
            f'\n[[receiver]]\nname = "{name}"\nkind = "{kind}"\nurl = "{web.url}/{name}"\nsecret = "k"'
            for name, kind in (("page", "pagerduty"), ("chat", "webhook"), ("acme", "webhook"))
        )
        self._start()

    def _start(self) -> None:
        self.fleet = NotifierHarness(self.home, self.config)
        self.fleet.clock = SetClock(unix_s=lambda: time.time() + self.ahead_s)  # but not the journal's
        self.fleet.tenancy.tenants = Tenants([Tenant(name="acme"), Tenant(name="zeta", nodes="old")])
        self.fleet.nodes = {"n2": Node(name="n2", url="")}
        self.night = Night(self.fleet.state)

    async def restart(self) -> None:
        await self.fleet.close()
        self._start()

    async def sent(self, after_s: float = 0.0) -> list[str]:
        """Let time pass, and return what is then sent. `bodies` has the last of each."""
        self.ahead_s += after_s
        self.fleet.policy = self.policy
        self.web.received.clear()
        for _ in range(4):
            await self.fleet.notifier.tick()
            await asyncio.gather(*self.fleet.notifier._sending.values())
        found = [
            (f"{path[1:]} {b.get('event') or b['event_action']}", b) for path, b, *_ in self.web.received
        ]
        self.bodies = dict(found)
        return sorted(what for what, _ in found)

    @property
    def page(self) -> str:
        return self.bodies["page trigger"]["payload"]["custom_details"]["text"]


@pytest.fixture
def play(tmp_path):
    def run(story: Callable[[Site], Awaitable[None]], routes: str = TWO_ROUTES) -> None:
        async def main() -> None:
            async with served() as web:
                site = Site(tmp_path, web, routes)
                try:
                    await story(site)
                finally:
                    await site.fleet.close()

        asyncio.run(main())

    return run


def test_a_recovery_between_two_ticks_is_one_notice_also_across_restarts(play):
    async def story(site):
        site.night.recovery("i-1")
        await site.restart()
        assert await site.sent() == ["chat closed", "chat opened"]
        assert site.bodies["chat opened"]["severity"] == "info"
        assert "gridctl has handled it (restart)" in site.bodies["chat opened"]["text"]
        await site.restart()
        site.night.open("i-2", "job_failed")
        site.night.trouble("i-2")
        site.night.give_up("i-2")
        assert await site.sent() == ["page trigger"]
        assert site.fleet.state.incident("i-1").state == "closed"

    play(story)


@pytest.mark.parametrize("routes", [TWO_ROUTES, ONE_ROUTE], ids=["another route", "the same route"])
def test_an_acknowledged_notice_becomes_a_new_page(play, routes):
    async def story(site):
        def ack() -> None:
            about = {"what": "ack", "incident": "i-1", "who": "ann", "reason": "seen", "value": ""}
            site.fleet.state.write(parse("audit", about))

        site.night.open("i-1", "rank_died")
        site.night.trouble("i-1")
        site.night.note("i-1", "no plan for n2: no spare", code="no-spare")
        assert len(await site.sent(120)) == 1
        ack()
        await site.sent()
        await site.restart()
        site.night.give_up("i-1")
        await site.sent(-120)
        pages = [b for _, b, *_ in site.web.received if "/handled" not in b.get("dedup_key", "/handled")]
        assert [(b["event_action"], b["payload"]["severity"]) for b in pages] == [("trigger", "error")]
        assert pages[0]["payload"]["custom_details"]["text"].splitlines()[1].startswith(f"  {FIRST_FAILURE}")
        ack()
        assert "page acknowledge" in await site.sent()
        assert await site.sent(600) == []

    play(story, routes)


@pytest.mark.parametrize("closed", [False, True])
def test_no_headway_pages_even_if_a_run_has_closed_the_incident(play, closed):
    async def story(site):
        site.night.open("i-1", "job_hung")
        site.night.trouble("i-1")
        if closed:
            site.night.end("i-1", site.night.run("i-1", "fence"))
        assert "page trigger" not in await site.sent(890)
        assert await site.sent(20) == ["page trigger"]
        assert "no headway" in site.page

    play(story)


def test_giving_up_pages_even_if_the_incident_closes_at_once(play):
    async def story(site):
        site.night.open("i-1", "rank_died")
        site.night.trouble("i-1")
        site.night.give_up("i-1")
        close_incident(site.fleet.state, "i-1", "its processes have exited")
        assert await site.sent() == ["page resolve", "page trigger"]

    play(story)


def test_a_node_fault_pages_if_the_recovery_leaves_the_node_in_service(play):
    async def story(site):
        site.night.open("i-1", "rank_died")
        site.night.trouble("i-1")
        site.night.finding("i-1", "gpu_lost", "Xid 79", fault="node")
        site.night.finding("i-1", "gpu_lost", "Xid 79", "decision", decision="swap_now")
        site.night.end("i-1", site.night.run("i-1", "restart"))
        site.night.ladder("i-1", "recovered", rung="restart")
        assert await site.sent() == ["page trigger"]
        assert "n2 is still in service after gpu_lost" in site.page

    play(story)


def test_a_stall_that_nothing_takes_up_pages_long_before_its_ranks_exit(play):
    async def story(site):
        site.night.recovery("i-0")
        await site.sent()
        site.night.open("i-1", "rank_died")
        assert await site.sent(50) == []
        assert await site.sent(15) == ["page trigger"]
        site.night.trouble("i-1")
        assert await site.sent() == [], "it stays a page"

    play(story)


@pytest.mark.parametrize("why", ["auto", "off", "canary", "frozen", "config"])
def test_where_it_is_not_armed_a_fault_settles_and_pages(play, why):
    async def story(site):
        canary = Policy(auto="unattended", rollout=Rollout(stage="canary", canary_jobs="other"))
        site.policy = {"auto": Policy(auto=True), "off": Policy(), "canary": canary}.get(why, UNATTENDED)
        site.fleet.config_error = "broken" * (why == "config")
        if why == "frozen":
            site.fleet.state.write(
                parse("audit", {"what": "freeze", "scope": "llm", "who": "ann", "reason": "x"})
            )
        site.night.recovery("i-0")
        site.night.open("i-1", "job_failed")
        site.night.trouble("i-1")
        assert await site.sent() == []
        assert await site.sent(16) == ["page trigger"]

    play(story)


@pytest.mark.parametrize("then", ["done", "failed", "held", "refused", "operator", "nothing", "in place"])
def test_a_hardware_fault_pages_unless_its_swap_succeeds(play, then):
    async def story(site):
        site.night.open("i-1", "ecc")
        site.night.finding("i-1", "ecc", "Xid 48", "decision", decision="swap_now")
        assert await site.sent() == []
        if then in ("done", "failed", "held"):
            run = site.night.run("i-1", "hot-swap")
            assert await site.sent() == ["chat opened"]
            site.night.end("i-1", run, then)
        elif then == "refused":
            site.night.note("i-1", "no plan for n2: no spare", code="no-spare")
        elif then == "operator":
            site.night.note("i-1", "operator needed: a cap is reached")
        elif then == "in place":
            site.night.recovery("i-2")
        found = await site.sent(61 * (then in ("done", "nothing", "in place")))
        assert ("page trigger" in found) == (then != "done")

    play(story)


@pytest.mark.parametrize(("trouble", "pages"), [("lost", False), ("signal", True)])
def test_a_silent_node_is_a_notice_only_if_its_loss_was_recovered_from(play, trouble, pages):
    async def story(site):
        site.night.recovery("i-1", kind=trouble)
        site.night.open("i-2", "missing_data", job="")
        assert ("page trigger" in await site.sent(3600)) == pages
        site.night.finding("i-2", "ecc", "Xid 48")
        assert ("page trigger" in await site.sent()) != pages

    play(story)


def test_a_handled_member_of_a_cause_does_not_speak_for_one_that_needs_a_person(play):
    async def story(site):
        for name, job in (("i-1", "llm"), ("i-2", "other")):
            night = Night(site.fleet.state, job)
            night.open(name, "rank_died", node=f"n{name[-1]}")
            cause = {"incident": "i-c", "state": "open", "kind": "rank_died", "node": "", "title": "a rack"}
            site.fleet.state.write(
                parse("incident", {**cause, "member": name, "member_node": f"n{name[-1]}"})
            )
            night.trouble(name)
        assert await site.sent() == ["page trigger"]
        night.give_up("i-2")
        assert await site.sent() == ["page trigger"]
        assert site.bodies["page trigger"]["dedup_key"] == "gridctl/all/i-2"

    play(story, ONE_ROUTE)


def test_a_death_is_no_mere_update_of_a_notice(play):
    async def story(site):
        site.night.open("i-1", "ecc")
        site.night.finding("i-1", "ecc", "Xid 48", "decision", decision="swap_now")
        site.night.run("i-1", "hot-swap")
        await site.sent()
        site.night.open("i-2", "job_died", follows="i-1")
        assert await site.sent() == ["page trigger"]
        assert site.bodies["page trigger"]["dedup_key"] == "gridctl/all/i-2"

    play(story, ONE_ROUTE)


def test_the_digest_counts_each_fault_once_and_keeps_the_unknown_unknown(play):
    async def story(site):
        def text(**chosen: str) -> list[str]:
            return lines(gather(site.fleet, time.time() - 60, time.time(), time.time(), **chosen))

        assert text()[0] == "no faults"
        site.night.recovery("i-1", 11, 6)
        Night(site.fleet.state, "bert").recovery("i-2", 30, 12)
        assert (
            text()[0] == "2 faults in 2 jobs, all recovered without a person; at least 41 s and 18 steps lost"
        )
        site.night.recovery("i-3", 2)
        site.night.hardware("i-4")
        site.night.end("i-4", site.night.run("i-4", "hot-swap"))
        site.night.open("i-5", "rank_died", title="\x1b[31m")
        site.night.open("i-6", "rank_died", node="n3")
        site.night.trouble("i-5")
        site.night.give_up("i-5")
        assert text(job="llm")[0] == (
            "4 faults in 1 job, 3 recovered without a person, 1 left to a person;"
            " at least 13 s and at least 6 steps lost; 1 automatic swap; 2 incidents need a person"
        )
        assert text()[3] == "Needs a person now"
        assert "\x1b" not in "".join(text())
        site.night.end("i-5", site.night.run("i-5", "recover-rank", who="ann"))
        assert "3 recovered without a person, 1 recovered by a person" in text(job="llm")[0]

    play(story)


def test_the_morning_digest_is_sent_once_and_tenants_get_only_their_own(play):
    async def story(site):
        at = time.strftime("%H:%M", time.localtime(time.time() + 1800))
        site.policy = Policy(auto="unattended", digest=DigestPolicy(at=at))
        site.fleet.state.tenants.tenant_of = lambda job, _: {"llm": "acme", "secret": "zeta"}[job]
        site.night.recovery("i-1")
        Night(site.fleet.state, "secret").recovery("i-2")
        assert await site.sent() == []
        await site.restart()
        assert await site.sent(7200) == ["acme digest", "chat digest"]
        assert site.bodies["chat digest"]["subject"].startswith("[digest] 2 faults in 2 jobs")
        assert "llm" in site.bodies["acme digest"]["text"]
        assert "secret" not in str(site.bodies["acme digest"])
        await site.restart()
        assert await site.sent() == await site.sent(86400) == []

    play(
        story,
        'route = [{name = "acme", match = {tenant = "acme"}, receivers = ["acme"]},'
        ' {name = "rest", receivers = ["page", "chat"]}]',
    )


def test_a_tenants_pages_and_digest_hide_the_same_names_as_its_lists(play):
    text = "acme llm n2 shared lent, but zeta ended spare old silent"
    shown = "acme llm n2 shared lent, but" + " [hidden]" * 5

    async def story(site):
        fleet = site.fleet
        at = time.strftime("%H:%M", time.localtime(time.time() + 1800))
        site.policy = Policy(auto="unattended", digest=DigestPolicy(at=at))
        fleet.state.tenants.tenant_of = lambda *_: "acme"
        fleet.nodes |= {name: Node(name=name, url="", tenant="zeta") for name in ("lent", "spare", "silent")}
        for facts in (
            {"node": "old"},
            {"node": "shared", "jobs": {"ended": [0]}, "job_tenants": {"ended": "zeta"}},
            {"node": "shared"},
            {"node": "lent", "tenant": "zeta", "jobs": {"llm": [0]}, "job_tenants": {"llm": "acme"}},
            {"node": "lent", "tenant": "zeta"},
            {"node": "spare", "tenant": "zeta", "spare": True},
        ):
            fleet.state.write(parse("facts", facts))
        site.night.open("i-1", "job_failed", title=text)
        site.night.give_up("i-1")
        assert await site.sent(7200) == ["acme digest", "acme opened", "chat digest"]
        for sent in ("acme digest", "acme opened"):
            assert shown in str(site.bodies[sent])
            assert "zeta" not in str(site.bodies[sent])
        assert text in site.bodies["chat digest"]["text"]
        view = TenantView(fleet.home, fleet, fleet.tenancy, "acme")
        await view.catch_up()
        assert view.masked(text) == shown

    play(
        story,
        'route = [{name = "acme", match = {tenant = "acme"}, receivers = ["acme"]},'
        ' {name = "rest", receivers = ["chat"]}]',
    )


@pytest.mark.parametrize("at", ["8", "24:00", "08:60", "8am", "08:00\n"])
def test_a_time_of_day_is_checked(at):
    with pytest.raises(ValueError, match="such as"):
        DigestPolicy(at=at)
