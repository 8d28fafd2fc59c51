"""Jobs of `gridctl launch`, driven as a user would: by the line, signals, and commands in its folder."""

import contextlib
import json
import operator
import os
import re
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import gridctl.demo
from gridctl.cli.exits import Exit
from gridctl.common.job_folder import JobFolder
from support.fleets import forkserver
from support.fleets.agents import DEADLINE_S, free_port, wait_for
from support.fleets.command_line import without_error
from support.fleets.reference_run import run_reference, run_to_a_clean_end, torchrun_line

_DEMO = Path(gridctl.demo.__file__).parent
PLAIN, SESSION, TRAINER = _DEMO / "train_plain.py", _DEMO / "train.py", _DEMO / "train_trainer.py"
COUNTER = Path(__file__).parents[1] / "jobs" / "counter.py"
#: A tiny model whose steps mostly wait.
PACE = {"GRIDCTL_DEMO_STEP_S": "0.1", "GRIDCTL_DEMO_SAVE_STEPS": "10", "OMP_NUM_THREADS": "1"}
_UNPACED = {**PACE, "GRIDCTL_DEMO_STEP_S": "0"}
#: A warm Python doubles the imports of each rank.
NO_WARM_PYTHON = "--no-keep-warm"
AGREED = ("--yes", "--reason", "a test")
COMMAND = ("python", "train.py", "out", "stop")
#: On busy cores, a job's imports alone can take one deadline. It gets another while its log grows.
_DEADLINES_MAX = 3
#: A rank may be this many steps ahead of what the test has last read.
_AHEAD_STEPS = 30
#: The demo's scripts stop at a multiple of this, so that their tests can share references.
_ROUND_STEPS = 100


class Training:
    """A copy of a script in a folder, and what its ranks log there."""

    def __init__(self, folder: Path, script: Path, ranks: int) -> None:
        self.folder = folder
        self.script = script
        self.ranks = ranks
        (folder / "out").mkdir(parents=True)
        shutil.copy(script, folder / "train.py")

    def job(self, name: str = "train") -> JobFolder:
        return JobFolder(self.folder / ".gridctl" / "jobs" / name)

    def rows(self, rank: int) -> list[tuple[int, str, float, int]]:
        """Return step, loss, time and pid of each step that the rank has logged."""
        file = self.folder / "out" / f"rank-{rank}.jsonl"
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return [tuple(json.loads(line)) for line in lines]

    def _steps(self) -> list[int]:
        return [max((row[0] for row in self.rows(rank)), default=-1) for rank in range(self.ranks)]

    def step(self) -> int:
        """Return the highest step that a rank has logged."""
        return max(self._steps())

    def pid(self, rank: int) -> int:
        return self.rows(rank)[-1][3]

    def advances(self, steps: int = 5) -> None:
        """Wait until each rank has got further than ever before."""
        wanted = [step + steps for step in self._steps()]
        wait_for(f"steps {wanted} are reached", lambda: all(map(operator.ge, self._steps(), wanted)))

    def stop_soon(self) -> None:
        """Name a last step that no rank has reached, since ranks with collectives must stop together."""
        step = self.step() + _AHEAD_STEPS
        if self.script.parent == _DEMO:
            step += -step % _ROUND_STEPS
        self.stop_at(step)

    def stop_now(self) -> None:
        """End the ranks of `COUNTER`, which do not wait for each other."""
        self.stop_at(0)

    def stop_at(self, step: int) -> None:
        (self.folder / "stop.new").write_text(str(step))
        (self.folder / "stop.new").replace(self.folder / "stop")

    def result(self) -> list[tuple[set[tuple[int, str]], dict]]:
        """Return each rank's losses, also of steps that it ran twice, and the digests of its final state."""
        return [
            (
                {(step, loss) for step, loss, _, _ in self.rows(rank)},
                json.loads((self.folder / "out" / f"digests-{rank}.json").read_text()),
            )
            for rank in range(self.ranks)
        ]

    def run_under_torchrun(
        self, steps: int, *arguments: str, python: str = sys.executable, **more: str
    ) -> None:
        self.stop_at(steps)
        words = torchrun_line(self.ranks, [*COMMAND[1:], *arguments], python)
        run_to_a_clean_end(words, self.folder, {**os.environ, **_UNPACED, **more})

    def reference(
        self, folder: Path, *arguments: str, python: str = sys.executable, **more: str
    ) -> "Training":
        """Return the same script's undisturbed run to the same step, without gridctl's launcher."""
        reference = Training(folder, self.script, self.ranks)
        reference.stop_at(int((self.folder / "stop").read_text()))
        run_reference(torchrun_line(self.ranks, [*COMMAND[1:], *arguments], python), folder, _UNPACED | more)
        return reference

    def check_against_torchrun(self, folder: Path, *arguments: str, **more: str) -> None:
        """Check that all losses and the final state are those of the reference."""
        reference = self.reference(folder, *arguments, **more)
        for rank, ((losses, digests), (own, own_digests)) in enumerate(
            zip(reference.result(), self.result(), strict=True)
        ):
            found, missing = sorted(own - losses)[:5], sorted(losses - own)[:5]
            assert own == losses, f"rank {rank} has the losses {found}, and lacks {missing}"
            assert own_digests == digests, f"rank {rank} ends with {own_digests}, not {digests}"


class Launcher:
    """One `gridctl launch`. Its descendants are known by their login session, also as orphans."""

    def __init__(self, folder: Path, words: list[str], environ: dict[str, str], within: list[str]) -> None:
        self._mark = uuid.uuid4().hex
        self._log = folder / f"launch-{self._mark[:8]}.log"
        self._scratch: set[Path] = set()
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                [*within, sys.executable, "-P", "-m", "gridctl", "launch", *words],
                cwd=folder,
                env={**environ, "XDG_SESSION_ID": self._mark},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def says(self, text: str) -> None:
        wait_for(f"the launcher prints {text!r}", lambda: text in self.log)

    def processes(self, word: str = "") -> dict[int, str]:
        """Return the command lines that have `word` in them, by pid."""
        found = {}
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if f"XDG_SESSION_ID={self._mark}".encode() in (folder / "environ").read_bytes():
                    found[int(folder.name)] = (folder / "cmdline").read_text().replace("\0", " ")
        for line in found.values():
            self._scratch.update(map(Path, re.findall(r"/\S*/gridctl-node-[^/\s]+", line)))
        return {pid: line for pid, line in found.items() if word in line}

    def pid_of(self, word: str) -> int:
        return min(wait_for(f"{word} runs", lambda: self.processes(word)))

    def signal_all(self, number: int) -> None:
        for pid in self.processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def lose(self) -> None:
        """End all of the node's processes at once, so that none of them sees another die."""
        self.signal_all(signal.SIGSTOP)
        while self.processes():
            self.signal_all(signal.SIGKILL)
        self.process.wait()
        for folder in self._scratch:
            shutil.rmtree(folder, ignore_errors=True)

    def status(self) -> int:
        """Wait for the end, check that nothing of the node is left, and return the exit status."""
        self.processes()
        for _ in range(_DEADLINES_MAX):
            before = self.log
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(DEADLINE_S)
            if self.process.returncode is not None or self.log == before:
                break
        assert self.process.returncode is not None, f"still running: {self.processes()}"
        assert self.leftovers() == [], self.log
        return self.process.returncode

    def leftovers(self) -> list[object]:
        return [*self.processes().values(), *(folder for folder in self._scratch if folder.exists())]


class Workstation:
    """A machine with a working directory. Several nodes on it have loopback addresses of their own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.launchers: list[Launcher] = []
        self.port = free_port()  #: or its nodes could meet those of another test
        self.within: list[str] = []  #: the command that starts each launcher, as another user
        self.flags: tuple[str, ...] = ()  #: come before those of each launch
        own = {name: value for name, value in os.environ.items() if not name.startswith(("GRIDCTL_", "XDG_"))}
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environ = {**own, **PACE, "PATH": path, "HOME": str(folder)}

    def launch(self, *flags: str, command: tuple[str, ...] = COMMAND, **environ: str) -> Launcher:
        words = [*self.flags, *flags, "--", *command]
        self.launchers.append(Launcher(self.folder, words, self.environ | environ, self.within))
        return self.launchers[-1]

    def node(self, rank: int, *flags: str, command: tuple[str, ...] = COMMAND) -> Launcher:
        master = ("--master-addr=127.0.0.1", f"--master-port={self.port}")
        place = (f"--node-rank={rank}", *master, f"--local-addr=127.0.0.{rank + 1}")
        return self.launch(*place, *flags, command=command)

    def nodes(self, count: int, spares: int, *flags: str) -> list[Launcher]:
        size = (f"--nnodes={count}", f"--spares={spares}")
        return [self.node(rank, *size, *flags) for rank in range(count + spares)]

    def gridctl(self, *words: str, typed: str = "") -> subprocess.CompletedProcess[str]:
        return forkserver.run(list(words), self.environ, typed, str(self.folder))

    def do(self, *words: str, typed: str = "") -> str:
        done = self.gridctl(*words, typed=typed)
        assert done.returncode == 0, f"{words}: {done.stdout} {done.stderr}"
        return done.stdout

    def data(self, *words: str):
        return json.loads(without_error(self.gridctl(*words, "-o", "json").stdout) or "null")

    def has_recovered(self, faults: int) -> None:
        """Wait until the digest has so many faults, and calls all of them recovered."""

        def outcomes() -> list[str]:
            return [fault["outcome"] for fault in (self.data("digest") or {}).get("faults", [])]

        wait_for(f"{faults} faults are recovered", lambda: outcomes() == ["recovered"] * faults)


def swap_live(user, node: str) -> None:
    """Move a node's ranks to a spare, by a plan that promises bit identity. `user` types the commands."""

    def is_swapped() -> bool:
        """The job's routine proof may take the spare at any moment, and a plan is then refused."""
        if not (plan := user.data("swap", "plan", node)) or plan.get("runbook") != "hot-swap":
            return False
        assert plan["bit_identical"], plan["blockers"]
        done = user.gridctl("swap", "apply", plan["id"], *AGREED)
        assert done.returncode in (0, Exit.REFUSED), done.stderr
        return not done.returncode

    wait_for(
        "a spare is parked", lambda: [spare for spare in user.data("spares") if spare["state"] == "parked"]
    )
    wait_for("it is swapped", is_swapped)


@contextlib.contextmanager
def workstation(folder: Path, *, is_quiet: bool = False) -> Iterator[Workstation]:
    """Yield a workstation whose launchers are ended afterwards. pytest shows their logs if the test fails."""
    folder.mkdir(exist_ok=True)
    machine = Workstation(folder)
    try:
        yield machine
    finally:
        for launcher in machine.launchers:
            launcher.lose()
            if not is_quiet:
                print(f"== {launcher.process.args[4:]}\n{launcher.log[-6000:]}")
        for log in () if is_quiet else folder.glob(".gridctl/jobs/*/controller/controller.log"):
            print(f"== {log}\n{log.read_text(errors='replace')[-3000:]}")
