"""Find a job whose ranks all run and make no progress, and gather the evidence for the job core. Pure.

A silence is reported early: its stacks are taken, and an incident opens. It is only a suspicion, since an
upload, an outside evaluation and a stalled file server look the same.
"""

from collections.abc import Callable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from gridagent.job.evidence import rule
from gridagent.wire.rulings import Action, Evidence, Ground, Wait
from gridagent.wire.runner import Awaited
from gridctl.model.display import units
from gridctl.model.fleet import Rank, join_names
from gridctl.model.policy import Hangs
from gridctl.model.recovery.ladder import Fault
from gridctl.model.recovery.launches import Runner

#: For a job whose rhythm is not known. A known one makes the limit longer only if its steps or pauses ask so.
_IDLE_S = 300.0
_REPORT_S_MIN = 20.0
#: A node's status may show a runner's activity of so long ago. A shorter silence cannot be told from that.
_ACTIVITY_AGE_S = 5.0
_REPORT_STEPS, _STEPS_KNOWN = 8, 10
#: A job that has paused before is silent only after a pause this many times as long.
_PAUSE_FACTOR = 3.0


def countdown(hang: Fault, now_unix_s: float, *, is_armed: bool) -> str:
    """Say what becomes of a silent job if nobody acts."""
    if not (is_armed and hang.due_unix_s):
        return "it may go on by itself, and is not restarted unasked"
    left = units.elapsed(max(0.0, hang.due_unix_s - now_unix_s))
    return f"unless it goes on by itself, it is restarted in {left}"


def _has_entered(of_rank: Sequence[Awaited], wanted: Awaited) -> bool:
    """Return whether a rank is in a collective, or past it: a sender may leave long before a receiver."""
    return wanted in of_rank or any(
        one.group == wanted.group and (one.number, one.is_over) > (wanted.number, False) for one in of_rank
    )


class Silence(msgspec.Struct, frozen=True, kw_only=True):
    """The running runners of a job, by rank; and its `ranks` that have a session. See `JobObservation`."""

    runners: Mapping[int, Runner]
    ranks: Sequence[Rank]
    stepped_unix_s: float
    now_unix_s: float
    gpu_state: Callable[[Runner], str]
    is_finishing: bool  #: a rank has exited well, so the others' last work has no rhythm
    world_size: int = 0
    repeats: int = 0  #: as in `Wait`
    can_restart: bool = True

    def hang(self, hangs: Hangs, *, early: bool) -> Fault | None:
        """Return the hang once its restart is due; with `early`, as soon as it is to be reported.

        Any sign of life of any rank keeps the job alive: one evaluates or saves while the others wait.
        """
        if not self._can_judge():
            return None
        since_unix_s = self._since_unix_s
        quiet_s = self._quiet_s
        report_s = self._report_s(hangs)
        if self._is_deadlock() and quiet_s > min(report_s, _REPORT_S_MIN):
            text = f"all ranks wait in collectives that do not match: {self._awaited_text()}"
            return Fault(
                kind="hang", text=text, since_unix_s=since_unix_s, evidence=Evidence(Ground.DEADLOCK, text)
            )
        if self.is_alive(hangs):
            return None
        busy = [r for r in self._awake if self.gpu_state(r) or self._idle_s(r) < report_s]
        if busy and quiet_s <= hangs.busy_s:
            return None
        hang = self._describe(busy, since_unix_s, quiet_s)
        evidence = Evidence(Ground.SILENCE, hang.text, wait=self._wait(hangs, quiet_s, report_s))
        ruling = rule(Action.RESTART, evidence)
        if not (early or ruling.acts):
            return None
        due_unix_s = 0.0 if ruling.due_in_s is None else self.now_unix_s + ruling.due_in_s
        return replace(hang, evidence=evidence, due_unix_s=due_unix_s)

    def is_alive(self, hangs: Hangs) -> bool:
        """Return whether some rank has made progress lately, or works on its GPU."""
        if not self._can_judge():
            return False
        is_working = any(self.gpu_state(runner) == "working" for runner in self._awake)
        return is_working or self._quiet_s <= max(self._report_s(hangs), _ACTIVITY_AGE_S)

    @property
    def _since_unix_s(self) -> float:
        runners = self.runners.values()
        marks = (r.local(max(r.of.activity.progress_unix_s, r.of.started_unix_s)) for r in runners)
        return max(self.stepped_unix_s, *marks)

    @property
    def _quiet_s(self) -> float:
        """By the oldest report, so that a controller that lags does not take that for the job's silence."""
        return min(runner.node.seen_unix_s for runner in self.runners.values()) - self._since_unix_s

    @property
    def _awake(self) -> list[Runner]:
        """A rank that waits for NCCL keeps a CPU and its GPU busy."""
        return [r for r in self.runners.values() if not (r.of.activity.in_collective and r.gpus)]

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

    @property
    def _paused_s(self) -> float:
        return _PAUSE_FACTOR * min(runner.of.activity.longest_quiet_s for runner in self.runners.values())

    def _given_s(self, hangs: Hangs) -> float:
        """Return the timeout that the job's command line gives, or else the site's; 0 without either."""
        of_site_s = hangs.idle_s and max(hangs.idle_s, self._paused_s)
        return max(runner.of.hang_s for runner in self.runners.values()) or of_site_s or 0.0

    def _report_s(self, hangs: Hangs) -> float:
        """Return after how long an idle job's silence is reported."""
        steps_s = (rank.step_s_median for rank in self.ranks if rank.step >= _STEPS_KNOWN)
        rhythm_s = max((*steps_s, *(runner.of.activity.rhythm_s for runner in self.runners.values())))
        has_rhythm = rhythm_s and not self.is_finishing
        learned_s = max(_REPORT_S_MIN if has_rhythm else _IDLE_S, _REPORT_STEPS * rhythm_s, self._paused_s)
        return min(learned_s, self._given_s(hangs) or learned_s)

    def _wait(self, hangs: Hangs, quiet_s: float, report_s: float) -> Wait:
        seen = [runner.of.activity for runner in self.runners.values()]
        return Wait(
            seen_s=round(min([quiet_s, *(one.quiet_s for one in seen if one.quiet_s is not None)]), 1),
            given_s=self._given_s(hangs),
            collective_timeout_s=max(one.timeout_s for one in seen),
            in_collective=any(one.in_collective for one in seen),
            least_s=report_s,
            repeats=self.repeats,
            is_finishing=self.is_finishing,
            can_restart=self.can_restart,
        )

    def _is_deadlock(self) -> bool:
        """Return whether all ranks wait in collectives, and none of those has all its members."""
        awaited = [runner.of.activity.awaited for runner in self.runners.values()]
        if len(awaited) < self.world_size or not all(awaited):
            return False
        pending = {one for of_rank in awaited for one in of_rank if not one.is_over}
        return all(sum(_has_entered(of_rank, one) for of_rank in awaited) < one.size for one in pending)

    def _awaited_text(self) -> str:
        ranks: dict[str, list[str]] = {}
        for rank, runner in sorted(self.runners.items()):
            first = runner.of.activity.awaited[0]
            ranks.setdefault(f"{first.name} of group {first.group}", []).append(str(rank))
        return "; ".join(f"rank {join_names(some)} in {what}" for what, some in ranks.items())

    def _describe(self, busy: list[Runner], since_unix_s: float, quiet_s: float) -> Fault:
        behind = self._waited_for()
        text = f"no rank has made progress for {quiet_s:.0f} s"
        busy_ranks = join_names(str(runner.of.rank) for runner in busy)
        text += f", though rank {busy_ranks} is busy" if busy else ", and none computes"
        if behind:
            text += f"; the others wait for rank {join_names(map(str, behind))}"
        hang = Fault(kind="hang", text=text, since_unix_s=since_unix_s)
        if len(behind) != 1:
            return hang
        return replace(hang, node=self.runners[behind[0]].node.name, rank=behind[0])

    def _waited_for(self) -> list[int]:
        """Return the ranks that have not entered the others' collective.

        Each process counts from its own start. So counts are compared only if no rank was replaced live.
        """
        seen = {rank: runner.of.activity for rank, runner in self.runners.items()}
        outside = [rank for rank, one in seen.items() if not one.in_collective]
        if 0 < len(outside) < len(seen):
            return [rank for rank in outside if seen[rank].collectives >= 0]
        if any(rank.epoch for rank in self.ranks):
            return []
        most = max(one.collectives for one in seen.values())
        return [rank for rank, one in seen.items() if 0 <= one.collectives < most]
