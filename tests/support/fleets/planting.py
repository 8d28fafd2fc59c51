"""Run a launched job on a copy of gridagent that has faults in it."""

import shutil
from pathlib import Path

import gridagent
from support.fleets.agents import DEADLINE_S
from support.fleets.one_line import Launcher, Workstation


def plant(machine: Workstation, *faults: tuple[tuple[str, str], str]) -> Path:
    """Return the copy that the machine runs. A fault is a file and a line, and a statement to put first."""
    copy = machine.folder.parent / "planted" / "gridagent"
    shutil.copytree(Path(gridagent.__file__).parent, copy)
    for (name, line), statement in faults:
        source = (copy / name).read_text()
        assert source.count(line) == 1
        (copy / name).write_text(source.replace(line, f"        {statement}\n{line}"))
    machine.environ["PYTHONPATH"] = str(copy.parent)
    return copy


def without_adapters(machine: Workstation) -> Path:
    """Have the self-test of the level `checkpoint` fail, so that the frameworks save in their own formats."""
    line = ("inject/levels/choosing.py", "        is_tried = ")
    return plant(
        machine, (line, "return LevelChoice(CHECKPOINT, 'the self-test fails', framework_saves=True)")
    )


def status_after_restarts(launcher: Launcher) -> int:
    """A job may start five times at each level, and each start has the usual deadline."""
    launcher.process.wait(10 * DEADLINE_S)
    return launcher.status()
