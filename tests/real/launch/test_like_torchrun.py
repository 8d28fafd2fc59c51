"""A line of torchrun's ends alike under `gridctl launch`: its variables, its output, and its ranks' lives."""

import contextlib
import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.fleets.agents import free_port, wait_for
from support.fleets.one_line import Launcher, Workstation
from support.marks import in_rotation

TWO = "--nproc-per-node=2"
PRINTS = """\
import json, os, sys
with open(f"{os.environ['TO']}-{os.environ['RANK']}", "w") as file:
    json.dump({"environ": dict(os.environ), "words": sys.argv[1:]}, file)
# One write for each line: under torchrun, a rank's line may come between the parts that `print` writes.
sys.stdout.write(f"out of {os.environ['RANK']}\\n")
sys.stderr.write(f"err of {os.environ['RANK']}\\n")
"""
#: Those that name a folder, a port or the run. torchrun restarts nothing unless it is told to.
OWN_VALUES = {
    *("TO", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_RUN_ID"),
    "TORCHELASTIC_USE_AGENT_STORE",  # only a script with torch gets the store
}


def launch(machine: Workstation, script: str, *words: str, **environ: str) -> Launcher:
    """Run the words as they would follow `torchrun`."""
    (machine.folder / "train.py").write_text(script)
    machine.launchers.append(Launcher(machine.folder, list(words), machine.environ | environ, []))
    return machine.launchers[-1]


def logs_below(folder: Path) -> dict[str, str]:
    (run,) = folder.iterdir()
    return {str(path.relative_to(run)): path.read_text() for path in run.rglob("*.log")}


def test_variables_arguments_output_and_files_are_torchruns(machine) -> None:
    output = [
        "--redirects=0:1",
        "-t",
        "1:3,2:1",
        "--local_ranks_filter=0,1",
        "--duplicate-stderr-filters=err",
    ]
    flags = ["--nproc=3", "--nnode=1", "--max_restarts=2", "--virtual-local-rank", "--role=learner", *output]
    command = ["train.py", "--", "--at=${local_rank}"]
    launcher = launch(machine, PRINTS, *flags, *command, TO="ours", PET_LOG_DIR="our-logs")
    place = ["--local-addr=127.0.0.1", "--nproc-per-node=3", f"--master-port={free_port()}"]
    torchrun = subprocess.run(
        [sys.executable, "-m", "torch.distributed.run", *place, *flags[1:], *command],
        cwd=machine.folder,
        env=machine.environ | {"TO": "theirs", "PET_LOG_DIR": "their-logs"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=True,
    )
    assert launcher.status() == 0
    for rank in range(3):
        ours, theirs = (
            json.loads((machine.folder / f"{to}-{rank}").read_text()) for to in ("ours", "theirs")
        )
        assert ours["words"] == theirs["words"]
        added = {name: value for name, value in theirs["environ"].items() if name not in machine.environ}
        added = {
            name: value for name, value in added.items() if not name.startswith(("PET_", "KMP_", "__KMP"))
        }
        assert added.keys() <= ours["environ"].keys()
        assert {name: ours["environ"][name] for name in added.keys() - OWN_VALUES}.items() <= added.items()
    assert logs_below(machine.folder / "our-logs") == logs_below(machine.folder / "their-logs")
    printed = [
        {line for line in log.splitlines() if " of " in line[:20]} for log in (launcher.log, torchrun.stdout)
    ]
    assert printed[0] == printed[1] == {"err of 0", "[learner1]:out of 1", "[learner1]:err of 1"}


FAILS = """\
import os
from torch.distributed.elastic.multiprocessing.errors import record
@record
def main():
    with open("starts", "a") as file:
        print(os.environ["TORCHELASTIC_RESTART_COUNT"], os.environ["TORCHELASTIC_MAX_RESTARTS"], file=file)
    mistyped
main()
"""


@pytest.mark.rotating
def test_restarts_that_the_user_gives_are_used_in_full_and_the_error_is_recorded(machine) -> None:
    error = machine.folder / "error.json"
    launcher = launch(machine, FAILS, "--max-restarts=3", "train.py", TORCHELASTIC_ERROR_FILE=str(error))
    assert launcher.status() == 1
    assert (machine.folder / "starts").read_text().splitlines() == ["0 3", "1 3", "2 3", "3 3"]
    assert "mistyped" in json.loads(error.read_text())["message"]["message"]


@pytest.mark.parametrize(
    ("line", "status"),
    [("mistyped", 1), *in_rotation(("print(1", 1), ("argparse.ArgumentParser().parse_args()", 2))],
)
def test_a_typo_ends_the_job_at_its_first_attempt(machine, line, status) -> None:
    launcher = launch(machine, f"import argparse\n{line}\n", TWO, "train.py", "--misspelt")
    assert launcher.status() == status
    assert "restarts all ranks" not in launcher.log
    assert "before their first step" in launcher.log
    assert status == 2 or launcher.log.count('train.py", line 2') == 1


OUTLIVES = """\
import os, subprocess, sys, time
import torch.distributed as dist
dist.init_process_group("gloo")
store = dist.distributed_c10d._get_default_store()
if dist.get_rank() == 0:
    store.set("pid", str(os.getpid()))
    code = "import os, time, torch.distributed; open('child', 'w').write(str(os.getpid())); time.sleep(600)"
    subprocess.Popen([sys.executable, "-c", code], start_new_session=True, stdout=-3, stderr=-3)
    while not os.path.exists("child"):
        time.sleep(0.1)
    time.sleep(2)  # in which the child reports to the runner
else:
    pid = int(store.get("pid"))
    while os.path.exists(f"/proc/{pid}"):
        time.sleep(0.1)
    print("the store still has", store.get("pid") == str(pid).encode(), os.environ["MASTER_PORT"])
"""


@pytest.mark.rotating
@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
def test_the_store_outlives_rank_0_and_a_detached_child_the_job(machine, host) -> None:
    flags = (TWO, "--keep-warm", f"--rdzv-endpoint={host}:{machine.port}")
    launcher = launch(machine, OUTLIVES, *flags, "train.py")
    assert launcher.process.wait(300) == 0
    assert f"the store still has True {machine.port}" in launcher.log
    child = int((machine.folder / "child").read_text())
    with contextlib.suppress(AssertionError):
        wait_for("the child would have noticed its runner's end", lambda: not launcher.processes(), 3.0)
    assert list(launcher.processes()) == [child]


IGNORES = """\
import os, signal, time
for number in (signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda got, _: open(f"got-{got}", "w").close())
open("ready", "w").close()
time.sleep(600)
"""


@pytest.mark.parametrize("number", [signal.SIGUSR1, *in_rotation(signal.SIGTERM)])
def test_a_signal_that_ends_the_job_reaches_the_rank_which_is_killed_after_the_timeout(
    machine, number
) -> None:
    flags = ("--shutdown-timeout=1", "--signals-to-handle=SIGTERM,SIGUSR1")
    launcher = launch(machine, IGNORES, *flags, "train.py")
    wait_for("it runs", (machine.folder / "ready").exists)
    launcher.process.send_signal(number)
    assert launcher.status() == 75
    assert [path.name for path in machine.folder.glob("got-*")] == [f"got-{int(number)}"]


@pytest.mark.rotating
def test_nodes_meet_although_arguments_names_and_numbers_of_ranks_differ(machine) -> None:
    script = PRINTS + "import torch, torch.distributed as d; d.init_process_group('gloo'); d.barrier()\n"
    launchers = [
        launch(
            machine,
            script,
            *("--nnodes=2", f"--node-rank={node}", f"--nproc-per-node={node + 1}", f"--master-addr={name}"),
            *(f"--master-port={machine.port}", "train.py", f"--node={node}"),
            TO="ours",
        )
        for node, name in enumerate(("localhost", "127.0.0.1"))
    ]
    assert [launcher.status() for launcher in launchers] == [0, 0]
    found = [json.loads((machine.folder / f"ours-{rank}").read_text()) for rank in range(3)]
    assert [one["words"] for one in found] == [["--node=0"], ["--node=1"], ["--node=1"]]
    assert [(one["environ"]["LOCAL_RANK"], one["environ"]["WORLD_SIZE"]) for one in found] == [
        *(("0", "3"), ("0", "3"), ("1", "3"))
    ]
    assert "share no folder" not in launchers[0].log


@pytest.mark.rotating
def test_a_working_directory_may_be_read_only(machine, tmp_path) -> None:
    mount = 'mount --bind -o ro "$PWD" "$PWD" && cd "$PWD" && exec "$@"'
    within = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, "sh"]
    (machine.folder / "train.py").write_text("print('it trains')")
    machine.environ["HOME"] = str(tmp_path)
    machine.within = within
    launcher = machine.launch(command=("train.py",))
    assert launcher.status() == 0
    assert "it trains" in launcher.log
    assert not (machine.folder / ".gridctl").exists()
    assert machine.data("digest")["summary"] == "no faults"
