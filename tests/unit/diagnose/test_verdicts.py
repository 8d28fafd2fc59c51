"""The answer comes first: verdicts by host, the first failure, any prefix, and overruling inputs."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.cli.verdicts import verdicts
from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText

XID = "NVRM: Xid (PCI:0000:41:00): {}, pid=7, name=python3, {}"
LOST = XID.format(79, "GPU has fallen off the bus.")
REFUSED = XID.format(137, "TLC RX interrupt hit on link 1 on GPU0: PRIV Error")
PEER = "CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"
NCCL = "{}:5:6 [0] misc/socket.cc:9 NCCL WARN socketStartConnect: Connect to {}<4000> failed : {}"
TRACEBACK = """\
[rank11]: Traceback (most recent call last):
[rank11]:   File "/w/train.py", line 212, in main
[rank11]:   File "/w/data.py", line 88, in collate
[rank11]: KeyError: 'ids'
"""
SUMMARY = """\
Failures:
[1]:
  time      : 2026-05-06_07:08:10
  host      : n2
  rank      : 9 (local_rank: 1)
  exitcode  : -15 (pid: 53)
Root Cause (first observed failure):
[0]:
  time      : 2026-05-06_07:08:09
  host      : n2
  rank      : 11 (local_rank: 3)
  exitcode  : 1 (pid: 55)
"""
HEADS = (
    "2026-05-06T07:08:09.120Z: ",
    "2026-05-06 07:08:09,120 ",
    "May  6 07:08:09 n2 bash[12]: ",
    "n2: ",
    "3: ",
    "[1,11]<stdout>:",
    "(Worker pid=812) ",
    "[pod/n2/torch] ",
    "n2  | ",
    "[2026-05-06 07:08:09 TP3] ",
)


def of(*texts):
    return diagnose([InputText(f"input{n}", text) for n, text in enumerate(texts)])


def rules(*texts):
    return [one.why.rule for one in of(*texts)]


def first(*texts):
    (named,) = [one.first_failure for one in of(*texts) if one.first_failure]
    return named


@pytest.mark.parametrize("width", [40, 80, 100])
def test_hosts_share_a_verdict_and_nothing_is_cut(width):
    text = verdicts(of("what is this\n", f"n1: [ 1.5] {LOST}\nn7: [ 2.5] {LOST}\n"), width, False)
    assert max(map(len, text.splitlines())) <= width
    words = " ".join(text.split())
    assert words.startswith("n1, n7: move the job off and reboot the node, now Reason Xid 79: the GPU has")
    assert words.index(f"n7: {LOST}") < words.index("Not understood")


def test_an_unknown_exception_is_named_with_rank_host_frame_and_followers():
    named = first(TRACEBACK + SUMMARY)
    assert (named.rank, named.host, named.error, named.exit_code) == (11, "n2", "KeyError: 'ids'", "1")
    assert (named.frame, named.followed, named.own) == ("/w/data.py:88 in collate", ["rank 9"], True)
    assert "rank 11 on n2 failed first" in verdicts(of(TRACEBACK + SUMMARY), 80, False)


@pytest.mark.parametrize("parts", [(SUMMARY,), (TRACEBACK, SUMMARY), (SUMMARY, TRACEBACK)])
def test_more_input_does_not_lose_the_rank_or_host(parts):
    named = first(*parts)
    assert (named.rank, named.host) == (11, "n2")
    assert ("KeyError" in named.error) == (TRACEBACK in parts)


def test_a_failure_that_training_survived_is_not_the_first():
    text = "[rank1]: ValueError: odd\nstep 1 loss 2.0\nstep 2 loss 1.9\n" + TRACEBACK
    assert first(text).rank == 11


@given(st.lists(st.sampled_from(HEADS), max_size=3, unique=True))
def test_prefixes_in_any_order_change_nothing(heads):
    named = first("".join(f"{''.join(heads)}{line}\n" for line in TRACEBACK.splitlines()))
    assert (named.rank, named.error, named.frame) == (11, "KeyError: 'ids'", "/w/data.py:88 in collate")


def test_a_head_that_begins_late_in_a_large_log_is_found():
    text = "".join(f"07:08:09 {line}\n" for line in ["loading"] * 40_000 + TRACEBACK.splitlines())
    assert first(text).rank == 11


@pytest.mark.parametrize("head", ["2026-05-06T07:08:09Z n4: ", "[n4] ", "1778051289000 | n4: [ 1.500000] "])
def test_a_kernel_message_keeps_its_host_behind_a_collector(head):
    assert [(one.xid, one.hosts) for one in of(head + LOST)] == [(79, ["n4"])]


@pytest.mark.parametrize("head", ["May  6 07:08:09 n2 bash[12]: [rank0]: ", "07:08:09 ERROR check.py:3] "])
def test_a_kernel_message_that_a_program_logs_moves_no_job(head):
    assert not any(one.preempt_job for one in of(head + LOST))


@pytest.mark.parametrize(
    ("error", "host", "kernel", "expected"),
    [
        (PEER, "n1", [REFUSED], ["xid.137"]),
        (PEER, "n2", [REFUSED], ["cuda.nvlink", "xid.137"]),
        (
            PEER,
            "n1",
            [REFUSED, "NVRM: a link did something new"],
            ["cuda.nvlink", "reading.unknown-errors", "xid.137"],
        ),
        ("CUDA error: uncorrectable NVLink error detected", "n1", [REFUSED], ["cuda.nvlink", "xid.137"]),
        ("CUDA error: an illegal memory access was encountered", "n1", [LOST], ["xid.79"]),
        ("CUDA error: unknown error", "n1", [LOST], ["xid.79"]),
        ("CUDA error: device-side assert triggered", "n1", [LOST], ["cuda.program", "xid.79"]),
    ],
)
def test_the_kernel_log_of_the_same_host_overrules_the_job(error, host, kernel, expected):
    log = "".join(f"May  6 07:08:09 {host} kernel: {line}\n" for line in kernel)
    job = f"n1: [rank5]: RuntimeError: {error}\n"
    assert sorted(rules(job, log)) == expected
    assert first(job, log).rank == 5


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (NCCL.format("n1", "169.254.3.1", "Connection timed out"), "nccl.peer-interface"),
        (NCCL.format("n1", "10.0.0.2", "No route to host"), "job.no-route"),
        (NCCL.format("n1", "10.0.0.2", "Connection refused"), "nccl.peer-closed"),
        ("OSError: /fs/lib/a.so: cannot read file data: Input/output error", "job.files"),
        ("RuntimeError: open failed: Stale file handle", "job.files"),
        ("n1:5:6 [0] alloc.h:9 NCCL WARN Cuda failure 800 'operation not permitted'", "job.imex-channel"),
        ("[ 9.5] efa 0000:10:1b.0 rdmap16s27: Failed to register mr [-12]", "nic.no_resources"),
        ("missing ranks: {0}\nworld size: 2\nmissing ranks: {1}", "recorder.contradictory"),
    ],
)
def test_errors_of_the_set_up_blame_no_node(text, expected):
    assert rules(text) == [expected]


@pytest.mark.parametrize(
    ("model", "count", "down"),
    [("H100 80GB HBM3", 8, True), ("A100-SXM4-80GB", 4, False), ("H100 PCIe", 8, False), ("GB200", 4, False)],
)
def test_the_board_decides_whether_the_fabric_manager_has_work(model, count, down):
    gpus = "".join(f"GPU {n}: NVIDIA {model} (UUID: GPU-{n:08})\n" for n in range(count))
    manager = "May  6 07:08:09 n1 nv-fabricmanager[9]: WARNING Nothing to do [NV_WARN_NOTHING_TO_DO]\n"
    assert ("fabric.no_switches" in rules(gpus, manager)) == down


def test_counters_that_contradict_each_other_name_no_rank():
    line = (
        "[rank{0}]:[E506 07:08:09.1 ProcessGroupNCCL.cpp:9] [PG ID 0 Rank {0}] Timeout at NCCL work: 1, "
        "last enqueued NCCL work: {1}, last completed NCCL work: {2}.\n"
    )
    assert rules(line.format(0, 58, 50) + line.format(1, 56, 52)) == ["torch.timeout"]
    assert rules(line.format(0, 58, 52) + line.format(1, 52, 52)) == ["torch.rank-behind"]
