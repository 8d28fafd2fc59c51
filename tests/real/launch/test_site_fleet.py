"""`gridctl launch` as an ordinary user, on nodes where root runs a site's agents."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridagent.node.users.names import job_of
from gridctl.model.fleet import Job, Node
from gridctl.model.plans import Gate, Request
from gridctl.model.runs import Incident, Run
from support.fleets.one_line import COUNTER, SESSION, Launcher, Training, Workstation, workstation
from support.fleets.swap_fleet import SwapFleet, wait_for
from support.services.unix_users import ALICE, ROOT, open_fleet

UNATTENDED = 'auto = "unattended"\n'


class Site:
    """A fleet, and Alice's folder on its nodes."""

    def __init__(self, fleet: SwapFleet, machine: Workstation) -> None:
        self.fleet, self.machine = fleet, machine
        machine.within = ALICE.prefix

    def start(self, script: Path, policy: str, *, nodes: int = 1, ranks: int = 2) -> Training:
        fleet = self.fleet
        (memory := fleet.root / "shm").mkdir()
        for name in (f"n{number}" for number in range(nodes)):
            agent = fleet.agent(name, f'serial = "SN-{name}"\nsources = []\nsnapshot_memory = "{memory}"\n')
            agent.within = ROOT.prefix
            agent.start()
        fleet.write_fleet_file()
        fleet.home.policy_file.write_text(policy)
        self.client = fleet.controller()
        training = Training(self.machine.folder, script, ranks)
        os.chown(training.folder / "out", ALICE.uid, ALICE.gid)
        return training

    def launch(self, *flags: str, node: int = 0) -> Launcher:
        agent = self.fleet.agents[f"n{node}"]
        return self.machine.launch(*flags, f"--local-addr={agent.address}", GRIDAGENT_HOME=str(agent.home))

    def knows(self, launcher: Launcher, runners: int) -> str:
        """Wait until the controller has told so many runners of each other. Return its name for the job."""
        launcher.says("it has joined the site's fleet")
        job = job_of(ALICE.uid, launcher.log.partition("gridctl: job ")[2].split()[0])

        def told() -> int:
            statuses = [node.status for node in self.client.view("nodes", Node) if node.status]
            found = [runner for status in statuses for runner in status.runners if runner.connected]
            return sum(runner.job == job and bool(runner.launch) for runner in found)

        wait_for("the site's controller knows the job", lambda: told() == runners)
        return job


@pytest.fixture
def site() -> Iterator[Site]:
    with open_fleet(SwapFleet) as fleet, workstation(ALICE.folder(fleet.root / "project")) as machine:
        yield Site(fleet, machine)
        print(fleet.home.log.read_text(errors="replace")[-3000:])


@pytest.mark.rotating
def test_the_sites_controller_tells_a_job_at_its_end_that_it_has_diverged(site) -> None:
    training = site.start(COUNTER.with_name("judged.py"), UNATTENDED)
    launcher = site.launch("--nproc-per-node=2")
    training.advances()
    site.knows(launcher, 2)
    last_step = training.step() + 30
    (training.folder / "out" / "nan").write_text(str(last_step))
    training.stop_at(last_step + 1)
    assert launcher.status() == 0
    assert "has run to its end, but it has diverged" in launcher.log


def test_the_line_joins_the_fleet_and_the_sites_controller_recovers_a_killed_rank(site) -> None:
    training = site.start(COUNTER, UNATTENDED)
    launcher = site.launch("--nproc-per-node=2")
    training.advances()
    job = site.knows(launcher, 2)
    assert [found.name for found in site.client.view("jobs", Job)] == [job]
    assert Path(f"/proc/{training.pid(0)}").stat().st_uid == ALICE.uid
    assert not launcher.processes("gridagent serve") | launcher.processes("in_folder")
    assert not list(training.folder.glob(".gridctl/**/*.key"))
    os.kill(training.pid(1), signal.SIGKILL)
    launcher.says(f"rank 1 of {job} starts again")
    training.advances()
    assert [incident.job for incident in site.client.view("incidents", Incident)] == [job]
    training.stop_soon()
    assert launcher.status() == 0


@pytest.mark.rotating
def test_a_script_that_always_fails_ends_the_job_with_its_status(site) -> None:
    training = site.start(COUNTER, UNATTENDED)
    for rank in range(2):
        (training.folder / "out" / f"fail-{rank}").write_text("7")
    launcher = site.launch("--nproc-per-node=2")
    assert launcher.status() == 7
    assert "has ended with status 7" in launcher.log


@pytest.mark.rotating
def test_without_auto_in_the_sites_policy_a_killed_rank_waits_for_an_operator(site) -> None:
    training = site.start(COUNTER, "")
    (ALICE.folder(training.folder / ".gridctl") / "policy.toml").write_text(UNATTENDED)  # has no say
    launcher = site.launch("--nproc-per-node=2")
    training.advances()
    job = site.knows(launcher, 2)
    killed = training.pid(1)
    os.kill(killed, signal.SIGKILL)
    wait_for("an incident is open", lambda: site.client.view("open-incidents", Incident))
    step = training.step()
    wait_for("the other rank has counted on", lambda: training.step() > step + 150)
    assert training.pid(1) == killed
    assert not site.client.view("runs", Run)
    plan = site.client.plan(Request(runbook="restart", job=job))
    site.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="a test", yes=True))
    training.advances()
    training.stop_soon()
    assert launcher.status() == 0


@pytest.mark.rotating
def test_after_sigterm_the_same_line_resumes_and_a_changed_script_does_not(site, tmp_path) -> None:
    def train_and_stop(steps: int) -> Launcher:
        launcher = site.launch("--nproc-per-node=2")
        training.advances(steps)
        site.knows(launcher, 2)
        wait_for("checkpoints are on", is_saving)
        launcher.process.terminate()
        assert launcher.status() == 75
        return launcher

    def is_saving() -> bool:
        jobs = [job for job in site.client.view("jobs", Job) if job.state == "training"]
        return bool(jobs) and all(rank.protection.saving for rank in jobs[0].ranks)

    training = site.start(SESSION, UNATTENDED)
    train_and_stop(30)
    last = training.step()
    assert "it continues its start 1" in train_and_stop(5).log
    assert [row[0] for row in training.rows(0)].count(last) == 1

    script, out = training.folder / "train.py", training.folder / "out"
    original = script.read_text()
    script.write_text(original + "rate = 0.1\n")
    out.rename(kept := out.with_name("kept"))
    ALICE.folder(out)
    assert "since train.py has changed" in train_and_stop(5).log
    assert training.rows(0)[0][0] == 0

    script.write_text(original)
    out.rename(out.with_name("changed"))
    kept.rename(out)
    training.stop_soon()
    assert site.launch("--nproc-per-node=2").status() == 0
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
def test_a_spare_takes_the_rank_of_a_lost_node(site) -> None:
    training = site.start(COUNTER, UNATTENDED, nodes=3)
    size = ("--nnodes=2", "--spares=1")
    first, second, spare = (site.launch(*size, f"--node-rank={rank}", node=rank) for rank in range(3))
    training.advances()
    site.knows(first, 3)
    site.fleet.agents["n1"].end(signal.SIGKILL)
    second.lose()
    training.advances()
    assert training.pid(1) in spare.processes()
    training.stop_soon()
    assert [first.status(), spare.status()] == [0, 0]


@pytest.mark.rotating
def test_jobs_of_one_name_in_two_folders_are_two_jobs_of_the_site(site) -> None:
    training = site.start(COUNTER, UNATTENDED, ranks=1)
    names = set()
    for folder in ("one", "other"):
        launcher = site.launch("--job=lm", f"--folder={folder}", "--notify=ann@example.com")
        training.advances()
        names.add(site.knows(launcher, 1))
        launcher.process.terminate()
        assert launcher.status() == 75
        assert "--notify has no effect in a site's fleet" in launcher.log
    assert len(names) == 2
