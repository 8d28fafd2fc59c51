"""`gridctl tui --demo`."""

import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from gridctl.actions import maintenance, notify
from gridctl.cli.commands.tui import open_player
from gridctl.demo.simulation import Simulation, world
from gridctl.errors import ConfigError, Refused
from gridctl.home import Home
from gridctl.model.maintenance import Terms
from gridctl.model.plans import Gate, Request
from gridctl.model.runs import Incident, Run
from support.fleets.agents import wait_for
from support.fleets.command_line import OnTerminal, gridctl


def test_the_watchdog_finds_the_fault_and_no_swap_is_called_identical(tmp_path: Path) -> None:
    with Simulation() as simulation, simulation.connect() as client:
        wait_for(
            "the fault is found",
            lambda: any(
                i.node == world.FAULTY and i.state == "open" for i in client.view("incidents", Incident)
            ),
        )
        plan = client.plan(Request(node=world.FAULTY, who="ann"))
        assert plan.moves[0].target.node in world.SPARES
        assert plan.identity == "unverified"
        with pytest.raises(Refused, match="gridctl demo"):
            client.apply(plan.id, Gate(who="ann", digest=plan.digest, reason="try", yes=True))
        runs = client.view("runs", Run)
        assert runs
        assert all(run.identity != "yes" for run in runs)
        window = maintenance.propose(client, Terms(nodes="r1n1", window="now+4h"), "", "ann", preview=True)
        assert "r1n1 would be skipped" in maintenance.swap_doubt(client, window)
        assert notify.unmatched(client, {"node": "r1n[1-2],n9", "rack": "r1", "job": "llm*"}) == [
            "WARNING: no node of the fleet matches n9 now"
        ]
        with closing(open_player(simulation.home, runs[0].incident)) as player:
            player.read(lambda replay: list(replay.seeking(3600)))
            replayed = player.read(lambda replay: replay.picture())
        assert [incident.node for incident in replayed.incidents] == [runs[0].node]
        assert replayed.jobs[0].t_step_unix_s == pytest.approx(runs[0].ended_unix_s, abs=3600)
        # Without the steps, nothing is stored of an incident that had no line in the kernel's log.
        shutil.copytree(simulation.home.journal, Home.at(tmp_path).journal)
        with pytest.raises(ConfigError, match="nothing to replay"):
            open_player(Home.at(tmp_path), runs[1].incident)
        assert "Traceback" not in simulation.home.log.read_text()
    assert not simulation.home.state.exists()


@pytest.mark.matrix
@pytest.mark.parametrize("killed", [False, True])
def test_it_ignores_the_home_and_the_context_and_leaves_nothing(tmp_path: Path, killed: bool) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as scratch:
        more = {"TERM": "xterm-256color", "TMPDIR": scratch, "HOME": str(tmp_path), "GRIDCTL_CONTEXT": "gone"}
        console = OnTerminal(tmp_path / "home", "tui", "--demo", **more)
        console.sees("SIMULATION")
        console.sees(world.JOBS[0].name)
        assert list(Path(scratch).iterdir())
        if killed:
            console.kill()
        else:
            console.presses("q")
        assert (console.ends() != 0) == killed
        wait_for("its home is removed", lambda: not list(Path(scratch).iterdir()))
    assert not list(tmp_path.iterdir())


def test_plain_lines_are_refused_because_they_would_reach_the_real_fleet(tmp_path: Path) -> None:
    assert "--demo cannot" in gridctl(tmp_path, "tui", "--demo", "--plain", expect=2).stderr
