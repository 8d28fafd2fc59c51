"""The parts that reach a training process below a wrapper, without a job."""

import json
import os
import signal
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common import squeue
from gridagent.common.local.environment import TASK
from gridagent.common.local.program import status_of_task
from gridagent.inject.hook import program_key
from gridagent.inject.monitor import exit_status
from gridagent.job.status import EXIT_LEFT
from gridagent.node.sessions.slurm_commands import is_allowed
from gridagent.node.sessions.state import Session, SessionTable
from gridagent.node.users.start_as import cgroup_folder
from gridagent.runner import hook
from gridagent.runner.relay import Relay
from gridagent.runner.spec import place_in_job
from gridagent.runner.tree import Tree
from gridagent.wire import Hello
from gridagent.wire.runner import RunnerStatus
from support.fleets.agents import wait_for

PLACE = {"RANK": "0", "WORLD_SIZE": "4", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "2", "MASTER_PORT": "5"}
words = st.lists(st.text("abc-=/. ", min_size=1), max_size=4)


@given(words, st.sampled_from(["", "-u", "-B"]))
def test_a_program_is_known_whatever_its_folder_and_arguments(arguments, option):
    own = program_key(["python", "train.py"])
    assert program_key(["/v/python3", *option.split(), "/tmp/1/train.py", *arguments]) == own
    assert program_key(["python", "prepare.py", "train.py", *arguments]) != own
    assert program_key(["python", "-m", "a", *arguments]) != program_key(["python", "-m", "b", *arguments])


@given(st.lists(st.sampled_from(["/a", "b", "/c d", str(hook.SITE)]), max_size=4))
def test_the_hook_is_first_on_the_path_once_and_can_be_taken_off(entries):
    environ = {"PYTHONPATH": ":".join(entries)}
    own = [entry for entry in entries if entry != str(hook.SITE)]
    assert hook.with_site(environ)["PYTHONPATH"].split(":") == [str(hook.SITE), *own]
    assert hook.without_site(hook.with_site(environ)) == ({"PYTHONPATH": ":".join(own)} if own else {})


def test_a_wrapper_never_runs_as_a_rank_for_a_spare():
    wrapper = hook.wrapper_of(["bash", "train.sh"], [])
    environ = {**PLACE, "SLURM_PROCID": "0", "GROUP_RANK": "0"}
    _, variables = hook.spare_line(wrapper.argv, environ, wrapper, "0badc0de", ["park"])
    assert [variables[name] for name in ("RANK", "SLURM_PROCID", "GROUP_RANK")] == ["4", "4", "2"]


def test_a_secret_is_not_copied_into_the_hooks_variable(monkeypatch):
    monkeypatch.setenv("APPTAINER_DOCKER_PASSWORD", "hunter2")
    monkeypatch.setenv("UV_INDEX_URL", "https://ann:hunter2@example.org/")
    assert "hunter2" not in str(hook.with_hook({}, hook.wrapper_of(["uv", "run", "train.py"], [])))


def run_hooked(tmp_path, code, **more):
    (tmp_path / "train.py").write_text(code)
    environ = hook.with_hook({**os.environ, **PLACE}, hook.wrapper_of(["sh"], []), **more)
    return subprocess.run(
        [sys.executable, "train.py"], cwd=tmp_path, env=environ, capture_output=True, text=True
    )


def test_only_the_ranks_program_becomes_a_spare(tmp_path):
    parks = {"park": ["version"]}
    assert run_hooked(tmp_path, "print('ran')", program="0badc0de", **parks).stdout == "ran\n"
    parked = run_hooked(tmp_path, "print('ran')", program=program_key(["python", "train.py"]), **parks)
    assert parked.stdout[:2] == "0."


@pytest.mark.costly
@pytest.mark.parametrize(("count", "ranks"), [(2, ["0 4 5"]), (1, ["0 1 "])])
def test_the_hook_takes_the_place_of_a_torchrun_for_as_many_ranks(tmp_path, count, ranks):
    worker = "import os; e = os.environ; print(e['RANK'], e['WORLD_SIZE'], '5' * (e['MASTER_PORT'] == '5'))"
    (tmp_path / "worker.py").write_text(worker)
    flags = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={count}", "worker.py"]
    done = run_hooked(tmp_path, f"import torch.distributed.run as run; run.main({json.dumps(flags)})")
    assert done.stdout.splitlines() == ranks
    assert ("can only be restarted together" in done.stderr) == (count == 1)


def test_a_python_outlives_its_shell_to_save(tmp_path):
    code = "import signal as s; s.pthread_sigmask(0, [15]); print(); s.sigwait([15]); print('saved')"
    with subprocess.Popen(
        ["sh", "-c", '"$@"; true', "sh", sys.executable, "-uc", code], stdout=subprocess.PIPE
    ) as shell:
        shell.stdout.readline()
        relay = Relay(shell.pid, Tree(shell.pid, _other_children(shell.pid)), to_group=False)
        relay.send(signal.SIGTERM)
        assert shell.wait() == -signal.SIGTERM
        assert relay.has_survivors()
        wait_for("it has ended", lambda: not relay.has_survivors())
        assert shell.stdout.read() == b"saved\n"


def _other_children(pid):
    return [process.pid for process in Tree(-1, [pid]).processes()]


def test_pyxis_sets_the_rank_and_not_the_size(monkeypatch):
    slurm = {"SLURM_PROCID": "3", "SLURM_STEP_NUM_TASKS": "8", "SLURM_LOCALID": "1"}
    monkeypatch.setattr(os, "environ", {**slurm, "RANK": "3", "LOCAL_RANK": "1"})
    assert place_in_job() == (3, 8, 1)


def test_the_agent_runs_only_the_commands_of_a_requeue():
    assert is_allowed(squeue.command(["17"]))
    assert is_allowed(["scontrol", "update", "JobId=17", "ExcNodeList=n1,n[3-4]"])
    for line in (
        "scontrol write batch_script 17 /x",
        "scontrol requeue 17 18",
        "scontrol -o show job -x",
        "sh",
    ):
        assert not is_allowed(line.split())
    assert not any(map(is_allowed, (["scontrol requeue", "17"], ["scontrol", "requeue", 17], "squeue", None)))


@pytest.mark.parametrize(
    ("version", "preempt", "most"), [("24.11.5", "qos", 5), ("24.11.5", "none", 0), ("22.05.8", "qos", 0)]
)
def test_only_a_newer_slurm_holds_a_job_that_it_has_preempted(version, preempt, most):
    config = f"MaxBatchRequeue = 5\nPreemptType = preempt/{preempt}\nSLURM_VERSION = {version}\n"
    assert squeue.preemptions_max(config) == most


def test_a_cgroup_is_found_below_any_mount():
    mounts = [
        "1 0 0:1 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw",
        "2 0 0:2 / /sys/fs/cgroup/cpu,cpuacct rw shared:1 - cgroup cgroup rw,cpu,cpuacct",
        "3 0 0:3 /node /sys/fs/cgroup/freezer rw - cgroup cgroup rw,freezer",
    ]
    asked = (("", "/a"), ("cpu,cpuacct", "/a"), ("freezer", "/node/a"))
    assert [cgroup_folder(*one, mounts).parent.name for one in asked] == ["unified", "cpu,cpuacct", "freezer"]
    with pytest.raises(FileNotFoundError):
        cgroup_folder("freezer", "/other/a", mounts)


def test_a_runner_has_the_gpu_that_the_driver_lists_below_it():
    """Under Slurm's device cgroups each runner takes its GPU for number 0."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as rank:
        table = SessionTable(None)
        for name, pid in (("own", os.getpid()), ("other", 2**22 + 1)):
            status = RunnerStatus("lm", 2, "running", gpus=[0])
            table._by_id[name] = session = Session(Hello("runner", name, pid, runner=status), pid)
            session.writer = object()
        table.locate_gpus(lambda *_: None, {0: [1], 5: [rank.pid]})
    assert {runner.id: runner.gpus for runner in table.runners()} == {"own": [5], "other": [0]}


@pytest.mark.parametrize("leaves", [True, False])
def test_the_lines_after_python_do_not_run_when_its_rank_has_left(tmp_path, leaves):
    socket, task = tmp_path / "agent.sock", "0badc0de"
    environ = hook.with_hook({**os.environ, **PLACE}, hook.wrapper_of(["sh"], []))
    environ |= {TASK: task, "GRIDAGENT_SOCKET": str(socket)}
    code = f"from gridagent.common.local.program import end_wrapper; {leaves} and end_wrapper()"
    inner = ["bash", "-c", '"$@"; echo uploads', "bash", sys.executable, "-c", code]
    done = subprocess.run(["sh", "-c", '"$@"; echo cleans', "sh", *inner], env=environ, capture_output=True)
    assert (done.stdout, done.stderr) == (b"" if leaves else b"uploads\ncleans\n", b"")
    assert status_of_task(socket, task, done.returncode) == (EXIT_LEFT if leaves else 0)


@pytest.mark.parametrize(
    ("scripts", "status"),
    [
        (["pass"], 0),
        (["1 / 0"], 1),
        (["sys.exit(75)"], 75),
        (["sys.exit('why')"], 1),
        (["os._exit(3)"], 3),
        (["os._exit(0)"], 0),
        (["os.execvp('true', ['true'])"], 0),
        (["os.kill(os.getpid(), 9)"], -9),
        (["def main():\n try: sys.exit(2)\n except SystemExit: pass\nmain()"], 0),
        (["import threading; threading.Thread(target=sys.exit, args=[2]).start()"], 0),
        (["os.fork() or os._exit(4); os.wait()"], 0),
        (["pass", "1 / 0"], 0),  # as with `python evaluate.py || true`
        (["1 / 0", "pass"], 0),
    ],
)
def test_a_wrapper_cannot_hide_how_the_training_has_ended(tmp_path, scripts, status):
    socket, task = tmp_path / "agent.sock", "0badc0de"
    environ = hook.with_hook({**os.environ, **PLACE}, hook.wrapper_of(["sh"], []))
    environ |= {TASK: task, "GRIDAGENT_SOCKET": str(socket)}
    for script in scripts:
        code = f"import os, sys, {exit_status.__name__} as status; status.watch_exit()\n{script}"
        subprocess.run([sys.executable, "-c", code], env=environ, check=False)
    assert status_of_task(socket, task, 0) == status
