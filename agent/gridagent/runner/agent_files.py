"""What a runner leaves in its agent's home, and finds there. None of it needs a running agent."""

from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO

from gridagent.common.home import Home
from gridagent.common.local.program import hidden_status_of, status_of_task
from gridagent.node.exits import notes
from gridagent.node.exits.starts import announce_start
from gridagent.node.output.capture import drain, label
from gridagent.runner.child import Child
from gridagent.runner.containers import watch_for_container
from gridagent.runner.registry import announce
from gridagent.wire import Seat

_DRAIN_S = 1.0


class AgentFiles:
    """The runner's registration, the notes on its processes' starts and exits, and their kept output."""

    def __init__(self, home: Home) -> None:
        self.home = home
        self._entry: BinaryIO | None = None

    def register(self, job: str, seat: Seat) -> None:
        """Let the agent find this runner for as long as it lives. Raises `OSError`."""
        self.home.launch.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._entry = announce(self.home.launch, job, seat)

    def unregister(self) -> None:
        if self._entry:
            Path(self._entry.name).unlink(missing_ok=True)

    def note_start(self, environ: Mapping[str, str], pid: int) -> None:
        announce_start(environ, pid)

    def note_exit(self, pid_or_session: int | str, status: int, stop: notes.Note | None) -> None:
        notes.write_child(notes.folder_of(self.home.socket), pid_or_session, status, stop)

    def label_output(self, job: str, rank: int, how: str) -> None:
        """Have all further output kept as this rank's."""
        drain(_DRAIN_S)
        label(job, rank, how)

    def check_container(self, child: Child) -> None:
        """Print what the container of a wrapper lacks, once its Python runs."""
        watch_for_container(child.tree, self.home.root)

    def status_of(self, child: Child, status: int) -> int:
        """Return the status of the training process below a command that has exited with `status`."""
        return status_of_task(self.home.socket, child.task, status) if child.task else status

    def hidden_status_of(self, child: Child) -> int:
        """Return how the training process below a wrapper has failed; 0 if it has not."""
        return hidden_status_of(self.home.socket, child.task)
