"""A pod's main process: it places a runner on each GPU, and tells them what the other pods know."""

import contextlib
import os
import queue
import random
import secrets
import signal
import subprocess
import sys

from gridagent.common.home import AgentConfig, Home
from gridagent.common.local.environment import hold_s, seat_from_environment
from gridagent.common.notice import print_notice
from gridagent.job.decide import decide
from gridagent.job.decision import Decision
from gridagent.job.ports import Clock
from gridagent.job.status import EXIT_LEFT, shell_status
from gridagent.job.view import JobView, Pod
from gridagent.node.users.guest_home import guest_of
from gridagent.runner.placement.pod.channel import Channel, PodNews, RankNews, socket_pair
from gridagent.runner.placement.pod.layout import Layout
from gridagent.runner.placement.pod.ledger import Ledger, RankRecord, View
from gridagent.runner.placement.pod.peers import Peers
from gridagent.runner.registry import announce
from gridagent.runner.reports import IN_POD
from gridagent.runner.spec import LaunchError, session_environment
from gridagent.wire.quorum import is_wanted

_POLL_S = 0.1
_ROUND_S = 0.5
_REMIND_S = 30.0
#: How many pods are asked in a round. News reaches N pods in about log N rounds.
_ASKED = 4
#: How long to wait for the other pods to start, as torch does for its ranks.
START_S = 1800.0
#: How long to stay after the end, for runners to exit and for other pods to learn of it.
_LINGER_S = 32.0


class PlacedRunner:
    """The process of one GPU's runner.

    Args:
        args: The arguments of `gridagent` that start it, beginning with `exec`.
        environment: Its environment.
        ranks: Those that it is taken to hold until its first news; None with restarts, where it sends none.
    """

    def __init__(self, args: list[str], environment: dict[str, str], ranks: list[int] | None) -> None:
        own_end, its_end = socket_pair()
        self.channel = Channel(own_end, RankNews)
        self.news = RankNews(ranks or [])
        passed = [] if ranks is None else [its_end]
        options = [f"--pod-channel={descriptor}" for descriptor in passed]
        command = [sys.executable, "-m", "gridagent", args[0], *options, *args[1:]]
        self.process = subprocess.Popen(command, env=environment, process_group=0, pass_fds=passed)
        os.close(its_end)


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
    """The main process of a pod: keeps a runner on each GPU until the Job's training ends.

    `run` waits for the other pods, then trains, and finally lingers so that the others learn of the end. The
    main thread starts the runners and updates the ledger. A second thread polls other pods, and queues their
    views for it. The constructor and `run` raise `LaunchError`.

    Args:
        home: The agent's home on this pod's node.
        layout: The Job's pods and ranks.
        rank_args: The `gridagent` arguments that start a rank.
        clock: The machine's.
    """

    def __init__(self, home: Home, layout: Layout, rank_args: list[str], clock: Clock) -> None:
        if not os.access(home.pods if guest_of(home) is None else home.launch, os.W_OK):
            raise LaunchError(
                f"cannot write to {home.pods}: mount the node's folder at that same path (a hostPath volume)"
            )
        self._home = home
        self._clock = clock
        self._layout = layout
        self._rank_args = rank_args
        self._ledger = Ledger(layout, secrets.token_hex(8), hold_s(), quorum=is_wanted(os.environ))
        self._peers = Peers(layout)
        self._others = [index for index in range(len(layout.hosts)) if index != layout.index]
        self._rounds: queue.SimpleQueue[list[View]] = queue.SimpleQueue()
        self._runners: list[PlacedRunner] = []  #: those that have not exited
        self._statuses: list[int] = []  #: of the others
        self._signal = 0
        self._is_over = False
        home.launch.mkdir(mode=0o700, exist_ok=True)
        seat = seat_from_environment({**os.environ, "GRIDAGENT_SLOT": layout.job})
        self._entry = announce(home.launch, layout.job, seat)

    def run(self, *, restarts: bool = False) -> int:
        """Run the pod until the training ends, and return its exit status.

        That is 0 if all ranks have finished, `EXIT_LEFT` if only this pod ends, or else a rank's status.
        """
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._stop)
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, self._signal_runners)
        self._clock.start_thread(self._keep_asking)
        self._wait_for_start()
        if not self._signal:
            self._start_runners(restarts=restarts)
        while not (decision := self._decide(restarts=restarts)).is_end:
            pass
        self._ledger.share(decision)
        self._log(f"exits with status {decision.status}: {decision.why}")
        self._linger()
        return decision.status

    def _wait_for_start(self) -> None:
        started_s = reminded_s = self._clock.monotonic_s()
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

    def _start_runners(self, *, restarts: bool) -> None:
        has_ranks = self._ledger.starts_ranks
        self._log("starts its ranks" if has_ranks else "starts its spares")
        args = [self._rank_args[0], *([] if has_ranks else ["--as-spare"]), *self._rank_args[1:]]
        for local_rank in range(self._layout.ranks_per_pod):
            environment = self._environment(local_rank)
            ranks = [int(environment["RANK"])] if has_ranks else []
            self._runners.append(PlacedRunner(args, environment, None if restarts else ranks))
        if self._signal:  # it has come meanwhile
            self._signal_runners(self._signal, None)

    def _decide(self, *, restarts: bool) -> Decision:
        """Runners with restarts know by themselves when the job ends."""
        now_s = self._tick()
        statuses = self._statuses if restarts else None
        pod = Pod(signal=self._signal, has_runners=bool(self._runners), runner_statuses=statuses)
        return decide(JobView(pod=pod) if restarts else self._ledger.job_view(now_s, pod), now_s)

    def _linger(self) -> None:
        self._is_over = True
        own = self._ledger.view
        until_s = self._clock.monotonic_s() + _LINGER_S
        unaware = self._others if own.verdict else []
        while (unaware or self._runners) and self._tick() < until_s:
            concerned = [own.starters] if own.verdict and own.verdict.status else [own.starters, []]
            views = self._peers.poll(unaware)
            unaware = [view.index for view in views if not view.verdict and view.starters in concerned]
        self._signal_runners(signal.SIGKILL, None)

    def _tick(self) -> float:
        """Wait a moment, take in what has happened, and return the time."""
        self._clock.sleep(_POLL_S)
        now_s = self._clock.monotonic_s()
        while not self._rounds.empty():
            self._ledger.merge(self._rounds.get(), now_s, self._peers.unscheduled.copy())
        for runner in list(self._runners):
            self._follow(runner, now_s)
        self._reap_orphans()
        self._peers.publish(self._ledger.view)
        return now_s

    def _follow(self, runner: PlacedRunner, now_s: float) -> None:
        status = runner.process.poll()
        for news in runner.channel.receive():
            runner.news = news
            if news.status is not None:
                self._record_exit(news, news.status)
        news = runner.news
        has_rank = bool(news.ranks) and news.status is None
        if status is not None:
            self._runners.remove(runner)
            self._statuses.append(shell_status(status))
            runner.channel.close()
            if has_rank and not (self._signal or self._is_over or status == EXIT_LEFT):
                self._record_exit(news, shell_status(status))  # it could not start its rank, or was killed
        elif has_rank:
            self._ledger.record(news.ranks, RankRecord(news.generation))
            self._ledger.beat(now_s)
            newest = self._ledger.view.ranks[news.ranks[0]].epoch
            runner.channel.send(PodNews(news.ranks[0], newest, self._is_over))
        else:
            runner.channel.send(PodNews(is_over=self._is_over))

    def _record_exit(self, news: RankNews, status: int) -> None:
        self._ledger.record(news.ranks, RankRecord(news.generation, True, status, news.is_recoverable))
        self._log(f"saw rank {news.ranks[0]} exit with status {status}")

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
            IN_POD: "1",
        }

    def _reap_orphans(self) -> None:
        """A container's first process inherits the children of every process that dies."""
        runners = {runner.process.pid for runner in self._runners}
        with contextlib.suppress(ChildProcessError):
            while child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if child.si_pid in runners:
                    return
                os.waitpid(child.si_pid, 0)

    def _keep_asking(self) -> None:
        with contextlib.suppress(RuntimeError):  # Python is exiting, and has closed the pool
            while True:
                gathers = self._layout.index == 0 and not self._ledger.view.starters
                count = len(self._others) if gathers else min(_ASKED, len(self._others))
                self._rounds.put(self._peers.poll(random.sample(self._others, count)))
                self._clock.sleep(_ROUND_S)

    def _stop(self, number: int, frame: object) -> None:
        if number != self._signal:
            self._signal = number
            self._signal_runners(number, frame)

    def _signal_runners(self, number: int, _frame: object) -> None:
        for runner in self._runners:
            with contextlib.suppress(ProcessLookupError):
                os.kill(runner.process.pid, number)

    def _log(self, text: str) -> None:
        print_notice(f"pod {self._layout.index} of {self._layout.job} {text}")
