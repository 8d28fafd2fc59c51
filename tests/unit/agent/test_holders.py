"""A node confirms the end of a process only from what its kernel shows."""

import os
import subprocess
from pathlib import Path

from gridagent.node.exits.holders import Holders


def swept(file: Path, boot: str = "first") -> Holders:
    holders = Holders(file, boot)
    holders.sweep()
    return holders


def test_an_end_is_confirmed_after_a_restart_and_nothing_else_is(tmp_path: Path) -> None:
    holders = swept(file := tmp_path / "holders.json")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        holders.see("rank", child.pid)
        holders.see("in a pod", 0)
        holders.sweep()
        assert swept(file).gone("rank") is None
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert swept(file).gone("rank").how == f"process {child.pid} has ended"
    assert swept(file).gone("in a pod") is swept(file, "").gone("in a pod") is None
    assert swept(file, "second").gone("in a pod").how == "the node has rebooted"
    assert swept(file, "second").gone("never seen") is None
    file.write_text("[")
    assert swept(file).gone("rank") is None
