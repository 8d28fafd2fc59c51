"""A rank's own failure excuses the silence that follows it, and nothing else does."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.diagnose import diagnose
from gridctl.diagnose.job.timeline import time_s
from gridctl.model.health.diagnosis import Diagnosis, InputText

OOM = "[rank5]: torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB."
EXCEPTION = "[rank5]: KeyError: 'labels'"
ECC = "[rank5]: RuntimeError: CUDA error: uncorrectable ECC error encountered"
PORT = "n9:4:5 [0] ib.cc:9 NCCL WARN NET/IB : mlx5_0:1 Got async event : port error"
STEPD = "slurmstepd: error: *** STEP 71.0 ON n1 CANCELLED AT 2026-05-06T07:00:00 "
STEPS = "step 101 loss 2.31\nstep 102 loss 2.30"
OWN = {
    OOM: "gpu_oom",
    EXCEPTION: None,
    "[rank5]: AssertionError": None,
    "[rank5]: StopIteration": None,
    "[rank5]: subprocess.TimeoutExpired: Command 'ls' took too long": None,
    "Killed": "host_oom",
    "python: pack.cc:12: void pack(): Assertion `n > 0' failed.": None,
    "[rank5]: RuntimeError: CUDA error: device-side assert triggered": "sm_exception",
    "RuntimeError: Rank 5, node n9, device 5, iteration 7: Unexpected result nan": "numerical_corruption",
    "[rank5]: OSError: [Errno 122] Disk quota exceeded": "storage_lost",
    "slurmstepd: error: Detected 1 oom_kill event in StepId=71.0.": "host_oom",
    "srun: error: n9: task 5: Killed": "host_oom",
    "srun: error: n9: task 5: Exited with exit code 1": "missing_data",
    "Fatal Python error: Segmentation fault": "missing_data",
    f"{STEPD}DUE TO TIME LIMIT ***": "none",
    f"{STEPD}DUE TO PREEMPTION ***": "none",
    f"{STEPD}***": "none",
}  # fmt: skip


def silent(clock: str = "") -> str:
    stamp = f"[2026-05-06 {clock}] " if clock else ""
    return "\n".join(
        f"{stamp}n{n}:4:5 [0] ib.cc:9 NCCL WARN NET/IB : Got completion from peer 10.1.1.9<4000> with "
        "status=12 opcode=0 len=0 vendor err 129 (Send) hca mlx5_0"
        for n in range(3)
    )


def timeouts(clock: str = "07:10:00") -> str:
    return "\n".join(
        f"[rank{n}]:[E506 {clock}.100000000 ProcessGroupNCCL.cpp:632] [Rank {n}] Watchdog caught collective "
        "operation timeout: WorkNCCL(SeqNum=7, OpType=ALLREDUCE, NumelIn=1, NumelOut=1, Timeout(ms)=600000)"
        for n in range(8)
        if n != 5
    )


def root_cause(rank: int, code: int) -> str:
    return (
        "Root Cause (first observed failure):\n[0]:\n  time      : 2026-05-06_07:00:20\n  host      : n9\n"
        f"  rank      : {rank} (local_rank: 0)\n  exitcode  : {code} (pid: 77)\n  error_file: <N/A>"
    )


def of(*texts: str) -> list[Diagnosis]:
    return diagnose([InputText(f"{n}.log", f"{text}\n") for n, text in enumerate(texts)])


def isolates(*texts: str) -> bool:
    return any(one.preempt_job or one.action.startswith("isolate") for one in of(*texts))


@pytest.mark.parametrize("victims", [silent(), timeouts()], ids=["status 12", "timeouts"])
@pytest.mark.parametrize(("line", "kind"), OWN.items())
def test_an_own_failure_is_named_and_excuses_its_victims(line: str, kind: str | None, victims: str) -> None:
    assert isolates(victims)
    assert not isolates(f"{line}\n{victims}")
    (first,) = (one for one in of(f"{line}\n{victims}") if not one.why.rule.startswith("reading."))
    assert first.kind == kind if kind else (first.action, first.fault) == ("fix_app", "app")
    assert any(seen.startswith("first failure of the job: 0.log, line 1") for seen in first.why.evidence)


@pytest.mark.parametrize("line", [OOM, EXCEPTION])
def test_a_failure_counts_in_any_file(line: str) -> None:
    assert not isolates(line, silent())
    assert not isolates(timeouts(), f"{STEPS}\n{line}")


@pytest.mark.parametrize("line", [OOM, EXCEPTION])
def test_an_error_that_the_job_survived_excuses_nothing(line: str) -> None:
    assert isolates(f"{line}\n{STEPS}\n{silent()}")
    assert isolates(f"{line}\n{STEPS}", silent())
    assert isolates(f"{line}\n{silent()}\n{STEPS}\n{silent()}")  # the first attempt's, not the second's
    assert not isolates(f"{line}\nstep 101 loss 2.31\nstep 101 loss 2.32\n{silent()}")
    assert not isolates(f"{line}\n{silent()}\n{STEPS}")


def test_times_decide_before_the_order() -> None:
    def at(clock: str) -> str:
        return f"2026-05-06T{clock}.000000001Z stderr F {OOM}"

    assert isolates(f"{at('01:00:00')}\n{silent('07:00:00')}")
    assert isolates(at("07:30:00"), silent("07:00:00"))
    assert [one.kind for one in of(f"{silent('07:00:30')}\n{at('07:00:00')}")] == ["gpu_oom"]
    assert [one.kind for one in of(timeouts("07:10:00"), at("07:00:00"))] == ["gpu_oom"]
    between = f"2026-05-06 01:00:00 INFO a\n{EXCEPTION}\n2026-05-06 01:00:05 INFO b"
    assert isolates(between, timeouts())


def test_what_the_victims_print_afterwards_excuses_nothing() -> None:
    for last in (
        "[rank0]: torch.distributed.DistBackendError: NCCL error in: x.cpp:3, remote process exited",
        "[rank0]: ValueError: the process group is gone",
        "srun: error: n1: task 0: Exited with exit code 1",
        "srun: error: n1: task 0: Killed",
        f"{STEPD}DUE TO TIME LIMIT ***",
        root_cause(0, -6),
    ):
        assert isolates(f"{silent()}\n{last}"), last
    assert isolates(silent(), "srun: error: n1: task 0: Exited with exit code 1")


def test_a_later_line_that_no_peer_can_cause_leaves_the_question_open() -> None:
    found = of(f"{silent()}\n{OOM}")
    assert [(one.kind, one.action) for one in found] == [
        ("peer_unreachable", "manual_review"),
        ("gpu_oom", "fix_app"),
    ]


def test_a_hardware_error_that_came_first_wins() -> None:
    for first, kind in ((ECC, "ecc_uncorrectable_dram"), (PORT, "link_flap")):
        found = of(f"{first}\n{EXCEPTION}\n{OOM}\n{silent()}")
        assert {kind, "peer_unreachable"} <= {one.kind for one in found if one.fault == "node"}
    lost = "[ 9.0] NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus."
    assert "job.silence-follows" not in {one.why.rule for one in of(lost, f"{EXCEPTION}\n{silent()}")}


def test_the_root_cause_of_torchrun_counts_although_it_is_printed_last() -> None:
    (found,) = of(f"{silent()}\n{root_cause(5, -9)}")
    assert (found.kind, found.events) == ("host_oom", [{"host": "n9", "rank": 5}])
    assert not isolates(f"{silent()}\n{EXCEPTION}\n{root_cause(5, 1)}")
    assert isolates(f"{timeouts('07:00:10')}\n{root_cause(0, -11)}")  # it had timed out itself


def test_an_oom_kill_in_the_kernel_log_counts() -> None:
    killed = "[ 9.0] Out of memory: Killed process 77 ({}) total-vm:9kB, anon-rss:9kB"
    assert [one.kind for one in of(killed.format("python3"), silent())] == ["host_oom"]
    assert isolates(killed.format("chrome"), silent())


def test_the_missing_dump_of_a_rank_that_failed_isolates_nothing() -> None:
    dumps = "\n".join(f"nccl_trace_rank_{n}" for n in range(8) if n != 5)
    assert isolates(dumps)
    assert [one.kind for one in of(dumps, OOM)] == ["gpu_oom"]


def test_the_first_failure_is_found_before_a_storm_of_reports() -> None:
    assert [one.kind for one in of("\n".join([*[STEPS] * 9000, OOM, *[silent()] * 2000]))] == ["gpu_oom"]


def test_the_clocks_of_all_loggers_agree() -> None:
    stamps = ("[E506 07:08:09.1 a.cpp:1]", "W0506 07:08:09.1 1", "2026-05-06_07:08:09", "May  6 07:08:09 n1")
    assert {time_s(stamp) for stamp in stamps} == {time_s("2026-05-06T07:08:09Z")} != {None}
    assert time_s("[00:10<01:30]") is None


@given(st.permutations([OOM, *silent().split("\n"), "step 7 loss 2.1"]), st.integers(1, 4))
def test_no_order_and_no_split_into_files_evicts_for_an_oom(lines: list[str], cut: int) -> None:
    assert not isolates("\n".join(lines[:cut]), "\n".join(lines[cut:]))


def test_harmless_and_old_network_errors_do_not_hide_the_first_failure() -> None:
    retry = "n1:4:5 [0] NCCL INFO socketPollConnect: connect to 10.1.1.9<4000> failed, retrying"
    assert not isolates(f"{retry}\n{EXCEPTION}\n{silent()}")
    assert not isolates(f"{silent().splitlines()[0]}\n{STEPS}\n{OOM}\n{silent()}")


def test_exceptions_count_by_where_they_may_come_from() -> None:
    for own in ("requests.exceptions.ConnectionError: no route", "ERROR 05-06 07:00:00 [a.py:1] KeyError: 3"):
        assert "job.silence-follows" in {one.why.rule for one in of(f"{own}\n{silent()}")}
    unsure = of(f"RuntimeError: CUDA error: unknown error\n{silent()}")
    assert {(one.kind, one.action) for one in unsure} == {
        ("peer_unreachable", "manual_review"),
        ("missing_data", "manual_review"),
    }
    victim = "torch.distributed.DistBackendError: NCCL error in: a.cpp:3, unhandled system error"
    assert isolates(silent(), f"{victim}\nAttributeError: 'NoneType' object has no attribute 'close'")


def test_the_last_error_of_nccl_explains_its_exception() -> None:
    failed = "torch.distributed.DistBackendError: NCCL error in: a.cpp:3, unhandled cuda error"
    assert [one.why.rule for one in of(failed)] == ["job.nccl-failed"]
    found = of(f"{failed}\nLast error:\nCuda failure 2 'out of memory'\n{silent()}")
    assert [one.kind for one in found] == ["gpu_oom"]


LAUNCH_FAILURE = "[rank3]: RuntimeError: CUDA error: unspecified launch failure"
CLOSED = "n3:61:69 [0] misc/socket.cc:49 NCCL WARN socketProgress: Connection closed by remote peer {}<4021>"
NO_MEMORY = "n3:64:65 [3] include/alloc.h:178 NCCL WARN Cuda failure 'out of memory'"
CORRECTED = (
    "{}: [ 81.1] nvidia 0000:3b:00.0: PCIe Bus Error: severity=Corrected, type=Physical Layer, (Receiver ID)"
)
LOST = "n4: [ 85.2] NVRM: Xid (PCI:0000:3b:00): 79, pid=41, GPU has fallen off the bus."


@pytest.mark.parametrize(
    ("lines", "rules"),
    [
        ([LAUNCH_FAILURE], ["cuda.launch"]),
        (["DeepEP dispatch NVL receiver timeout, channel: 1, RDMA: 0", LAUNCH_FAILURE], ["job.timeout"]),
        ([CLOSED.format("n3-ib.example"), NO_MEMORY], ["job.gpu-memory"]),
        ([CLOSED.format("n30"), NO_MEMORY], ["nccl.peer-closed", "job.gpu-memory"]),
        ([CORRECTED.format("n4"), LOST], ["xid.79"]),
        ([CORRECTED.format("n5"), LOST], ["xid.79", "pcie.corrected"]),
        (
            ["n7:5:5 [1] transport/nvls.cc:22 NCCL WARN Cuda failure 999 'unknown error'"],
            ["job.nvlink-setup"],
        ),
        (
            ["E0402 UNAVAILABLE: Task /job:jax_worker/replica:0/task:5 heartbeat timeout."],
            ["job.task-silent"],
        ),
    ],
)
def test_one_failure_has_one_verdict_and_an_ambiguous_one_stays_so(lines, rules) -> None:
    found = diagnose([InputText(name="log", text="\n".join(lines))])
    assert [one.why.rule for one in found] == rules
