"""Which ends of a job open an incident and page somebody, with a real journal, monitor and notifier."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire import DiskStatus, Holdings, RankStatus, Seat, SourceStatus, StreamRecord
from gridagent.wire.exits import RankExit
from gridagent.wire.maintenance import PodRef
from gridagent.wire.runner import RunnerStatus
from gridctl.cli.job_pages import ENDED, JOBS
from gridctl.control.fleet.checkpoint_catalog import Catalogs
from gridctl.control.fleet.polling.step_cache import StepLog
from gridctl.control.incidents import job_deaths, job_notices
from gridctl.control.incidents.job_deaths import JobDeaths
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.detect.job import dead_jobs, death_report
from gridctl.detect.job.ended_jobs import listed_jobs
from gridctl.detect.liveness import conditions
from gridctl.errors import NoResponse
from gridctl.model.cluster.kubernetes import KubeJob
from gridctl.model.display.live import Saved
from gridctl.model.display.rows import job_row
from gridctl.model.fleet import Node, jobs
from gridctl.model.health.findings import Finding
from gridctl.model.records import parse
from gridctl.model.recovery.checkpoints import Catalog, Checkpoint
from gridctl.model.runs import Incident
from gridctl.runbook.kubernetes_nodes import allocation
from support.samples.runbook_world import fleet, node, plan_for, rank, status
from support.services.notices import NotifierHarness, config, served
from support.tasks import finish_controller_tasks

T = time.time() - 1000
KILLED, RAISED = {"signal": "SIGKILL"}, {"code": 1, "detail": "RuntimeError: no peer"}
TERM, DONE = {"how": "stopped", "signal": "SIGTERM"}, {"how": "finished"}
REQUEUED = {"how": "requeued", "code": 75}
NO_SEAT = Seat()


def ended(number: int, how: dict[str, Any], at_s: float = 0.0, **more: Any) -> RankExit:
    about = {"job": "lm", "world_size": 3, "session": f"s{number}", "step": 50, "started_unix_s": T - 500}
    return RankExit(**about | {"t_step_unix_s": T - 1} | how | more, rank=number, t_unix_s=T + at_s)


def on_nodes(
    *held: RankExit | RankStatus | list[Any], silent: str = "", seat: Seat = NO_SEAT, **of_n1: Any
) -> list[Node]:
    """Give n1 the first, n2 the next, and so on."""
    nodes = []
    for number, items in enumerate(held, 1):
        items = items if isinstance(items, list) else [items]
        exits = [item for item in items if isinstance(item, RankExit)]
        ranks = [item for item in items if isinstance(item, RankStatus)]
        ranks += [rank(e.rank, session=e.session, state="lost", connected=False, seat=seat) for e in exits]
        name = f"n{number}"
        nodes.append(
            node(
                status(name, ranks=ranks, exits=exits, **of_n1 if number == 1 else {}),
                reachable=name != silent,
            )
        )
    return nodes


def outcomes(nodes: list[Node]) -> list[str]:
    return [dead_jobs.outcome(ending) for ending in dead_jobs.endings(nodes)]


LATER = {"epoch": 1, "t_step_unix_s": T + 99}
NEW = {**LATER, "session": "new", "started_unix_s": T + 9}
CASES: dict[str, tuple[list[Any], list[str]]] = {
    "all killed": ([ended(r, KILLED) for r in range(3)], ["died"]),
    "all raise": ([ended(r, RAISED) for r in range(3)], ["died"]),
    "nobody saw how": ([ended(r, {}) for r in range(3)], ["died"]),
    "one rank": ([ended(0, KILLED, world_size=1)], ["died"]),
    "the launcher ends the rest": ([[ended(0, RAISED), ended(1, TERM, 0.1)], ended(2, TERM, 2)], ["died"]),
    "another launcher is quick": ([ended(0, KILLED), ended(1, TERM, -0.1), ended(2, TERM, 0.1)], ["died"]),
    "one fails at the very end": ([ended(0, RAISED, 5), ended(1, DONE), ended(2, DONE)], ["died"]),
    "peers wait in vain": ([ended(0, TERM), ended(1, REQUEUED, 600), ended(2, REQUEUED, 600)], ["died"]),
    "finished": ([ended(r, DONE) for r in range(3)], ["finished"]),
    "cancelled": ([ended(r, TERM) for r in range(3)], ["stopped"]),
    "peers of a stop raise": ([ended(0, TERM), ended(1, RAISED, -0.2), ended(2, KILLED, 30)], ["stopped"]),
    "requeued": ([ended(r, REQUEUED) for r in range(3)], ["requeued"]),
    "one is left": ([ended(0, KILLED), ended(1, KILLED), rank(2, state="standing")], []),
    "finished after a recovery": (
        [ended(0, DONE, 100, **LATER), ended(1, KILLED), ended(2, DONE, 100, **LATER)],
        ["finished"],
    ),
    "a presumed dead process exits late": (
        [
            *(ended(r, DONE, 100, **LATER) for r in (0, 2)),
            ended(1, REQUEUED, 200),
            ended(1, DONE, 100, **NEW),
        ],
        ["finished"],
    ),
    "finished after shrinking": (
        [ended(0, DONE, absent=[1]), ended(1, KILLED, -9, t_step_unix_s=T - 10), ended(2, DONE, absent=[1])],
        ["finished"],
    ),
    "an earlier run was cancelled": (
        [[ended(r, TERM), ended(r, RAISED, 20, **NEW | {"session": f"new{r}"})] for r in range(3)],
        ["died"],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_first_exit_decides(case: str) -> None:
    held, expected = CASES[case]
    assert outcomes(on_nodes(*held)) == expected


@given(
    st.sampled_from(sorted(CASES)), st.lists(st.integers(-7200, 7200), min_size=4, max_size=4), st.randoms()
)
def test_clocks_and_the_order_of_nodes_do_not_matter(case: str, skews_s: list[int], random: Any) -> None:
    held, expected = CASES[case]
    nodes = []
    for item, skew_s in zip(on_nodes(*held), skews_s, strict=False):
        assert item.status
        times = ("started_unix_s", "t_unix_s", "t_step_unix_s")
        exits = [replace(e, **{name: getattr(e, name) + skew_s for name in times}) for e in item.status.exits]
        nodes.append(replace(item, skew_s=skew_s, status=replace(item.status, exits=exits)))
    random.shuffle(nodes)
    assert outcomes(nodes) == expected


def test_an_unreachable_agent_is_not_a_dead_job() -> None:
    assert outcomes(on_nodes([rank(r) for r in range(3)], silent="n1")) == []
    waiting = [rank(r, state="standing") for r in (1, 2)]
    assert outcomes(on_nodes(ended(0, KILLED), waiting, silent="n2")) == []
    restarted = [rank(r, session=f"new{r}", t_step_unix_s=T + 60) for r in range(3)]
    assert outcomes(on_nodes([ended(r, KILLED) for r in range(3)], restarted, silent="n2")) == []


def test_the_newest_good_checkpoint_is_named() -> None:
    (ending,) = dead_jobs.endings(on_nodes(*CASES["all killed"][0]))

    def checkpoint(step: int, state: str = "written") -> Checkpoint:
        about: dict[str, Any] = dict.fromkeys(("series", "tenant", "parent", "sha256"), "")
        about |= {"job": "lm", "epoch": 0, "world_size": 3, "bytes": {}, "written_bytes": {}}
        return Checkpoint(**about, id=f"lm@{step}", step=step, t_unix_s=T + step, state=state)

    def text(catalog: Catalog, told_step: int = 0) -> str:
        told = Saved(job="lm", step=told_step, path="/ckpt", t_unix_s=T + told_step) if told_step else None
        return death_report.resume_point(ending, catalog, told).text

    kept = Catalog([checkpoint(20), checkpoint(40), checkpoint(45, "rejected"), checkpoint(50, "incomplete")])
    assert "11 steps lost, written: lm@40. Start the ranks with `gridagent exec --job lm" in text(kept, 30)
    assert text(kept, 42).endswith("9 steps lost, reported by the script and not verified: /ckpt")
    assert text(Catalog([])) == "no checkpoint to resume from is known"
    assert "not all places could be read (n2 does not answer)" in text(
        Catalog([], [], ["n2 does not answer"])
    )


class Site(NotifierHarness):
    """The services that follow a job's end, over synthetic nodes."""

    def __init__(self, home: Path, loop: asyncio.AbstractEventLoop, url: str) -> None:
        super().__init__(home, config(f'kind = "webhook"\nurl = "{url}"'))
        self._home, self._loop, self._url = home, loop, url
        self.config = SimpleNamespace(slurm=None)
        self.monitor = IncidentMonitor(self.state, StepLog(), self._propose)
        self.deaths = JobDeaths(self, Catalogs(self, self, self.state), {})
        self.monitor.is_undecided = self.deaths.is_undecided

    async def holdings(self, *_: str) -> Holdings:
        return Holdings()

    async def _propose(self, *_: object) -> bool:
        return True

    def see(self, *held: Any, silent: str = "", **of_n1: Any) -> list[tuple[str, str]]:
        """Run the services until they are idle; return the kind and state of all incidents not merged."""
        self.nodes = {item.name: item for item in on_nodes(*held, silent=silent, **of_n1)}

        async def rounds() -> None:
            idle = asyncio.all_tasks()
            for _ in range(2):
                self.monitor.nodes_changed(self.nodes.values())
                await self.deaths.tick()
                await self.notifier.tick()
                await finish_controller_tasks(idle)

        self._loop.run_until_complete(rounds())
        return [(i.kind, i.state) for i in self.state.incidents.all() if not i.merged_into]

    def restart(self) -> None:
        self.state.close()
        self.__init__(self._home, self._loop, self._url)

    @property
    def death(self) -> Incident:
        return next(i for i in self.state.incidents.open() if i.kind == "job_died")

    @property
    def events(self) -> list[str]:
        return [event for _, event, _ in self.deliveries()]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with asyncio.Runner() as runner:
        server = served()
        made = Site(tmp_path, runner.get_loop(), runner.run(server.__aenter__()).url)
        yield made
        runner.run(made.close())
        runner.run(server.__aexit__(None, None, None))


OPEN = [("job_died", "open")]
DEAD = CASES["all killed"][0]


def stalled(dead: int, size: int = 3, how: dict[str, Any] = KILLED) -> list[Any]:
    """The first `dead` ranks have ended, a second apart."""
    return [
        ended(r, how, r, world_size=size) if r < dead else rank(r, state="standing", world_size=size)
        for r in range(size)
    ]


@pytest.mark.parametrize("case", [name for name, (_, expected) in CASES.items() if expected])
def test_only_a_death_pages_and_only_once(site: Site, case: str) -> None:
    held, expected = CASES[case]
    died = expected == ["died"]
    assert site.see(*held) == OPEN * died
    site.restart()
    assert site.see(*held) == OPEN * died
    assert site.events == ["opened"] * died


@pytest.mark.parametrize("size", [3, 6])
def test_ranks_that_die_one_after_another_are_one_incident(site: Site, size: int) -> None:
    for dead in range(1, size):
        assert ("rank_died", "open") in site.see(*stalled(dead, size))
    assert site.see(*stalled(size, size)) == OPEN
    assert site.events == ["opened"]
    assert "job lm died after step 50" in site.death.timeline[-1].what


def test_a_stall_that_was_paged_becomes_the_death(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_notices, "SETTLE_S", 0.0)
    site.see(*stalled(1))
    assert site.events == ["opened"]
    assert site.see(ended(0, KILLED), ended(1, REQUEUED, 600), ended(2, REQUEUED, 600)) == OPEN
    site.restart()
    site.see(ended(0, KILLED), ended(1, REQUEUED, 600), ended(2, REQUEUED, 600))
    assert site.events == ["opened", "updated"]


@pytest.mark.parametrize(("first", "later_s"), [(TERM, 1), (KILLED, 60)])
def test_cancelling_a_stalled_job_pages_nobody(site: Site, first: dict[str, Any], later_s: float) -> None:
    site.see(*stalled(1, how=first))
    assert site.see(ended(0, first), *(ended(r, TERM, later_s) for r in (1, 2))) == [("rank_died", "closed")]
    assert site.events == []


def test_a_rank_on_a_silent_node_is_unknown(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    held = [ended(0, RAISED), ended(1, RAISED), rank(2, t_step_unix_s=T - 1)]
    assert site.see(*held, silent="n3") == [], "its agent may be restarting"
    monkeypatch.setattr(job_deaths, "UNSEEN_S", 0.0)
    assert site.see(*held, silent="n3") == OPEN
    expected = "ranks 0-1 on n1, n2: exit code 1; rank 2 on n3: exit unknown (the node does not answer)"
    assert site.death.findings[0]["why"][1] == expected
    assert site.see(*held) == OPEN, "a rank that still hangs is not the job training again"
    assert site.see(*held[:2], ended(2, {}, 700, started_unix_s=T - 499)) == OPEN
    assert len(site.death.findings) == 1


def test_it_stays_open_until_the_job_makes_a_step(site: Site) -> None:
    site.see(*DEAD)
    again = [ended(r, RAISED, 20, session=f"b{r}", started_unix_s=T + 9, t_step_unix_s=0.0) for r in range(3)]
    assert site.see(*(rank(r, session=f"b{r}") for r in range(3))) == OPEN
    assert site.see(*again) == OPEN
    assert site.death.title == "job lm died before it reported a step"
    training = [rank(r, session=f"c{r}", t_step_unix_s=T + 60) for r in range(3)]
    assert site.see(*training) == [("job_died", "closed")]
    assert site.events == ["opened", "closed"]


def test_one_that_a_person_closed_stays_closed(site: Site) -> None:
    site.see(*DEAD)
    about = {"incident": site.death.id, "kind": "job_died", "node": "", "title": "seen"}
    site.state.write(parse("incident", {**about, "state": "closed"}))
    site.restart()
    assert site.see(*DEAD) == [("job_died", "closed")]


@pytest.mark.parametrize(("target", "expected"), [("42", []), ("43", OPEN)])
def test_a_signal_sent_through_gridctl_pages_nobody(site: Site, target: str, expected: list[Any]) -> None:
    site.state.write(parse("audit", {"what": "slurm-signal", "id": target, "state": "begun", "who": "ann"}))
    assert site.see(*(ended(r, KILLED, time.time() - T, allocation="42") for r in range(3))) == expected


RUNNING = KubeJob(namespace="ml", name="lm", uid="u1")
FAILED = replace(RUNNING, state="Failed")
AWAY = NoResponse("the API server does not answer")


class KilledInPod:
    """A Job whose rank 0 has just been killed. The other ranks exit before Kubernetes is asked again."""

    SEAT = Seat(home=RUNNING.uid, pod=PodRef(namespace="ml", name="lm-0", uid="p0"))

    def __init__(self, site: Site) -> None:
        self._site = site
        self._at_s = time.time() - T - 5
        self._answer: KubeJob | NoResponse | None = RUNNING
        site.allocations = {RUNNING.uid: allocation(RUNNING.uid, "ml/lm", RUNNING)}
        site.kubernetes = SimpleNamespace(client=self)
        site.see(ended(0, KILLED, self._at_s), *stalled(1)[1:], seat=self.SEAT)

    async def job(self, namespace: str, name: str) -> KubeJob | None:
        assert (namespace, name) == ("ml", "lm")
        if isinstance(self._answer, NoResponse):
            raise self._answer
        return self._answer

    def try_recovery(self) -> None:
        state = self._site.state
        (incident,) = state.incidents.open()
        plan = replace(plan_for(fleet()), incident=incident.id)
        state.write(parse("plan", {"incident": incident.id, "plan": msgspec.to_builtins(plan)}))
        run = {"incident": incident.id, "run": "r1", "plan": plan.id, "node": "n1", "job": "lm"}
        for reached in ("running", "rolled-back"):
            state.write(parse("run", {**run, "state": reached}))

    def see_end(self, answer: KubeJob | NoResponse | None, others: dict[str, Any] = TERM) -> list[Any]:
        self._answer = answer
        exits = [ended(r, others, self._at_s + 3) for r in (1, 2)]
        return self._site.see(ended(0, KILLED, self._at_s), *exits, seat=self.SEAT)


@pytest.fixture
def killed(site: Site, monkeypatch: pytest.MonkeyPatch) -> KilledInPod:
    monkeypatch.setattr(job_deaths, "RETRY_S", 0.0)
    return KilledInPod(site)


@pytest.mark.parametrize(
    "job",
    [None, replace(RUNNING, deleting=True), replace(RUNNING, uid="u2"), replace(RUNNING, suspend=True)],
    ids=["gone", "deleting", "replaced", "suspended"],
)
def test_a_job_that_is_deleted_during_a_recovery_has_not_died(
    killed: KilledInPod, job: KubeJob | None
) -> None:
    killed.try_recovery()
    assert killed.see_end(job) == [("rank_died", "closed")]


def test_a_death_is_closed_once_the_deletion_is_seen(site: Site, killed: KilledInPod) -> None:
    killed.try_recovery()
    assert killed.see_end(AWAY) == OPEN
    assert killed.see_end(None) == [("job_died", "closed")]
    assert site.events == ["opened", "closed"]
    site.restart()
    assert killed.see_end(None) == [("job_died", "closed")]


@pytest.mark.parametrize(
    "answers",
    [[RUNNING], [FAILED], [replace(FAILED, deleting=True)], [AWAY, RUNNING]],
    ids=["running", "failed", "failed and deleting", "away at first"],
)
def test_a_later_cleanup_hides_no_crash(killed: KilledInPod, answers: list[Any]) -> None:
    killed.try_recovery()
    for answer in (*answers, None):
        assert killed.see_end(answer) == OPEN


def test_a_job_that_is_removed_as_soon_as_its_launcher_fails_has_died(killed: KilledInPod) -> None:
    assert killed.see_end(None) == OPEN


def test_a_deleted_job_whose_ranks_all_failed_has_died(killed: KilledInPod) -> None:
    killed.try_recovery()
    assert killed.see_end(None, others=RAISED) == OPEN


def test_a_deleted_job_that_was_seen_to_fail_has_died(site: Site, killed: KilledInPod) -> None:
    killed.try_recovery()
    site.allocations[FAILED.uid] = allocation(FAILED.uid, "ml/lm", FAILED)
    assert killed.see_end(None) == OPEN


def test_a_deletion_that_is_seen_much_later_may_be_a_cleanup(
    killed: KilledInPod, monkeypatch: pytest.MonkeyPatch
) -> None:
    killed.try_recovery()
    assert killed.see_end(AWAY) == OPEN
    monkeypatch.setattr(job_deaths, "FOLLOWS_S", 0.0)
    assert killed.see_end(None) == OPEN


def test_a_new_home_reports_no_old_death(site: Site) -> None:
    long_ago = {"started_unix_s": T - 300_000, "t_step_unix_s": T - 200_001}
    assert (site.see(*(ended(r, KILLED, -200_000, **long_ago) for r in range(3))), site.events) == ([], [])


def disk(since_unix_s: float = 0.0) -> DiskStatus:
    sizes: dict[str, Any] = {"free_bytes": 1, "total_bytes": 9, "reserve_bytes": 0}
    return DiskStatus(**sizes, warning="full" if since_unix_s else "", since_unix_s=since_unix_s)


def test_a_full_disk_has_its_own_incident_for_as_long_as_it_is_full(site: Site) -> None:
    full, training = disk(time.time()), [rank(r) for r in range(3)]
    site.see(*training, disk=full)
    assert site.state.incidents.open_for("n1", "lm") is None, "a swap would close it"
    assert sorted(site.see(*stalled(1), disk=full)) == [("disk_full", "open"), ("rank_died", "open")]
    assert ("disk_full", "closed") in site.see(*training, disk=disk())
    assert ("disk_full", "open") in site.see(*training, disk=disk(time.time()))


def log_on_n1(site: Site, line: str, t_unix_s: float) -> None:
    v = {"source": "kmsg", "line": line}
    site.monitor.feed(StreamRecord(seq=1, boot="b", t_unix_s=t_unix_s, node="n1", kind="log", v=v))


LESSER = "NVRM: RmFetchGspRmImages: No firmware image found"


def test_an_old_lesser_fault_hides_no_stall(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_notices, "SETTLE_S", 0.0)
    log_on_n1(site, LESSER, T)
    assert sorted(site.see(*stalled(1))) == [("config_mismatch", "open"), ("rank_died", "open")]
    assert (site.events, site.monitor.grounds("n1")) == (["opened", "opened"], ["config_mismatch"])


@pytest.mark.parametrize(("later_s", "events"), [(5, ["opened"]), (900, ["opened", "updated"])])
def test_a_late_decision_is_an_update(site: Site, later_s: float, events: list[str]) -> None:
    log_on_n1(site, LESSER, T)
    site.see([])
    log_on_n1(site, "NVRM: Xid (PCI:0000:2a:00): 79, GPU has fallen off the bus.", T + later_s)
    assert (len(site.see([])), site.events) == (1, events)


def test_a_read_only_controller_says_once_that_it_pages_nobody(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    site.read_only = "it is read-only"
    site.see(*CASES["all killed"][0])
    assert (site.events, caplog.text.count("NOBODY IS NOTIFIED")) == ([], 1)


@pytest.mark.parametrize("is_stalled", [True, False])
def test_a_hang_is_part_of_the_stall_and_ends_with_the_job(site: Site, is_stalled: bool) -> None:
    held = stalled(1) if is_stalled else [rank(r) for r in range(3)]
    site.see(*held)
    about: dict[str, Any] = {
        "kind": "silent_hang",
        "severity": "critical",
        "layer": "progress",
        "fault": "app",
    }
    site.monitor._handle_output(Finding(t_unix_s=time.time(), node="", device="node", job="lm", **about))
    assert len(site.see(*held)) == 1
    assert site.see(*CASES["all killed"][0]) == OPEN


@pytest.mark.parametrize(("earlier_s", "pages"), [(90, 1), (9000, 2)])
def test_only_a_recent_fault_explains_a_broken_driver(
    site: Site, monkeypatch: pytest.MonkeyPatch, earlier_s: float, pages: int
) -> None:
    monkeypatch.setattr(conditions, "DRIVER_GRACE_S", 0.0)
    log_on_n1(site, LESSER, status("n1").now_unix_s - earlier_s)
    site.see([], gpus=8, unmonitored="no driver", sources=[SourceStatus(name="nvml", state="failed")])
    assert site.events == ["opened"] * pages
    assert [kind for kind, state in site.see([]) if state == "open"] == ["config_mismatch"]


def test_a_dead_job_is_not_shown_as_its_earlier_run() -> None:
    earlier = [rank(r, session=f"old{r}", state="finished", epoch=2, t_step_unix_s=T) for r in range(3)]
    dead = [rank(r, state="lost", t_step_unix_s=T + 60) for r in range(3)]
    (job,) = jobs(on_nodes(earlier, dead))
    assert (job.state, {held.state for held in job.ranks}) == ("incomplete", {"lost"})


@pytest.mark.parametrize("case", list(CASES)[:13])
def test_a_listed_job_says_how_it_ended(case: str) -> None:
    held, expected = CASES[case]
    (job,) = listed_jobs(on_nodes(*held))
    assert [job.ended] * bool(job.ended) == expected
    assert job_row(job).ended == job.ended
    assert replace(job, ended="", ended_why="") == jobs(on_nodes(*held))[0]


def test_the_list_of_jobs_names_the_failure_and_counts_no_dead_rank() -> None:
    (job,) = listed_jobs(on_nodes(ended(0, TERM, -0.1), ended(1, KILLED), ended(2, TERM, 0.1)))
    shown = {column.title: column.text(job) for column in (*JOBS, ENDED)}
    assert (shown["state"], shown["ranks"]) == ("died", "0")
    assert shown["ended_why"] == "rank 1 on n2: killed by SIGKILL"


def test_a_job_is_not_ended_by_an_earlier_run_or_while_it_may_restart() -> None:
    exits = [ended(r, KILLED) for r in range(3)]
    later = [rank(r, session=f"new{r}", state="lost", t_step_unix_s=T + 60) for r in range(3)]
    runner = RunnerStatus(job="lm", world_size=3, state="failed", rank=0)
    for nodes in (on_nodes(exits, later), on_nodes(exits, runners=[runner])):
        assert [job.ended for job in listed_jobs(nodes)] == [""]
