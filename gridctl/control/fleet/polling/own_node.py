"""Leave the last status of the controller's own node to its successor.

A live recovery needs to know which ranks a lost node had. If the controller is lost with that node, its
successor has never heard the node, and could only restart all ranks from a checkpoint.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path

import msgspec

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.job.ports import Clock, Thread
from gridctl.common import shared_files
from gridctl.common.shared_files import Folder
from gridctl.model.fleet import Node, active_ranks


class _Record(msgspec.Struct, frozen=True):
    start: int
    node: Node | None  #: None: it has no rank that a live recovery could replace


class OwnNodeFile:
    """The file of one controller. Never raises: without the file, a successor restarts the job.

    Args:
        name: The node on which this controller runs.
        start: The number of the job's start. A node's name may mean another machine in another start.
    """

    def __init__(
        self, path: Path, name: str, start: int, files: Folder = shared_files, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self._files = files
        self._clock = clock
        self._path = path
        self._name = name
        self._start = start
        self._written: _Record | None = None
        self._writer: Thread | None = None

    def read(self) -> dict[str, Node]:
        """Return the last controller's node by its name, or nothing."""
        with contextlib.suppress(OSError):
            record = self._files.read(self._path, _Record)
            if record and record.node and record.start == self._start:
                return {record.node.name: record.node}
        return {}

    def keep(self, nodes: Mapping[str, Node]) -> None:
        """Begin to write the status of this controller's node. A folder that stalls delays nothing."""
        node = nodes.get(self._name)
        if node is None or not node.reachable or (self._writer and self._writer.is_alive()):
            return
        has_live_rank = any(rank.protection.attempts for rank in active_ranks(node))
        record = _Record(self._start, node if has_live_rank else None)
        if record != self._written:
            self._writer = self._clock.start_thread(lambda: self._write(record))

    def _write(self, record: _Record) -> None:
        with contextlib.suppress(OSError):
            self._files.overwrite(self._path, record)
            self._written = record
