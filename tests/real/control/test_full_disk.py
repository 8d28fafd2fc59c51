"""Agents whose disks are really full warn of it, and still recover a job."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from gridagent.common import journal
from gridagent.common.host import reserve
from gridctl.cli.exits import Exit
from gridctl.model.runs import Incident
from support.fleets.agents import Agent
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill
from support.fleets.fleet import Job
from support.fleets.swap_fleet import wait_for
from support.marks import first_in_ci

APART = ["unshare", "--map-root-user", "--mount"]
INSIDE = "GRIDCTL_TEST_OWN_MOUNTS"


def collected(*, inside: bool) -> Callable[[Any], Any]:
    """Collect a test only inside the mount namespace, or only outside."""

    def mark(test: Any) -> Any:
        test.__test__ = inside == (INSIDE in os.environ)
        return test

    return mark


@collected(inside=False)
@pytest.mark.parametrize("test", first_in_ci("each_write_gets_room", "a_filling_disk"))
def test_in_a_mount_namespace(test: str) -> None:
    if subprocess.run([*APART, "true"], capture_output=True).returncode:
        pytest.skip("no mount namespace can be made here")
    command = [*APART, sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", __file__, "-k", test]
    done = subprocess.run(command, env={**os.environ, INSIDE: "1"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def mount(folder: Path, options: str) -> None:
    folder.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"mode=700,{options}", "tmpfs", str(folder)], check=True)


def fill(folder: Path, leave_bytes: int = 0) -> None:
    space = os.statvfs(folder)
    with (folder / "filler").open("ab", buffering=0) as file, suppress(OSError):
        file.write(bytes(space.f_bavail * space.f_frsize - leave_bytes))


class SmallDisks(CrashFleet):
    def agent(self, name: str = "n1", config: str = "") -> Agent:
        mount(self.root / name, "size=16m")
        return super().agent(name, config)


@pytest.fixture
def fleet() -> Iterator[CrashFleet]:
    with closing(SmallDisks(nodes=4)) as made:
        yield made
        for agent in made.agents.values():
            agent.end()
            subprocess.run(["umount", "-l", str(agent.home)], check=True)


@collected(inside=True)
def test_a_filling_disk_is_reported_and_a_standby_takes_over_on_full_ones(fleet: CrashFleet) -> None:
    def disk_checks(code: int) -> list[str]:
        lines = gridctl(home, "doctor", "-o", "csv", expect=code).stdout.splitlines()
        return [line.partition(",")[0] for line in lines if "the agent's disk" in line]

    def incidents() -> list[Incident]:
        return [found for found in it.client.view("incidents", Incident) if found.kind == "disk_full"]

    def states() -> set[str]:
        return {node["status"]["disk"]["state"] for node in data(home, "nodes")}

    with drill(fleet, Job("ddp"), "tail:0") as it:
        home = it.home.state
        it.do(runbook="standby-add", rank=0)
        assert states() == {"ok"}

        fill(fleet.node(1).home, leave_bytes=1400 << 10)
        (incident,) = wait_for("a warning", incidents)
        assert (incident.node, states()) == ("n1", {"ok", "low"})
        assert data(home, "fleet")["nodes_low_on_disk"] == ["n1"]
        assert (
            f"free space on the file system of {fleet.node(1).home}"
            in gridctl(home, "nodes", "-o", "csv").stdout
        )

        for agent in fleet.agents.values():
            fill(agent.home)
        wait_for("all are full", lambda: states() == {"full"})
        assert disk_checks(Exit.NOT_VERIFIED) == ["fail"] * 4
        fleet.node(2).end(signal.SIGKILL)
        restarted = fleet.node(2).start("--allow-damage").client()
        wait_for("its rank is back", lambda: restarted.status().ranks and restarted.status().complete)
        wait_for("the job trains", lambda: (job := it.job_view()) and job.state == "training")
        for agent in fleet.agents.values():
            fill(agent.home)
        it.strike(0)
        plan = it.wait_recovered()
        assert any("n4 is unmonitored" in note for note in plan.notes)
        assert [source.name for source in plan.sources if source.chosen] == ["standby"]
        assert plan.cost.steps_lost <= 1, "the step of the death, which the others may have finished"
        assert it.finish() == 0

        still_open = [found.node for found in incidents() if found.node and found.state == "open"]
        assert sorted(still_open) == sorted(fleet.agents), "the takeover has freed no space"

        for agent in fleet.agents.values():
            (agent.home / "filler").unlink()
            assert journal.verify(agent.home / "ops").ok
        wait_for("all have room", lambda: states() == {"ok"})
        assert {node["status"]["disk"]["reserve_bytes"] for node in data(home, "nodes")} == {2 << 20}
        wait_for("they close", lambda: not any(found.node and found.state == "open" for found in incidents()))


@collected(inside=True)
@pytest.mark.parametrize("options", ["size=4m", "size=64m,nr_inodes=100"])
def test_each_write_gets_room_although_the_disk_is_refilled_until_the_reserve_is_spent(
    tmp_path: Path, options: str
) -> None:
    def refill() -> None:
        with suppress(OSError):
            for number in range(100 if "inodes" in options else 0):
                (tmp_path / f"other-{number}").touch()
        if "inodes" not in options:
            fill(tmp_path)

    mount(tmp_path, options)
    pieces = reserve.fill(tmp_path) // reserve.PIECE_BYTES
    assert pieces >= 4
    for number in range(pieces):
        refill()
        reserve.with_reserve(tmp_path, lambda number=number: (tmp_path / f"record-{number}").write_text("x"))
    refill()
    assert reserve.fill(tmp_path) == 0
    with pytest.raises(OSError, match="No space"):
        reserve.with_reserve(tmp_path, lambda: (tmp_path / "one-more").write_text("x"))
