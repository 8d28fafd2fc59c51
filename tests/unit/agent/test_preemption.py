"""What a launcher reads and decides around a preemption, a requeue and a loan."""

import concurrent.futures
import os
import signal
import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common import squeue
from gridagent.common.local.surroundings import for_a_spare
from gridagent.job.decide import decide
from gridagent.job.view import JobView
from gridagent.node.sessions import node_notice
from gridagent.runner.cancellation import Cancellation
from gridagent.runner.placement.requeue import why_not_requeue
from gridagent.runner.placement.spare_nodes import split_tasks
from gridagent.runner.spec import LaunchError
from gridagent.train.preemption.boundary import StoreAgreement
from gridagent.wire.loans import Surroundings

JOB = squeue.QueuedJob("7", "RUNNING", 0, 1000, 87_400, 0, True, "n1", "gpu")
END_UNIX_S = datetime(2031, 9, 18, 8, 22, tzinfo=UTC).timestamp()


def test_squeue_is_read_with_and_without_times() -> None:
    said = "7|RUNNING|0|1000|87400|N/A|1|1|n1|gpu|\n\n8 |PENDING|2|N/A|NONE|None|1|0|n/a|a,b|\n"
    assert squeue.parse(said) == {
        "7": JOB,
        "8": squeue.QueuedJob("8", "PENDING", 2, 0, 0, 0, False, "", "a,b"),
    }


@given(st.text(alphabet="019|\n aN/-", max_size=60))
def test_other_output_of_squeue_is_an_error_of_one_kind(text) -> None:
    try:
        assert all(row.id == name for name, row in squeue.parse(text).items())
    except ValueError:
        assert text.strip()


@pytest.mark.parametrize(
    ("changes", "now_unix_s", "resumes", "was_terminated", "why"),
    [
        ({}, 2000, False, False, ""),
        ({"may_requeue": False}, 2000, True, False, "sbatch --requeue"),
        ({}, 2000, True, True, "somebody has ended it"),
        ({"preempted_unix_s": 1990, "requeues": 500}, 2000, False, True, ""),
        ({"requeues": 500}, 87_300, True, True, ""),
        ({}, 87_300, False, False, "time limit"),
        ({"end_unix_s": 1600}, 1100, True, True, "somebody has ended it"),  # short, but not near its end
        ({"requeues": 5}, 2000, False, False, "5 times"),
        ({"requeues": 5}, 2000, True, False, ""),
        ({"requeues": 100}, 2000, True, False, "100 times"),
    ],
)
def test_which_jobs_are_requeued(changes, now_unix_s, resumes, was_terminated, why) -> None:
    found = why_not_requeue(
        JOB._replace(**changes), now_unix_s, resumes=resumes, was_terminated=was_terminated
    )
    assert why in found
    assert bool(found) == bool(why)


@pytest.mark.parametrize(
    ("text", "deadline_unix_s"),
    [
        ("", 130),
        ("TRUE", 130),
        ("90", 190),
        ("2m\r\n", 220),
        ("2031-09-18T08:22:00Z", END_UNIX_S),
        ("2031-09-18 10:22:00+02:00", END_UNIX_S),
        ('{"action": "terminate", "time": "2031-09-18T08:22:00Z"}', END_UNIX_S),
        ("2031-19-18T08:22:00Z", 130),
    ],
)
def test_a_notice_says_when_or_else_means_soon(text, deadline_unix_s) -> None:
    assert node_notice.deadline_of(text, 100.0) == deadline_unix_s


@given(st.text(max_size=40))
def test_any_notice_has_a_deadline(text) -> None:
    assert 0 < node_notice.deadline_of(text, 100.0) < float("inf")


def test_a_notice_from_before_the_boot_or_long_past_is_none(tmp_path) -> None:
    path = tmp_path / "preemption"
    assert node_notice.read_notice(path) is None
    path.write_bytes(b"\xef\xbb\xbf1h\r\n")
    assert node_notice.read_notice(path).deadline_unix_s == path.stat().st_mtime + 3600
    path.write_text("2020-01-01T00:00:00Z")
    assert node_notice.read_notice(path) is None
    path.write_text("2999-01-01T00:00:00Z")
    os.utime(path, (1000, 1000))
    assert node_notice.read_notice(path) is None


def test_only_a_rank_that_resumes_by_itself_and_was_just_stopped_is_not_done() -> None:
    def status_after(number: int, status: int, age_s: float = 0.0, resumes_within_s: float = 600.0) -> int:
        clock = SimpleNamespace(unix_s=lambda: 1000.0)
        (cancellation := Cancellation(clock, resumes_within_s)).record(number)
        clock.unix_s = lambda: 1000.0 + age_s
        return decide(JobView(cancel=cancellation.view(has_rank=True, rank_status=status)), 0.0).status

    assert status_after(signal.SIGTERM, 0, resumes_within_s=0.0) == 0
    assert [status_after(signal.SIGTERM, status) for status in (0, -15, 76)] == [75, 75, 76]
    assert status_after(signal.SIGHUP, 0) == status_after(signal.SIGTERM, 0, age_s=3600) == 0


def tasks_of(count, task, nodes="2"):
    argv = ["torchrun", "--nnodes", nodes, "--nproc-per-node", "4", "train.py", "--lr", "1"]
    return split_tasks(argv, ["exec"], 1, {"SLURM_STEP_NUM_TASKS": str(count), "SLURM_PROCID": str(task)})


def test_the_task_beyond_torchruns_nodes_holds_a_spare_for_each_worker_and_the_size_stays() -> None:
    ((launcher, variables),) = tasks_of(3, 1)
    spares = tasks_of(3, 2)
    (job,) = [word for word in launcher if word.startswith("--job=")]
    assert (launcher[0], "--spares=0" in launcher, variables) == ("torchrun", True, {})
    assert [(more["WORLD_SIZE"], more["LOCAL_RANK"]) for _, more in spares] == [
        ("8", str(n)) for n in range(4)
    ]
    assert all({job, "--as-spare", "train.py"} <= set(command) for command, _ in spares)


@pytest.mark.parametrize(("count", "nodes"), [(4, "2"), (3, "1:2")])
def test_tasks_that_fit_neither_the_nodes_nor_the_spares_are_refused(count, nodes) -> None:
    with pytest.raises(LaunchError, match=f"{count} tasks cannot be the launcher's"):
        tasks_of(count, 0, nodes)


def test_a_lent_spare_has_the_jobs_variables_and_only_the_pools_place() -> None:
    own = {b"TOKEN": b"\xff", b"RANK": b"3", b"CUDA_VISIBLE_DEVICES": b"3", b"SLURM_JOB_ID": b"7"}
    pool = {"CUDA_VISIBLE_DEVICES": "5", "SLURM_JOB_ID": "9", "ROOTS_SECRET": "x"}
    found = for_a_spare(Surroundings("python", b"/", own, {}, 0o22), pool, "holder", "lm")
    assert {name: value for name, value in found.items() if not name.startswith(b"GRIDAGENT_")} == {
        b"TOKEN": b"\xff",
        b"CUDA_VISIBLE_DEVICES": b"5",
        b"SLURM_JOB_ID": b"9",
    }


def test_all_ranks_get_the_greatest_or_none_does_and_they_can_try_again() -> None:
    store, ranks = dist.HashStore(), [0, 2, 5]

    def greatest(rank, wait_s=60.0):
        until_s = time.monotonic() + wait_s
        return StoreAgreement(store, "stop", rank, ranks).greatest(
            "step", 10 + rank, lambda: time.monotonic() < until_s
        )

    assert greatest(2, wait_s=0) is None
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        assert list(pool.map(greatest, ranks)) == [15] * 3
