"""Jobs that never began, stops that other lines follow, and errors that only look like the program's."""

import pytest

from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText

UNRESOLVED = (
    "[W102 10:00:01.000000000 socket.cpp:755] [c10d] The IPv6 network addresses of (head-3, 29400) cannot be"
    " retrieved (gai error: -3 - Temporary failure in name resolution).\n"
)
STOP = "slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 2027-01-02T10:00:00 {}***\n"
UNKNOWN = "slurmstepd: error: the frobnicator has failed\n"
ILLEGAL = "[rank3]: RuntimeError: CUDA error: an illegal memory access was encountered\n"
ASSERTED = "[rank3]: RuntimeError: CUDA error: device-side assert triggered\n"


def of(*texts):
    return diagnose([InputText(f"input{n}", text) for n, text in enumerate(texts)])


def rules(*texts):
    return [one.why.rule for one in of(*texts)]


@pytest.mark.parametrize(
    ("queued", "has_suspect"),
    [
        ((7, 8, 8, 7), False),
        ((5, 9, 9, 9), False),
        ((1, 2, 2, 1), False),
        ((0, 1, 1, 1), True),
        ((1, 9, 9, 9), True),
    ],
)
def test_a_rank_that_has_queued_past_the_stuck_collective_is_no_suspect(queued, has_suspect):
    log = "".join(
        f"[rank{rank}]:[E102 10:00:00.000000000 ProcessGroupNCCL.cpp:2268] [PG ID 0 PG GUID 0(default_pg)"
        f" Rank {rank}]  failure detected by watchdog at work sequence id: 41 PG status: last enqueued work:"
        f" {40 + count}, last completed work: 40\n"
        for rank, count in enumerate(queued)
    )
    assert rules(log) == ["torch.rank-behind" if has_suspect else "torch.timeout"]


def test_a_name_that_never_resolves_is_named_and_one_that_appears_late_is_harmless():
    (found,) = of(UNRESOLVED * 3)
    assert found.kind == "peer_unreachable"
    assert "head-3" in found.why.evidence[0]
    timed_out = "torch.distributed.DistNetworkError: The client socket has timed out after 600000ms\n"
    assert rules(UNRESOLVED + timed_out) == ["job.name-unresolved"]
    assert {one.kind for one in of(UNRESOLVED * 3 + "step 1 | loss 2.5\nstep 2 | loss 2.4\n")} <= {
        *("none", "missing_data")
    }


def missing(*ranks):
    paths = [f"out/global_step9/zero_pp_rank_{rank}_mp_rank_00_optim_states.pt" for rank in ranks]
    return f"[WARNING] [engine.py:1:f] The following zero checkpoints paths are missing: {paths}\n"


def test_shards_that_only_some_hosts_miss_are_not_lost():
    assert rules(missing(1, 2), missing(0, 2), missing(0, 1)) == ["checkpoint.not-shared"]
    assert rules(missing(1, 2), missing(0, 2)) == ["checkpoint.part-missing"]
    assert rules(missing(1)) == ["checkpoint.part-missing"]


@pytest.mark.parametrize(
    ("reason", "rule"),
    [
        ("enroot-mount: failed to mount: /data at /run/enroot/x/data: No such file or directory", "setup"),
        ("[ERROR] URL https://registry.example/v2/a/manifests/b returned error code: 404 Not Found", "setup"),
        ("[ERROR] /etc/enroot/hooks.d/98-nvidia.sh exited with return code 1", "failed"),
    ],
)
def test_a_container_that_does_not_start_is_the_verdict(reason, rule):
    lines = ("container start failed with error code: 1", f"    {reason}", "couldn't start container")
    log = "".join(f"slurmstepd: error: pyxis: {line}\n" for line in lines)
    (found,) = of(f"{log}srun: error: n5: task 2: Exited with exit code 1\n")
    assert (found.why.rule, found.hosts) == (f"job.container-{rule}", ["n5"])
    assert reason in found.why.evidence[0]


def test_an_unknown_line_stands_beside_a_known_stop_unless_it_may_be_its_cause():
    limit, preempted = STOP.format("DUE TO TIME LIMIT "), STOP.format("DUE TO PREEMPTION ")
    assert rules(limit + UNKNOWN) == ["reading.unknown-errors", "job.time-limit"]
    assert rules(UNKNOWN + preempted) == ["reading.unknown-errors", "job.preempted"]
    assert rules(UNKNOWN + limit) == ["reading.unknown-errors"]


@pytest.mark.parametrize("error", [ILLEGAL, ASSERTED])
@pytest.mark.parametrize(
    "cause",
    [
        "DeepEP timeout check failed: rank = 3, thread = 0, value = 1024\n",
        "[rank1]: RuntimeError: CUDA error: the launch timed out and was terminated\n",
        "[rank1]: RuntimeError: CUDA error: uncorrectable ECC error encountered\n",
    ],
)
def test_a_cuda_error_after_a_timeout_or_an_ecc_error_is_not_the_programs(cause, error):
    assert [one.action for one in of(error)] == ["fix_app"]
    assert "fix_app" not in [one.action for one in of(cause + error)]


def test_an_illegal_access_beside_the_kernels_ecc_error_is_not_the_programs():
    kernel = "NVRM: Xid (PCI:0000:3b:00): 94, pid=7, Contained: SM (0x1). RST: No, D-RST: No\n"
    assert "fix_app" not in [one.action for one in of(kernel, ILLEGAL)]
