"""A job that would have lived under torchrun is not stopped, and a stalled one is not left so.

The pauses here are the tests' subject, and outlast every timer that could end the job.
"""

import contextlib
import os
import resource
import signal
import subprocess
import time
from collections.abc import Iterable, Iterator

import pytest

from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import AGREED, COMMAND, COUNTER, SESSION, Training, Workstation
from support.programs import need

pytestmark = pytest.mark.rotating
TROUBLED, DDP = JOBS / "troubled.py", (*COMMAND, "ddp")
TWO = "--nproc-per-node=2"
#: A controller looks at a job well within so many steps.
AFTERWARDS_STEPS = 100


def once(machine: Workstation, rank: int, code: str) -> None:
    """Have a rank of troubled.py run the code before its next batch."""
    (machine.folder / "order").write_text(f"(out / 'data-{rank}').unlink()\n{code}")
    (machine.folder / "order").rename(machine.folder / "out" / f"data-{rank}")


def is_watched(machine: Workstation, nodes: int) -> None:
    def reached() -> int:
        return sum(node["reachable"] for node in machine.data("nodes") or [])

    wait_for(f"the controller reaches {nodes} nodes", lambda: reached() == nodes)


def check_unharmed(training: Training) -> None:
    training.advances(AFTERWARDS_STEPS)
    for rank in range(training.ranks):
        assert len({row[3] for row in training.rows(rank)}) == 1


@contextlib.contextmanager
def stopped(pids: Iterable[int]) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        yield


def test_a_long_wait_is_reported_and_left_alone(machine) -> None:
    training = Training(machine.folder, TROUBLED, 2)
    launcher = machine.launch(TWO, command=DDP)
    training.advances(70)
    once(machine, 0, "time.sleep(130)")
    launcher.says("gridctl: WARNING: ")
    assert "it is restarted in 29" in launcher.log
    silent_at = training.step()
    wait_for("the evaluation is back", lambda: training.step() > silent_at, 300)
    check_unharmed(training)
    assert (machine.data("incidents"), machine.data("digest")["waiting"]) == ([], [])


def test_fix_restarts_a_silent_job_at_once(machine) -> None:
    training = Training(machine.folder, TROUBLED, 2)
    launcher = machine.launch(TWO, command=DDP)
    training.advances(70)
    before = training.pid(0)
    once(machine, 1, "time.sleep(1e6)")
    launcher.says("`gridctl fix train` restarts it now")
    machine.do("fix", "train", *AGREED)
    wait_for("it is restarted", lambda: training.pid(0) != before)
    wait_for("its incident is closed", lambda: machine.data("incidents") == [])


@pytest.mark.parametrize("level", ["restart", "live"])
def test_collectives_that_do_not_match_are_proof(machine, level) -> None:
    training = Training(machine.folder, TROUBLED, 2)
    machine.launch(TWO, f"--protect={level}", command=(*DDP, "session") if level == "live" else DDP)
    training.advances(70)
    before = training.pid(0)
    for rank in range(2):
        groups = "groups = [dist.new_group(), dist.new_group()]"
        once(machine, rank, f"{groups}; dist.all_reduce(torch.ones(1), group=groups[rank])")
    wait_for("it is restarted", lambda: training.pid(0) != before)
    assert "collectives that do not match" in " ".join(machine.do("digest").split())


@pytest.mark.parametrize("spares", [0, 1])
def test_a_job_trains_on_while_one_agent_does_not_answer(machine, spares) -> None:
    training = Training(machine.folder, TROUBLED, 2)
    nodes = [machine.node(n, "--nnodes=2", f"--spares={spares}", command=DDP) for n in range(2 + spares)]
    training.advances(30)
    is_watched(machine, len(nodes))
    with stopped([nodes[0].pid_of("gridagent serve")]):
        for _ in range(6):
            training.advances(80)
    check_unharmed(training)


def test_a_job_trains_on_while_gridctl_cannot_write_and_is_protected_afterwards(machine) -> None:
    """A limit on the size of files refuses even a write in place, as a full quota does."""
    training = Training(machine.folder, COUNTER, 2)
    nodes = machine.nodes(2, 0)
    training.advances()
    is_watched(machine, 2)
    pids = [pid for node in nodes for pid in (node.process.pid, *node.processes("in_folder"))]
    for pid in pids:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
    training.advances(400)
    for pid in (pid for node in nodes for pid in node.processes()):
        with contextlib.suppress(ProcessLookupError):
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
    check_unharmed(training)
    os.kill(training.pid(1), signal.SIGKILL)
    training.advances()
    training.stop_soon()
    assert [node.status() for node in nodes] == [0, 0]


@contextlib.contextmanager
def mounted(machine: Workstation, *options: str) -> Iterator[tuple[str, int]]:
    """Yield a FUSE mount without caches, and its server's pid."""
    need("bindfs")
    if not os.access("/dev/fuse", os.W_OK):
        pytest.skip("needs /dev/fuse")
    store, point = machine.folder.with_name("store"), machine.folder.with_name("mount")
    store.mkdir()
    point.mkdir()
    caches = "-oattr_timeout=0,entry_timeout=0,negative_timeout=0"
    with subprocess.Popen(["bindfs", "-f", caches, *options, store, point]) as server:
        try:
            wait_for("it is mounted", point.is_mount)
            yield str(point), server.pid
        finally:
            server.terminate()


def test_a_job_that_has_waited_for_its_storage_goes_on(machine) -> None:
    training = Training(machine.folder, TROUBLED, 2)
    with mounted(machine) as (point, server):
        machine.environ["GRIDCTL_HOME"] = f"{point}/jobs"
        (machine.folder / "out" / "compute-0").write_text(f"os.listdir({point!r})")
        for rank in range(2):
            machine.node(rank, "--nnodes=2", f"--folder={point}/jobs", command=DDP)
        training.advances(70)
        is_watched(machine, 2)
        with stopped([server]):
            wait_for("it has stood for 2 minutes", lambda: time.time() > training.rows(0)[-1][2] + 120, 300)
        check_unharmed(training)


def test_a_folder_that_cannot_keep_keys_private_gets_none_and_the_job_runs(machine) -> None:
    training = Training(machine.folder, COUNTER, 2)
    with mounted(machine, "--chmod-ignore", "--perms=a+rX") as (point, _):
        nodes = machine.nodes(2, 0, f"--folder={point}/jobs")
        training.advances()
        training.stop_soon()
        assert [node.status() for node in nodes] == [0, 0]
    assert "ignores chmod, so other users could read the job's keys" in nodes[0].log
    assert list(machine.folder.with_name("store").rglob("*.key")) == []


def test_a_preemption_just_after_the_loss_of_a_node_gives_75(machine) -> None:
    training = Training(machine.folder, COUNTER, 2)
    first, second, spare = machine.nodes(2, 1)
    training.advances()
    is_watched(machine, 3)
    spare.pid_of("in_folder")
    spare.lose()
    second.says("takes over from")
    for node in (first, second):
        node.process.terminate()
    assert [first.status(), second.status()] == [75, 75]


def test_a_script_that_saves_and_then_always_fails_is_blamed(machine) -> None:
    script = "import time\nfor step in range(40):\n    print(step, flush=True)\n    time.sleep(0.2)\n"
    script += (
        "    open('checkpoint.pt', 'w').write(str(step))\nprint('ran', file=open('runs', 'a'))\nexit(1)\n"
    )
    (machine.folder / "train.py").write_text(script)
    launcher = machine.launch(command=("python", "train.py"))
    launcher.process.wait(600)
    assert launcher.status() == 1
    assert len((machine.folder / "runs").read_text().split()) <= 5
    assert "recovered" not in {fault["outcome"] for fault in machine.data("digest")["faults"]}


def test_survivors_get_sigterm_and_time_to_finish(machine) -> None:
    training = Training(machine.folder, COUNTER, 2)
    handler = "lambda *_: (time.sleep(3), open('bye', 'w'), os._exit(1))"
    script = machine.folder / "train.py"
    script.write_text(
        f"import os, signal, time\nsignal.signal(signal.SIGTERM, {handler})\n{script.read_text()}"
    )
    launcher = machine.launch(TWO)
    training.advances()
    is_watched(machine, 1)
    before = training.pid(0)
    os.kill(training.pid(1), signal.SIGKILL)
    wait_for("it is restarted", lambda: training.pid(0) != before)
    assert (machine.folder / "bye").exists()
    training.stop_soon()
    assert launcher.status() == 0


def test_a_restore_outlives_the_controller_that_began_it(machine, tmp_path) -> None:
    training = Training(machine.folder, SESSION, 2)
    nodes = machine.nodes(2, 1)
    training.advances(30)
    is_watched(machine, 3)
    machine.do("checkpoint", "now", "train", *AGREED)
    controller = nodes[2].pid_of("in_folder")
    journal = training.job().home / "journal"
    for rank in range(2):
        os.kill(training.pid(rank), signal.SIGKILL)

    def is_restoring() -> bool:
        return any('"resumes"' in file.read_text() for file in journal.glob("*.jsonl"))

    wait_for("the new ranks wait for their checkpoint", is_restoring)
    assert controller in nodes[2].processes()
    nodes[2].lose()
    training.advances()
    training.stop_soon()
    assert [node.status() for node in nodes[:2]] == [0, 0]
    training.check_against_torchrun(tmp_path / "reference")
