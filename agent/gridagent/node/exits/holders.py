"""Remember the processes that may hold a job's state, until the kernel shows that they are gone.

A farewell or a closed socket proves nothing: a process can hang in the driver with all its memory.
"""

import contextlib
import os
import time
from pathlib import Path

import msgspec

from gridagent.common.host.fsync import write_file
from gridagent.node.exits.process import identity
from gridagent.wire.exposure import Gone

#: Ended processes that are remembered. The node cannot vouch for older ones.
ENDED_MAX = 4096


class _Holder(msgspec.Struct, array_like=True):
    pid: int
    identity: str
    boot: str
    namespace: str  #: in which `pid` counts
    how: str = ""  #: it ended; "": it may be running


class Holders:
    """Processes by name, across restarts of the agent. Losing the file loses confirmations, nothing else."""

    def __init__(self, file: Path, boot: str) -> None:
        self._file, self._boot, self._namespace = file, boot, ""
        self._known: dict[str, _Holder] = {}
        self._ended_s: dict[str, float] = {}  #: monotonic, so that no change of the clock shortens a window
        self._began_s, self._changed = time.monotonic(), False
        with contextlib.suppress(OSError):
            self._namespace = os.readlink("/proc/self/ns/pid")
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self._known = msgspec.json.decode(file.read_bytes(), type=dict[str, _Holder])

    def see(self, name: str, pid: int) -> None:
        """Note a process. One outside the agent's pid namespace has pid 0, and ends only with the boot."""
        if name not in self._known:
            self._known[name] = _Holder(pid, identity(pid), self._boot, self._namespace)
            self._changed = True

    def sweep(self) -> None:
        """Look for ends, and save."""
        for name in self.running():
            if how := self._end_of(self._known[name]):
                self._known[name] = msgspec.structs.replace(self._known.pop(name), how=how)
                self._ended_s[name], self._changed = time.monotonic(), True
        if not self._changed:
            return
        for name in [name for name, holder in self._known.items() if holder.how][:-ENDED_MAX]:
            del self._known[name]
            self._ended_s.pop(name, None)
        with contextlib.suppress(OSError):  # no fsync: a stalled job may be waiting for this agent
            write_file(self._file, msgspec.json.encode(self._known), 0o600, durable=False)
            self._changed = False

    def running(self) -> dict[str, int]:
        """Return name -> pid of those not known to have ended."""
        return {name: holder.pid for name, holder in self._known.items() if not holder.how}

    def gone(self, name: str) -> Gone | None:
        """Return the confirmation; None if the process runs, or was never seen."""
        if (holder := self._known.get(name)) and holder.how:
            return Gone(name, holder.how, time.monotonic() - self._ended_s.get(name, self._began_s))
        return None

    def _end_of(self, holder: _Holder) -> str:
        if holder.boot != self._boot and holder.boot and self._boot:
            return "the node has rebooted"
        if holder.pid <= 0 or holder.namespace != self._namespace:
            return ""
        return f"process {holder.pid} has ended" if _has_ended(holder) else ""


def _has_ended(holder: _Holder) -> bool:
    """Return False if in doubt, such as when /proc hides the process."""
    try:
        os.kill(holder.pid, 0)
    except OSError as error:
        if isinstance(error, ProcessLookupError):
            return True
    if (now := identity(holder.pid)) and holder.identity:
        return now.split()[-1] != holder.identity.split()[-1]  # another start time: the pid was reused
    with contextlib.suppress(OSError):  # a zombie's memory stays until its last thread has left
        status = Path(f"/proc/{holder.pid}/status").read_bytes()
        return b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status
    return False
