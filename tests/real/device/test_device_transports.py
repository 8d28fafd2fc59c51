"""Both transports between GPUs."""

import pytest

from support.fleets import transports
from support.fleets.drill import drill
from support.fleets.fleet import Job
from support.marks import in_rotation

WIDE = Job("wide", ("gpu",))
BROKEN = [("backend", {"SIM_FABRIC": state}) for state in ("down", "silent", "corrupt")]
pytestmark = pytest.mark.device
both = pytest.mark.parametrize("transport", ["backend", *in_rotation("tcp")])


@pytest.mark.rotating
@pytest.mark.parametrize(("transport", "env"), [("tcp", {}), ("backend", {}), *BROKEN])
def test_a_transfer_waits_for_the_stream_but_not_for_a_dead_peer(gpus, tmp_path, transport, env):
    if env:
        gpus.need_simulation()
    results = gpus.run(tmp_path, "transport", 2, TRANSPORT=transport, **env)
    assert not any(status for status, _ in results), "\n".join(output for _, output in results)


@pytest.mark.rotating
@both
def test_a_swap_a_standby_and_its_takeover(fleet, transport):
    transports.swap_then_standby_then_takeover(fleet, WIDE, transport)


@both
@pytest.mark.rotating
def test_a_recovery_and_a_swap_through_a_standby(fleet, transport):
    transports.recovery_then_swap_through_a_standby(fleet, WIDE, transport)


@both
@pytest.mark.rotating
@pytest.mark.parametrize("then", ["dies", "hangs"])
@pytest.mark.parametrize("case", [transports.target_stops_in_mid_transfer, transports.standby_stops])
def test_a_spare_that_stops_does_no_harm(fleet, transport, case, then):
    case(fleet, WIDE, transport, then)


@pytest.mark.rotating
@pytest.mark.parametrize("node", ["n1", "n2"])  # the coordinator is on n1
def test_all_ranks_of_a_node_move_over_the_backend(fleet, monkeypatch, node):
    monkeypatch.setattr(fleet, "per_node", 2)
    with drill(fleet, Job("wide", ("gpu", "200"), 4), spares=2, policy=transports.POLICY) as it:
        plan = it.plan(node=node, transport="backend")
        assert (len(plan.moves), plan.identity) == (2, "yes"), plan.unverified
        run = it.apply(plan)
        assert run.state == "done", run.text
        assert (run.transfer.transport, run.transfer.fallbacks) == ("backend", [])
        assert [sent["transport"] for sent in it.cut(plan)["transfers"].values()] == ["backend"] * 2
        assert it.finish() == 0
