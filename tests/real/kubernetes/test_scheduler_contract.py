"""One contract for both schedulers, against a real Slurm and a real API server."""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from gridagent.common.journal import read
from gridctl.control.scheduler.interface import Scheduler
from gridctl.control.scheduler.kubernetes import KubernetesScheduler
from gridctl.control.scheduler.slurm import SlurmScheduler
from gridctl.errors import Refused
from gridctl.model.cluster.kubernetes import KubernetesAccess
from gridctl.model.cluster.slurm import SlurmAccess
from gridctl.model.cluster.topology import Place
from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.ports.slurm import Slurm
from gridctl.runbook.scheduling import reason_of
from support.fleets.agents import wait_for
from support.fleets.maintenance_site import Site, site_of
from support.services.schedulers import KubeAdmin, SlurmAdmin, slurm_admin

Admin = SlurmAdmin | KubeAdmin
Run = Callable[[Any], Any]
REASON = reason_of("al", "cordoned: Xid 79 ü", "i-1")


@pytest.fixture(scope="module", params=["slurm", "kubernetes"])
def started(request: pytest.FixtureRequest) -> Iterator[Admin]:
    if request.param == "kubernetes":
        with closing(KubeAdmin(request.getfixturevalue("api"), 2)) as kubernetes:
            yield kubernetes
    else:
        with slurm_admin(2) as slurm:
            yield slurm


@pytest.fixture
def admin(started: Admin) -> Admin:
    started.reset()
    return started


@pytest.fixture
def run() -> Iterator[Run]:
    with asyncio.Runner() as runner:
        yield runner.run


@pytest.fixture
def scheduler(admin: Admin, run: Run) -> Iterator[Scheduler]:
    if isinstance(admin, SlurmAdmin):
        yield SlurmScheduler(Slurm(SlurmAccess(conf=admin.conf, timeout_s=30)))
    else:
        cluster = Cluster(lambda: KubernetesAccess(kubeconfig=str(admin.kubeconfig), timeout_s=30))
        yield KubernetesScheduler(cluster, lambda: None)
        run(cluster.close())


def test_our_drain_is_signed_spares_running_work_and_is_lifted(
    admin: Admin, scheduler: Scheduler, run: Run
) -> None:
    work = admin.run_on("n1")
    run(scheduler.drain(run(scheduler.node("n1")), "al", REASON))
    assert REASON in admin.shown("n1")
    view = run(scheduler.view())
    (node,), (other,) = view.of("n1"), view.of("n2")
    assert (node.out, node.closed, node.ours, node.busy, node.reason) == (True, True, True, True, REASON)
    assert not any((other.out, other.ours, other.busy, view.taken("n1"), "n1" in view.drained_by_others()))
    assert run(scheduler.view("n1")).of("n1") == [node]
    for about in ("", "n1"):
        assert [found.id for found in run(scheduler.workloads(about)) if found.nodes == ["n1"]] == [work]
    admin.end_work()
    assert run(scheduler.workloads("n1")) == []
    run(scheduler.resume(node))
    assert not admin.shown("n1")
    assert run(scheduler.node("absent")) is None


@pytest.mark.parametrize("history", ["drain", "ours take_over", "ours resume drain"])
def test_the_drain_of_another_is_neither_replaced_nor_lifted(
    admin: Admin, scheduler: Scheduler, run: Run, history: str
) -> None:
    for step in history.split():
        if step == "ours":
            run(scheduler.drain(run(scheduler.node("n1")), "al", REASON))
        else:
            getattr(admin, step)("n1")
    before, view = admin.shown("n1"), run(scheduler.view())
    node = view.drained_by_others()["n1"]
    assert node.reason_by in ("root", "kubectl", "bo")
    assert node.reason_by in view.taken("n1")
    assert f"out of service in {scheduler.name}" in view.why_barred("n1", time.time())
    for change in (scheduler.drain(node, "al", REASON), scheduler.resume(node)):
        with pytest.raises(Refused, match="nothing was changed"):
            run(change)
    assert admin.shown("n1") == before != ""

    admin.resume("n1")  # both may keep the reason
    view = run(scheduler.view())
    (node,) = view.of("n1")
    assert not any((node.out, node.ours, node.reason, view.taken("n1"), view.why_barred("n1", time.time())))
    run(scheduler.drain(node, "al", REASON))
    assert run(scheduler.node("n1")).ours


def mirrored(site: Site, node: str) -> list[str]:
    records = (r.data for r in read(site.home.journal) if "drain" in r.data and r.data["node"] == node)
    return [f"{'drain' if record['drain'] else 'resume'} {record['state']}" for record in records]


@pytest.mark.matrix
def test_a_quarantine_is_mirrored_once_even_across_a_restart(admin: Admin) -> None:
    once = ["drain begun", "drain done"]
    with site_of(2, admin.fleet_toml) as site:
        site.do("quarantine", "add", "n1")
        wait_for("it is mirrored", lambda: mirrored(site, "n1") == once)
        assert "a test" in admin.shown("n1")
        admin.resume("n1")
        site.kill_controller()
        site.do("quarantine", "add", "n2")
        wait_for("a later one is mirrored", lambda: mirrored(site, "n2") == once)
        assert (admin.shown("n1"), mirrored(site, "n1")) == ("", once)

        admin.drain("n1")
        site.do("quarantine", "release", "n1")
        site.do("uncordon", "n1")
        site.do("quarantine", "return", "n2", "--soak", "1s")
        wait_for("n2 is back", lambda: mirrored(site, "n2") == [*once, "resume begun", "resume done"])
        assert mirrored(site, "n1") == [*once, "resume left"]
        assert [bool(admin.shown(name)) for name in ("n1", "n2")] == [True, False]
        wait_for(
            "n1 is no spare",
            lambda: [place.node for place in site.client.view("places", Place) if place.barred] == ["n1"],
        )


@pytest.mark.rotating
def test_a_maintenance_waits_for_the_work_of_others_and_skips_their_drains(admin: Admin) -> None:
    admin.run_on("n1")
    admin.drain("n2")
    with site_of(2, admin.fleet_toml) as site:
        with site.holding("renew"):
            name = site.begin("n[1-2]")
            site.says(name, "n2", "left")
            site.says(name, "n1", "drains at job end")
            assert site.called("renew") == []
            admin.end_work()
            wait_for("the work begins", lambda: site.called("renew"))
            assert name in admin.shown("n1")
        site.says(name, "n1", "renewed")
        assert site.called("renew") == ["n1"]
        assert [bool(admin.shown(node)) for node in ("n1", "n2")] == [False, True]
