"""Keep a rank or a spare running on each of a pod's GPUs, and exit when the Job's training ends."""

import contextlib
import os
import queue
import random
import secrets
import signal
import subprocess
import sys
import threading
import time
from collections import Counter

import msgspec

from gridagent.common.home import AgentConfig, Home
from gridagent.common.local.environment import EXIT_LEFT, hold_s, seat_from_environment
from gridagent.common.notice import print_notice
from gridagent.node.exits import notes
from gridagent.node.exits.process import shell_status
from gridagent.node.exits.starts import announce_start
from gridagent.node.users.guest_home import guest_of
from gridagent.runner.parking import FAILURES_MAX
from gridagent.runner.placement.pod.layout import Layout
from gridagent.runner.placement.pod.ledger import GRACE_S, Ledger, RankRecord, Verdict, View
from gridagent.runner.placement.pod.peers import Peers
from gridagent.runner.registry import announce
from gridagent.runner.reports import REPORT_TO, Inbox, RankReport
from gridagent.runner.spec import LaunchError, session_environment
from gridagent.wire.quorum import is_wanted

_POLL_S = 0.1
_ROUND_S = 0.5
_REMIND_S = 30.0
#: How many pods are asked in a round. News reaches N pods in about log N rounds.
_ASKED = 4
#: How long to wait for the other pods to start, as torch does for its ranks.
START_S = 1800.0
#: How long to stay after the end, for workers to exit and for other pods to learn of it.
_LINGER_S = 30.0
_PID_MAX = 1 << 22


class Worker:
    """A process of a pod that runs one rank, spare or runner.

    Args:
        args: The arguments of `gridagent` that start it.
        environment: Its environment.
        ranks: The ranks that it is taken to hold until its first report.
    """

    def __init__(self, args: list[str], environment: dict[str, str], ranks: list[int]) -> None:
        name = f"gridagent-{secrets.token_hex(16)}"
        self._reports = Inbox(name)
        self._environment = {**environment, REPORT_TO: name}
        self._process = subprocess.Popen(
            [sys.executable, "-m", "gridagent", *args], env=self._environment, process_group=0
        )
        self.pid = self._process.pid
        self.report = RankReport(ranks)
        self.stop: notes.Note | None = None  #: why the launcher ends it
        self.outdated_s: float | None = None  #: since when another process is known to have its rank

    def poll(self) -> int | None:
        """Update `report`, and return the exit status as a shell would; None while the process runs.

        Do not use the worker again once it has returned a status.
        """
        status = self._process.poll()
        for _, data in self._reports.receive():
            with contextlib.suppress(msgspec.MsgspecError):
                self.report = msgspec.json.decode(data, type=RankReport)
        if status is None:
            return None
        self._reports.close()
        self.send_signal(signal.SIGKILL)  # its children may hold the GPU
        if self.report.ranks:
            self._note_exit(status)
        return shell_status(status)

    def send_signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, number)

    def _note_exit(self, status: int) -> None:
        """Leave a note of the exit for the agent.

        The note does not use the worker's pid: on the node, that number is another process's.
        """
        unused_pid = _PID_MAX + 1 + secrets.randbits(30)
        if not self.report.session:
            announce_start(self._environment, unused_pid)
        folder = notes.folder_of(self._environment["GRIDAGENT_SOCKET"])
        notes.write_child(folder, self.report.session or unused_pid, status, self.stop)


def count_ranks(wanted: str) -> str:
    """Turn torchrun's words for one rank per GPU into a number; 1 without GPUs. Raises `LaunchError`."""
    if wanted not in ("auto", "gpu"):
        return wanted
    code = "import torch; print(torch.accelerator.device_count() or 1)"  # the launcher stays small
    found = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, check=False)
    if found.returncode:
        raise LaunchError("torch cannot count this pod's GPUs: pass --ranks-per-pod")
    return found.stdout.split()[-1]


class PodLauncher:
    """The main process of a pod: keeps a rank or a spare on each GPU until the Job's training ends.

    `run` waits for the other pods, then trains, and finally lingers so that the others learn of the end. The
    main thread starts the workers and updates the ledger. A second thread polls other pods, and queues their
    views for it. The constructor and `run` raise `LaunchError`.

    Args:
        home: The agent's home on this pod's node.
        layout: The Job's pods and ranks.
        rank_args: The `gridagent` arguments that start a rank.
    """

    def __init__(self, home: Home, layout: Layout, rank_args: list[str]) -> None:
        if not os.access(home.pods if guest_of(home) is None else home.launch, os.W_OK):
            raise LaunchError(
                f"cannot write to {home.pods}: mount the node's folder at that same path (a hostPath volume)"
            )
        self._home = home
        self._layout = layout
        self._rank_args = rank_args
        self._ledger = Ledger(layout, secrets.token_hex(8), hold_s(), quorum=is_wanted(os.environ))
        self._peers = Peers(layout)
        self._others = [index for index in range(len(layout.hosts)) if index != layout.index]
        self._rounds: queue.SimpleQueue[list[View]] = queue.SimpleQueue()
        self._workers: dict[int, Worker] = {}  #: by local rank
        self._runners: list[Worker] = []  #: replace `_workers` with --max-restarts
        self._failures: Counter[int] = Counter()
        self._signal = 0
        home.launch.mkdir(mode=0o700, exist_ok=True)
        seat = seat_from_environment({**os.environ, "GRIDAGENT_SLOT": layout.job})
        self._entry = announce(home.launch, layout.job, seat)

    def run(self, *, restarts: bool = False) -> int:
        """Run the pod until the training ends, and return its exit status.

        That is 0 if all ranks have finished, `EXIT_LEFT` if only this pod ends, or else a rank's status. With
        `restarts`, each GPU gets a runner.
        """
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._stop)
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, self._signal_ranks)
        threading.Thread(target=self._keep_asking, daemon=True).start()
        self._wait_for_start()
        verdict = self._train_with_restarts() if restarts else self._train()
        self._log(f"exits with status {verdict.status}: {verdict.why}")
        self._linger()
        return verdict.status

    def _wait_for_start(self) -> None:
        started_s = reminded_s = time.monotonic()
        while not (self._ledger.view.starters or self._signal):
            if (now_s := self._tick()) - reminded_s > _REMIND_S:
                reminded_s = now_s
                errors = sorted(self._peers.errors.copy().items())[:_ASKED]
                silent = ", ".join(f"{self._layout.hosts[index]} ({why})" for index, why in errors)
                text = (
                    f"{silent or self._layout.hosts[0]}: check that the pods run, that --pods is the Job's"
                    f" parallelism, that a headless Service names them, and that port {self._layout.port} is"
                    " open between them"
                )
                if now_s - started_s > START_S:
                    raise LaunchError(f"gave up waiting for {text}")
                self._log(f"waits for {text}")

    def _train(self) -> Verdict:
        local_ranks = range(self._layout.ranks_per_pod)
        if self._ledger.starts_ranks and not self._signal:
            self._log("starts its ranks")
            for local_rank in local_ranks:
                self._start(local_rank, is_rank=True)
        while not (verdict := self._ledger.verdict(self._tick())):
            if self._signal:
                if not self._workers:
                    return Verdict(EXIT_LEFT, f"it received {signal.Signals(self._signal).name}")
                self._end_workers(self._signal)
            elif not self._home.cordon_flag.exists():
                for local_rank in local_ranks:
                    if local_rank not in self._workers and self._failures[local_rank] < FAILURES_MAX:
                        self._start(local_rank, is_rank=False)
        return verdict

    def _train_with_restarts(self) -> Verdict:
        """Start a runner for each GPU, and wait for all. Runners know by themselves when the job ends."""
        flags = [] if self._ledger.starts_ranks else ["--as-spare"]
        self._log("starts its spares" if flags else "starts its ranks")
        args = [self._rank_args[0], *flags, *self._rank_args[1:]]
        runners = [Worker(args, self._environment(at), []) for at in range(self._layout.ranks_per_pod)]
        self._runners = runners
        statuses = []
        forwarded = 0
        while runners:
            self._tick()
            for runner in list(runners):
                if (status := runner.poll()) is not None:
                    runners.remove(runner)
                    statuses.append(status)
                elif self._signal != forwarded:
                    runner.send_signal(self._signal)
            forwarded = self._signal
        if self._signal:
            return Verdict(EXIT_LEFT, f"it received {signal.Signals(self._signal).name}")
        status = next(filter(None, statuses), 0)
        verdict = Verdict(status, "the job has failed" if status else "all ranks have finished")
        if status != EXIT_LEFT:
            self._ledger.view.verdict = verdict
        return verdict

    def _linger(self) -> None:
        self._end_workers(signal.SIGTERM)
        own = self._ledger.view
        until_s = time.monotonic() + _LINGER_S
        unaware = self._others if own.verdict else []
        while (unaware or self._workers) and self._tick() < until_s:
            concerned = [own.starters] if own.verdict and own.verdict.status else [own.starters, []]
            views = self._peers.poll(unaware)
            unaware = [view.index for view in views if not view.verdict and view.starters in concerned]
        for worker in self._workers.values():
            worker.send_signal(signal.SIGKILL)

    def _tick(self) -> float:
        """Wait a moment, take in what has happened, and return the time."""
        time.sleep(_POLL_S)
        now_s = time.monotonic()
        while not self._rounds.empty():
            self._ledger.merge(self._rounds.get(), now_s, self._peers.unscheduled.copy())
        for local_rank, worker in list(self._workers.items()):
            if (status := worker.poll()) is not None:
                self._ended(local_rank, status)
            elif worker.report.ranks:
                self._ledger.record(worker.report.ranks, RankRecord(worker.report.epoch))
                self._ledger.beat(now_s)
                self._fence_if_replaced(worker, now_s)
        self._reap_orphans()
        self._peers.publish(self._ledger.view)
        return now_s

    def _environment(self, local_rank: int) -> dict[str, str]:
        layout = self._layout
        view = self._ledger.view
        return {
            **({"OMP_NUM_THREADS": "1"} if layout.ranks_per_pod > 1 else {}),  # as under torchrun
            "PYTHONUNBUFFERED": "1",
            **os.environ,
            **layout.variables(local_rank, view.starters, view.launcher),
            **session_environment(self._home, AgentConfig(node="", listen=f"{layout.address}:0"), layout.job),
            "MASTER_ADDR": view.master,
            "GRIDAGENT_SLOT": layout.job,
        }

    def _start(self, local_rank: int, *, is_rank: bool) -> None:
        environment = self._environment(local_rank)
        args = self._rank_args if is_rank else ["park", f"--home={self._home.root}"]
        ranks = [int(environment["RANK"])] if is_rank else []
        self._workers[local_rank] = Worker(args, environment, ranks)

    def _ended(self, local_rank: int, status: int) -> None:
        worker = self._workers.pop(local_rank)
        report = worker.report
        # A script that saves and exits with 0 on SIGTERM has not finished its training.
        if worker.stop or self._signal or status == EXIT_LEFT:
            self._failures[local_rank] = 0
        elif report.ranks:
            self._ledger.record(report.ranks, RankRecord(report.epoch, True, status, report.recoverable))
            self._log(f"saw rank {report.ranks[0]} exit with status {status}")
            self._failures[local_rank] = 0 if status and report.recoverable else FAILURES_MAX
        elif status != 128 + signal.SIGKILL:  # which is how the agent ends a spare
            self._failures[local_rank] += 1
            self._log(
                f"saw a spare exit with status {status} ({self._failures[local_rank]} of {FAILURES_MAX})"
            )

    def _fence_if_replaced(self, worker: Worker, now_s: float) -> None:
        rank = worker.report.ranks[0]
        epoch = self._ledger.view.ranks[rank].epoch
        worker.outdated_s = (worker.outdated_s or now_s) if epoch > worker.report.epoch else None
        if worker.outdated_s and now_s - worker.outdated_s > GRACE_S and not worker.stop:
            self._log(f"fences its process of rank {rank}: generation {epoch} trains without it")
            worker.stop = notes.Note("retired", time.time())
            worker.send_signal(signal.SIGKILL)

    def _end_workers(self, number: int) -> None:
        for worker in self._workers.values():
            if not worker.stop:
                worker.stop = notes.Note("stop" if self._signal else "ended", time.time(), status=-number)
                worker.send_signal(number if worker.report.ranks else signal.SIGKILL)

    def _reap_orphans(self) -> None:
        """A container's first process inherits the children of every process that dies."""
        workers = {worker.pid for worker in (*self._workers.values(), *self._runners)}
        with contextlib.suppress(ChildProcessError):
            while child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if child.si_pid in workers:
                    return
                os.waitpid(child.si_pid, 0)

    def _keep_asking(self) -> None:
        with contextlib.suppress(RuntimeError):  # Python is exiting, and has closed the pool
            while True:
                gathers = self._layout.index == 0 and not self._ledger.view.starters
                count = len(self._others) if gathers else min(_ASKED, len(self._others))
                self._rounds.put(self._peers.poll(random.sample(self._others, count)))
                time.sleep(_ROUND_S)

    def _stop(self, number: int, _frame: object) -> None:
        self._signal = number

    def _signal_ranks(self, number: int, _frame: object) -> None:
        for worker in (*self._workers.values(), *self._runners):
            if worker.report.ranks or self._runners:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(worker.pid, number)

    def _log(self, text: str) -> None:
        print_notice(f"pod {self._layout.index} of {self._layout.job} {text}")
