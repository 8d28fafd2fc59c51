"""Check in at torchrun's exit barrier for a launcher that is gone: the others would wait 300 s for it."""

import os
from datetime import timedelta

from gridagent.launcher.notices import TIMEOUT_S

_EXIT_BARRIER = "torchelastic/agent/terminal_state"
_ROUNDS_MAX = 64


def check_in(address: tuple[str, int], node_rank: int, launchers: int) -> None:
    """Raises `RuntimeError` if the store at `address` is gone.

    The keys are torchrun's own. If a release renames them, nothing is written and the others do wait.
    """
    from torch.distributed import Store, TCPStore

    store: Store = TCPStore(*address, timeout=timedelta(seconds=TIMEOUT_S), wait_for_workers=False)
    run_id = os.environ.get("TORCHELASTIC_RUN_ID", "")
    prefixes = [*(f"torch.rendezvous.{run_id}.{at}" for at in reversed(range(_ROUNDS_MAX))), run_id]
    prefix = next((name for name in prefixes if store.check([f"{name}/torchelastic/role_info/0"])), None)
    if prefix is None or store.add(f"{prefix}/gridagent/gone/{node_rank}", 1) > 1:
        return
    if store.add(f"{prefix}/{_EXIT_BARRIER}/num_members", 1) == launchers:
        store.set(f"{prefix}/{_EXIT_BARRIER}/last_member", "")
