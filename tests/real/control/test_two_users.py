"""Two Unix users train on the same nodes, under one job name, and the ranks of both move."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gridctl.client.api import Client
from gridctl.errors import Refused
from gridctl.model.fleet import Job
from gridctl.model.plans import Request
from gridctl.model.runs import Incident
from gridctl.runbook.swap.owners import park_args
from support.fleets.agents import free_port
from support.fleets.command_line import gridctl
from support.fleets.followed_logs import followed_logs
from support.fleets.swap_fleet import PATIENCE_S, SCRIPT, SwapFleet, ended, gate, parked, wait_for
from support.services.unix_users import ALICE, BOB, ROOT, User, open_fleet

pytestmark = pytest.mark.matrix


def start(fleet: SwapFleet, user: User, node: str, *words: str, **variables: str) -> subprocess.Popen:
    environment = {**os.environ, "GRIDAGENT_HOME": str(fleet.agents[node].home), **variables}
    environment |= {"OMP_NUM_THREADS": "1", "OMP_STEP_S": "0.2"}
    argv = [*user.prefix, sys.executable, "-m", "gridagent", *words]
    with (fleet.out / f"{user.name}-{node}.log").open("ab") as log:
        process = subprocess.Popen(argv, env=environment, cwd=fleet.root / user.name, stdout=log, stderr=log)
    fleet.processes.append(process)
    return process


def train(
    fleet: SwapFleet, user: User, nodes: list[str], *options: str, **more: str
) -> list[subprocess.Popen]:
    words = [
        "exec",
        "--job=lm",
        *options,
        "--",
        sys.executable,
        str(SCRIPT),
        str(user.folder(fleet.root / user.name)),
    ]
    more |= {"WORLD_SIZE": str(len(nodes)), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    return [start(fleet, user, node, *words, RANK=str(rank), **more) for rank, node in enumerate(nodes)]


def job_of(client: Client, user: User, step: int = 5) -> Job:
    def poll() -> Job | None:
        jobs = (job for job in client.view("jobs", Job) if job.name == f"lm.uid{user.uid}")
        return next((job for job in jobs if job.state == "training" and job.step >= step), None)

    return wait_for(f"the job of {user.name} trains", poll)


def swap(client: Client, user: User) -> Job:
    plan = client.plan(Request(node="n2", job=job_of(client, user).name, who="ann"))
    assert plan.bit_identical, plan.blockers
    done = ended(client, client.apply(plan.id, gate(plan)).id)
    assert done.state == "done", done
    job = job_of(client, user)
    assert (job.ranks[1].node, Path(f"/proc/{job.ranks[1].pid}").stat().st_uid) == ("n3", user.uid)
    wait_for(
        "phases",
        lambda: any(
            ": rank 0 on n1" in repr(m) for m in client.get("incident", plan.incident, Incident).timeline
        ),
    )
    return job


@pytest.mark.rotating
def test_each_rank_moves_to_a_spare_of_its_own_user() -> None:
    with open_fleet(SwapFleet) as fleet:
        for name in ("n1", "n2", "n3"):
            agent = fleet.agent(name, f'serial = "{name}"\nrack = "r1"\ndriver = "555"\n')
            agent.within = ROOT.prefix
            agent.start()
        fleet.write_fleet_file()
        client = fleet.controller()
        tasks = train(fleet, ALICE, ["n1", "n2", "n3"], "--spares=1")
        tasks += train(fleet, BOB, ["n1", "n2"], TORCHELASTIC_RUN_ID="none")  # with supervisors
        his = job_of(client, BOB)
        parked(client)
        with pytest.raises(Refused, match="run `gridagent park` as bob") as refused:
            client.plan(Request(node="n2", job=his.name, who="ann"))
        assert refused.value.code == "other-user"

        both = f"{job_of(client, ALICE).name}, {his.name}"
        for line in (
            "jobs lm",
            "logs lm",
            "swap plan n2 --job lm",
            "checkpoint stop lm --dry-run",
            "deploy firewall lm",
        ):
            assert f"full name ({both})" in gridctl(fleet.root, *line.split(), expect=4).stderr
        frozen = gridctl(fleet.root, "freeze", "lm", "--yes", "--reason", "it looks wrong", expect=4)
        assert f"{his.name} is NOT frozen" in frozen.stderr

        # What the agent knows of its users outlives it.
        fleet.agents["n2"].end(signal.SIGKILL)
        source = fleet.agents["n2"].start().client()
        start(fleet, BOB, "n3", "park")
        parked(client, 2)
        wait_for("both ranks are back", lambda: source.status().complete and len(source.status().ranks) == 2)
        last = max(swap(client, user).step for user in (ALICE, BOB)) + 5

        usable = "import os, sys\nprint(*(p for p in sys.argv[1:] if os.access(p, 4) or os.access(p, 2)))"
        files = [path for a in fleet.agents.values() for path in a.home.rglob("*") if path.is_file()]
        found = BOB.run(sys.executable, "-c", usable, *(p for p in files if str(BOB.uid) not in p.parts))
        # These homes are open to all, and this test has written the first two.
        assert {Path(p).name for p in found.stdout.split()} <= {"agent.toml", "agent.log", "settings.json"}

        for user in (ALICE, BOB):
            with followed_logs(fleet.root, job_of(client, user, last + 1).name, 1) as read:
                output = read()
                (fleet.root / user.name / "stop").touch()
            assert re.findall("writes to (.*)", output)[0] == str(fleet.root / user.name)
            assert re.findall(r"^--- (.*?)(?:: .*)? ---$", output, re.M) == [
                "rank 1 started on n2",
                "rank 1 moved from n2 to n3",
            ]
            assert re.findall(r"taken over rank 1 of (\S+)", output) == [f"lm.uid{user.uid}"]
        assert [task.wait(PATIENCE_S) for task in tasks] == [0] * 5
        # They have computed the same, though their ranks moved at different times.
        losses = [(fleet.root / u.name / "rank-1.txt").read_text().splitlines()[:last] for u in (ALICE, BOB)]
        assert losses[0] == losses[1]
        assert [int(line.split()[0]) for line in losses[0]] == list(range(last))

        for agent in fleet.agents.values():
            agent.end(signal.SIGKILL)
            agent.start()
        wait_for("the jobs are no longer listed", lambda: not client.view("jobs", Job))
        assert f"full name ({both})" in gridctl(fleet.root, "logs", "lm", expect=4).stderr
        assert f"rank 0 writes to {fleet.root / BOB.name}" in gridctl(fleet.root, "logs", his.name).stdout

        client.stop()
        node = fleet.agents["n3"].client()
        wait_for("the lease", lambda: node.lease(fence=1 << 60)["granted"])
        done = node.op("spare.park", park_args([], his.ranks[0].owner), fence=1 << 60, deadline_s=PATIENCE_S)
        assert done.state == "done", done.error
        assert [spare.owner for spare in node.status().spares] == [his.ranks[0].owner]
        assert b"PYTEST" not in Path(f"/proc/{done.value['pids'][0]}/environ").read_bytes()
