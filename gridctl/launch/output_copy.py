"""Copy a node's kept output into the job's folder, so that `gridctl logs` has it after the node has gone."""

import contextlib
import math
import os
import threading
from pathlib import Path

from gridagent.node.output.recorder import open_folder, prune
from gridctl.common.bucket_output import BucketOutput

_PERIOD_S = 5.0
_LAST_COPY_S = 10.0
_AGENT_LOG_BYTES_MAX = 4 << 20


class OutputCopy:
    """Copies in a thread of its own. The files only grow, so each round adds what is new. Never raises."""

    def __init__(
        self, output: Path, agent_log: Path, target: Path, start: int, bucket: BucketOutput | None = None
    ) -> None:
        self._bucket = bucket
        self._output = output
        self._agent_log = agent_log
        self._target = target
        self._log_name = f"agent-{start}.log"
        self._copied_bytes: dict[str, int] = {}
        self._is_closing = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Copy the rest."""
        self._is_closing.set()
        self._thread.join(_LAST_COPY_S)

    def _run(self) -> None:
        with contextlib.suppress(OSError):  # for `Scratch.keep_if_killed`
            self._target.mkdir(mode=0o700, exist_ok=True)
        is_last = False
        while not is_last:
            is_last = self._is_closing.wait(_PERIOD_S)
            with contextlib.suppress(OSError):  # the next round tries again
                self._copy_all()
                if self._bucket:
                    self._bucket.upload(self._target)

    def _copy_all(self) -> None:
        sources = {path.name: path for path in self._output.glob("*")}
        if self._copied_bytes.get(self._log_name, 0) < _AGENT_LOG_BYTES_MAX:
            sources[self._log_name] = self._agent_log
        if sources.keys() - self._copied_bytes.keys():
            self._target.mkdir(mode=0o700, exist_ok=True)
            folder = open_folder(str(self._target))
            try:
                prune(folder, math.inf)
            finally:
                os.close(folder)
        for name in self._copied_bytes.keys() - sources.keys() - {self._log_name}:  # beyond the node's limits
            (self._target / name).unlink(missing_ok=True)
            del self._copied_bytes[name]
        for name, source in sources.items():
            with contextlib.suppress(FileNotFoundError):
                self._copy(source, name)

    def _copy(self, source: Path, name: str) -> None:
        offset = self._copied_bytes.get(name, 0)
        with source.open("rb") as file:
            file.seek(offset)
            data = file.read(_AGENT_LOG_BYTES_MAX)
        if data or name not in self._copied_bytes:
            with open(os.open(self._target / name, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as copy:
                copy.seek(offset)
                copy.write(data)
            self._copied_bytes[name] = offset + len(data)
