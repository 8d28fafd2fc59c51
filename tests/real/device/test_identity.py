"""An agent knows which GPU a process has, whatever index the process sees it under."""

import os

import pytest

from support.fleets.agents import DEADLINE_S, fleet, wait_for
from support.fleets.forkserver import shared
from support.fleets.gpu_fleet import MODULES
from support.services.nvml_stub import library, stub

__all__ = ["library", "stub"]  # fixtures
pytestmark = pytest.mark.device


@pytest.mark.rotating
def test_spares_in_a_cgroup_are_found_by_their_uuids(gpus, stub, tmp_path):
    gpus.need_simulation()
    stub.set("count", 8)
    with fleet() as world:
        agent = world.agent(config='sources = ["nvml"]').start(execute=True)

        def park(*options, **env):
            argv = ["park", "--home", str(agent.home), *options]
            return shared(MODULES, **gpus.env).start(argv, os.environ | env, tmp_path / "log")

        assert park("--gpu", "8").wait(DEADLINE_S) == 2
        assert "none of the 8 GPUs" in (tmp_path / "log").read_text()
        spares = [
            *(park(SIM_CGROUP="4 5", CUDA_VISIBLE_DEVICES="0,1") for _ in range(2)),
            park(CUDA_VISIBLE_DEVICES="GPU-00000000-0000-4000-8000-000000000007"),
            park("--gpu", "2"),
        ]
        try:
            found = lambda: sorted(spare.gpus for spare in agent.client().status().spares)  # noqa: E731
            wait_for("each has its own GPU", lambda: found() == [[2], [4], [5], [7]])
        finally:
            for spare in spares:
                spare.kill()
