"""`gridctl tui --demo`: the real controller and watchdog on made-up nodes, in a temporary home."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Self

from gridctl.client.api import Client, is_listening
from gridctl.client.spawn import POLL_S, START_S, TAIL_BYTES, connect_running
from gridctl.errors import NoResponse
from gridctl.home import Home

#: In a longer folder, the controller's socket would not fit into an address.
_TMP_BYTES_MAX = 60


class Simulation:
    """Runs the fleet in a process that removes the home and ends when this one does, even by SIGKILL."""

    def __enter__(self) -> Self:
        fits = len(os.fsencode(tempfile.gettempdir())) <= _TMP_BYTES_MAX
        self.home = Home.at(Path(tempfile.mkdtemp(prefix="gridctl-sim-", dir=None if fits else "/tmp")))
        with self.home.log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", f"{__name__}.process"],
                cwd=self.home.state,
                env={k: v for k, v in os.environ.items() if not k.startswith(("GRIDCTL_", "SLURM_"))},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()  # it has nothing worth saving
        self._process.communicate()
        shutil.rmtree(self.home.state, ignore_errors=True)

    def connect(self) -> Client:
        """Return a client as soon as the controller is up. Raises `NoResponse`."""
        until_s = time.monotonic() + START_S
        while self._process.poll() is None and time.monotonic() < until_s:
            if is_listening(self.home):
                return connect_running(self.home)
            time.sleep(POLL_S)
        last = ""
        with contextlib.suppress(OSError):
            last = self.home.log.read_text("utf-8", "replace")[-TAIL_BYTES:].strip().rpartition("\n")[2]
        raise NoResponse(f"the simulation is not running; quit and start it again. Its last words: {last!a}")
