"""Find the launcher that started this process, and where torchrun keeps its rendezvous store."""

import contextlib
import ipaddress
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from gridagent.wire import Launcher
from gridagent.wire.maintenance import OWN_LAUNCHER
from gridagent.wire.runner import LAUNCHED

#: Names the launcher that a supervisor shields this process from. A spare inherits it from its rank.
SUPERVISED = "GRIDAGENT_LAUNCHER"
_LISTEN, _ESTABLISHED = "0A", "01"


class Store(NamedTuple):
    """The rendezvous store of a job's torchrun launchers."""

    host: str
    port: int
    c10d: bool  #: if so, each launcher polls it and kills its workers when it is gone
    served_here: bool


def launcher_name(environ: Mapping[str, str]) -> str:
    """Return a `Launcher.name`, or "". Inside `accelerate launch` it may be torchrun."""
    if LAUNCHED in environ:  # `gridctl launch` sets torchrun's variables too
        return OWN_LAUNCHER
    if "TORCHELASTIC_RUN_ID" in environ:
        return "torchrun"
    # A shell inside a step (srun --pty) has the variables too, but its task is not the rank.
    task = environ.get("SLURM_PROCID"), environ.get("SLURM_STEP_NUM_TASKS")
    if None not in task and task == (environ.get("RANK"), environ.get("WORLD_SIZE")):
        return "srun"
    if {"CROSS_RANK", "CROSS_SIZE", "LOCAL_SIZE"} <= environ.keys():
        return "deepspeed"
    return "accelerate" if {"ACCELERATE_USE_CPU", "ACCELERATE_DYNAMO_MODE"} <= environ.keys() else ""


def describe_launcher(environ: Mapping[str, str]) -> Launcher | None:
    """Return what planning needs to know about this process's launcher."""
    if not (name := launcher_name(environ)):
        return None
    store = find_store(environ)
    nodes = environ.get("GROUP_WORLD_SIZE", "")
    return Launcher(
        name=name,
        supervised=environ.get(SUPERVISED) == name or bool(environ.get("GRIDAGENT_SLOT")),
        rendezvous="" if store is None else "c10d" if store.c10d else "static",
        serves_store=store is not None and store.served_here,
        nodes=int(nodes) if nodes.isdecimal() else 0,
    )


def find_store(environ: Mapping[str, str]) -> Store | None:
    """Locate the store from torchrun's open sockets; None if torchrun cannot be inspected.

    The command line is not enough: options may come from a file or from PET_* variables, and several
    launchers may match an endpoint's host. A static store is on MASTER_PORT, a c10d store never.
    """
    if launcher_name(environ) != "torchrun":
        return None
    try:
        sockets = list(_tcp_sockets(torchrun_pid()))
    except (OSError, ValueError):
        return None
    served = {port for state, port, _ in sockets if state == _LISTEN}
    peers = sorted(peer for state, port, peer in sockets if state == _ESTABLISHED and port not in served)
    master_port = environ.get("MASTER_PORT")
    found = (Store(host, port, str(port) != master_port, port in served) for host, port in peers)
    return max(found, key=lambda store: (store.c10d, store.served_here), default=None)


def torchrun_pid() -> int:
    """Return the nearest ancestor that is not a worker (wrapper scripts and supervisors are workers)."""
    pid = os.getppid()
    while b"\0TORCHELASTIC_RUN_ID=" in b"\0" + Path(f"/proc/{pid}/environ").read_bytes():
        pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return pid


def _tcp_sockets(pid: int) -> Iterator[tuple[str, int, tuple[str, int]]]:
    """Yield state, own port and peer of each TCP socket of a process."""
    open_files = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            open_files.add(os.readlink(descriptor))
    # Twice: a read of the table may skip a line while other processes open and close sockets.
    for table in [*Path(f"/proc/{pid}/net").glob("tcp*")] * 2:
        for words in map(str.split, table.read_text().splitlines()[1:]):
            if f"socket:[{words[9]}]" in open_files:
                yield words[3], parse_address(words[1])[1], parse_address(words[2])


def parse_address(text: str) -> tuple[str, int]:
    """Parse HOST:PORT as /proc/net/tcp and tcp6 print it: hexadecimal, the host in native 32-bit words."""
    digits, _, port = text.partition(":")
    words = (int(digits[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(digits), 8))
    host = ipaddress.ip_address(b"".join(words))
    return str(getattr(host, "ipv4_mapped", None) or host), int(port, 16)
