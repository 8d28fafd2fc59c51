"""Nodes in racks that have a site's commands, under a controller, for the tests of maintenance.

One script services, reboots or load-tests a node: it appends "WHAT NODE" to `called`, waits while the file
`hold.WHAT` exists, and runs `WHAT.NODE` if a test has written one. Real firmware tools are not run.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from gridagent.common.journal import read, verify
from gridctl.client import routes
from gridctl.model.maintenance import Maintenance, MaintenanceRequest
from support.fleets.agents import Agent
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.swap_fleet import controller_of, kill_controller, wait_for

YES = ("--yes", "--reason", "a test")
BRIEF = ("--takes", "1s", "--soak", "1s", "--checkpoint-age", "0s")
SCRIPT = """cd "$(dirname "$0")"
echo "$1 $2" >> called
while [ -e "hold.$1" ]; do sleep 0.05; done
[ ! -e "$1.$2" ] || . "./$1.$2"
"""


class SiteFleet(CrashFleet):
    """Two nodes a rack, as in services/slurm.py."""

    def agent(self, name: str = "n1", config: str = "") -> Agent:
        (self.root / "site.sh").write_text(SCRIPT)
        commands = "".join(
            f'{what} = ["sh", "{self.root}/site.sh", "{what}", "{name}"]\n'
            for what in ("renew", "reboot", "load")
        )
        return super().agent(name, f'rack = "r{(int(name[1:]) - 1) // 2}"\n{commands}{config}')


class Site:
    """`fleet_toml` is appended to that file."""

    fleet_type = SiteFleet

    def __init__(self, nodes: int, fleet_toml: str = "") -> None:
        self.fleet = self.fleet_type(nodes)
        self.root, self.home = self.fleet.root, self.fleet.home()
        self.home.fleet_file.write_text(self.home.fleet_file.read_text() + fleet_toml)
        self.client = controller_of(self.home)

    def do(self, *words: str, expect: int = 0) -> str:
        """Run a command with its confirmation, and return all that it prints."""
        done = gridctl(self.home.state, *words, *YES, expect=expect)
        return done.stdout + done.stderr

    def data(self, *words: str) -> Any:
        return data(self.home.state, *words)

    def begin(self, nodes: str, *options: str, window: str = "now+1h") -> str:
        """Plans and applies a maintenance."""
        name: str = self.data("maintain", "plan", "--nodes", nodes, "--window", window, *BRIEF, *options)[
            "id"
        ]
        self.do("maintain", "apply", name, "--detach")
        return name

    def show(self, name: str) -> Maintenance:
        return self.client.request(routes.SHOW_MAINTENANCE, MaintenanceRequest(id=name), verb="show")

    def until(self, name: str, state: str) -> dict[str, str]:
        """Each node's phase, once the maintenance is in that state."""
        wait_for(f"{name} is {state}", lambda: self.show(name).state in (state, "done", "ended"))
        item = self.show(name)
        assert item.state == state, item
        return {entry.node: entry.phase for entry in item.entries}

    def says(self, name: str, node: str, part: str) -> None:
        """Wait until `part` occurs in the node's maintenance phase or in its reason for waiting."""
        wait_for(
            f"{node}: {part}",
            lambda: any(
                item.node == node and part in item.phase + item.why for item in self.show(name).entries
            ),
        )

    def called(self, what: str) -> list[str]:
        """Return the nodes for which that command was called, in order."""
        path = self.root / "called"
        lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
        return [node for item, node in lines if item == what]

    @contextmanager
    def holding(self, what: str) -> Iterator[None]:
        (self.root / f"hold.{what}").touch()
        yield
        (self.root / f"hold.{what}").unlink()

    def reconfigure(self, node: str, old: str, new: str) -> None:
        """Restart the agent at the same address, with `old` replaced by `new` in agent.toml."""
        agent = self.fleet.agents[node]
        config, address = agent.home / "agent.toml", agent.url.removeprefix("https://")
        agent.end()
        config.write_text(config.read_text().replace(old, new).replace(f"{agent.address}:0", address))
        agent.start(execute=True)

    def kill_controller(self) -> None:
        """Kill the controller and start a new one."""
        self.client.close()
        kill_controller(self.home)
        self.client = controller_of(self.home)

    def close(self) -> None:
        for record in read(self.home.journal):  # pytest shows it of a test that has failed
            about = [record.data.get(key) for key in ("what", "node", "step", "state", "text", "title")]
            print(f"{record.t_unix_s % 1000:.1f}", record.kind, *filter(None, about))
        print(
            self.client.request(routes.MAINTENANCES, MaintenanceRequest()),
            self.home.log.read_text()[-4000:],
        )
        self.client.stop()
        self.client.close()
        for process in (item for run in self.fleet.runs for item in run.processes()):
            process.kill()
            process.wait(60)
        self.fleet.close()


@contextmanager
def site_of(nodes: int, fleet_toml: str = "") -> Iterator[Site]:
    with closing(Site(nodes, fleet_toml)) as site:
        yield site
        assert verify(site.home.journal).ok
