"""A controller's side of the election; `elector` holds the lock."""

import os
import subprocess
import sys
import time
from contextlib import suppress

import msgspec

from gridctl.config.ha_settings import Settings
from gridctl.errors import GridctlError
from gridctl.ha.cluster import Cluster
from gridctl.ha.elector import FIT, UNFIT, Candidate


class Election:
    """Stands for election for as long as `pulse` is called. No method waits for the database."""

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self._child = subprocess.Popen(
            [sys.executable, "-P", "-m", "gridctl.ha.elector"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            process_group=0,  # Ctrl-C is for the controller, which stops acting first
        )
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        self._pulses, self._beats = self._child.stdin, self._child.stdout
        candidate = Candidate(
            database=cluster.url,
            cluster=cluster.id,
            url=settings.url,
            timeout_s=settings.timeout_s,
            hung_s=settings.hung_s,
        )
        self._pulses.write(msgspec.json.encode(candidate) + b"\n")
        for pipe in (self._pulses, self._beats):
            os.set_blocking(pipe.fileno(), False)
        self._term = self._resigned = 0
        self._until_s = 0.0

    def fileno(self) -> int:
        """Readable when `term` may have changed."""
        return self._beats.fileno()

    def pulse(self, *, fit: bool) -> None:
        """Show that this process works, and whether it could lead. Raises `GridctlError`."""
        if (status := self._child.poll()) is not None:
            raise GridctlError(f"the election's process ended with status {status}: restart the controller")
        self._send(FIT if fit else UNFIT)

    def term(self) -> int:
        """Return the term in which this process holds the lock now, or 0. A lost term never returns."""
        now_s = time.monotonic()
        if beats := self._beats.read():
            term, until_s = beats.split()[-2:]
            self._term, self._until_s = int(term), float(until_s)
        if now_s > self._until_s:
            self.resign(self._term)
        return self._term if self._term > self._resigned else 0

    def resign(self, term: int) -> None:
        """Give this term up, if it still lasts."""
        if term == self._term > self._resigned:
            self._resigned = term
            self._send(UNFIT)

    def close(self) -> None:
        self._child.kill()
        self._child.wait()
        self._pulses.close()
        self._beats.close()

    def _send(self, pulse: bytes) -> None:
        with suppress(BrokenPipeError):
            self._pulses.write(pulse)
