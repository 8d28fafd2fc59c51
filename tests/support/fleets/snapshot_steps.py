"""Time a kill by a launched job's snapshots, and read the verdict on the steps that it has repeated."""

import re
from pathlib import Path

from support.fleets.agents import wait_for
from support.fleets.one_line import Launcher, Training, Workstation

#: The ranks meet every few steps, and report what they have agreed on a moment later.
_AGREEING_STEPS = 12


def _snapshot_steps(launcher: Launcher) -> dict[Path, int]:
    """Return the step of each snapshot in a node's memory."""
    lines = " ".join(launcher.processes().values())
    folders = {Path(name) for name in re.findall(r"/\S*/gridctl-node-[^/\s]+", lines)}
    files = (file for folder in folders for file in folder.glob("gridagent-*/*/*.snapshot"))
    return {file: int(file.stem.rpartition("-")[2]) for file in files}


def delete_snapshots(launcher: Launcher, after_step: int) -> None:
    """Make a recovery prefer the slots, which a snapshot may otherwise happen to match."""
    for file, step in _snapshot_steps(launcher).items():
        if step > after_step:
            file.unlink(missing_ok=True)


def wait_for_steps_after_a_snapshot(machine: Workstation, training: Training, steps: int = 6) -> None:
    """A kill just after a snapshot repeats no step that both ranks have reported, and so proves nothing."""

    def newest_step() -> int:
        return max(_snapshot_steps(machine.launchers[0]).values(), default=0)

    begun_step = training.step()
    wait_for("a new snapshot", lambda: newest_step() > begun_step)
    wait_for("steps after it", lambda: training.step() >= newest_step() + steps)


def wait_for_budget(machine: Workstation) -> None:
    """Wait until all ranks follow the order that the job's budget gives, and have taken snapshots."""

    def follows() -> bool:
        ranks = (machine.data("jobs", "train") or {}).get("ranks", [])
        return bool(ranks) and all(
            (rank["protection"].get("costs") or {}).get("snapshot_s") for rank in ranks
        )

    wait_for("all ranks follow the budget", follows)


def wait_for_slots(machine: Workstation) -> int:
    """Return the steps between the job's slots, once all its ranks take them."""

    def steps_with_budget() -> list[int]:
        """Until a live job has its budget, every step gets a slot."""
        ranks = (machine.data("jobs", "train") or {}).get("ranks", [])
        reports = [rank["protection"] for rank in ranks if rank["protection"].get("attempts")]
        shares = [(one["replication"] or {}).get("cadence", {}).get("slot_share") for one in reports]
        return [rank["step"] for rank in ranks] if all(shares) else []

    first = max(wait_for("all ranks have the budget", steps_with_budget))
    wait_for("they have agreed on it", lambda: min(steps_with_budget(), default=0) > first + _AGREEING_STEPS)
    return wait_for("all ranks take slots", lambda: _least(machine, "slot_steps"))


def wait_for_sent_slots(machine: Workstation) -> int:
    """Return the steps between the slots that reach the buddies, once those of all ranks do."""
    return wait_for("all slots are sent", lambda: _least(machine, "sent_slot_steps"))


def _least(machine: Workstation, field: str) -> int:
    ranks = (machine.data("jobs", "train") or {}).get("ranks", [])
    return min((rank["protection"].get(field) or 0 for rank in ranks), default=0)


def judged_recoveries(machine: Workstation) -> list[dict]:
    runs = (run for run in machine.data("run", "list") if run["identity"] and run["state"] == "done")
    return [run for run in runs if not run["is_comparing"]]
