"""Run a job: under torchrun, under `gridctl launch`, or cheaply in forks of this process.

Every run takes place in `SEED/work`, and is then moved aside. So the paths in the scripts' files are equal.
"""

import contextlib
import json
import multiprocessing
import multiprocessing.connection
import os
import resource
import runpy
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from support.fleets.agents import free_port
from support.fleets.one_line import Launcher
from support.twins.jobs import Job
from support.twins.options import EXTRA_PACKAGES, link_peft

#: A run that takes this long on a loaded machine hangs.
RUN_S_MAX = 900.0
#: In forks there is nothing to import, so ranks that wait for each other show sooner.
_FORKED_S_MAX = 300.0
HUNG = -1000
_VARIABLES = {
    "CUDA_VISIBLE_DEVICES": "",
    "HF_HUB_OFFLINE": "1",
    "OMP_WAIT_POLICY": "passive",
    # As in all tests: the agent reads none of this machine's logs and devices.
    "GRIDAGENT_DISCOVER": "0",
    "GRIDAGENT_NODE_TEST": "0",
}


@dataclass(frozen=True)
class Run:
    """A finished run. Its folder has the job's working directory, its output and its status."""

    folder: Path

    @property
    def work(self) -> Path:
        return self.folder / "work"

    @property
    def log(self) -> str:
        return (self.folder / "output.log").read_text(errors="replace")

    @property
    def status(self) -> int:
        return json.loads((self.folder / "run.json").read_text())["status"]

    @property
    def cpu_s(self) -> float:
        return json.loads((self.folder / "run.json").read_text())["cpu_s"]

    @property
    def starts(self) -> list[str]:
        """The rank of each start of the script."""
        return sorted((self.folder / "starts").read_text().split())

    def losses(self) -> dict[str, list[str]]:
        return {path.stem: path.read_text().split() for path in sorted(self.work.glob("losses-*.txt"))}


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _environ(home: Path) -> dict[str, str]:
    """The launchers choose the number of threads themselves, as for a user who has not set it."""
    dropped = ("GRIDCTL_", "GRIDAGENT_", "XDG_", "OMP_", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE")
    environ = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    environ |= _VARIABLES
    environ["HOME"] = str(home)
    environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return environ


def environ_of(job: Job, home: Path) -> dict[str, str]:
    """transformers imports what it finds of its optional packages, which takes seconds. So few are shown."""
    optimizer = job.settings.get("optimizer") or job.settings["arguments"].get("optim", "")
    folders = [EXTRA_PACKAGES] if optimizer.endswith("bit") else []
    if job.settings.get("adapter"):
        folders.append(link_peft(home / "packages"))
    return _environ(home) | ({"PYTHONPATH": os.pathsep.join(map(str, folders))} if folders else {})


def run_in_copy(seed_folder: Path, name: str, start: Path, run_in: Callable[[Path, Path], int]) -> Run:
    """Copy `start`, call `run_in(work, log)`, and move all that it leaves to the folder `name`."""
    run = Run(seed_folder / name)
    work = seed_folder / "work"
    for folder in (run.folder, work):
        shutil.rmtree(folder, ignore_errors=True)
    run.folder.mkdir()
    shutil.copytree(start, work, symlinks=True)
    (seed_folder / "starts").write_text("")
    before_s = children_cpu_s()
    status = run_in(work, run.folder / "output.log")
    work.rename(run.work)
    (seed_folder / "starts").rename(run.folder / "starts")
    (run.folder / "run.json").write_text(json.dumps({"status": status, "cpu_s": children_cpu_s() - before_s}))
    return run


def under_torchrun(job: Job, start: Path, name: str = "torchrun") -> Run:
    def run_in(work: Path, log: Path) -> int:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        with log.open("w") as output:
            process = subprocess.Popen(
                [*torchrun, f"--nproc-per-node={job.ranks}", "train.py"],
                cwd=work,
                env=environ_of(job, work.parent) | {"PYTHONHASHSEED": "0"},  # as gridctl sets it
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        try:
            return process.wait(RUN_S_MAX)
        except subprocess.TimeoutExpired:
            return HUNG
        finally:
            process.terminate()  # torchrun then ends its ranks
            process.wait()

    return run_in_copy(start.parent, name, start, run_in)


def under_gridctl(job: Job, start: Path, flags: Sequence[str], pause_s: float) -> Run:
    """Each batch waits `pause_s`."""

    def run_in(work: Path, log: Path) -> int:
        words = [f"--nproc-per-node={job.ranks}", *flags, "--", "python", "train.py"]
        launcher = Launcher(work, words, environ_of(job, work.parent) | {"TWIN_PAUSE_S": str(pause_s)}, [])
        try:
            return launcher.process.wait(RUN_S_MAX)
        except subprocess.TimeoutExpired:
            return HUNG
        finally:
            launcher.lose()
            log.write_text(launcher.log)
            next(work.glob("launch-*.log")).unlink()

    return run_in_copy(start.parent, "gridctl", start, run_in)


def in_forks(job: Job, start: Path, **variables: str) -> Run:
    """Run the ranks as forks of this process, which has imported the framework and used none of it."""

    def run_in(work: Path, log: Path) -> int:
        environ = environ_of(job, work.parent) | variables
        environ |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(job.ranks))
        environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GROUP_RANK": "0"}
        environ["TORCHELASTIC_RUN_ID"] = "forked"
        fork = multiprocessing.get_context("fork").Process
        ranks = [fork(target=_be_rank, args=(rank, work, log, environ)) for rank in range(job.ranks)]
        with _running(ranks):
            return _first_failure(ranks)

    return run_in_copy(start.parent, "forked", start, run_in)


@contextlib.contextmanager
def _running(ranks: list[multiprocessing.Process]) -> Iterator[None]:
    for rank in ranks:
        rank.start()
    try:
        yield
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()


def _first_failure(ranks: list[multiprocessing.Process]) -> int:
    until_s = time.monotonic() + _FORKED_S_MAX
    while True:
        statuses = [rank.exitcode for rank in ranks]
        if any(statuses) or None not in statuses:
            return next((status for status in statuses if status), 0)
        if time.monotonic() > until_s:
            return HUNG
        running = [rank.sentinel for rank, status in zip(ranks, statuses, strict=True) if status is None]
        multiprocessing.connection.wait(running, 1.0)  # a rank's workers may hold its sentinel open


def _be_rank(rank: int, work: Path, log: Path, environ: dict[str, str]) -> None:
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.chdir(work)
    os.environ.clear()
    os.environ.update(environ, RANK=str(rank), LOCAL_RANK=str(rank))
    sys.path.insert(0, str(work))
    sys.argv = ["train.py"]
    runpy.run_path(str(work / "train.py"), run_name="__main__")
