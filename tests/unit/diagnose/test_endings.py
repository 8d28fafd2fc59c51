"""The usual endings of jobs, under every prefix, and the lines of a job's log that no rule knows."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridctl.detect.hardware.job_log import program_findings
from gridctl.diagnose import diagnose
from gridctl.diagnose.job.messages import WORDS
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.model.health.findings import Suppressed

GPU, HOST = ("gpu_oom", "fix_app"), ("host_oom", "fix_app")
CONFIG, NAN = ("config_mismatch", "fix_config"), ("numerical_corruption", "run_ab_test")
LOST, UNREACHABLE = ("peer_unreachable", "collect_stacks"), ("peer_unreachable", "manual_review")
UNKNOWN, NO_FAULT = ("missing_data", "manual_review"), ("none", "none")
NCCL = "n1:41:52 [3] transport/x.cc:88 NCCL WARN "
OFI = "NET/OFI Request 0x7f10 completed with error. "
STEPD = "slurmstepd: error: *** JOB 71 ON n1 CANCELLED AT 2026-05-06T07:08:09 "
OOM = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 20.00 MiB. GPU 0 has a total capacity of"
GLOO = "RuntimeError: [../third_party/gloo/gloo/transport/tcp/"


def of(*lines: str) -> list[Diagnosis]:
    return diagnose([InputText("job.log", "\n".join(lines) + "\n")])


def brief(*lines: str) -> list[tuple[str, str]]:
    return [(one.kind, one.action) for one in of(*lines)]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (OOM, GPU),
        ("RuntimeError: CUDA out of memory. Tried to allocate 2.00 GiB (GPU 1; 39 GiB total)", GPU),
        ("torch.cuda.OutOfMemoryError: Allocation on device", GPU),
        ("torch.OutOfMemoryError: HIP out of memory. Tried to allocate 4.00 GiB.", GPU),
        ("RuntimeError: CUDA error: out of memory", GPU),
        ("RuntimeError: cuda runtime error (2) : out of memory at THCStorage.cu:58", GPU),
        ("RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", GPU),
        (f"{NCCL}Cuda failure 2 'out of memory'", GPU),
        (f"{NCCL}Failed to CUDA calloc 10485760 bytes", GPU),
        ("jaxlib.xla_extension.XlaRuntimeError: RESOURCE_EXHAUSTED: Out of memory while trying to", GPU),
        ("ResourceExhaustedError: OOM when allocating tensor with shape[8,64] and type float", GPU),
        ("ray.exceptions.OutOfMemoryError: Task was killed due to the node running low on memory.", HOST),
        ("(raylet) a.cc:30: 10 Workers (tasks / actors) killed due to memory pressure (OOM)", HOST),
        ("RuntimeError: DataLoader worker (pid 77) is killed by signal: Killed. ", HOST),
        ("E0506 07:08:09.100000 12 api.py:869] failed (exitcode: -9) local_rank: 2 (pid: 5)", HOST),
        ("[2026-05-06 07:08:09,100] [ERROR] [launch.py:325] ['py'] exits with return code = -9", HOST),
        ("srun: error: n4: tasks 8-9: Out Of Memory", HOST),
        ("slurmstepd-n4: error: Detected 1 oom-kill event(s) in step 71.batch cgroup.", HOST),
        ("[2026-05-06T07:08:09.100] error: Detected 1 oom_kill event in StepId=71.0. Some of the step", HOST),
        ("numpy.core._exceptions._ArrayMemoryError: Unable to allocate 9 GiB for an array", HOST),
        ("OSError: [Errno 12] Cannot allocate memory", HOST),
        ("RuntimeError: DataLoader worker (pid 77) is killed by signal: Bus error.", CONFIG),
        ("RuntimeError: unable to write to file </torch_77_1_0>: No space left on device (28)", CONFIG),
        (f"{NCCL}Error: failed to extend /dev/shm/nccl-Xy to 4096 bytes", CONFIG),
        (f"{NCCL}Call to ibv_reg_mr failed with error Cannot allocate memory", CONFIG),
        (f"{NCCL}Duplicate GPU detected : rank 1 and rank 0 both on CUDA device 1000", CONFIG),
        ("OSError: [Errno 28] No space left on device", ("storage_lost", "manual_review")),
        ("AssertionError: Rank 5: found NaN in local forward loss calculation. Device: 5, node: n1", NAN),
        ("Exception: Current loss scale already at minimum - cannot decrease scale anymore.", NAN),
        ("RuntimeError: Function 'MulBackward0' returned nan values in its 0th output.", NAN),
        ("NanCheck.cu:21: checkForNaN: block: [1,0,0], thread: [2,0,0] Assertion `!isnan(x)` failed.", NAN),
        (f"{STEPD}DUE TO TIME LIMIT ***", NO_FAULT),
        (f"{STEPD}DUE TO PREEMPTION ***", NO_FAULT),
        (f"{STEPD}***", NO_FAULT),
        (f"{STEPD}DUE TO NODE FAILURE, SEE SLURMCTLD LOG FOR DETAILS ***", ("node_failure", "manual_review")),
        ("salloc: error: Node failure on n7", ("node_failure", "drain_and_diagnose")),
        ("Killing JobId=71 on failed node n7", ("node_failure", "drain_and_diagnose")),
        (
            "[2026-05-06T07:08:09.100] error: Nodes n[1-9] not responding, setting DOWN",
            ("node_failure", "manual_review"),
        ),
        (f"{GLOO}pair.cc:534] Connection closed by peer [10.1.1.2]:4000", LOST),
        (
            f"{GLOO}unbound_buffer.cc:81] Timed out waiting 1800000ms for recv operation to complete",
            ("collective_timeout", "collect_stacks"),
        ),
        ("torch.distributed.DistStoreError: Timed out after 601 seconds waiting for clients.", UNREACHABLE),
        (f"{NCCL}{OFI}RC: 113. Error: 2 (UNDELIVERABLE). Completed length: 0", UNREACHABLE),
        (f"{NCCL}{OFI}RC: 5. Flags: 260. Error: 16 (NO_SPACE).", ("rdma_cqe_errors", "manual_review")),
        ("libfabric:4::efa:cq:txe_handle_error():7<warn> err: 5, message: Invalid address", UNREACHABLE),
        ("NET/IB : Got completion from peer 10.1.1.2<4000> with error 12, opcode 0, len 0", UNREACHABLE),
        ("Memory access fault by GPU node-4 (Agent handle: 0x5) on address 0x7", ("mmu_fault", "fix_app")),
        ("libfabric:4::cxi:ep_data:report():4<warn> n1: error: 0x5 (err: 5, UNDELIVERABLE)", UNREACHABLE),
        ("mpirun noticed that process rank 3 with PID 0 on node n2 exited on signal 9 (Killed).", HOST),
        ("srun: error: n4: task 8: Segmentation fault (core dumped)", UNKNOWN),
    ],
)  # fmt: skip
def test_an_ending_is_recognised_and_nothing_else_is_reported(line: str, expected: tuple[str, str]) -> None:
    (found,) = of(line)
    assert (found.kind, found.action, found.preempt_job) == (*expected, False)
    assert not found.why.rule.startswith(("reading.", "nothing-"))


@pytest.mark.parametrize(
    ("prefix", "place"),
    [
        ("gpu-7: [rank9]: ", {"host": "gpu-7", "rank": 9}),
        (" 3: [rank9]: ", {"rank": 9, "task": 3}),
        ("(Trainer pid=55, ip=10.1.1.7) ", {"host": "10.1.1.7"}),
        ("[1,9]<stderr>:", {"rank": 9}),
        ("[pod/trainer-2/main] ", {"host": "trainer-2"}),
    ],
)
def test_the_prefix_names_the_place(prefix: str, place: dict[str, object]) -> None:
    (found,) = of(f"{prefix}Traceback (most recent call last):", f"{prefix}{OOM}")
    assert (found.kind, found.events) == ("gpu_oom", [place])


def test_slurm_names_the_failed_node_not_the_one_that_ran_the_script() -> None:
    (found,) = of("srun: error: Node failure on n7", f"{STEPD}DUE TO NODE FAILURE, SEE SLURMCTLD LOG ***")
    assert found.events == [{"node": "n7"}]


def test_the_watchdog_does_not_blame_the_node_that_reports_another_as_failed() -> None:
    for line in ("srun: error: Node failure on n7", OOM):
        assert [type(one) for one in program_findings(1.0, "n1", line)] == [Suppressed]


def efa(host: int, error: str) -> str:
    ends = f"My EFA addr: x My host id: i-0{host} Peer EFA addr: y Peer host id: i-09"
    return f"n{host}:41:52 [0] f:17 NCCL WARN {OFI}RC: 103. Error: 4124 ({error} {ends}). Completed length: 0"


def test_only_connections_that_had_worked_make_an_efa_peer_the_suspect() -> None:
    (found,) = of(*(efa(n, "Unresponsive receiver (connection previously established)") for n in (1, 2, 3)))
    assert (found.action, found.events[0]["suspect"]) == ("isolate_suspect_peer", "i-09")
    never = [efa(n, "Unreachable remote (never received a response)") for n in (1, 2, 3)]
    assert brief(*never) == [UNREACHABLE]


def test_one_report_that_torch_repeats_and_peers_without_a_name_are_no_votes() -> None:
    text = "NET/IB : Got completion from peer 10.1.1.2<4000> with status=12 opcode=0 len=0 vendor err 129"
    assert brief(NCCL + text, "Last error:", text) == [UNREACHABLE]
    unnamed = "NCCL WARN NET/IB : Got completion with error 12, opcode 0, len 0, vendor err 129 hca mlx5_0"
    assert brief(*(f"n{n}:4:5 [0] {unnamed}" for n in range(3))) == [UNREACHABLE]


ORDINARY = """\
W0506 07:00:01.100000 12 torch/distributed/run.py:793] Setting OMP_NUM_THREADS environment variable to 1
n1:41:41 [0] NCCL INFO NET/Plugin: Could not find: libnccl-net.so. Using internal network plugin.
n1:41:41 [0] NCCL INFO Call to connect returned Connection refused, retrying
2026-05-06 07:00:02.1: E cuda_fft.cc:477] Unable to register cuFFT factory: already registered
/opt/m.py:12: FutureWarning: `torch.cuda.amp` is deprecated and will raise an error on this device
  warnings.warn(
  exit_on_missing_checkpoint ...................... False
TORCH_NCCL_ASYNC_ERROR_HANDLING=1
[2026-05-06 07:00:03,100] [INFO] [loss_scaler.py:190] [deepspeed] OVERFLOW! Rank 0 Skipping step.
step 10 | loss 2.31 | error: 0.12 | number of nan iterations: 0 | rank 0 errors: 0
 10%|#         | 10/100 [00:10<01:30,  1.00it/s]
[rank2]: Traceback (most recent call last):
[rank2]:   File "/opt/train.py", line 9, in <module>
[rank2]:     raise RuntimeError("found NaN in the weights")
[rank2]:     ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
{error}
[rank2]:[W506 07:08:08.100000000 ProcessGroupNCCL.cpp:1250] Warning: WARNING: process group has NOT been destroyed
W0506 07:08:09.100000 12 torch/distributed/elastic/multiprocessing/api.py:897] Sending process 4 closing signal SIGTERM
E0506 07:08:09.200000 12 torch/distributed/elastic/multiprocessing/api.py:869] failed (exitcode: 1) local_rank: 2 (pid: 5) of binary: py
Traceback (most recent call last):
  File "/opt/torch/distributed/launcher/api.py", line 264, in launch_agent
    raise ChildFailedError(
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
============================================================
train.py FAILED
------------------------------------------------------------
Failures:
  <NO_OTHER_FAILURES>
------------------------------------------------------------
Root Cause (first observed failure):
[0]:
  time      : 2026-05-06_07:08:09
  host      : n1
  rank      : 2 (local_rank: 2)
  exitcode  : 1 (pid: 5)
  error_file: <N/A>
  traceback : To enable traceback see: https://pytorch.org/docs/stable/elastic/errors.html
============================================================
srun: error: n1: task 0: Exited with exit code 1
srun: Terminating StepId=71.0
slurmstepd: error: *** STEP 71.0 ON n1 CANCELLED AT 2026-05-06T07:08:10 ***
srun: error: n2: task 1: Killed
srun: Force Terminated StepId=71.0"""  # noqa: E501


def test_what_surrounds_a_known_error_is_not_reported() -> None:
    assert brief(ORDINARY.format(error=f"[rank2]: {OOM}")) == [GPU]


@pytest.mark.parametrize(
    "error",
    [
        "[rank2]: KeyError: 'input_ids'",
        "[rank2]: mylib.ShardException: shard 7 is odd",
        "[rank2]: RuntimeError: CUDA error: unknown error",
        f"{NCCL}something that a later version prints",
        "2026-05-06 07:08:07,100 - trainer - ERROR - the loader gave up",
        "GPU 3 failed its self-test",
    ],
)
def test_an_unknown_error_is_reported_with_its_line(error: str) -> None:
    found = of(ORDINARY.format(error=error))
    assert {one.kind for one in found} == {"missing_data"}
    unknown = ("job.exception", "reading.unknown-errors")
    assert [one.events[0]["lines"] for one in found if one.why.rule in unknown] == ["16"]


def test_a_summary_without_the_error_says_whose_log_to_read() -> None:
    (found,) = of(ORDINARY.format(error=""))
    assert found.why.rule == "job.exited"
    assert {"host": "n1", "rank": 2} in found.events


@settings(max_examples=50, deadline=None)
@given(st.lists(st.sampled_from([*WORDS, *ORDINARY.split("\n"), "\n"]) | st.text(max_size=9), max_size=20))
def test_no_mixture_of_messages_raises_or_moves_a_job(parts: list[str]) -> None:
    assert not any(one.preempt_job for one in of("".join(parts), *parts))
