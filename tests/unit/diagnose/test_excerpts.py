"""Excerpts as people paste them: cut, decorated, and from other releases. None may clear or evict falsely."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridctl.detect.hardware.job_log import program_findings
from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText
from gridctl.model.health.findings import Finding

NCCL = "n1:41:52 [3] transport/x.cc:88 NCCL WARN "
CTLD = "[2026-05-06T07:08:09.100] "
DATE = "Wed, 06 May 2026 07:08:09 +0000"
OOM = "[rank0]: torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB."


def rules(*lines: str) -> list[str]:
    return [one.why.rule for one in diagnose([InputText("paste", "\n".join(lines) + "\n")])]


def timeout(rank: int, number: int = 50, op: str = "ALLREDUCE") -> str:
    return (
        f"[rank{rank}]:[E ProcessGroupNCCL.cpp:5] [Rank {rank}] Watchdog caught collective operation "
        f"timeout: WorkNCCL(SeqNum={number}, OpType={op}, Timeout(ms)=1000) ran for 1001 milliseconds"
    )


@pytest.mark.parametrize(
    ("line", "rule"),
    [
        (
            "RuntimeError: cuda runtime error (214) : uncorrectable ECC error encountered at a.cu",
            "cuda.memory",
        ),
        ("RuntimeError: Triton Error [CUDA]: an illegal memory access was encountered", "cuda.address"),
        ("RuntimeError: CUDA error: CUDA-capable device(s) is/are busy or unavailable", "cuda.no-context"),
        (f"{NCCL}nvmlDeviceGetHandleByIndex(2) failed: GPU is lost", "job.gpu-lost"),
        (f"{NCCL}nvmlInit_v2() failed: Unknown Error", "job.gpu-silent"),
        (f"{NCCL}nvmlInit_v2() failed: Driver/library version mismatch", "cuda.versions"),
        (f"{NCCL}Failed to bind NVLink SHARP (NVLS) Multicast memory of size 64", "job.nvlink-setup"),
        (f"{NCCL}NET/OFI Couldn't open CQ. RC: -12", "job.fabric-setup"),
        (f"{NCCL}Bootstrap Root : rank 3 of 4 ranks has already checked in", "job.setup"),
        (f"{NCCL}NET/IB : Got async event : port error", "nccl.port-error"),
        (f"{NCCL}NET/IB : mlx5_1:1 async fatal event: local catastrophic error", "nccl.nic-fatal"),
        (f"{NCCL}NET/IB/GIN: Got completion from peer 10.0.0.2<1> with status=12", "nccl.peer-ambiguous"),
        ("***:1:2 [0] a.cc:4 NCCL WARN Net : Connection closed by remote peer <b><7>", "nccl.peer-closed"),
        (f"{NCCL}socketPollConnect: connect returned Timeout, exceeded error retry count", "job.no-route"),
        ("cq_error(9): OFI poll failed (a.c:9:Input/output error - PTLTE_NOT_FOUND)", "job.no-route"),
        ("The node with ip: 10.0.0.2 has been marked dead because the detector has missed", "job.node-dead"),
        ("OSError: [Errno 116] Stale file handle: '/data/a'", "job.files"),
        (f"{NCCL}NET/Socket : message truncated : receiving 8 bytes instead of 4", "job.sizes-differ"),
        ("n1:4:5 [0] transport/nvls.cc:9 NCCL WARN Cuda failure 1 'invalid argument'", "job.nvlink-setup"),
        ("slurmstepd: error: execve(): train: No such file or directory", "job.environment"),
        ("srun: error: Unable to contact slurm controller (connect failure)", "slurm.unreachable"),
        ("[ 9.0] NVRM: kfspPollForResponse_IMPL: FSP command timed out", "driver.boot_timeout"),
        ("nvidia-nvswitch: Version mismatch, kernel version 2 user version 1", "fabric.mismatch"),
        ("[Wed May  6 07:08:09 2026] n1 kernel: NVRM: Xid (PCI:0000:1b:00): 79, pid=1, x", "xid.79"),
        ("OSError: [Errno 24] Too many open files", "job.limits"),
        ("HW Exception by GPU node-3 (Agent handle: 0x1) reason :GPU Hang", "job.gpu-hang"),
        ("step 7 | [Loss] nan", "progress.no-number"),
        ("step 7 train_loss_step=nan.0", "progress.no-number"),
        ("step:  7  loss:     nan", "progress.no-number"),
        ("sbatch: error: Invalid generic resource (gres) specification", "slurm.setup"),
        (f"{CTLD}_job_complete: JobId=7 OOM failure", "job.host-memory"),
        (f"{CTLD}validate_node_specs: Node n1 unexpectedly rebooted boot_time=5", "slurm.rebooted"),
        (f"{CTLD}error: Node n1 has low real_memory size (500 < 1000)", "slurm.memory-missing"),
        ("   Reason=Low RealMemory [slurm@2026-05-06T07:08:09]", "slurm.memory-unsized"),
        ("71   train   gpu   8  NODE_FAIL   1:0", "slurm.node-unnamed"),
        (f'  XidCriticalError  True  {DATE}  {DATE}  {{"79":true}}  id', "xid.79"),
        ("  Warning  Rebooted  5m  kubelet  Node n1 has been rebooted", "kubernetes.rebooted"),
        ("[ 9000.1] tg3 0000:04:00.1 eno2: Link is down", "nic.port_onboard"),
    ],
)
def test_a_line_has_one_meaning_and_never_makes_the_watchdog_move_a_job(line, rule):
    assert rules(line)[0] == rule
    seen = list(program_findings(0.0, "n1", line))
    assert bool(seen) == rule.startswith(("cuda.", "job.", "nccl.", "slurm.setup", "slurm.unreach"))
    assert all(one.rule == rule and one.when != "now" for one in seen if isinstance(one, Finding))


def test_quoted_source_code_is_no_error():
    code = ['    raise RuntimeError("CUDA error: no GPUs found")', '    raise ValueError("loss is nan")']
    assert rules("Traceback (most recent call last):", *code) == ["reading.quiet-log"]


@settings(max_examples=15, derandomize=True, deadline=None)
@given(
    st.lists(
        st.sampled_from([" 5%|# | 5/99 [00:07<02:00, 1.3s/it]", "worker-1  | ", "2026/05/06 07:08:09 "]),
        max_size=3,
    )
)
def test_decorations_do_not_make_a_rank_silent(before):
    lines = [("".join(before) if rank == 2 else "") + timeout(rank) for rank in range(8)]
    assert rules(*lines) == ["torch.timeout"]


def test_only_comparable_counters_make_a_rank_suspect():
    assert rules(timeout(0), timeout(1), timeout(2, 49)) == ["torch.rank-behind"]
    assert rules(timeout(0, 900), timeout(1, 900), timeout(2, 49)) == ["torch.timeout"]
    assert rules(timeout(0), timeout(0, 51), timeout(1)) == ["torch.timeout"]
    assert rules(timeout(0, 9, "SEND"), timeout(1, 9, "RECV"), timeout(2, 8, "RECV")) == ["torch.timeout"]
    assert rules(*map(timeout, (0, 1, 2, 4))) == ["torch.timeout"]
    status = "[E ProcessGroupNCCL.cpp:5] [PG ID 2 PG GUID {} Rank {}] Timeout at NCCL work: 1, "
    status += "last enqueued work: {}"
    assert rules(status.format(7, 0, 5), status.format(8, 1, 9)) == ["torch.timeout"]
    assert rules(status.format(7, 0, 5), status.format(7, 1, 9)) == ["torch.rank-behind"]


def test_only_the_jobs_own_failure_excuses_a_silent_rank():
    victims = [timeout(rank) for rank in range(1, 8)]
    assert rules(OOM, *victims) == ["job.gpu-memory"]
    for other in ("srun: error: Munge decode failed", "The node has been marked dead because of"):
        assert "torch.rank-silent" in rules(other, *victims)


def test_a_norm_that_recovers_is_only_watched():
    bad, good = "step 1 loss: 2.0 grad_norm: inf", "step 2 loss: 2.0 grad_norm: 0.5"
    assert rules(bad, good) == ["progress.overflow"]
    for lines in ((good, bad), (f"[rank0]: {bad}", f"[rank1]: {good}"), (f"{bad} val_loss: nan", good)):
        assert rules(*lines) == ["progress.no-number"]


def test_slurm_records_that_only_look_well():
    assert "slurm.kill-failed" in rules(
        "NodeName=n1", "   State=IDLE+DRAIN", "   ", "   Reason=Kill task failed"
    )
    assert rules("JobID|State|ExitCode", "7|COMPLETED|0:0", "7.0|CANCELLED|0:11") == ["slurm.jobs-failed"]
    assert rules("JobID|State|ExitCode", "7.0|CANCELLED|0:15") == ["slurm.jobs-stopped"]
    assert rules("JobId=7", "   JobState=PENDING Reason=JobHoldMaxRequeue") == ["slurm.jobs-held"]
    assert rules("JobId=7", "   JobState=PENDING Reason=Priority") == ["slurm.jobs-well"]


@pytest.mark.parametrize(
    ("row", "rule"),
    [
        ("2/2  Running  3 (5h ago)  2d", "well"),
        ("0/1  Init:0/1  0  40s", "well"),
        ("1/2  Running  0  2d", "unknown"),
        ("1/1  Running  9 (70s ago)  2d", "unknown"),
        ("0/1  Init:0/1  0  3h", "unknown"),
    ],
)
def test_pods_with_an_ordinary_status(row, rule):
    head = "NAME  READY  STATUS  RESTARTS  AGE"
    assert rules("sh-5.1$ kubectl get all", head, f"pod/a  {row}") == [f"kubernetes.{rule}"]


def test_a_cut_description_of_a_node():
    ready = ["Conditions:", f"  Ready  True  {DATE}  {DATE}  KubeletReady"]
    assert rules(*ready) == ["kubernetes.well"]
    assert rules(*ready, "  GpuBroken  True  Wed, 06") == ["reading.part"]
    assert rules("Roles:  gpu", "Taints:  node.kubernetes.io/unreachable:NoExecute") == [
        "kubernetes.not-ready"
    ]


def test_a_cut_diagnostic_has_not_passed():
    table = ["| Diagnostic   | Result |", "| Denylist     | Pass   |"]
    assert rules(*table) == ["dcgm.cut"]
    assert rules(*table, "+--------------+--------+") == ["dcgm.diag_passed"]


def test_a_gpu_without_any_value_is_drained():
    first = "|   3  NVIDIA L40   On   | 00000000:41:00.0 Off |   0 |"
    second = "|ERR!  {}    ERR! / 300W |  0MiB / 46068MiB |  0%  Default |"
    assert rules(first, second.format("ERR! ERR!")) == ["smi.not_answering"]
    assert rules(first, second.format("40C  P0")) == ["smi.values_bad"]


@pytest.mark.parametrize("message", ["eth7: hw csum failure", "Call Trace:", "newfs: journal commit failed"])
def test_a_failure_of_any_part_of_a_running_kernel_withholds_the_all_clear(message):
    assert rules(f"[ 9000.1] {message}") == rules(f"kernel: {message}") == ["reading.unknown-errors"]
    assert rules(f"[ 3.1] {message}") == ["reading.unknown-errors"]


@pytest.mark.parametrize(
    "fault",
    [
        "mlx5_core 0000:41:00.0: device's health compromised - reached miss count",
        "Out of memory: Killed process 7 (python) total-vm:1kB",
        "NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver.",
    ],
)
def test_a_fault_below_a_full_line_is_not_joined_to_it(fault):
    assert rules("[ 1.0] docker0: ".ljust(80, "x"), fault) == rules(fault) != ["log.clean"]


def test_a_doubtful_join_withholds_the_all_clear():
    assert rules("[ 1.0] audit: ".ljust(80, "x"), "rackprobe: pump 2 failed") == ["reading.joined"]
