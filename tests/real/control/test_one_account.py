"""A scripted day on a real fleet: all screens tell one story, and the job's own log confirms it."""

import asyncio
import json
import os
import signal
from itertools import pairwise

import pytest

from gridctl.demo.fleet import read_log
from gridctl.demo.night.fleet import JOB, NightFleet
from gridctl.history import History
from gridctl.model.display import units
from gridctl.notify.digest import sections
from support.fleets.command_line import data, gridctl
from support.fleets.console_person import Person, console
from support.fleets.restarting import RestartFleet, restart_fleet

XID = "NVRM: Xid (PCI:0000:10:00): 79, pid=1, GPU has fallen off the bus."
#: The gap in the log also holds the steps on either side of the stall, which a busy machine stretches.
STEPS_S = 2.0


class Day(RestartFleet):
    """The agent of n2 reads a kernel log that the test writes."""

    exit_statuses = NightFleet.exit_statuses

    def write_nodes(self, settings):
        self.kernel_log = self.root / "kernel.log"
        self.kernel_log.touch()
        sources = [f"log:{self.kernel_log}?as=kmsg&interval=0.2"]
        super().write_nodes({**settings, "n2": {**settings["n2"], "sources": sources}})

    def kill(self, *ranks: int) -> float:
        """Return for how long the first of these ranks then logged no step."""
        pids = [self.pid_of(rank) for rank in ranks]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        self.until(lambda: self.pid_of(ranks[0]) != pids[0], "a step of the new process", 240.0)
        self.trains_on()
        rows = pairwise(read_log(self.folder, ranks[0]))
        return next(after[2] - last[2] for last, after in rows if last[3] == pids[0] != after[3])


def console_shows(fleet: Day, header: str) -> str:
    """Wait for this header, and return the console's digest."""

    async def look() -> str:
        app = console(fleet)
        async with app.run_test(size=(160, 40)) as pilot:
            person = Person(pilot, app)
            await person.sees("the header", lambda: header in " ".join(person.top().split()))
            await person.presses("colon", *"digest", "enter")
            await person.sees(
                "the digest", lambda: "digest" in app.views and "3 faults" in person.page("digest")
            )
            return person.page("digest")

    return asyncio.run(look())


@pytest.mark.rotating
def test_every_screen_tells_the_same_day():
    with restart_fleet(spares=1, script="ddp", kind=Day) as fleet:
        home, history = fleet.home.state, History(fleet.home.journal)
        fleet.launch()
        gaps_s = [fleet.kill(0), fleet.kill(0, 1, 2)]
        fleet.until(fleet.parked, "the spare")
        fleet.kernel_log.write_text(f"{XID}\n")
        fleet.until(lambda: fleet.digest().repairs, "the swap")
        fleet.until(lambda: len(history.query("FROM recoveries")[1]) == 3, "the three records")

        digest = fleet.digest()
        kill, restart, xid = digest.faults
        assert (restart.rung, restart.has_first_step, xid.rung) == ("restart", True, "hot-swap")
        assert [kill.stalled_s, restart.stalled_s] == pytest.approx(gaps_s, abs=STEPS_S)
        assert digest.summary.startswith("3 faults in 1 job, all recovered without a person")
        assert digest.waiting == []

        rows = data(home, "sql", "FROM recoveries JOIN incidents USING (incident, job) ORDER BY t_unix_s")
        costs = {row["incident"]: row["gpu_h"] for row in data(home, "ask", "incident-cost")["rows"]}
        for fault, row in zip(digest.faults, rows, strict=True):
            report = json.loads(gridctl(home, "incident", "report", fault.incident, "-f", "json").stdout)
            assert (row["incident"], row["job"], report["incident"]["job"]) == (fault.incident, JOB, JOB)
            assert row["stalled_s"] == report["faults"][0]["stalled_s"] == fault.stalled_s
            assert f" for {units.duration(fault.stalled_s)}" in report["summary"][1]
            gpu_h = [row["gpu_h"], costs[fault.incident], report["cost"]["gpu_h"]]
            assert gpu_h == pytest.approx([3 * (fault.lost_s or fault.stalled_s) / 3600] * 3, rel=1e-3)
        assert [fault.is_node_fault for fault in digest.faults] == [False, False, True]
        assert [row["faults"] for row in data(home, "ask", "mtbf")["rows"]] == [1]

        page = console_shows(fleet, "0 open incidents 1 to repair")
        assert all(line in page for _, lines in sections(digest) for line in lines)
        assert xid.incident in gridctl(home, "incidents").stdout
        command = json.loads(gridctl(home, "fix", "n2", "-o", "json", expect=3).stdout)["command"]
        ticket = gridctl(home, *command.split()[1:]).stdout
        assert "DEMO-N2" in ticket
        assert XID in ticket
        assert JOB not in ticket

        gridctl(home, "uncordon", "n2", "--yes", "--reason=repaired")
        assert fleet.digest().repairs == []
