"""A site under today's code. Its commands, controller and agents are forks, which saves their imports."""

import functools
import os
from pathlib import Path

from compatibility.cli_site import Site
from support.fleets.forkserver import DEADLINE_S, PROGRAMS, shared

MOVED_CLOCK = Path(__file__).with_name("moved_clock.py")
_libraries: list[str] = []


class ForkedSite(Site):
    @functools.cached_property
    def _server(self):
        """All sites share one, which has loaded the first one's clock.so."""
        if not _libraries:
            _libraries.append(self.environment["LD_PRELOAD"])
        return shared(PROGRAMS, LD_PRELOAD=_libraries[0])

    def _fork(self, words, streams, folder):
        argv = ["python", str(MOVED_CLOCK), *map(str, words)]
        return self._server.fork("python", argv, self.environment, tuple(map(str, streams)), str(folder))

    def start(self, *words, **variables):
        if words[0] == "gridagent":  # a rank or a spare, which needs torch
            return super().start(*words, **variables)
        log = self.root / "processes.log"
        self.processes.append(self._fork(words, (os.devnull, log, log), self.root / "job"))
        return self.processes[-1]

    def run(self, *words, types="", check=True):
        streams = given, output, errors = [self.root / name for name in ("stdin", "stdout", "stderr")]
        for path in streams:
            path.write_text(types if path == given else "")
        process = self._fork(words, streams, self.root)
        try:
            status = process.wait(DEADLINE_S)
        finally:
            process.kill()
        assert not (check and status), (words, output.read_text(), errors.read_text())
        return output.read_text()
