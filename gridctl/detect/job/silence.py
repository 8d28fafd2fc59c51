"""Decide whether a job whose ranks all run makes no progress, and when that counts as a hang. Pure.

A hang is *located* early: its stacks are taken, and an incident opens. The job is restarted only later,
since a stalled file server or object store looks the same, and mostly comes back.
"""

from collections.abc import Callable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from gridctl.model.fleet import Rank, join_names
from gridctl.model.policy import Hangs
from gridctl.model.recovery.ladder import Trouble
from gridctl.model.recovery.launches import Runner

#: For a job whose rhythm is not known. A known one makes the limit longer only if its steps or pauses ask so.
_IDLE_S = 300.0
_LOCATE_S_MIN, _RESTART_S_MIN = 20.0, 90.0
_LOCATE_STEPS, _STEPS_KNOWN = 8, 10
#: A job that has paused before hangs only after a pause this many times as long.
_PAUSE_FACTOR = 3.0


class Silence(msgspec.Struct, frozen=True, kw_only=True):
    """The running runners of a job, by rank; and its `ranks` that have a session. See `JobObservation`."""

    runners: Mapping[int, Runner]
    ranks: Sequence[Rank]
    stepped_unix_s: float
    now_unix_s: float
    gpu_state: Callable[[Runner], str]
    is_finishing: bool  #: a rank has exited well, so the others' last work has no rhythm

    def hang(self, hangs: Hangs, *, early: bool) -> Trouble | None:
        """Any sign of life of any rank keeps the job alive: one evaluates or saves while the others wait."""
        runners = self.runners.values()
        if not self._can_judge():
            return None
        marks = (r.local(max(r.of.activity.progress_unix_s, r.of.started_unix_s)) for r in runners)
        since_unix_s = max(self.stepped_unix_s, *marks)
        # By the oldest report, so that a controller that lags does not take that for the job's silence.
        quiet_s = min(runner.node.seen_unix_s for runner in runners) - since_unix_s
        locate_s, restart_s = self._limits_s(hangs)
        if quiet_s <= (limit_s := locate_s if early else restart_s):
            return None
        # A rank that waits for NCCL keeps a CPU and its GPU busy.
        awake = [r for r in runners if not (r.of.activity.in_collective and r.gpus)]
        if any(self.gpu_state(runner) == "working" for runner in awake):
            return None
        busy = [r for r in awake if self.gpu_state(r) or self._idle_s(r) < limit_s]
        if busy and quiet_s <= hangs.busy_s:
            return None
        return replace(self._describe(busy, since_unix_s, quiet_s), due_unix_s=since_unix_s + restart_s)

    def _idle_s(self, runner: Runner) -> float:
        return self.now_unix_s - runner.local(runner.of.activity.busy_unix_s)

    def _can_judge(self) -> bool:
        """Return whether silence means anything: each rank has made progress, and is free to make more."""
        seen = [runner.of.activity for runner in self.runners.values()]
        return (
            all(runner.answers and not runner.of.suspended for runner in self.runners.values())
            and all(activity.progress_unix_s and not activity.traced for activity in seen)
            and any(not activity.stopped_unix_s for activity in seen)
        )

    def _limits_s(self, hangs: Hangs) -> tuple[float, float]:
        """Return after how long an idle job's hang is located, and after how long it is restarted."""
        statuses = [runner.of for runner in self.runners.values()]
        paused_s = _PAUSE_FACTOR * min(status.activity.longest_quiet_s for status in statuses)
        steps_s = (rank.step_s_median for rank in self.ranks if rank.step >= _STEPS_KNOWN)
        rhythm_s = max((*steps_s, *(status.activity.rhythm_s for status in statuses)))
        has_rhythm = rhythm_s and not self.is_finishing
        locate_s = max(_LOCATE_S_MIN if has_rhythm else _IDLE_S, _LOCATE_STEPS * rhythm_s, paused_s)
        learned_s = max(locate_s, min(_IDLE_S, max(_RESTART_S_MIN, _PAUSE_FACTOR * locate_s)))
        of_site_s = hangs.idle_s and max(hangs.idle_s, paused_s)
        restart_s = max(status.hang_s for status in statuses) or of_site_s or learned_s
        return min(locate_s, restart_s), restart_s

    def _describe(self, busy: list[Runner], since_unix_s: float, quiet_s: float) -> Trouble:
        """Blame a rank if it alone is behind in the collectives."""
        counts = {rank: runner.of.activity.collectives for rank, runner in self.runners.items()}
        behind = [rank for rank, count in counts.items() if 0 <= count < max(counts.values())]
        text = f"no rank has made progress for {quiet_s:.0f} s"
        busy_ranks = join_names(str(runner.of.rank) for runner in busy)
        text += f", though rank {busy_ranks} is busy" if busy else ", and none computes"
        if behind:
            text += f"; the others wait for rank {join_names(map(str, behind))}"
        hang = Trouble(kind="hang", text=text, since_unix_s=since_unix_s)
        if len(behind) != 1:
            return hang
        return replace(hang, node=self.runners[behind[0]].node.name, rank=behind[0])
