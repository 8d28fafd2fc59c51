"""Under an agent, forwarding groups serve the script's backend and behave like torch's own groups."""

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from support.fleets import forkserver
from support.fleets.agents import DEADLINE_S, free_port
from support.marks import in_rotation


def run(folder: Path, backend: str, agents: tuple[bool, bool]) -> list[Any]:
    """Run two ranks, each with or without an agent's socket. Return what they wrote, and rank 0's log."""
    folder.mkdir()
    (folder / "agent.toml").write_text('node = "n1"\nlisten = "127.0.0.1:0"\n')
    job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    command = ["exec", "--home", str(folder), "--job", "j", "--", sys.executable]
    processes = [
        forkserver.shared().start(
            [*command, "backends.py", f"{folder}/{rank}", backend],
            {**os.environ, **job, "RANK": str(rank), "FORKSERVER_NO_AGENT": "" if agent else "1"},
            folder / f"{rank}.log",
        )
        for rank, agent in enumerate(agents)
    ]
    try:
        for rank, process in enumerate(processes):
            assert process.wait(DEADLINE_S) == 0, (folder / f"{rank}.log").read_text()
    finally:
        for process in processes:
            process.kill()
    return [*(json.loads((folder / rank).read_text()) for rank in "01"), (folder / "0.log").read_text()]


@pytest.mark.quick
@pytest.mark.parametrize("backend", ["gloo", *in_rotation("", "cpu:gloo")])
def test_groups_are_wrapped_and_behave_as_without_an_agent(tmp_path: Path, backend: str) -> None:
    *plain, log = run(tmp_path / "plain", backend, (False, False))
    *ours, _ = run(tmp_path / "ours", backend, (True, True))
    assert log.count("training runs without handover") == 1
    assert [rank[1] for rank in plain] == [["ProcessGroup"]] * 2
    assert ours == [[rank[0], ["ForwardingGroup"], ""] for rank in plain]


def test_grid_behaves_like_gloo_and_a_rank_without_an_agent_can_join(tmp_path: Path) -> None:
    *mixed, _ = run(tmp_path / "mixed", "gloo", (True, False))
    *grid, _ = run(tmp_path / "grid", "grid", (False, False))
    assert grid == [[rank[0], ["ForwardingGroup"], ""] for rank in mixed]
