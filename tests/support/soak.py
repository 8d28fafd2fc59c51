"""One Trainer job under `gridctl launch`, on two nodes and a spare, through many faults and with no setting.

usage: PYTHONPATH=tests python -m support.soak FOLDER [--minutes 120] [--faults 40] [--seed 0]

The job must need nobody and end with torchrun's losses. gridctl's memory, the number of its checkpoints and
the rest of its folder must level off. Only the record of the job may grow, at a steady and small rate.
"""

import argparse
import contextlib
import math
import os
import random
import re
import signal
import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from support.fleets.agents import wait_for
from support.fleets.one_line import TRAINER, Launcher, Training, Workstation, workstation

_NODES = 3
_RANKS = 2
_REPLACEMENTS = 3
_REPLACED_AFTER_S = 15.0
_OTHER_FAULTS = ("kill_rank", "kill_rank", "kill_rank", "stop_rank", "kill_agent", "kill_controller")
_PACE = {"GRIDCTL_DEMO_STEP_S": "0.5", "GRIDCTL_DEMO_SAVE_STEPS": "200"}
#: On busy cores, a restart imports the framework for minutes.
_STALL_S_MAX = 600.0
#: The last third of the run may need this many times what the middle third did.
_MEMORY_GROWTH_MAX, _FOLDER_GROWTH_MAX = 1.1, 1.5
#: While a checkpoint is written, the folder holds one more.
_CHECKPOINTS_MORE_MAX = 1
_REST_BYTES_MAX = 1 << 20
#: The record may grow by this much for each fault, and for each hour.
_FAULT_BYTES_MAX, _HOUR_BYTES_MAX = 150 << 10, 4 << 20
_RECORD = ("output", "controller/journal", "controller/history", "controller/spool")


class Size(NamedTuple):
    memory_bytes: int  #: of all processes but the ranks and spares
    folder_bytes: int
    checkpoints: int  #: their size is the script's matter: Trainer's state holds its whole log
    record_bytes: int
    rest_bytes: int  #: of the folder


class Soak:
    """Each fault is a method, whose argument is a node or a rank."""

    def __init__(self, machine: Workstation, training: Training) -> None:
        self._machine = machine
        self._training = training
        self.nodes = [self._start(node) for node in range(_NODES)]

    def _start(self, node: int) -> Launcher:
        return self._machine.node(node, "--nnodes=2", "--spares=1")

    def replace_node(self, node: int) -> None:
        self.nodes[node].lose()
        until_s = time.monotonic() + _REPLACED_AFTER_S
        wait_for("another machine comes", lambda: time.monotonic() > until_s)
        self.nodes[node] = self._start(node)

    def kill_rank(self, rank: int) -> None:
        os.kill(self._training.pid(rank % _RANKS), signal.SIGKILL)

    def stop_rank(self, rank: int) -> None:
        os.kill(self._training.pid(rank % _RANKS), signal.SIGSTOP)

    def kill_agent(self, node: int) -> None:
        os.kill(self.nodes[node].pid_of("gridagent serve"), signal.SIGKILL)

    def kill_controller(self, _node: int) -> None:
        for pid in (pid for node in self.nodes for pid in node.processes("in_folder")):
            os.kill(pid, signal.SIGKILL)

    def trains(self) -> None:
        """Wait until the job has got further than ever, and has all its nodes."""
        wanted = self._training.step() + 5

        def is_whole() -> bool:
            ended = [node.log[-2000:] for node in self.nodes if node.process.poll() is not None]
            assert not ended, ended[0]
            if self._training.step() < wanted:
                return False
            return sum(node["reachable"] for node in self._machine.data("nodes") or []) == _NODES

        wait_for("the job trains on", is_whole, _STALL_S_MAX)

    def size(self) -> Size:
        memory_bytes = 0
        for pid, line in (item for node in self.nodes for item in node.processes().items()):
            with contextlib.suppress(OSError, TypeError):
                if re.search(r"-m grid(ctl|agent)", line) and "libtorch" not in _read(pid, "maps"):
                    memory_bytes += 1024 * int(re.search(r"Pss:\s+(\d+)", _read(pid, "smaps_rollup"))[1])
        (job,) = (self._machine.folder / ".gridctl" / "jobs").iterdir()
        manifests = sum(
            name.endswith(".manifest") for *_, names in os.walk(job / "checkpoints") for name in names
        )
        record_bytes = sum(_bytes_in(job / part) for part in _RECORD)
        rest_bytes = _bytes_in(job.parents[1], but=[job / part for part in (*_RECORD, "checkpoints")])
        folder_bytes = _bytes_in(job.parents[1])
        return Size(memory_bytes, folder_bytes, math.ceil(manifests / _RANKS), record_bytes, rest_bytes)


def _bytes_in(top: Path, but: Collection[Path] = ()) -> int:
    size_bytes = 0
    for parent, folders, files in os.walk(top):
        folders[:] = [name for name in folders if Path(parent, name) not in but]
        for name in (*folders, *files):
            with contextlib.suppress(OSError):
                size_bytes += Path(parent, name).lstat().st_size
    return size_bytes


def _read(pid: int, name: str) -> str:
    return Path(f"/proc/{pid}/{name}").read_text()


def draw_faults(count: int, chance: random.Random) -> list[tuple[str, int]]:
    faults = [("replace_node", node) for node in range(_NODES)] * _REPLACEMENTS
    while len(faults) < count:
        faults.append((chance.choice(("replace_node", *_OTHER_FAULTS)), chance.randrange(6) % _NODES))
    chance.shuffle(faults)
    return faults


def check_growth(sizes: list[Size], hours: float) -> None:
    """`sizes` has one entry for each fault."""
    third = len(sizes) // 3
    middle, last = (
        Size(*map(max, zip(*part, strict=True))) for part in (sizes[third:-third], sizes[-third:])
    )
    assert last.memory_bytes <= _MEMORY_GROWTH_MAX * middle.memory_bytes, "the memory keeps growing"
    assert last.folder_bytes <= _FOLDER_GROWTH_MAX * middle.folder_bytes, "the folder keeps growing"
    assert last.checkpoints <= middle.checkpoints + _CHECKPOINTS_MORE_MAX, "checkpoints pile up"
    assert last.rest_bytes <= _REST_BYTES_MAX, "the folder holds what nobody removes"
    record_bytes_max = len(sizes) * _FAULT_BYTES_MAX + hours * _HOUR_BYTES_MAX
    assert last.record_bytes <= record_bytes_max, "the record grows too fast"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--minutes", type=float, default=120)
    parser.add_argument("--faults", type=int, default=40)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    faults = draw_faults(options.faults, random.Random(options.seed))
    training = Training(options.folder.absolute() / "project", TRAINER, _RANKS)
    with workstation(training.folder, is_quiet=True) as machine:
        machine.environ |= _PACE
        soak = Soak(machine, training)
        soak.trains()
        began_s = time.monotonic()
        sizes = []
        for number, (name, target) in enumerate(faults, 1):
            time.sleep(max(0.0, began_s + 60 * options.minutes * number / len(faults) - time.monotonic()))
            sizes.append(soak.size())
            struck_s = time.monotonic()
            getattr(soak, name)(target)
            soak.trains()
            print(
                f"{number}: {name} {target} in minute {(struck_s - began_s) / 60:.0f}; "
                f"five new steps after {time.monotonic() - struck_s:.0f} s; "
                f"memory {sizes[-1].memory_bytes >> 20} MiB, folder {sizes[-1].folder_bytes >> 20} MiB, "
                f"{sizes[-1].checkpoints} checkpoints, "
                f"record {sizes[-1].record_bytes >> 10} KiB, rest {sizes[-1].rest_bytes >> 10} KiB",
                flush=True,
            )
        training.stop_soon()
        assert [node.status() for node in soak.nodes] == [0] * _NODES
        print(machine.do("digest"), flush=True)
    training.check_against_torchrun(options.folder.absolute() / "reference")
    print("the losses and the final state are torchrun's")
    pages = [line for node in machine.launchers for line in node.log.splitlines() if "NEEDS YOU" in line]
    assert not pages, pages
    check_growth(sizes, options.minutes / 60)
    print("nobody was needed, and memory and folder have stayed within their bounds")


if __name__ == "__main__":
    main()
