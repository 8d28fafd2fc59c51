"""A real quorum job under real agents and a controller: replicas die, freeze and are replaced."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridagent.common.journal import read
from gridctl.cli.exits import Exit
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Job, Spare
from gridctl.model.runs import Incident, Run
from support.fleets.agents import free_port
from support.fleets.command_line import data, gridctl
from support.fleets.swap_fleet import (
    JOB,
    PATIENCE_S,
    SwapFleet,
    ended,
    parked,
    swap_fleet,
    training,
    wait_for,
)
from support.manual import page_shows
from support.services.swtpm import Tpms

SCRIPT = Path(__file__).parents[2] / "support/jobs/replicated.py"
YES = ("--yes", "--reason", "a test")


class Site:
    """Replica r is on node n(r+1), and spares are on n0."""

    def __init__(self, fleet: SwapFleet) -> None:
        self.fleet, self.home = fleet, fleet.root

    def command(self, node: str, shards: int = 1, timeout_s: int = 200) -> list[str]:
        options = ["--quorum=majority", f"--quorum-timeout={timeout_s}", f"--quorum-record={self.fleet.out}"]
        script = [sys.executable, str(SCRIPT), str(self.fleet.out), str(shards)]
        return ["exec", f"--home={self.fleet.agents[node].home}", f"--job={JOB}", *options, "--", *script]

    def start(self, replicas=3, *, shards=1, spares=1, policy="", timeout_s=200) -> None:
        fleet, port = self.fleet, free_port()
        fleet.nodes(*sorted({f"n{n}" for n in range(replicas + 1)} - fleet.agents.keys()))
        fleet.home.policy_file.write_text(policy)
        for rank in range(replicas * shards):
            node = f"n{rank // shards + 1}"
            place = {"RANK": rank, "WORLD_SIZE": replicas * shards, "MASTER_PORT": port, "OMP_NUM_THREADS": 1}
            environ = {**os.environ, "MASTER_ADDR": "127.0.0.1", **{k: str(v) for k, v in place.items()}}
            fleet._start(fleet.agents[node], f"rank-{rank}", self.command(node, shards, timeout_s), environ)
        self.watch(spares)

    def watch(self, spares: int) -> None:
        self.fleet.park("n0", spares)
        self.client = self.fleet.controller()
        training(self.client)
        wait_for("all ranks report", lambda: len((job := self.job).ranks) == job.world_size)

        def waiting() -> int:  # a policy may bar them
            return sum(spare.state in ("parked", "barred") for spare in self.client.view("spares", Spare))

        wait_for("the spares wait", lambda: waiting() >= spares)

    @property
    def job(self) -> Job:
        return self.client.view("jobs", Job)[0]

    def kill(self, rank: int, number: int = signal.SIGKILL) -> None:
        os.kill(self.job.ranks[rank].pid, number)

    def run(self, index: int) -> Run:
        runs = wait_for("a run starts", lambda: self.client.view("runs", Run)[index:])
        return ended(self.client, runs[0].id)

    def incidents(self) -> list[tuple[str, str]]:
        return sorted((i.kind, i.state) for i in self.client.view("incidents", Incident))

    def noted(self, words: str) -> None:
        def notes() -> str:
            return " ".join(r.data.get("text", "") for r in read(self.fleet.home.journal) if r.kind == "note")

        wait_for(f"a note says {words}", lambda: words in notes())

    def whole(self) -> list[str]:
        """Wait until all replicas make steps, and return the ranks' nodes."""
        training(self.client, self.job.step + 3)
        wait_for("none is left out", lambda: not self.job.quorum.left_out)
        return [rank.node for rank in self.job.ranks]

    def finish(self, *ranks: int) -> None:
        """End the job. These ranks must have the same parameters and optimizer state."""
        (self.fleet.out / "stop").write_text(str(self.job.step + 40))
        files = [self.fleet.out / f"digests-{rank}.json" for rank in ranks]
        wait_for("the ranks end", lambda: all(file.exists() and file.stat().st_size for file in files))
        proofs = [json.loads(file.read_text()) for file in files]
        assert len({(proof["parameters"], proof["optimizer"]) for proof in proofs}) == 1
        wait_for("the job has finished", lambda: self.job.state == "finished")


@pytest.fixture
def site() -> Iterator[Site]:
    with swap_fleet() as fleet:
        yield Site(fleet)


def test_a_spare_replaces_a_dead_replica_without_a_person(site: Site):
    site.start()
    site.kill(0)
    run = site.run(0)
    assert (run.state, run.who, run.identity, run.verified) == ("done", POLICY, "no", []), run.text
    assert site.whole() == ["n0", "n2", "n3"]
    wait_for("its incident closes", lambda: ("replica_left_out", "closed") in site.incidents())
    assert "3 of 3 replicas, 2 needed" in gridctl(site.home, "jobs", JOB).stdout
    page_shows("train/quorum.md", gridctl(site.home, "jobs", JOB).stdout)
    assert "not bit-identical" in gridctl(site.home, "incident", "report", run.incident).stdout
    rows = data(site.home, "sql", "SELECT runbook, outcome, pause_ms FROM handovers")
    assert rows == [{"runbook": "rejoin", "outcome": "commit", "pause_ms": None}]


@pytest.mark.rotating
def test_a_live_replica_is_swapped_and_the_other_verbs_refuse(site: Site):
    site.start()
    for words in ("standby add lm 1", "snapshot lm --every 5", "checkpoint start lm --every 5", "grow lm"):
        assert "takes quorum steps" in gridctl(site.home, *words.split(), *YES, expect=Exit.REFUSED).stderr
    assert "not be bit-identical" in gridctl(site.home, "swap", "n2", *YES, expect=Exit.REFUSED).stderr
    plan = data(site.home, "swap", "plan", "n2")["id"]
    assert "replica.stop" in gridctl(site.home, "swap", "apply", plan, "--dry-run").stdout
    assert "rejoined on n0" in gridctl(site.home, "swap", "apply", plan, *YES).stderr
    assert site.whole() == ["n1", "n0", "n3"]
    assert site.fleet.agents["n2"].client().status().cordoned
    site.finish(0, 1, 2)


@pytest.mark.rotating
def test_failed_tries_end_at_the_cap_also_after_a_restart(site: Site):
    site.start(policy="[quorum]\njob_hour = 1\n")
    (site.fleet.out / "broken").touch()
    site.kill(1)
    failed = site.run(0)
    assert (failed.state, failed.code) == ("aborted", "target-lost")
    assert "the data set is gone" in failed.text
    site.client = site.fleet.kill_controller()
    site.noted("1 try within an hour")
    assert (site.job.state, site.incidents()) == ("training", [("replica_left_out", "open")])
    (site.fleet.out / "broken").unlink()
    parked(site.client)
    assert "rejoined on n0" in gridctl(site.home, "fix", JOB, *YES).stderr
    assert site.whole() == ["n1", "n0", "n3"]
    site.finish(0, 1, 2)


@pytest.mark.rotating
def test_a_job_below_its_quorum_stalls_until_spares_come(site: Site):
    site.start(4, spares=0, policy="[quorum]\nsilent_s = 1\n")
    site.fleet.agents["n4"].end(signal.SIGKILL)
    site.kill(3)
    site.kill(1)
    wait_for("the stall is reported", lambda: ("quorum_lost", "open") in site.incidents())
    assert site.job.state == "standing"
    site.fleet.park("n0", 2)
    assert site.whole() == ["n1", "n0", "n3", "n0"]
    wait_for("the stall is over", lambda: ("quorum_lost", "closed") in site.incidents())
    kinds = [kind for kind, _ in site.incidents() if kind.startswith(("quorum", "rank"))]
    assert kinds == ["quorum_lost"]
    site.finish(0, 1, 2, 3)


@pytest.mark.rotating
def test_only_a_person_has_a_frozen_replica_killed(site: Site):
    site.start(timeout_s=8)
    site.kill(2, signal.SIGSTOP)
    site.noted("its process on n3 is alive")
    assert not site.client.view("runs", Run)
    pid = site.job.ranks[2].pid
    assert f"`kill -CONT {pid}` on n3" in gridctl(site.home, "fix", JOB, *YES).stderr
    assert site.whole() == ["n1", "n2", "n0"]


@pytest.mark.rotating
def test_all_ranks_of_a_sharded_replica_are_replaced(site: Site):
    site.start(shards=2, spares=2)
    site.kill(3)
    assert (run := site.run(0)).state == "done", run.text
    assert site.whole() == ["n1", "n1", "n0", "n0", "n3", "n3"]
    site.finish(1, 3, 5)


@pytest.mark.rotating
def test_only_the_attested_key_is_admitted(site: Site):
    with Tpms() as tpms:
        site.fleet.nodes("n9", config=tpms.start("n9", trusted=True).config)
        site.start(policy=tpms.policy("require"))
        site.kill(1)
        site.noted("n0 is not_attested")
        site.fleet.park("n9")
        run = site.run(0)
        assert (run.state, run.targets) == ("done", ["n9"]), run.text
        values = {step.name: step.values for step in run.steps}
        assert values["attest"][0]["keys"] == [values["admit"][0]["peers"][1]["key"]]


@pytest.mark.rotating
def test_torchrun_outlives_a_replaced_and_a_missing_replica():
    with swap_fleet(execute=True) as fleet, (fleet.out / "torchrun.log").open("wb") as log:
        site = Site(fleet)
        fleet.nodes("n0", "n1")
        torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=3", f"--master-port={free_port()}"]
        argv = [sys.executable, *torchrun, "-m", "gridagent", *site.command("n1")]
        launcher = subprocess.Popen(argv, stdout=log, stderr=log, env=dict(os.environ))
        try:
            site.watch(1)
            site.kill(0)
            assert site.whole() == ["n0", "n1", "n1"]
            site.kill(1)
            site.finish(0, 2)
            assert launcher.wait(PATIENCE_S) == 0
        finally:
            launcher.terminate()
            launcher.wait(PATIENCE_S)


@pytest.mark.rotating
def test_the_demo_replaces_a_replica_and_replays_the_run():
    argv = [sys.executable, "-m", "gridctl", "demo", "--quorum", "-o", "json"]
    report = json.loads(subprocess.run(argv, stdout=subprocess.PIPE, check=True, timeout=900).stdout)
    assert report["replay_identical"]
    assert [replica["processes"] for replica in report["replicas"]] == [1, 2, 1]
    assert report["replicas"][1]["steps"] < report["steps"]
