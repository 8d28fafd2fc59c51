"""Check in at torchrun's exit barrier for a launcher that is gone: the others would wait 300 s for it."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Collection
from datetime import timedelta
from typing import TYPE_CHECKING

from gridagent.node.exits import process
from gridagent.runner.placement.detect import find_store, torchrun_pid
from gridagent.runner.placement.notices import TIMEOUT_S

if TYPE_CHECKING:
    from torch.distributed import Store

_EXIT_BARRIER = "torchelastic/agent/terminal_state"
_ROUNDS_MAX = 64
#: Most jobs have ended within `_USUAL_END_S`. Within `_ROLL_CALL_S`, every launcher that is left has answered
#: the roll call.
_USUAL_END_S, _ROLL_CALL_S = 5.0, 20.0
_POLL_S = 0.05


def _connect(address: tuple[str, int]) -> "tuple[Store, str | None]":
    """Return the store and the prefix of torchrun's keys, which is None if a release has renamed them."""
    from torch.distributed import TCPStore

    store = TCPStore(*address, timeout=timedelta(seconds=TIMEOUT_S), wait_for_workers=False)
    run_id = os.environ.get("TORCHELASTIC_RUN_ID", "")
    prefixes = [*(f"torch.rendezvous.{run_id}.{at}" for at in reversed(range(_ROUNDS_MAX))), run_id]
    return store, next((name for name in prefixes if store.check([f"{name}/torchelastic/role_info/0"])), None)


def check_in(address: tuple[str, int], node_rank: int, launchers: int) -> None:
    """Check in at the exit barrier for the launcher `node_rank`, one of `launchers`, which is gone.

    The keys are torchrun's own. If a release renames them, nothing is written and the other launchers do
    wait. Raises `RuntimeError` if the store at `address` is gone.
    """
    store, prefix = _connect(address)
    if prefix is None or store.add(f"{prefix}/gridagent/gone/{node_rank}", 1) > 1:
        return
    if store.add(f"{prefix}/{_EXIT_BARRIER}/num_members", 1) == launchers:
        store.set(f"{prefix}/{_EXIT_BARRIER}/last_member", "")


def check_in_for_all_but(node_ranks: Collection[int], address: tuple[str, int]) -> None:
    """Check in for each launcher of this worker's job but those that are left. Raises nothing."""
    launchers = int(os.environ.get("GROUP_WORLD_SIZE", "0"))
    for node_rank in set(range(launchers)).difference(node_ranks):
        with contextlib.suppress(RuntimeError, ImportError):  # without its store no launcher waits
            check_in(address, node_rank, launchers)


def release_if_stuck() -> None:
    """Keep torchrun from waiting at its exit barrier for launchers that are gone.

    Call it in each of torchrun's workers once training has ended well, if no worker knows which launchers are
    left. In the node's first worker it starts a process that ends with this node's torchrun. If that takes
    long, those processes hold a roll call, and check in for the launchers that do not answer.
    """
    if os.environ.get("LOCAL_RANK") != "0" or os.environ.get("GROUP_WORLD_SIZE", "1") == "1":
        return
    with contextlib.suppress(OSError, ValueError):
        if store := find_store(os.environ):
            words = [sys.executable, "-P", "-m", __name__, store.host, str(store.port), str(torchrun_pid())]
            quiet = subprocess.DEVNULL
            subprocess.Popen(words, stdin=quiet, stdout=quiet, stderr=quiet, process_group=0)


def _ends_within(pid: int, wait_s: float) -> bool:
    until_s = time.monotonic() + wait_s
    while not (has_exited := process.has_exited(pid)) and time.monotonic() < until_s:
        time.sleep(_POLL_S)
    return has_exited


def _hold_roll_call(address: tuple[str, int], launcher_pid: int) -> None:
    if _ends_within(launcher_pid, _USUAL_END_S):
        return
    store, prefix = _connect(address)
    store.set(f"{prefix}/gridagent/left/{os.environ['GROUP_RANK']}", "")
    if _ends_within(launcher_pid, _ROLL_CALL_S):
        return
    launchers = int(os.environ["GROUP_WORLD_SIZE"])
    for node_rank in range(launchers):
        if not store.check([f"{prefix}/gridagent/left/{node_rank}"]):
            check_in(address, node_rank, launchers)


if __name__ == "__main__":
    _hold_roll_call((sys.argv[1], int(sys.argv[2])), int(sys.argv[3]))
