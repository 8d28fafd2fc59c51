"""Time a kill by a launched job's snapshots, and read the verdict on the steps that it has repeated."""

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


def wait_until_it_goes_back(machine: Workstation) -> None:
    def goes_back() -> bool:
        ranks = (machine.data("jobs", "train") or {}).get("ranks", [])
        return bool(ranks) and all(rank["protection"].get("goes_back") for rank in ranks)

    wait_for("no rank votes", goes_back)


def wait_for_slots(machine: Workstation) -> int:
    """Return the steps between the job's slots, once all its ranks take them."""

    def steps() -> int:
        ranks = (machine.data("jobs", "train") or {}).get("ranks", [])
        return min((rank["protection"].get("slot_steps") or 0 for rank in ranks), default=0)

    return wait_for("all ranks take slots", steps)


def judged_recoveries(machine: Workstation) -> list[dict]:
    runs = (run for run in machine.data("run", "list") if run["identity"] and run["state"] == "done")
    return [run for run in runs if not run["is_comparing"]]
