"""An ordinary script with quorum steps and no agents. Gates, not sleeps, decide who is late."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import pytest
from torch.distributed import TCPStore

from gridagent.train.quorum import record
from gridagent.train.quorum.messages import Part
from support.accelerator import build
from support.fleets.forkserver import shared
from support.fleets.gpu_fleet import MODULES
from support.programs import need

SCRIPT = Path(__file__).parents[2] / "support/jobs/gated.py"
STEPS = 24


class Job:
    def __init__(self, folder, replicas, options, env):
        folder.mkdir()
        self.folder, self.options, self.width = folder, options, 2 if "hsdp" in options else 1
        self.store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.env = {
            **os.environ,
            "WORLD_SIZE": str(replicas * self.width),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(self.store.port),
            "TORCHELASTIC_USE_AGENT_STORE": "True",
            "OMP_NUM_THREADS": "1",
            "GRIDAGENT_QUORUM": "majority",
            "GRIDAGENT_QUORUM_RECORD": str(folder),
            "GRIDAGENT_QUORUM_TIMEOUT_S": "60",
            **env,
        }
        self.processes = {}
        self.server = shared(MODULES, **build.environment()) if "gpu" in options else shared()

    def ranks(self, replicas):
        return [replica * self.width + shard for replica in replicas for shard in range(self.width)]

    def start(self, replica, **env):
        for rank in self.ranks([replica]):
            (out := self.folder / f"out-{rank}").touch()
            argv = [sys.executable, str(SCRIPT), str(self.folder), *self.options]
            own = {**self.env, "RANK": str(rank), **env}
            self.processes[rank] = self.server.fork("python", argv, own, (os.devnull, os.devnull, str(out)))

    def output(self):
        return "\n".join(path.read_text() for path in sorted(self.folder.glob("out-*")))

    def until(self, condition):
        deadline_s = time.monotonic() + 300
        while not condition():
            assert not any(process.poll() for process in self.processes.values()), self.output()
            assert time.monotonic() < deadline_s, self.output()
            time.sleep(0.01)

    def allow(self, step, *replicas):
        for rank in self.ranks(replicas):
            (self.folder / f"gate-{rank}").write_text(str(step))

    def run_to(self, step, *replicas):
        self.allow(step, *replicas)
        self.until(lambda: all((self.folder / f"at-{rank}-{step}").exists() for rank in self.ranks(replicas)))

    def kill(self, replica):
        *others, victim = (self.processes[rank] for rank in self.ranks([replica]))
        victim.kill()
        assert [process.wait(300) for process in (victim, *others)] == [-9] + [75] * len(others)
        for rank in self.ranks([replica]):
            del self.processes[rank]

    def finish(self):
        self.allow(STEPS, *{rank // self.width for rank in self.processes})
        self.until(lambda: all(process.poll() == 0 for process in self.processes.values()))
        ends = [json.loads((self.folder / f"end-{rank}").read_text()) for rank in sorted(self.processes)]
        assert ends == ends[: self.width] * (len(ends) // self.width)
        assert ends[0]["step"] == STEPS
        return ends[: self.width]


@pytest.fixture
def launch(tmp_path):
    jobs = []

    def start(replicas, *options, **env):
        jobs.append(job := Job(tmp_path / str(len(jobs)), replicas, options, env))
        for replica in range(replicas):
            job.allow(0, replica)
            job.start(replica)
        job.run_to(0, *range(replicas))
        job.store = None  # its host may die
        return job

    yield start
    for process in (process for job in jobs for process in job.processes.values()):
        process.kill()
        process.wait()


def disturbed(job):
    job.run_to(2, 0, 1, 2)
    job.run_to(4, 0, 1)
    job.run_to(4, 2)  # two steps late, and over the end of an epoch
    job.run_to(5, 1, 2)
    job.run_to(9, 1, 2)
    job.run_to(9, 0)  # too late
    job.kill(0)
    job.run_to(14, 1, 2)
    job.start(0, GRIDAGENT_QUORUM_REJOIN="1", FIRST_EPOCH="2")  # as from the newest checkpoint
    job.run_to(14, 0)
    job.kill(1)
    ends = job.finish()

    decisions = record.read(job.folder)
    parts = [part for decision in decisions for part in decision.parts]
    assert Part(2, 2, 8 * job.width) in decisions[4].parts
    assert Part(0, 4, 8 * job.width) not in parts
    assert len(set(parts)) == len(parts)
    assert decisions[-1].parts == [Part(replica, STEPS - 1, 6 * job.width) for replica in (0, 2)]
    assert ends[0]["samples"] == sum(part.samples for part in parts)
    assert sorted(map(int, (job.folder / "log").read_text().split())) == list(range(STEPS))
    return ends


def test_replicas_that_were_late_or_replaced_end_equal(launch):
    disturbed(launch(3))


@pytest.mark.rotating
@pytest.mark.parametrize("options", ["scaler unused", "hsdp", "compiled"])
def test_a_disturbed_run_is_replayed(launch, options):
    ends = disturbed(job := launch(3, *options.split()))
    replay = launch(3, *options.split(), GRIDAGENT_QUORUM_REPLAY=str(job.folder))
    assert replay.finish() == ends
    assert "replayed 24 of 24 recorded steps" in replay.output()


@pytest.mark.rotating
def test_replicas_on_simulated_gpus_end_equal(launch):
    need("g++")
    disturbed(launch(3, "gpu", **build.environment()))


@pytest.mark.rotating
def test_half_of_the_replicas_wait_until_a_replacement_makes_a_quorum(launch):
    job = launch(4)
    job.run_to(5, 0, 1, 2, 3)
    job.kill(0)
    job.kill(3)
    job.allow(STEPS, 1, 2)
    job.until(lambda: job.output().count("waiting for a quorum of 3") >= 2)
    job.start(3, GRIDAGENT_QUORUM_REJOIN="1")
    job.run_to(5, 3)
    assert len(record.read(job.folder)) == 5
    job.finish()


@pytest.mark.rotating
def test_a_frozen_leader_comes_back_and_a_minority_gives_up(launch):
    job = launch(3, GRIDAGENT_QUORUM_TIMEOUT_S="2", GRIDAGENT_HOLD_S="15")
    job.run_to(2, 0, 1, 2)
    job.processes[0].send_signal(signal.SIGSTOP)
    job.run_to(10, 1, 2)
    job.processes[0].send_signal(signal.SIGCONT)
    job.run_to(10, 0)
    job.kill(1)
    job.run_to(12, 0, 2)
    job.kill(2)
    job.allow(STEPS, 0)
    assert job.processes[0].wait(300) == 75
    assert "no quorum for 15 s" in job.output()
    assert len(record.read(job.folder)) == 12


@pytest.mark.rotating
def test_a_replica_that_drifts_and_a_replay_that_differs_are_stopped(launch):
    job = launch(3, "drifts", GRIDAGENT_QUORUM="3")
    job.allow(STEPS, 0, 1, 2)
    assert job.processes[1].wait(300)
    assert "at step 1, the parameters of rank 1 differ" in job.output()
    replay = launch(3, GRIDAGENT_QUORUM_REPLAY=str(job.folder))
    replay.allow(STEPS, 0, 1, 2)
    assert all(process.wait(300) for process in replay.processes.values())
    assert "the replay differs from the record at step 1" in replay.output()


@pytest.mark.rotating
def test_hung_scripts_are_left_out_come_back_and_do_not_outlive_the_job(launch):
    job = launch(3, GRIDAGENT_QUORUM_HANG_S="1", GRIDAGENT_HOLD_S="1")
    job.run_to(3, 0, 1, 2)
    job.run_to(8, 1, 2)
    job.allow(STEPS, 2)
    job.until(lambda: "rank 2, step 8: 1 of 3 replicas take part (left out: 0 hung, 1 hung)" in job.output())
    hung = job.processes.pop(0)
    try:
        job.finish()
        assert hung.wait(300) == 75
    finally:
        hung.kill()
    assert "the job has finished without it" in job.output()


@pytest.mark.rotating
def test_neither_a_script_nor_a_replay_that_ends_early_counts_as_finished(launch):
    job = launch(3)
    job.run_to(2, 0, 1, 2)
    job.kill(0)
    job.start(0, GRIDAGENT_QUORUM_REJOIN="1", EPOCHS="1")
    job.run_to(3, 0, 1)
    job.allow(STEPS, 0)
    job.run_to(4, 1)
    job.until((job.folder / "closing-0").exists)
    job.allow(6, 1, 2)
    assert job.processes[0].wait(300) == 75
    del job.processes[0]
    assert "other replicas have taken more steps" in job.output()
    job.until(lambda: "(left out: 0)" in (job.folder / "out-1").read_text().splitlines()[-1])
    job.finish()
    replay = launch(3, GRIDAGENT_QUORUM_REPLAY=str(job.folder), EPOCHS="1")
    replay.allow(STEPS, 0, 1, 2)
    replay.until(lambda: "INCOMPLETE: it has verified only 4 of 24" in replay.output())
    assert "bit-identical" not in replay.output()
