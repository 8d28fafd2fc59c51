"""Tell the runner what torch's flight recorder and the sampler have counted, and whether a debugger waits.

The process ends if the runner goes before its rank has succeeded: below a shell, nothing else would end it.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import time

from gridagent.inject.monitor import phases

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from typing import Any

_REPORT_S = 1.0
#: torch keeps listing an aborted group as incomplete. A group counts as aborted once other groups have
#: advanced without it in this many reports.
_OVERTAKEN_MAX = 10
#: Only after this many reports without a new collective are the groups looked at, which takes longer.
_QUIET_REPORTS = 10
_WAITING_FILES = ("/torch/distributed/", "/torch/autograd/", "/gridagent/train/")
_seen: dict[str, tuple[int, int, int]] = {}  #: by group: begun, completed, times overtaken since


def _counts() -> tuple[int, bool]:
    """Return how many collectives have begun, and whether one is incomplete."""
    import json

    c10d: Any = sys.modules.get("torch._C._distributed_c10d")
    dumps = filter(None, (getattr(c10d, f"_dump_{kind}_trace_json", None) for kind in ("fr", "nccl")))
    records = [dump(False, False) for dump in dumps]
    with contextlib.suppress(AttributeError, TypeError):  # from torch 2.15 on, each backend has a recorder
        records += [c10d._dump_fr_trace_json(False, False, backend) for backend in ("nccl", "nccl2")]
    counts = {
        f"{index} {name}": (int(group["last_enqueued_collective"]), int(group["last_completed_collective"]))
        for index, record in enumerate(records)
        for name, group in json.loads(record).get("pg_status", {}).items()
    }
    return sum(begun for begun, _ in counts.values()) if counts else -1, is_waiting(counts)


def is_waiting(counts: dict[str, tuple[int, int]]) -> bool:
    """Return whether a collective is incomplete in a group that does not count as aborted.

    `counts` has the begun and completed collectives of each group. Call it once for each report.
    """
    still = {name for name in counts if name in _seen and _seen[name][:2] == counts[name]}
    for name, (begun, done) in counts.items():
        overtaken = _seen[name][2] if name in still else 0
        if name in still and len(still) < len(counts):
            overtaken += 1
        _seen[name] = begun, done, overtaken
    return any(begun > done and overtaken < _OVERTAKEN_MAX for begun, done, overtaken in _seen.values())


def _step() -> int:
    """Return the steps that this process's `Session` has done, or 0."""
    session = getattr(getattr(sys.modules.get("gridagent.train"), "CONTEXT", None), "session", None)
    return int(getattr(session, "step", 0))


def _groups() -> dict[str, tuple[int, float]]:
    """Return the size and the timeout of each process group, by its name."""
    found = {}
    for group in list(sys.modules["torch.distributed.distributed_c10d"]._world.pg_map):
        with contextlib.suppress(Exception):  # a backend of somebody else's
            timeout = getattr(group, "timeout", None)  # of gridagent's own groups
            timeout = timeout or group._get_backend(group._device_types[0]).options._timeout
            found[group.group_name] = group.size(), timeout.total_seconds()
    return found


def _awaited(groups: dict[str, tuple[int, float]]) -> list[list[object]]:
    """Return the gloo collectives that are incomplete, if the main thread waits for one.

    NCCL's recorder is not read: it would ask the device, and hold the GIL meanwhile.
    """
    import json
    import threading

    innermost = phases.stack_of(threading.main_thread().ident or 0)[0][0].co_filename
    if not any(part in innermost for part in _WAITING_FILES):
        return []
    c10d: Any = sys.modules["torch._C._distributed_c10d"]
    entries = json.loads(c10d._dump_fr_trace_json(True, False))["entries"]
    pending = [one for one in entries if not one["retired"]]
    # After a live recovery the groups have other names, and what was aborted stays in the record.
    if not pending or any(one["is_p2p"] or _group_of(one) not in groups for one in (*pending, entries[-1])):
        return []
    left = {_group_of(one): one for one in entries if one["retired"] and not one["is_p2p"]}
    return [
        [name, groups[name][0], one["collective_seq_id"], one["profiling_name"], one["retired"]]
        for one in (*pending, *left.values())
        if (name := _group_of(one)) in groups
    ]


def _group_of(entry: dict[str, Any]) -> str:
    return str(entry["process_group"][0])


class _LongWait:
    """Finds out, once in each long wait, what the process waits for and until when."""

    def __init__(self) -> None:
        self._mark: object = None
        self._reports = 0
        self.fields: dict[str, object] = {}

    def observe(self, mark: object) -> None:
        if mark != self._mark:
            self._mark = mark
            self._reports = 0
            self.fields = {}
        self._reports += 1
        if self._reports == _QUIET_REPORTS:
            groups = _groups()
            self.fields["timeout_s"] = max(timeout_s for _, timeout_s in groups.values())
            self.fields["awaited"] = _awaited(groups)


_quiet = _LongWait()


def _is_at_prompt() -> bool:
    """Return whether a thread is at the prompt of pdb, or of a debugger that builds on it."""
    import threading

    prompt = sys.modules["pdb"].Pdb.interaction.__code__ if "pdb" in sys.modules else None
    threads = threading.enumerate() if prompt else ()
    return any(code is prompt for thread in threads for code, *_ in phases.stack_of(thread.ident or 0))


def _report() -> bool:
    """Send a report to the runner, and return whether it was delivered.

    Raises `ConnectionRefusedError` if there is no runner.
    """
    import json
    import socket

    split = phases.split()
    message: dict[str, object] = {"type": "Collectives", "begun": -1, "pending": False, "split": split}
    with contextlib.suppress(Exception):  # another release of torch; the script must not notice
        message["debugged"] = _is_at_prompt()
        message["step"] = _step()
        message["begun"], message["pending"] = _counts()
    with contextlib.suppress(Exception):
        _quiet.observe([message.get(key) for key in ("begun", "pending", "step")])
    message.update(_quiet.fields)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as runner:
            runner.sendto(json.dumps(message).encode(), f"\0{os.environ['GRIDAGENT_RUNNER_SOCKET']}")
    except ConnectionRefusedError:
        raise
    except OSError:
        return False
    return True


def _may_stay() -> bool:
    """Return whether the rank that has started this process has succeeded."""
    folder, task = os.environ.get("GRIDAGENT_START_FOLDER"), os.environ.get("GRIDAGENT_TASK")
    return bool(folder) and os.path.exists(f"{folder}/left-{task}")


def start_reporting() -> None:
    """Sample and report from a thread."""
    import threading

    if "GRIDAGENT_HOOK" not in os.environ:
        return
    ending = threading.Lock()  # released at the end. Waiting for an `Event` would run Python each time
    ending.acquire()
    pid = os.getpid()
    is_runners_child = "GRIDAGENT_RUNNER_SOCKET" in os.environ  # a spare of the pool starts its runner later

    def run() -> None:
        was_heard = False
        pause_s = _REPORT_S
        due_s = 0.0
        while not ending.acquire(timeout=pause_s):
            pause_s = _REPORT_S
            with contextlib.suppress(Exception):
                pause_s = phases.sample()
            if time.monotonic() < due_s or "GRIDAGENT_RUNNER_SOCKET" not in os.environ:
                continue
            due_s = time.monotonic() + _REPORT_S - phases.SAMPLE_S
            try:
                was_heard = _report() or was_heard
            except ConnectionRefusedError:
                if _may_stay():
                    return
                if was_heard and is_runners_child:
                    os.kill(pid, 9)

    def stop() -> None:  # a thread that is inside torch as Python ends aborts the process
        if os.getpid() == pid:
            ending.release()
            thread.join(_REPORT_S)

    thread = threading.Thread(target=run, name="gridagent-runner", daemon=True)
    thread.start()
    atexit.register(stop)
