"""The simulated accelerator behaves as CUDA and NCCL do, and gridagent's process groups cope with that."""

import pickle
import signal

import pytest

from gridagent.wire.rehearsal import ASSUMPTIONS

pytestmark = pytest.mark.device


def passes(results):
    assert not any(status for status, _ in results), "\n".join(output for _, output in results)


def test_devices_have_their_own_memory(gpus, tmp_path):
    gpus.need(2)
    passes(gpus.run(tmp_path, "devices", CUDA_VISIBLE_DEVICES="1,0"))


@pytest.mark.parametrize("name", ASSUMPTIONS)
def test_what_a_rehearsal_checks_holds(gpus, tmp_path, name):
    if not ASSUMPTIONS[name][1]:
        gpus.need_simulation()
    passes(gpus.run(tmp_path, "assumption", 2, NAME=name))


@pytest.mark.matrix
def test_such_a_check_says_what_differs(gpus, tmp_path):
    gpus.need_simulation()
    (status, output), _ = gpus.run(tmp_path, "assumption", 2, NAME="queries", SIM_QUERIES="block")
    assert (status, output.splitlines()[-1]) == (1, "it waits for that thread")


@pytest.mark.matrix
def test_torchs_watchdog_ends_a_survivor(gpus, tmp_path):
    results = gpus.run(tmp_path, "watchdog", 2, TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC="10")
    assert [status for status, _ in results] == [-signal.SIGABRT, 0]


@pytest.mark.matrix
@pytest.mark.parametrize("case", ["watchdog_without_attempts", "death_outside_of_an_attempt"])
def test_a_failure_that_nothing_repeats_still_ends_the_process(gpus, tmp_path, case):
    (status, output), _ = gpus.run(tmp_path, case, 2)
    assert (status, "no step can be repeated here" in output) == (-signal.SIGABRT, True), output
    assert "entries" in pickle.loads((tmp_path / "trace-0").read_bytes())


def test_a_group_with_a_device_splits_and_its_parts_outlast_a_generation(gpus, tmp_path):
    passes(gpus.run(tmp_path, "split_groups", 4))


@pytest.mark.matrix
def test_a_subgroup_connects_gloo_only_when_it_needs_it(gpus, tmp_path):
    passes(gpus.run(tmp_path, "gloo_on_demand", 2))


@pytest.mark.matrix
def test_a_new_communicator_is_warmed_with_the_jobs_sizes(gpus, tmp_path):
    passes(gpus.run(tmp_path, "warming", 2))


@pytest.mark.matrix
def test_a_torch_without_the_common_module_reaches_its_device(gpus, tmp_path):
    passes(gpus.run(tmp_path, "device_of_an_older_torch"))


@pytest.mark.matrix
def test_a_groups_options_outlast_a_generation(gpus, tmp_path):
    passes(gpus.run(tmp_path, "options_last", 2, TORCH_NCCL_ASYNC_ERROR_HANDLING="1"))


@pytest.mark.parametrize("fabric", ["nvlink", "network"])
def test_a_survivor_that_waits_for_its_device_notices_the_death(gpus, tmp_path, fabric):
    passes(gpus.run(tmp_path, "death_during_a_read", 2, SIM_FABRIC=fabric))


@pytest.mark.matrix
def test_the_abort_needs_no_answer_from_the_device(gpus, tmp_path):
    gpus.need_simulation()
    passes(gpus.run(tmp_path, "death_during_a_read", 2, SIM_QUERIES="block"))


@pytest.mark.matrix
def test_nor_does_the_watch_for_mismatched_collectives(gpus, tmp_path):
    passes(results := gpus.run(tmp_path, "mismatch", 2, SIM_QUERIES="block"))
    assert "wait in different collectives: ranks 0, 1 in allreduce" in results[0][1]


@pytest.mark.matrix
@pytest.mark.parametrize("case", ["recording_on_a_full_gpu", "variable_on_a_full_gpu"])
def test_copies_fit_into_what_training_leaves(gpus, tmp_path, case):
    gpus.need_simulation()
    passes(gpus.run(tmp_path, case, SIM_MEMORY_MIB="320"))


@pytest.mark.matrix
def test_communicators_are_aborted_together(gpus, tmp_path):
    passes(gpus.run(tmp_path, "death_with_kernels_of_two_groups", 2))


@pytest.mark.matrix
def test_torchs_watchdog_holds_no_collective_back(gpus, tmp_path):
    gpus.need_simulation()
    env = {"SIM_FABRIC": "network", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0"}
    passes(gpus.run(tmp_path, "collective_after_an_error_of_nccl", 2, **env))


@pytest.mark.matrix
def test_the_cache_is_emptied_for_a_communicator(gpus, tmp_path):
    gpus.need_simulation()
    passes(gpus.run(tmp_path, "room_for_a_communicator", SIM_MEMORY_MIB="640"))


@pytest.mark.matrix
def test_connecting_launches_no_kernel(gpus, tmp_path):
    passes(gpus.run(tmp_path, "connection_beside_training", 2))


@pytest.mark.matrix
def test_a_spare_takes_the_allocators_settings_late(gpus, tmp_path):
    passes(gpus.run(tmp_path, "allocator_of_a_spare"))


@pytest.mark.matrix
def test_an_attempt_keeps_no_buffer_alive(gpus, tmp_path):
    passes(gpus.run(tmp_path, "buffers_of_an_attempt", 2))


@pytest.mark.matrix
@pytest.mark.parametrize("backend", ["nccl", "gloo"])
def test_the_functional_collectives_that_bypass_a_python_group_work(gpus, tmp_path, backend):
    passes(gpus.run(tmp_path, "functional_collectives", 2, BACKEND=backend))


@pytest.mark.matrix
def test_a_later_generation_has_the_algorithms_of_the_first(gpus, tmp_path):
    passes(gpus.run(tmp_path, "algorithms_of_a_later_generation", 2))


@pytest.mark.parametrize("case", ["death_after_the_vote", "hook_of_a_failed_step"])
def test_the_result_of_an_aborted_collective_does_not_count(gpus, tmp_path, case):
    passes(gpus.run(tmp_path, case, 2))


@pytest.mark.matrix
@pytest.mark.parametrize(
    "case", ["late_optimizer_state", "staging_waits_for_the_step", "side_streams", "prefetched_variable"]
)
def test_state_crosses_between_host_and_device(gpus, tmp_path, case):
    passes(gpus.run(tmp_path, case))


@pytest.mark.matrix
def test_two_gpus_in_a_rank_and_a_captured_collective_block_a_swap(gpus, tmp_path):
    gpus.need(2)
    passes(gpus.run(tmp_path, "what_cannot_move"))


@pytest.mark.matrix
@pytest.mark.parametrize(("backend", "named"), [("nccl", "ranks 0, 2"), ("gloo", "rank 2")])
def test_ranks_of_an_nccl_group_without_gridagent_are_named(gpus, tmp_path, backend, named):
    results = gpus.run(tmp_path, "ranks_without_gridagent", 3, BACKEND=backend, STORE=f"{tmp_path}/store")
    assert [status for status, _ in results] == [0, 1, 0], results
    assert f"{named} started without gridagent. With NCCL, start all ranks through" in results[1][1]


@pytest.mark.matrix
def test_ranks_that_never_answer_are_named_at_the_groups_timeout(gpus, tmp_path):
    (status, output), *_ = gpus.run(
        tmp_path, "rank_that_never_imports_gridagent", 3, STORE=f"{tmp_path}/store"
    )
    assert (status, "NCCL process group: ranks 1, 2 did not join" in output) == (1, True), output


@pytest.mark.matrix
def test_late_ranks_are_named_once_and_waited_for(gpus, tmp_path):
    passes(results := gpus.run(tmp_path, "late_ranks", 3, STORE=f"{tmp_path}/store"))
    assert results[0][1].count("gridagent: ranks 1, 2 did not join") == 1


@pytest.mark.matrix
@pytest.mark.parametrize(("backend", "inner"), [("nccl", "gloo"), ("nccl", "nccl"), ("gloo", "nccl")])
def test_batched_sends_that_gloo_carries_are_not_coalesced(gpus, tmp_path, backend, inner):
    passes(gpus.run(tmp_path, "batched_sends_over_gloo", 2, BACKEND=backend, GRIDAGENT_CUDA_INNER=inner))
