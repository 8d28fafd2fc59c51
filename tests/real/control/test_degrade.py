"""`gridctl degrade`: uneven batch shares in a real job, and power limits through the real nvidia-ml-py."""

import signal

import pytest

from gridctl.cli.exits import Exit
from support.fleets.command_line import gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.maintenance_site import YES, site_of
from support.fleets.swap_fleet import wait_for
from support.marks import first_in_ci
from support.services.nvml_stub import Stub, library, stub

__all__ = ["library", "stub"]  # fixtures


def shares(it: Drill) -> list[list[int]]:
    """Return the micro-batch counts by step and rank, and check that every gradient was exact."""
    it.hold()
    ranks = [(it.run.folder / f"shares-{rank}.txt").read_text().splitlines() for rank in range(3)]
    it.release()
    assert max(float(line.split()[2]) for lines in ranks for line in lines) < 1e-14
    return [[int(line.split()[1]) for line in step] for step in zip(*ranks, strict=True)]


@pytest.mark.parametrize("spares", first_in_ci(0, 2), ids=["in place", "through a swap and a kill"])
def test_a_slow_rank_gets_fewer_micro_batches_and_the_gradient_stays_exact(
    crashing: CrashFleet, spares: int
) -> None:
    with drill(crashing, Job("-", script="portioned.py"), spares=spares, policy="watch_steps = 2\n") as it:
        command = (it.home.state, "degrade", "shares", it.run.name)
        assert "expected throughput loss" in gridctl(*command, "--rank", "1", "--dry-run").stdout
        assert shares(it)[-1] == [4, 4, 4]
        gridctl(*command, "--rank", "1", "--speed", "0.4", *YES)
        assert shares(it)[-1] == [5, 2, 5]
        shown = (it.home.state, "jobs", it.run.name)
        wait_for("it is shown", lambda: "rank 1 has 2 micro-batches" in gridctl(*shown).stdout)
        if spares:
            it.do(node="n1")  # the rank that received the request
            assert shares(it)[-1] == [5, 2, 5]
            it.hold()
            it.kill(2)
            it.release()
            it.wait_stalled()
            it.do(runbook="recover-rank")
            assert shares(it)[-1] == [5, 2, 5]
        gridctl(*command, "--restore", *YES)
        assert (every := shares(it))[-1] == [4, 4, 4]
        assert {sum(step) for step in every} == {12}
        gridctl(*command, "--restore", *YES, expect=Exit.REFUSED)


def test_a_power_cap_applies_to_all_gpus_or_none_and_is_restored_after_a_restart(stub: Stub) -> None:
    def limits_w() -> list[float]:
        return [int(stub.lines(f"{gpu}/power_limit_mw")[0]) / 1000 for gpu in range(2)]

    stub.set("count", 2)
    for gpu, limit_w in enumerate((700, 650)):
        stub.set(f"{gpu}/power_limit_mw", limit_w * 1000)
        stub.set(f"{gpu}/power_mw", 600_000)
    with site_of(1) as site:
        site.reconfigure("n1", "rack =", 'sources = ["nvml"]\nrack =')
        wait_for("both GPUs report their power", lambda: site.data("topology")[0]["power_w"] == 1200)
        cap = ("degrade", "power", "n1", "--watts")
        assert "throughput loss: 21% to 50%" in gridctl(site.home.state, *cap, "300", "--dry-run").stdout
        assert "between 200 and 700 W" in site.do(*cap, "100", expect=Exit.RUN_ABORTED)
        stub.set("1/set_limit", "!4")
        assert "requires root" in site.do(*cap, "300", expect=Exit.RUN_ABORTED)
        assert limits_w() == [700, 650]
        stub.clear("1/set_limit")
        site.do(*cap, "400")
        site.do(*cap, "300")
        assert limits_w() == [300, 300]
        site.fleet.node(1).end(signal.SIGKILL)
        site.reconfigure("n1", "", "")
        stub.set("0/power_limit_mw", 500_000)  # set by someone else
        site.do("degrade", "power", "n1", "--restore")
        assert (limits_w(), site.fleet.node(1).client().status().power_caps) == ([500, 650], [])
