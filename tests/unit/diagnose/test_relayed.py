"""Failures that a supervisor, a daemon or a driver reports for somebody else."""

import pytest

from gridctl.cli.verdicts import verdicts
from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText

RELAY = "(EngineCore pid=40) RuntimeError: the engine did not start. See root cause above.\n"
NOT_STARTED = "Job for nvidia-fabricmanager.service failed because a timeout was exceeded.\n"


def of(*texts):
    return diagnose([InputText(f"input{n}", text) for n, text in enumerate(texts)])


def rules(*texts):
    return [one.why.rule for one in of(*texts)]


def first(text):
    (named,) = [one.first_failure for one in of(text) if one.first_failure]
    return named


def gpus(model):
    head = "[ops@n1 ~]$   nvidia-smi --query-gpu=index,name,temperature.gpu --format=csv\n"
    return head + "index, name, temperature.gpu\n" + "".join(f"{n}, NVIDIA {model}, 40\n" for n in range(8))


@pytest.mark.parametrize(
    ("line", "rank"),
    [
        ("(VllmWorker rank=5 pid=77) ERROR 05-06 07:08:09 [worker.py:12] KeyError: 'w'", 5),
        ("(VllmWorker rank=0 pid=77) KeyError: 'w'", 0),
        ("(VllmWorker rank=1 pid=77) [rank9]: KeyError: 'w'", 9),
        ("(worker1, rank=1, pid=77) KeyError: 'w'", None),
        ("AssertionError: Rank 21: found NaN in the loss", 21),
    ],
)
def test_the_rank_comes_from_a_label_or_from_the_message(line, rank):
    assert first(line).rank == rank


def test_a_supervisors_exception_is_not_the_first_failure():
    assert (rules(RELAY), first(RELAY).own) == (["job.relayed"], False)
    named = first("(VllmWorker rank=2 pid=41) KeyError: 'w'\n" + RELAY)
    assert (named.rank, named.own) == (2, True)


def test_a_dead_actors_host_is_named():
    (one,) = of("ray.exceptions.ActorDiedError: gone\n\tclass_name: Learner\n\tpid: 12\n\tip: 10.0.0.7\n")
    assert (one.hosts, one.preempt_job) == (["10.0.0.7"], False)


@pytest.mark.parametrize(("model", "rule"), [("H100 80GB HBM3", "manager_down"), ("L40S", "not_applicable")])
def test_a_fabric_manager_that_does_not_start_matters_only_with_switches(model, rule):
    assert [one for one in rules(NOT_STARTED + gpus(model)) if one != "smi.healthy"] == [f"fabric.{rule}"]


def test_an_unknown_failure_of_the_fabric_manager_is_no_all_clear():
    assert rules(gpus("H200")) == ["smi.healthy"]
    found = of("Failed to reload nvidia-fabricmanager.service: no such job type\n" + gpus("H200"))
    assert [one.kind for one in found] == ["missing_data"]


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        ("ERROR Worker proc W-3 died unexpectedly (exit code: -9)", "job.killed"),
        ("[Rank 2] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=4)", "job.timeout"),
        ("[rank3]: RuntimeError: DeepEP error: CPU recv timeout", "job.timeout"),
        ("TimeoutError: RPC call to run_step timed out.", "job.timeout"),
        ("[W506 07:08:09 socket.cpp:9] waitForInput: socket S(fd=4) timed out after 9ms", "job.rendezvous"),
        ("slurmd: fatal: Unable to determine this slurmd's NodeName", "slurm.setup"),
        ("slurmstepd: error: execve(): /var/spool/d/job7/slurm_script: Permission denied", "slurm.spool"),
        ("[ 9.5] efa 0000:10:1b.0: probe with driver efa failed with error -110", "nic.probe_failed"),
        ("[ 9.5] amdgpu: qcm fence wait loop timeout expired", "amd.hang"),
    ],
)
def test_known_endings_move_no_job(text, rule):
    assert [(one.why.rule, one.preempt_job) for one in of(text)] == [(rule, False)]


def test_a_deferred_probe_is_no_failure_of_the_adapter():
    assert "nic.probe_failed" not in rules("[ 9.5] mlx5_core: probe of 0000:03:00.0 failed with error -517")


def test_a_lone_report_names_both_ends():
    line = "n1:5:6 [0] ib.cc:9 NCCL WARN NET/IB : Got completion from peer 10.0.0.9<1> with status=12"
    assert "n1 got no answer from 10.0.0.9" in verdicts(of(line), 100, False)


def test_a_time_limit_is_nobodys_failure():
    line = "slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 2026-05-06T07:08:09 DUE TO TIME LIMIT ***"
    assert "failed first" not in verdicts(of(line), 100, False)
