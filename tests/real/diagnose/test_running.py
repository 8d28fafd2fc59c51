"""`gridctl diagnose --running` explains real jobs that gridctl has not started, and leaves them alone."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

import support.jobs
from support.fleets.agents import wait_for
from support.marks import in_full
from support.services import nvml_stub

library, stub = nvml_stub.library, nvml_stub.stub
JOBS = Path(next(iter(support.jobs.__path__)))
TROUBLED, DRIVEN = JOBS / "troubled_job.py", JOBS / "driven_workers.py"
LOOKS_MAX = 8


def line_of(script, mark):
    number = next(
        at for at, line in enumerate(script.read_text().splitlines(), 1) if line.endswith(f"# {mark}")
    )
    return f"{script.name}:{number} "


def diagnose(folder, *words, given=None):
    done = subprocess.run(
        [sys.executable, "-m", "gridctl", "diagnose", *words],
        input=given,
        env={**os.environ, "GRIDCTL_HOME": str(folder / "home")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def whole_look(folder, *words):
    """A look has a deadline, which py-spy may miss on a loaded machine. It then says so, and is repeated."""
    for _ in range(LOOKS_MAX):
        found = json.loads(diagnose(folder, *words, "-o", "json"))
        if not any(one["why"]["rule"] == "running.unread" for one in found):
            break
    return [one for one in found if one["why"]["rule"].startswith("running.") and one["fault"] != "monitor"]


@contextlib.contextmanager
def started(folder, *words):
    environ = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    process = psutil.Popen([sys.executable, *words], cwd=folder, env=environ)
    try:
        yield process
    finally:
        for one in [*process.children(recursive=True), process]:
            with contextlib.suppress(psutil.Error):
                one.kill()
        process.wait()


class Job:
    def __init__(self, folder, launcher):
        self.folder, self.launcher = folder, launcher

    def take_up(self, trouble):
        """Return the ranks' processes, once all have the trouble."""
        for report in self.folder.glob(f"in {trouble} ?"):
            report.unlink()
        self.wish(trouble)
        return [self.pid_in(trouble, rank) for rank in range(4)]

    def wish(self, trouble):
        (self.folder / "next").write_text(trouble)
        (self.folder / "next").rename(self.folder / "trouble")

    def pid_in(self, trouble, rank):
        report = self.folder / f"in {trouble} {rank}"
        wait_for(report.name, report.exists)
        return int(report.read_text())

    def answer(self):
        """Return the rule, the answer, and the ranks that it names."""
        (one,) = whole_look(self.folder, f"--pid={self.launcher.pid}")
        assert not one["preempt_job"]
        return one["why"]["rule"], one["why"]["evidence"][0], [event["rank"] for event in one["events"]]

    def is_found(self, rule, mark, rank=2):
        found, answer, ranks = self.answer()
        assert (found, ranks) == (rule, [rank]), answer
        assert line_of(TROUBLED, mark) in answer
        return answer

    def recover(self, *pids):
        self.wish("")
        for pid in pids:
            os.kill(pid, signal.SIGUSR1)
        self.take_up("")


@pytest.fixture
def job(tmp_path):
    (tmp_path / "trouble").write_text("")
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=4"]
    with started(tmp_path, *torchrun, TROUBLED) as launcher:
        job = Job(tmp_path, launcher)
        job.take_up("")
        yield job


def test_five_hangs_are_located_and_the_job_goes_on_after_each_look(job):
    for trouble in ("lock", "sleep"):
        pid = job.take_up(trouble)[2]
        assert job.is_found("running.odd-one", trouble).startswith("Stuck: rank 2 on ")
        job.recover(pid)

    job.wish("loader")
    worker = job.pid_in("worker", 2)
    assert job.is_found("running.odd-one", "loader").startswith("Stuck: a worker of rank 2 on ")
    job.recover(worker)

    stopped = psutil.Process(job.pid_in("", 1))
    stopped.suspend()
    rule, answer, ranks = job.answer()
    assert (rule, ranks, stopped.status()) == ("running.odd-one", [1], psutil.STATUS_STOPPED)
    assert "is stopped by a signal, at troubled_job.py:" in answer
    stopped.resume()

    job.take_up("mismatch")
    job.is_found("running.odd-one", "mismatch")
    texts = (diagnose(job.folder, f"--pid={job.launcher.pid}") for _ in range(LOOKS_MAX))
    text = next(text for text in texts if "Not everything" not in text)
    assert text.startswith("Stuck: rank 2 on ")
    labelled = "".join(f"0: {line}\n" for line in text.splitlines())
    again = diagnose(job.folder, given=labelled)
    assert again.splitlines()[0] == text.splitlines()[0]
    assert "Not understood" not in again


def test_healthy_jobs_are_not_called_stuck_and_a_slow_rank_is_named(job):
    assert job.answer()[0] == "running.training"
    job.take_up("evaluation")
    rule, answer, ranks = job.answer()
    assert (rule, ranks) == ("running.alone", [0])
    assert answer.startswith("Slow: rank 0 on ")
    job.take_up("slow")
    job.is_found("running.slow", "slow")
    job.take_up("uploads")
    job.is_found("running.slow", "uploads")
    job.take_up("long steps")
    assert job.answer()[0] == "running.still"


@pytest.mark.parametrize("rank", [1, *in_full(0)])
def test_the_workers_of_a_driver_are_found_without_a_pid(tmp_path, rank):
    with started(tmp_path, DRIVEN, str(rank)):
        wait_for("all workers", lambda: len(list(tmp_path.glob("joined *"))) == 3)
        found = whole_look(tmp_path, "--running")
    (ours,) = (one for one in found if DRIVEN.name in one["why"]["evidence"][0])
    assert ours["why"]["evidence"][0].startswith(f"Stuck: rank {rank} on ")
    assert line_of(DRIVEN, "driven") in ours["why"]["evidence"][0]


@pytest.mark.parametrize(("temp", "said"), [(40, "No training process"), ("hang", "NVML has not answered")])
def test_the_gpus_are_read_and_a_hung_driver_holds_nothing_up(tmp_path, stub, temp, said):
    stub.set("count", 2)
    stub.set("0/field230", 2)
    stub.set("1/temp", temp)
    with started(tmp_path, "-c", "import time; time.sleep(600)") as idle:
        texts = (" ".join(diagnose(tmp_path, f"--pid={idle.pid}").split()) for _ in range(LOOKS_MAX))
        text = next(text for text in texts if "reboot the node" in text)  # NVML's reader has a deadline too
    assert said in text
