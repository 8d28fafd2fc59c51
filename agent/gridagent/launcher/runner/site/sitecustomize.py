"""Runs at the start of every Python below a runner, which may lack gridagent: the standard library only.

Once the process has imported torch.distributed, it tells the runner what the flight recorder has counted, and
ends if the runner is gone: below a shell, nothing else would end it.
"""

import atexit
import contextlib
import importlib
import os
import sys

_REPORT_S = 1.0
#: torch lists an aborted group for good. One is taken for that once others went on in so many reports.
_OVERTAKEN_MAX = 10
_seen: "dict[str, tuple[int, int, int]]" = {}  #: by group: begun, completed, times overtaken since


def _counts() -> tuple[int, bool]:
    """Return how many collectives have begun, and whether one is incomplete."""
    import json

    c10d = sys.modules.get("torch._C._distributed_c10d")
    dumps = filter(None, (getattr(c10d, f"_dump_{kind}_trace_json", None) for kind in ("fr", "nccl")))
    counts = {
        f"{index} {name}": (int(group["last_enqueued_collective"]), int(group["last_completed_collective"]))
        for index, dump in enumerate(dumps)
        for name, group in json.loads(dump(False, False)).get("pg_status", {}).items()
    }
    return sum(begun for begun, _ in counts.values()) if counts else -1, is_waiting(counts)


def is_waiting(counts: "dict[str, tuple[int, int]]") -> bool:
    """Take one report's counts of begun and completed collectives, by group."""
    still = {name for name in counts if name in _seen and _seen[name][:2] == counts[name]}
    for name, (begun, done) in counts.items():
        _seen[name] = begun, done, _seen[name][2] + (len(still) < len(counts)) if name in still else 0
    return any(begun > done and overtaken < _OVERTAKEN_MAX for begun, done, overtaken in _seen.values())


def _start_reporting() -> None:
    import socket
    import threading

    ending, pid = threading.Event(), os.getpid()

    def report() -> None:
        was_heard = False
        while not ending.wait(_REPORT_S):
            begun, pending = -1, False
            with contextlib.suppress(Exception):  # another release of torch; the script must not notice
                begun, pending = _counts()
            message = b'{"type":"Collectives","pid":%d,"begun":%d,"pending":%d}' % (pid, begun, pending)
            try:
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as runner:
                    runner.sendto(message, f"\0{os.environ.get('GRIDAGENT_RUNNER_SOCKET')}")
                was_heard = True
            except ConnectionRefusedError:
                if was_heard:
                    os.kill(pid, 9)
            except OSError:
                pass

    def stop() -> None:  # a thread that is inside torch as Python ends aborts the process
        if os.getpid() == pid:
            ending.set()
            thread.join(_REPORT_S)

    thread = threading.Thread(target=report, name="gridagent-runner", daemon=True)
    thread.start()
    atexit.register(stop)


class _OnImport:
    """Finds no module, and only notices one."""

    noticed = False

    def find_spec(self, name: str, *_: object) -> None:
        if name == "torch.distributed" and not self.noticed:
            self.noticed = True
            _start_reporting()


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _OnImport())
    # The site may have a sitecustomize of its own, which this one hides.
    sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
    _this = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ModuleNotFoundError as error:
        sys.modules[__name__] = _this
        if error.name != __name__:
            raise
