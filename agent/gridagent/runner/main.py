"""The runner: the only process that stays between a launcher and a rank, and supervises it.

A launcher takes its worker's exit for the end of the rank. But a rank may move, be recovered or start again,
and the launcher must see only the end of the job.
"""

from types import FrameType
from typing import Protocol

from gridagent.job.decide import decide
from gridagent.job.decision import Decision, Verdict
from gridagent.job.view import JobView
from gridagent.runner.ports import Ports
from gridagent.runner.relay import NOTICES


class Placement(Protocol):
    """How a runner is placed in its job: what it starts, and from whom it hears of the other ranks.

    The runner calls these in its main thread: `begin` once, then `observe` to `follow` in rounds, then `end`.
    """

    @property
    def ending_signals(self) -> tuple[int, ...]:
        """The signals that tell the runner to end."""

    @property
    def pause_s(self) -> float:
        """How long the runner may sleep now, unless a signal or a report comes."""

    def signal_for(self, number: int) -> int:
        """Return the signal that the rank gets if the runner gets this one."""

    def begin(self) -> None:
        """Start the rank, if this runner begins with one. Raises `LaunchError`."""

    def observe(self) -> JobView:
        """Take in what has happened, also the exit of the worker, and return all that is known."""

    def follow(self, decision: Decision) -> None:
        """Note a decision that the runner has carried out, and keep a spare ready if one is wanted."""

    def end(self, decision: Decision) -> None:
        """Tell whoever must know of the end. The worker is gone."""


class Runner:
    """Asks the job core what becomes of its rank, and does that."""

    def __init__(self, ports: Ports, placement: Placement) -> None:
        self._clock = ports.clock
        self._process = ports.process
        self._worker = ports.worker
        self._files = ports.files
        self._placement = placement

    def run(self) -> int:
        """Run until the job is over, and return its status. A negative one is a signal's number.

        Raises `LaunchError` if the first process cannot be started.
        """
        for number in (*self._placement.ending_signals, *NOTICES):
            self._process.catch(number, self._on_signal)
        self._placement.begin()
        while not (decision := self._decide()).is_end:
            if decision.verdict is Verdict.FENCE:
                self._worker.kill()
            self._worker.suspend(decision.verdict is Verdict.SUSPEND)
            self._placement.follow(decision)
        self._worker.children.end_warm()
        self._worker.kill()
        self._placement.end(decision)
        self._files.unregister()
        self._process.prepare_exit(decision.status, lambda: self._worker.cancellation.signal_count)
        return decision.status

    def _decide(self) -> Decision:
        self._process.wait(self._placement.pause_s, self._worker.child)
        view = self._placement.observe()
        return decide(view, self._clock.monotonic_s())

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        number = self._placement.signal_for(number)
        if number in self._placement.ending_signals:
            self._worker.cancellation.record(number)
        elif self._process.witness.has_seen_notice():
            return
        self._worker.pass_signal_on(number)
