"""A job without a fault runs under gridctl as it does without, whatever runs beside it."""

import fcntl
import os
import re
import signal
import struct
import subprocess
import sys
import termios
import threading
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from support.fleets.agents import DEADLINE_S, free_port, wait_for
from support.fleets.one_line import COUNTER, Workstation
from support.marks import in_rotation
from support.programs import need

COMPANIONS = Path(sys.prefix) / "companions"
MPIRUN = ["mpirun", "--allow-run-as-root", "--oversubscribe", "-n", "2"]
WAYS = {
    "launch": ["gridctl", "launch", "--keep-warm", "--"],
    "exec": ["gridagent", "exec", "--home=../agent", "--job=lm", "--max-restarts=1", "--"],
}
#: Ours, and the one with which a `Session` says that it has no agent. They may follow a progress bar.
OWN_LINE = re.compile(r"(gridctl: |gridagent: |no gridagent found).*\n")
#: Times, process ids and the like, in names and messages.
CHANCE = re.compile(r"[0-9a-f]{32}|[0-9]{8}_[0-9]{6}|[0-9]{10}\S*|[0-9/-]{10} [0-9:]{8}|/bare\b|/protected\b")


class Outcome(NamedTuple):
    status: int
    losses: list[str]
    files: list[str]
    output: list[str]


def run(folder: Path, before: list[str], companion: str, variant: str) -> Outcome:
    """stdout and stderr go to one pipe, or to a terminal, so that their order counts too."""
    folder.mkdir()
    script = COUNTER.with_name("companion.py").read_text()
    if variant == "plain":
        script = script.replace("from gridagent.train import Session", "pass")
    is_mpi = companion == "mpi4py"
    (folder / "train.py").write_text("from mpi4py import MPI\n" * is_mpi + script)
    environ = Workstation(folder.parent).environ | {"PYTHONPATH": str(COMPANIONS), "PYTHONUNBUFFERED": "1"}
    environ |= {"MLFLOW_ALLOW_FILE_STORE": "true", "WANDB_ERROR_REPORTING": "false"}
    if not is_mpi:
        environ |= {
            "RANK": "0",
            "WORLD_SIZE": "1",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(free_port()),
        }
    ours, theirs = os.openpty() if companion in ("tqdm", "pdb") else os.pipe()
    if os.isatty(theirs):
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 30, 70, 0, 0))
    command = [*MPIRUN * is_mpi, *before, "python", "train.py", companion, variant]
    stdin = theirs if os.isatty(theirs) else subprocess.DEVNULL
    job = subprocess.Popen(command, cwd=folder, env=environ, stdin=stdin, stdout=theirs, stderr=theirs)
    os.close(theirs)
    printed = bytearray()

    def read() -> None:
        with suppress(OSError):  # how a terminal ends
            while data := os.read(ours, 1 << 16):
                printed.extend(data)

    (reader := threading.Thread(target=read, daemon=True)).start()
    try:
        act(companion, job, ours, printed)
        status = job.wait(DEADLINE_S)
        reader.join(DEADLINE_S)
        assert not reader.is_alive(), "a process of the job outlives it, and holds its output open"
    finally:
        job.kill()
        job.wait()
        os.close(ours)
        print(printed.decode(errors="replace"))
    files = (path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
    text = CHANCE.sub("_", OWN_LINE.sub("", printed.decode()))
    return Outcome(
        status,
        [path.read_text() for path in sorted(folder.glob("losses-*"))],
        sorted(CHANCE.sub("_", str(path)) for path in files if path.parts[0] != ".gridctl"),
        sorted(re.findall(r"step \d+|the sum.*? is \d|\S+", text))
        if is_mpi
        else text.splitlines(),  # mpirun mixes
    )


def act(companion: str, job: subprocess.Popen, terminal: int, printed: bytearray) -> None:
    if companion == "pdb":
        for prompts, typed in enumerate((b"p step * 1000 + 1\n", b"continue\n"), 1):
            wait_for("the prompt", lambda prompts=prompts: printed.count(b"(Pdb) ") == prompts)
            os.write(terminal, typed)
    if companion == "signals":
        wait_for("it waits", lambda: b"waits for signals" in printed)
        for number in (signal.SIGUSR2, signal.SIGUSR1):
            job.send_signal(number)
            wait_for("it has arrived", lambda number=number: b"got %d" % number in printed)


#: What the output must show, or the two runs could agree on having done nothing.
SHOWN = {
    "tqdm": "terminals: True True True 70 30",
    "pdb": "5001",
    "signals": "got 10",
    "mpi4py": "over 2 is 2",
}
SAVED = {"wandb": "run-run.wandb", "tensorboard": "events.out", "mlflow": "metrics/loss"}
ALL = ("wandb", "tensorboard", "mlflow", "fork", "spawn", "tqdm", "pdb", "signals")
IN_CI = [("wandb", "launch", "session")]
# With a `Session`, `gridctl launch` takes USR1 and USR2 for a preemption.
CASES = [
    (companion, way, variant)
    for companion in ALL
    for way, variant in (("launch", "plain"), ("launch", "session"), ("exec", "plain"))
    if (companion, variant) != ("signals", "session")
]


@pytest.mark.parametrize(
    ("companion", "way", "variant"), [*IN_CI, *in_rotation(*(c for c in CASES if c not in IN_CI))]
)
def test_losses_files_output_signals_and_status_are_the_same(tmp_path, companion, way, variant) -> None:
    if companion == "mpi4py":
        need("mpirun")
    (tmp_path / "agent").mkdir()
    (tmp_path / "agent" / "agent.toml").write_text('node = "n1"\nlisten = "127.0.0.1:0"\n')
    bare = run(tmp_path / "bare", [], companion, variant)
    assert (bare.status, len(bare.losses[0].split())) == (0, 60)
    assert SHOWN.get(companion, "step 40") in "\n".join(bare.output)
    assert SAVED.get(companion, "train.py") in "\n".join(bare.files)
    if companion == "mlflow":  # by this tag, a later start finds the job's run
        bare = bare._replace(files=sorted([*bare.files, "mlruns/0/_/tags/gridctl.run"]))
    assert run(tmp_path / "protected", WAYS[way], companion, variant) == bare
