"""`gridctl launch` on a workstation: what it prints, returns and leaves, and which job it continues."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys

import pytest

from gridagent.wire.heartbeats import Member
from gridctl.common import shared_files
from gridctl.launch.records import members_folder
from support.fleets.agents import wait_for
from support.fleets.command_line import OnTerminal
from support.fleets.one_line import (
    COMMAND,
    COUNTER,
    PLAIN,
    SESSION,
    TRAINER,
    Launcher,
    Training,
    Workstation,
)
from support.manual import page_shows
from support.services.notices import served

TWO = "--nproc-per-node=2"


@pytest.fixture
def machine(machine: Workstation) -> Workstation:
    machine.folder /= "with a space"
    machine.folder.mkdir()
    return machine


def is_protected(machine: Workstation, jobs: int = 1) -> None:
    wait_for("the controller sees the job", lambda: len(machine.data("jobs") or []) == jobs)


def has_roster(training: Training) -> bool:
    (file,) = members_folder(training.job(), 1).iterdir()
    member = shared_files.read(file, Member)
    return bool(member and member.has_roster)


@pytest.mark.rotating
def test_a_tee_that_the_shell_has_made_its_child_gets_the_last_lines(machine) -> None:
    machine.within = ["bash", "-c", 'exec "$@" > >(exec tee copy.log) 2>&1', "bash"]
    launcher = machine.launch("--job=train", command=("true",))
    assert launcher.process.wait(120) == 0
    wait_for("tee ends", lambda: not launcher.processes())
    assert "job train has finished" in (machine.folder / "copy.log").read_text()


@pytest.mark.quick
def test_a_job_outlives_a_rank_and_a_runner_and_its_history_outlives_the_job(machine) -> None:
    training = Training(machine.folder, COUNTER, 2)
    launcher = machine.launch(TWO)
    training.advances()
    os.kill(training.pid(1), signal.SIGKILL)
    machine.has_recovered(1)
    training.advances()
    assert "rank 1 starts at step" in machine.do("logs", "train", "--rank", "1")
    assert re.search(r"train +training", machine.do("tui", "--plain", typed="jobs\nquit\n"))

    os.kill(launcher.pid_of("gridagent exec"), signal.SIGKILL)
    machine.has_recovered(2)
    training.advances()
    training.stop_now()
    assert launcher.status() == 0
    assert [len({row[3] for row in training.rows(rank)}) for rank in range(2)] == [3, 3]
    assert launcher.log.startswith("gridctl: job train has 2 ranks on 1 node; it is a new job\n")
    assert "\nrank 0 starts at step 0\n" in launcher.log
    assert "all ranks were restarted" in launcher.log
    assert "gridctl: digest: 2 faults in 1 job, all recovered without a person" in launcher.log
    assert [row["state"] for row in machine.data("incidents", "--all")] == ["closed"] * 2
    assert machine.data("sql", "select count(*) as n from incidents") == [{"n": 2}]
    assert "killed by SIGKILL" in machine.do("tui", "--plain", typed="incidents --all\nquit\n")
    assert "rank 1 starts at step 0" in machine.do("logs", "train", "--rank", "1")
    assert (machine.folder / ".gridctl").stat().st_mode & 0o777 == 0o700


@pytest.mark.rotating
def test_a_job_outlives_its_only_runner(machine) -> None:
    training = Training(machine.folder, COUNTER, 1)
    launcher = machine.launch()
    training.advances()
    wait_for("the controller knows the launch", lambda: has_roster(training))
    os.kill(launcher.pid_of("gridagent exec"), signal.SIGKILL)
    machine.has_recovered(1)
    training.advances()
    training.stop_now()
    assert launcher.status() == 0


@pytest.mark.rotating
def test_an_open_console_says_how_the_job_ended_and_follows_it_when_it_continues(machine) -> None:
    training = Training(machine.folder, COUNTER, 1)
    launcher = machine.launch()
    training.advances()
    console = OnTerminal(machine.folder / ".gridctl", "tui", TERM="xterm", COLUMNS="160", LINES="40")
    try:
        console.sees("1 node")
        launcher.process.send_signal(signal.SIGINT)
        console.sees("ENDED.*job train has stopped with status 130")
        launcher.status()
        machine.launch()
        console.screen = ""
        console.sees("1 node")
        training.stop_soon()
        console.sees("ENDED.*job train has finished")
    finally:
        console.kill()
        console.ends()


@pytest.mark.rotating
@pytest.mark.parametrize("script", [PLAIN, SESSION], ids=["plain", "session"])
def test_a_crash_behind_tee_is_recovered_and_rank_0s_last_line_runs(machine, tmp_path, script) -> None:
    training = Training(machine.folder, script, 2)
    last_line = '[ "$RANK" != 0 ] || ls out/digests-0.json >>uploaded'
    (machine.folder / "run.sh").write_text(f"{' '.join(COMMAND)} 2>&1 | tee -a log\n{last_line}\nexit 0\n")
    launcher = machine.launch(TWO, command=("bash", "run.sh"))
    training.advances(30)
    os.kill(training.pid(0), signal.SIGKILL)
    training.advances()
    training.stop_soon()
    assert launcher.status() == 0
    machine.has_recovered(1)
    assert (machine.folder / "uploaded").read_text() == "out/digests-0.json\n"
    page_shows("train/containers.md", launcher.log)
    assert [(job["name"], job["outcome"]) for job in machine.data("jobs")] == [("run", "finished")]
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
@pytest.mark.parametrize("script", [PLAIN, SESSION, TRAINER], ids=["plain", "session", "trainer"])
def test_a_kill_a_hang_and_a_preemption_change_no_loss(machine, tmp_path, script) -> None:
    training = Training(machine.folder, script, 2)
    launcher = machine.launch(TWO, "--hang-timeout=30s")
    training.advances(30)
    os.kill(training.pid(1), signal.SIGKILL)
    training.advances(30)
    os.kill(training.pid(0), signal.SIGSTOP)
    training.advances()
    launcher.process.terminate()
    assert launcher.status() == 75
    last = training.step()
    again = machine.launch(TWO, "--hang-timeout=30s")
    training.advances()
    training.stop_soon()
    assert again.status() == 0
    assert "it continues its start 1" in again.log
    machine.has_recovered(2)
    if script != PLAIN:
        assert [row[0] for row in training.rows(0)].count(last) == 1  # the preemption has lost no step
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
def test_a_rank_that_a_signal_has_stopped_does_not_hold_up_a_preemption(machine) -> None:
    training = Training(machine.folder, SESSION, 2)
    launcher = machine.launch(TWO)
    training.advances(5)
    os.kill(training.pid(0), signal.SIGSTOP)
    launcher.process.terminate()
    assert launcher.status() == 75
    assert "have not ended yet" not in launcher.log


@pytest.mark.rotating
@pytest.mark.newest_torch_in_matrix
def test_ranks_get_the_variables_that_torchrun_gives_them(machine, tmp_path) -> None:
    ours, theirs = Training(machine.folder, COUNTER, 2), Training(tmp_path / "torchrun", COUNTER, 2)
    flags = [
        "--standalone",
        "--nnodes=1",
        "--nproc_per_node",
        "2",
        "--monitor-interval",
        "1",
        "--role=learner",
    ]
    for training in (ours, theirs):
        training.stop_at(1)
    launcher = machine.launch(*flags, command=COMMAND[1:])
    torchrun = [sys.executable, "-m", "torch.distributed.run", *flags, *COMMAND[1:]]
    subprocess.run(torchrun, cwd=theirs.folder, env=machine.environ, check=True)
    assert launcher.status() == 0
    got, wanted = (json.loads((one.folder / "out/environ-1.json").read_text()) for one in (ours, theirs))
    free = {"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_USE_AGENT_STORE"}
    unused = {"TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_SIGNALS_TO_HANDLE"}  # of torchrun's own agent
    added = wanted.keys() - machine.environ.keys() - unused
    assert added <= got.keys()
    assert {name: got[name] for name in added - free} == {name: wanted[name] for name in added - free}


def test_only_the_same_command_continues_a_job(machine) -> None:
    training = Training(machine.folder, COUNTER, 1)

    def first_line(*flags: str, command: tuple[str, ...] = COMMAND) -> str:
        launcher = machine.launch(*flags, command=command)
        training.advances(2)
        launcher.process.send_signal(signal.SIGINT)
        assert launcher.status() == 130
        assert "digest: no faults" in launcher.log
        return (
            launcher.log.partition("\n")[0].removeprefix("gridctl: job ").replace(" has 1 rank on 1 node", "")
        )

    assert first_line() == "train; it is a new job"
    assert first_line().startswith("train; it continues its start 1")
    with (machine.folder / "train.py").open("a") as script:
        script.write("rate = 0.1\n")
    assert first_line().startswith("train-2; it is a new job: it does not continue train, since train.py has")
    other = (*COMMAND, "--rate=2")
    assert "does not continue train-2, since the arguments differ" in first_line(command=other)
    assert first_line("--continue=train") == "train; it continues its start 2, ALTHOUGH train.py has changed"


@pytest.mark.rotating
def test_two_jobs_in_one_folder_are_apart(machine) -> None:
    first, second = Training(machine.folder, COUNTER, 1), Training(machine.folder / "b", COUNTER, 1)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = f"--master-port={taken.getsockname()[1]}"
        launchers = [machine.launch(port), machine.launch(port, command=(*COMMAND[:2], "b/out", "b/stop"))]
        first.advances()
        second.advances()
    names = [re.match(r"gridctl: job (\S+)", launcher.log)[1] for launcher in launchers]
    assert sorted(names) == ["train", "train-2"]
    os.kill(second.pid(0), signal.SIGKILL)
    second.advances()
    assert [len(machine.data("--context", name, "incidents", "--all")) for name in names] == [0, 1]
    first.stop_now()
    assert launchers[0].status() == 0
    second.advances()
    second.stop_now()
    assert launchers[1].status() == 0


@pytest.mark.rotating
def test_the_job_outlives_its_agent_and_its_controller_and_is_protected_again(machine) -> None:
    training = Training(machine.folder, COUNTER, 2)
    launcher = machine.launch(TWO)
    training.advances()
    is_protected(machine)
    before = training.pid(0)
    for part in ("gridagent serve", "in_folder"):
        os.kill(launcher.pid_of(part), signal.SIGKILL)
    training.advances(20)
    assert training.pid(0) == before
    os.kill(before, signal.SIGKILL)
    machine.has_recovered(1)
    training.advances()
    training.stop_now()
    assert launcher.status() == 0


def test_without_its_controller_the_job_trains_on_says_so_and_ends_at_the_first_fault(machine) -> None:
    training = Training(machine.folder, COUNTER, 2)
    launcher = machine.launch(TWO)
    training.advances()
    is_protected(machine)
    (training.job().home / "trust" / "issuer.key").write_text("damaged")
    (training.job().home / "trust" / "operator.key").write_text("damaged")
    os.kill(launcher.pid_of("in_folder"), signal.SIGKILL)
    launcher.says("the job is UNPROTECTED, and trains on")
    training.advances()
    (machine.folder / "out" / "fail-0").write_text("3")
    assert launcher.status() == 3
    assert "has failed while the job was unprotected" in launcher.log


def test_a_script_that_always_fails_ends_the_job_with_its_status_and_pages_its_owner(machine) -> None:
    Training(machine.folder, COUNTER, 2)
    for rank in range(2):
        (machine.folder / "out" / f"fail-{rank}").write_text("7")

    async def run() -> tuple[Launcher, list]:
        async with served() as web:
            launcher = machine.launch(TWO, f"--notify={web.url}/hook")
            assert await asyncio.to_thread(launcher.status) == 7
            return launcher, web.received

    launcher, pages = asyncio.run(run())
    assert "gridctl: job train has ended with status 7" in launcher.log
    assert any(b"exited with status 7" in body for *_, body in pages)
    (incident,) = machine.data("incidents")
    assert "gridctl logs train" in machine.gridctl("fix", incident["id"]).stdout
