"""A GPU orders a slot's copy itself, and the host does not wait. jobs/slot_order.py has the cases."""

import pytest

from support.marks import in_full

pytestmark = pytest.mark.device


@pytest.fixture
def passes(gpus, tmp_path):
    gpus.need_simulation()

    def run(cases, world=1, **env):
        results = gpus.run(tmp_path, cases, world, script="slot_order.py", **env)
        assert not any(status for status, _ in results), "\n".join(output for _, output in results)

    return run


@pytest.mark.parametrize(
    "cases",
    [
        "order no_commit_after_a_failed_group small_tensors_share_a_wait stalls_are_the_cost",
        *in_full(
            "each_wait_is_needed",
            "moments_that_the_script_touches",
            "a_graph_gets_no_overlap",
            "pinned_until_closed",
            "rehearsal",
        ),
    ],
)
def test_the_device_keeps_the_order(passes, cases):
    passes(cases)


@pytest.mark.matrix
def test_no_slot_is_committed_behind_an_aborted_group_of_torch(passes):
    passes("no_commit_after_torchs_own_group_has_failed", 2, TORCH_NCCL_ASYNC_ERROR_HANDLING="0")


@pytest.mark.matrix
@pytest.mark.parametrize(("name", "value"), [("SIM_PINNING", "fail"), ("SIM_DRIVER", "old")])
def test_slots_stay_exact_where_the_host_has_to_wait(passes, name, value):
    passes("with_the_hosts_waits", **{name: value})
