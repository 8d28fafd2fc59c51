"""Time a kill by a launched job's snapshots."""

import re
from pathlib import Path

from support.fleets.agents import wait_for
from support.fleets.one_line import Training, Workstation


def wait_for_steps_after_a_snapshot(machine: Workstation, training: Training) -> None:
    """A kill just after a snapshot repeats no step that both ranks have reported, and so proves nothing."""
    lines = " ".join(machine.launchers[0].processes().values())
    folders = {Path(name) for name in re.findall(r"/\S*/gridctl-node-[^/\s]+", lines)}

    def newest_step() -> int:
        files = (file for folder in folders for file in folder.glob("gridagent-*/*/*.snapshot"))
        return max((int(file.stem.rpartition("-")[2]) for file in files), default=0)

    begun_step = training.step()
    wait_for("a new snapshot", lambda: newest_step() > begun_step)
    wait_for("steps after it", lambda: training.step() >= newest_step() + 6)
