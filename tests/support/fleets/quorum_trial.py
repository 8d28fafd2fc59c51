"""Runs jobs/quorate.py without agents, and judges it by a reference and by its replay."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from gridagent.train.quorum import record
from support.fleets.agents import free_port
from support.fleets.forkserver import DEADLINE_S, JOBS, shared
from support.fleets.swap_fleet import wait_for
from support.jobs import quorate


class Trial:
    def __init__(self, folder, kind, replicas, steps, env):
        folder.mkdir()
        self.folder, self.kind, self.steps, self.width = folder, kind, steps, quorate.WIDTHS[kind]
        self.replicas, self.processes = range(replicas), {}
        self.env = {
            **os.environ,
            "WORLD_SIZE": str(replicas * self.width),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(free_port()),
            "OMP_NUM_THREADS": "1",
            "GRIDAGENT_QUORUM": "majority",
            "GRIDAGENT_QUORUM_GRACE_S": "0.005",
            "GRIDAGENT_QUORUM_TIMEOUT_S": "60",
            "GRIDAGENT_QUORUM_RECORD": str(folder),
            **env,
        }

    def ranks(self, *replicas):
        return [replica * self.width + shard for replica in replicas for shard in range(self.width)]

    def start(self, *replicas, within=(), **env):
        """`within`: a command that enters a namespace."""
        argv = [sys.executable, str(JOBS / "quorate.py"), str(self.folder), str(self.steps), self.kind]
        for rank in self.ranks(*replicas):
            (self.folder / f"began-{rank}.txt").write_text("-1\n")
            own, log = {**self.env, "RANK": str(rank), **env}, self.folder / f"rank-{rank}.log"
            if within:
                with log.open("a") as out:
                    self.processes[rank] = subprocess.Popen([*within, *argv], env=own, stderr=out)
            else:
                self.processes[rank] = shared().fork("python", argv, own, (os.devnull, str(log), str(log)))

    def limit(self, step):
        (self.folder / "draft").write_text(str(step))
        (self.folder / "draft").rename(self.folder / "limit")

    def step(self, rank):
        return int((self.folder / f"began-{rank}.txt").read_text().split("\n")[-2])

    def log(self, rank):
        return (self.folder / f"rank-{rank}.log").read_text()

    def reach(self, step, *replicas):
        def poll():
            assert not any(self.processes[rank].poll() for rank in self.ranks(*replicas))
            return all(self.step(rank) >= step for rank in self.ranks(*replicas))

        wait_for(f"replicas {replicas} reach step {step}", poll)

    def replace(self, rank):
        """Kill a rank wherever it is, and start its replica again."""
        self.processes[rank].kill()
        for sibling in self.ranks(replica := rank // self.width):
            assert self.processes[sibling].wait(DEADLINE_S)
        self.start(replica, GRIDAGENT_QUORUM_REJOIN="1")

    def ends(self):
        assert not any(process.wait(DEADLINE_S) for process in self.processes.values())
        return [json.loads((self.folder / f"end-{r}.json").read_text()) for r in sorted(self.processes)]

    def judge(self):
        """Let the job end, check it, and return its record."""
        self.limit(self.steps)
        ends, decisions = self.ends(), record.read(self.folder)
        assert ends == ends[: self.width] * len(self.replicas)
        assert [decision.step for decision in decisions] == list(range(self.steps))
        assert all(2 * len(decision.on_time) > len(self.replicas) for decision in decisions)
        used = [(part.replica, part.step) for decision in decisions for part in decision.parts]
        assert len(set(used)) == len(used)
        assert ends[0]["parameters"] == pytest.approx(quorate.reference(decisions, self.width), abs=1e-11)
        shape = (self.kind, len(self.replicas), self.steps)
        with trial(
            self.folder.with_name("replay"), *shape, GRIDAGENT_QUORUM_REPLAY=str(self.folder)
        ) as again:
            again.start(*self.replicas)
            assert again.ends() == ends
        return decisions


@contextmanager
def trial(folder, kind, replicas, steps, **env):
    it = Trial(folder, kind, replicas, steps, env)
    try:
        yield it
    except BaseException:
        print(*(f"== rank {r}, step {it.step(r)}\n{it.log(r)[-2500:]}" for r in it.processes), sep="\n")
        raise
    finally:
        for process in it.processes.values():
            process.kill()
            process.wait(DEADLINE_S)
