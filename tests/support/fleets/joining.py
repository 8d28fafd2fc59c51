"""A new fleet's controller, and nodes that run `gridagent join`."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from gridctl.client.api import is_listening
from gridctl.config.files import FleetNode, load_fleet
from gridctl.home import Home
from gridctl.trust import Authority
from support.fleets.agents import DEADLINE_S, free_port, wait_for
from support.fleets.command_line import environment
from support.fleets.forkserver import PROGRAMS, Process, shared


class Site:
    def __init__(self, root: Path, stack: ExitStack, config: str) -> None:
        self.root, self._stack, self.home = root, stack, Home.at(root / "c")
        self.home.make_state()
        self.authority = Authority.ephemeral(self.home.trust, "lab")
        self.home.fleet_file.write_text(f'[fleet]\nname = "lab"\n{config}')

    def watch(self, listen: str = "") -> Process:
        """Start the controller, by default at a new port."""
        listen, url = listen or f"127.0.0.1:{free_port()}", self.home.trust / "join.url"
        process = self._start("gridctl", ["watch", "--listen", listen], self.home.log)
        wait_for("it listens", lambda: url.read_text().endswith(listen) and is_listening(self.home))
        return process

    def agent(self, folder: str, *words: str) -> Process:
        log = self.root / f"{folder}.log"
        log.write_text("")
        return self._start("gridagent", [*words, "--home", str(self.root / folder)], log)

    def said(self, folder: str) -> str:
        return (self.root / f"{folder}.log").read_text()

    def join(self, folder: str, *words: str, expect: int = 0) -> str:
        assert self.agent(folder, "join", *words).wait(DEADLINE_S) == expect, self.said(folder)
        assert "Traceback" not in self.said(folder)
        return self.said(folder)

    def nodes(self) -> dict[str, FleetNode]:
        return {node.name: node for node in load_fleet(self.home).node}

    def _start(self, program: str, argv: list[str], log: Path) -> Process:
        streams = (os.devnull, str(log), str(log))
        process = shared(PROGRAMS).fork(program, argv, environment(self.home.state), streams)
        self._stack.callback(end, process)
        return process


def end(process: Process) -> None:
    process.kill()
    process.wait(DEADLINE_S)


@contextmanager
def new_site(config: str = "") -> Iterator[Site]:
    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        yield Site(Path(root), stack, config)
