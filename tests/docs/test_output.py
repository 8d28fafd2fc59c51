"""Output that the simulated fleet cannot give: it needs real keys, agents, receivers or a job.

Each test sets up what its page describes, and compares what is printed with the lines that the page shows.
"""

import asyncio
import os
import shlex
import signal
import subprocess
from contextlib import closing

import pytest

from gridctl.home import Home
from support.fleets.agents import free_port
from support.fleets.command_line import COMMAND, data, environment, gridctl
from support.fleets.crash_fleet import no_spare
from support.fleets.forkserver import JOBS, TRAINING, run
from support.fleets.maintenance_site import site_of
from support.fleets.one_line import SESSION, TRAINER, Training, workstation
from support.fleets.scripts import YES, Script, ScriptFleet, script
from support.fleets.swap_fleet import controller_of, kill_controller, swap_fleet, wait_for
from support.manual import BLOCKS, DOCS, examples_of, match_output, page_shows
from support.services.notices import served
from support.services.slurm import Cluster

pytestmark = pytest.mark.costly

PASSPHRASE = "a long passphrase\n"


def first_block(page, language):
    return next(block.text for block in BLOCKS if block.page == DOCS / page and block.language == language)


def compare(page, command, printed):
    """Compare `printed` with the output of the page's first example that begins with `command`."""
    shown = next(example.output for example in examples_of(page) if example.command.startswith(command))
    assert shown, f"{page} shows no output of {command}"
    match_output(shown, printed)


def run_and_compare(page, home, command, *more, types=""):
    done = gridctl(home, *shlex.split(command)[1:], *more, types=types)
    compare(page, command, done.stdout + done.stderr)


@pytest.fixture
def home(tmp_path, monkeypatch):
    """The home of a new fleet without nodes, whose controller runs."""
    monkeypatch.setenv("PYTHON_KEYRING_BACKEND", "keyring.backends.fail.Keyring")
    folder = tmp_path / "home"
    listen = f"127.0.0.1:{free_port()}"
    gridctl(folder, "init", "prod", "--listen", listen, "--passphrase-file", "-", types=PASSPHRASE)
    controller_of(Home.at(folder)).close()
    yield folder
    kill_controller(Home.at(folder))


def test_a_policy_is_armed(home):
    page = "deploy/policy.md"
    (home / "policy.toml").write_text(first_block(page, "toml"))
    gridctl(home, "config", "validate")
    wait_for("the policy is read", lambda: "canary" in gridctl(home, "policy", "status").stdout)
    run_and_compare(page, home, "gridctl policy status")


def test_a_backup_and_its_key(home, tmp_path):
    page = "deploy/availability.md"
    from_stdin = ("--passphrase-file", "-")
    run_and_compare(page, home, "gridctl backup create", str(tmp_path), *from_stdin, types=PASSPHRASE)
    (backup,) = tmp_path.glob("*.gridbackup")
    run_and_compare(page, home, "gridctl backup verify", str(backup), *from_stdin, types=PASSPHRASE)
    run_and_compare("security/keys-and-attestation.md", home, "gridctl keys status")


def test_a_colleague_joins(home, tmp_path):
    page = "security/people-and-tenants.md"
    token = gridctl(home, "team", "invite", "ann", "--role", "operator", *YES).stdout.strip()
    run_and_compare(page, tmp_path / "laptop", "gridctl context add prod", token)
    run_and_compare(page, tmp_path / "laptop", "gridctl team list")


def test_both_receivers_get_a_test(home, monkeypatch):
    page = "deploy/paging.md"
    monkeypatch.setenv("PAGERDUTY_KEY", "0" * 32)

    async def send():
        async with served() as server:
            lines = first_block(page, "toml").splitlines()
            local = [f'url = "{server.url}"' if line.startswith("url") else line for line in lines]
            (home / "notify.toml").write_text("\n".join(local))
            await asyncio.to_thread(run_and_compare, page, home, "gridctl notify test")

    asyncio.run(send())


def test_two_nodes_and_their_paths():
    with swap_fleet() as fleet:
        fleet.nodes("gpu-001", "gpu-002")
        fleet.controller()
        wait_for("both answer", lambda: all(node["reachable"] for node in data(fleet.root, "nodes")))
        run_and_compare("deploy/systemd.md", fleet.root, "gridctl doctor")
        # On a busy machine a path may be degraded, so neither its state nor the exit code is compared.
        done = run(["fabric", "check"], environment(fleet.root), "")
        compare("deploy/network.md", "gridctl fabric check", done.stdout)


def test_the_switches_come_from_slurm():
    with closing(Cluster()) as cluster:
        cluster.up()
        with site_of(4, f'[slurm]\nconf = "{cluster.root}/slurm.conf"\n') as site:
            wait_for("Slurm has answered", lambda: all(row["switch"] for row in site.data("topology")))
            run_and_compare("deploy/slurm.md", site.home.state, "gridctl topology")


def test_a_simulated_recording_is_scored(tmp_path, monkeypatch):
    page = "internals/detection.md"
    monkeypatch.chdir(tmp_path)
    for example in examples_of(page):
        run_and_compare(page, tmp_path / "home", example.command)


@pytest.mark.matrix
def test_a_launched_job_loses_a_rank(tmp_path):
    with workstation(tmp_path / "project") as machine:
        training = Training(machine.folder, SESSION, 2)
        launcher = machine.launch("--nproc-per-node=2")
        wait_for("torch has started", lambda: training.rows(0))  # waits longer than `advances`
        training.advances(30)
        os.kill(training.pid(1), signal.SIGKILL)
        training.advances()
        training.stop_soon()
        assert launcher.status() == 0
        compare("train/launch.md", "gridctl launch", launcher.log)
        page_shows("start/when-a-rank-dies.md", launcher.log)


@pytest.mark.matrix
def test_an_adapter_says_that_the_ranks_can_move(tmp_path):
    with workstation(tmp_path / "project") as machine:
        training = Training(machine.folder, TRAINER, 2)
        launcher = machine.launch("--nproc-per-node=2", "--job=llm")
        training.advances()
        page_shows("train/frameworks.md", launcher.log)


@pytest.mark.matrix
def test_a_job_is_proved_and_takes_checkpoints():
    endless = Script(JOBS / "changing_loop.py", ("endless",), world=2)
    with closing(ScriptFleet(TRAINING)) as fleet, script(fleet, endless) as job:

        def printed(*words):
            done = gridctl(job.home.state, *words, job.run.name, *YES)
            return (done.stdout + done.stderr).replace(job.run.name, "llm")

        job.spare(5)
        job.run.limit(10**6)
        compare("train/proofs.md", "gridctl prove", printed("prove"))
        jobs = gridctl(job.home.state, "jobs").stdout
        page_shows("train/launchers.md", jobs.replace(job.run.name, "llm"))
        compare(
            "train/checkpoints.md", "gridctl checkpoint start", printed("checkpoint", "start", "--every=5m")
        )
        # The agent parks a new spare after a proof, and that process would outlive the agent.
        agent = fleet.node(5).client()
        wait_for(
            "a new spare is parked", lambda: any(spare.state == "parked" for spare in agent.status().spares)
        )
        wait_for("that spare is gone", lambda: no_spare(agent))


_PLAIN_LOOP = """\
import torch
torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(1000):
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.matrix
@pytest.mark.parametrize("has_session", [True, False])
def test_the_demo_of_the_pages_script(tmp_path, has_session):
    page = "start/try-it.md"
    (tmp_path / "train.py").write_text(first_block(page, "python") if has_session else _PLAIN_LOOP)
    done = subprocess.run(
        [*COMMAND, "demo", "--", "python", "train.py"],
        cwd=tmp_path,
        env=environment(tmp_path / "home", CUDA_VISIBLE_DEVICES=""),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    if has_session:
        compare(page, "gridctl demo", done.stdout)
    else:
        assert "result: bit-identical" in done.stdout
        assert "--protect checkpoint" in done.stdout
