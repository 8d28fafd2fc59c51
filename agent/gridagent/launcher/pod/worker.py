"""One rank or spare of a pod, as its launcher sees it."""

import contextlib
import os
import secrets
import signal
import subprocess
import sys

import msgspec

from gridagent.exits import notes
from gridagent.exits.starts import announce_start
from gridagent.launcher.pod.reports import REPORT_TO, Inbox, RankReport

_PID_MAX = 1 << 22


class Worker:
    """Runs `gridagent ARGS`, which begins with `ranks`."""

    def __init__(self, args: list[str], environment: dict[str, str], ranks: list[int]) -> None:
        name = f"gridagent-{secrets.token_hex(16)}"
        self._reports = Inbox(name)
        self._environment = {**environment, REPORT_TO: name}
        self._process = subprocess.Popen(
            [sys.executable, "-m", "gridagent", *args], env=self._environment, process_group=0
        )
        self.pid, self.report = self._process.pid, RankReport(ranks)
        self.stop: notes.Note | None = None  #: why the launcher ends it
        self.outdated_s: float | None = None  #: since when another process is known to have its rank

    def poll(self) -> int | None:
        """Update `report`. Return the status as a shell would, after which the worker is not to be used."""
        status = self._process.poll()
        for data in self._reports.receive():
            with contextlib.suppress(msgspec.MsgspecError):
                self.report = msgspec.json.decode(data, type=RankReport)
        if status is None:
            return None
        self._reports.close()
        self.send_signal(signal.SIGKILL)  # its children may hold the GPU
        if self.report.ranks:
            self._note_exit(status)
        return 128 - status if status < 0 else status

    def send_signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, number)

    def _note_exit(self, status: int) -> None:
        """Tell the agent, but not by pid: on the node, that number is another process's."""
        unused_pid = _PID_MAX + 1 + secrets.randbits(30)
        if not self.report.session:
            announce_start(self._environment, unused_pid)
        folder = notes.folder_of(self._environment["GRIDAGENT_SOCKET"])
        notes.write_child(folder, self.report.session or unused_pid, status, self.stop)
