"""Advance a job's `JobProgress` by what its controller says, and word the news for the job's log. Pure."""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire import StepEntry
from gridctl.common.job_progress import CONTINUED, FAULT, WENT_BACK, JobProgress, Line, Mark, Point
from gridctl.model.display import units
from gridctl.model.display.digest import (
    BEGAN_AGAIN,
    ENDED,
    FAILED_AGAIN,
    GAVE_UP,
    RECOVERED,
    RUNNING,
    Digest,
    FaultRecord,
    Waiting,
)
from gridctl.model.display.live import shown_state
from gridctl.model.display.moments import local_time
from gridctl.model.fleet import ACTIVE_STATES, NOT_FINITE, Job
from gridctl.model.recovery.remarks import Remarks, doubt_text
from gridctl.model.runbooks import RESTART
from gridctl.notify.digest import outcome_text, repeats_text

POINTS_MAX, MARKS_MAX = 400, 100
#: A longer gap between two looks is a clock that was set, or a job without a leader.
_GAP_S_MAX = 120.0
#: The line of a recovery waits this long for the job to be back at its step, which settles the cost.
_SETTLE_S = 20.0
#: Peers may notice a death before the rank's runner names its cause. A fault's line waits this long for it.
_CAUSE_S = 10.0
#: By the rung of a recovery: what gridctl does, and what it has done.
_REMEDIES = {
    "": ("gridctl is recovering the job", ""),
    "fence": ("gridctl ends that rank, and replaces it", "the rank was replaced"),
    "standby": ("a standby takes the rank", "a standby took the rank"),
    "snapshot": ("gridctl replaces the rank while the others wait", "the rank was replaced"),
    "shrink": ("the job goes on without that rank", "the job went on without that rank"),
    RESTART: ("gridctl restarts all ranks", "all ranks were restarted"),
}


@dataclass(frozen=True)
class ControllerView:
    """What the controller says of the job at one moment."""

    t_unix_s: float
    digest: Digest  #: of the job's whole life
    job: Job | None
    is_stalled: bool
    steps: Sequence[StepEntry]


def begun(progress: JobProgress, start: int, line: Line, now_unix_s: float) -> JobProgress:
    """Return the progress with which a leader takes up this start."""
    if progress.start == start:
        return progress
    marks = progress.marks
    if progress.start:
        text = f"start {start} began"
        marks = [*marks, Mark(kind=CONTINUED, t_unix_s=now_unix_s, ran_s=progress.ran_s, text=text)]
    return replace(progress, line=line, start=start, t_unix_s=now_unix_s, state="", marks=marks[-MARKS_MAX:])


def advanced(progress: JobProgress, look: ControllerView) -> JobProgress:
    """Return the progress with the look's time, state and steps."""
    gap_s = look.t_unix_s - progress.t_unix_s
    gap_s = gap_s if 0 < gap_s < _GAP_S_MAX else 0.0
    losses = [*look.digest.faults, *look.digest.slowdowns]
    stood_s = progress.stood_s + min(gap_s, _awaited_recovery_s(progress, look))
    progress = replace(
        progress,
        t_unix_s=look.t_unix_s,
        ran_s=progress.ran_s + gap_s,
        stood_s=stood_s,
        lost_s=max(stood_s, sum(one.least_lost_s or 0.0 for one in losses)),
        may_have_lost_more=any(_has_unknown_cost(fault, progress) for fault in look.digest.faults),
    )
    remarks = next(iter(look.digest.remarks.values()), Remarks())  # its controller has no other job
    progress = replace(progress, doubts=remarks.doubts, diverged=remarks.diverged)
    if (job := look.job) is None:
        return progress
    state = shown_state(replace(job, remarks=Remarks()), [job.name] if look.is_stalled else [])
    # Once all ranks have gone, the dead sessions of an earlier level may be all that the agents still know.
    is_current = any(rank.state in (*ACTIVE_STATES, "finished") for rank in job.ranks)
    level = (job.level if is_current else "") or progress.level or job.level
    progress = replace(progress, state=state, level=level)
    no_loss = next((rank.no_loss for rank in job.ranks if rank.no_loss in NOT_FINITE), "")
    points = [_point(progress, entry) for entry in look.steps if entry.t_unix_s > progress.stepped_unix_s]
    if points:
        progress = replace(progress, stepped_unix_s=look.steps[-1].t_unix_s, has_session=True)
    elif job.sessionless and job.state == "training" and job.step > 0 and job.step != progress.step:
        loss = next((rank.loss for rank in job.ranks if rank.loss is not None), None)
        points = [Point(round(progress.ran_s, 2), job.step, loss)]  # its runners only report the last step
        progress = replace(progress, has_session=False)
    return replace(_with_points(progress, points), no_loss=no_loss) if points else progress


def _continued_unix_s(progress: JobProgress) -> float:
    return max((mark.t_unix_s for mark in progress.marks if mark.kind == CONTINUED), default=0.0)


def _has_unknown_cost(fault: FaultRecord, progress: JobProgress) -> bool:
    """Nobody counts the steps that are repeated after a fault which has ended a start."""
    has_ended_start = fault.outcome == ENDED or fault.t_unix_s < _continued_unix_s(progress)
    return fault.may_have_lost_more or (has_ended_start and fault.least_lost_s is None)


def _awaited_recovery_s(progress: JobProgress, look: ControllerView) -> float:
    """Return how long a fault of this start has stalled the job. One that is never recovered gets no cost."""
    began_unix_s = _continued_unix_s(progress)
    ages_s = [
        look.t_unix_s - fault.t_unix_s
        for fault in look.digest.faults
        if look.is_stalled and fault.outcome in (RUNNING, GAVE_UP) and fault.t_unix_s >= began_unix_s
    ]
    return max([0.0, *ages_s])


def _point(progress: JobProgress, entry: StepEntry) -> Point:
    earliest_s = progress.curve[-1].ran_s if progress.curve else 0.0
    ran_s = progress.ran_s - max(0.0, progress.t_unix_s - entry.t_unix_s)
    return Point(round(max(ran_s, earliest_s), 2), entry.step, entry.loss)


def _with_points(progress: JobProgress, points: list[Point]) -> JobProgress:
    marks = list(progress.marks)
    step = progress.step
    for point in points:
        if step is not None and point.step < step:
            text = f"the job went back from step {step} to {point.step}"
            t_unix_s = progress.t_unix_s - (progress.ran_s - point.ran_s)
            marks.append(Mark(kind=WENT_BACK, t_unix_s=t_unix_s, ran_s=point.ran_s, text=text))
        step = point.step
    loss = next((point.loss for point in reversed(points) if point.loss is not None), progress.loss)
    curve = thinned([*progress.curve, *(point for point in points if point.loss is not None)])
    return replace(progress, step=step, loss=loss, curve=curve, marks=marks[-MARKS_MAX:])


def thinned(curve: list[Point]) -> list[Point]:
    """Return at most `POINTS_MAX` points, evenly spread over the time, with the first and the last."""
    if len(curve) <= POINTS_MAX:
        return curve
    first, last = curve[0], curve[-1]
    # Each width is twice the last, so that a point which was kept is still the first of its span.
    width_s = 2.0 ** math.ceil(math.log2(max(last.ran_s - first.ran_s, 1e-3) / (POINTS_MAX * 0.75)))
    kept: dict[int, Point] = {}
    for point in curve[:-1]:
        kept.setdefault(int(point.ran_s / width_s), point)
    return [*kept.values(), last]


class FaultAnnouncer:
    """Finds what the job's log has not said yet. A next leader knows that from the marks."""

    def __init__(self, began_unix_s: float) -> None:
        self._began_unix_s = began_unix_s
        self._over_unix_s: dict[str, float] = {}  #: by a fault's key: since when its cost is awaited
        self._untold: set[str] = set()  #: the keys of the faults whose first line is yet to be printed
        self._recovered: set[str] = set()  #: the keys of those that the log has last called recovered
        self._paged: set[tuple[str, bool]] = set()
        self._warned: set[str] = set()  #: the incidents of the suspicions that last

    def take(
        self, progress: JobProgress, look: ControllerView, *, is_last: bool
    ) -> tuple[JobProgress, list[str]]:
        """Return the progress with its faults marked, and the lines to print."""
        marks = list(progress.marks)
        places = {mark.key: at for at, mark in enumerate(marks) if mark.key}
        oldest_unix_s = marks[0].t_unix_s if len(marks) == MARKS_MAX else 0.0
        lines = []
        faults = dict(_keyed(look.digest.faults))
        for key, fault in faults.items():
            is_news = fault.t_unix_s >= self._began_unix_s
            if key not in places and fault.t_unix_s > oldest_unix_s:
                places[key] = len(marks)
                marks.append(_mark_of(fault, key, progress))
                self._untold.update([key] if is_news else [])
            if key not in places:
                continue
            mark = marks[places[key]]
            as_told = replace(fault, t_unix_s=mark.t_unix_s)
            if key in self._untold and (is_last or _has_cause(fault, look)):
                self._untold.remove(key)
                mark = replace(mark, text=fault.what)
                lines.append(_seen_line(as_told))
            if not mark.result and self._is_over(key, fault, look, is_last):
                mark = replace(mark, result=_result(fault))
                lines += [_over_line(as_told)] if is_news and fault.outcome != GAVE_UP else []
            elif mark.result and fault.outcome in (RECOVERED, FAILED_AGAIN, BEGAN_AGAIN):
                mark = replace(mark, result=_result(fault))  # a proof may be late, and so may the next fault
                lines += (
                    [_over_line(as_told)] if key in self._recovered and fault.outcome != RECOVERED else []
                )
            self._note_outcome(key, is_recovered=bool(mark.result) and is_news and fault.outcome == RECOVERED)
            marks[places[key]] = mark
        merged = self._untold - faults.keys()  # another fault's recovery tells of these
        self._untold -= merged
        marks = sorted((mark for mark in marks if mark.key not in merged), key=lambda mark: mark.t_unix_s)
        return replace(progress, marks=marks[-MARKS_MAX:]), [*lines, *self._pages(look.digest)]

    def _note_outcome(self, key: str, *, is_recovered: bool) -> None:
        if is_recovered:
            self._recovered.add(key)
        else:
            self._recovered.discard(key)

    def _is_over(self, key: str, fault: FaultRecord, look: ControllerView, is_last: bool) -> bool:
        if fault.outcome == RUNNING or (fault.outcome == GAVE_UP and not is_last):  # a person may yet help
            return False
        may_repeat_steps = fault.steps_lost != 0 and look.job is not None and look.job.step > 0
        is_settled = fault.outcome != RECOVERED or fault.lost_s is not None or not may_repeat_steps
        is_settled = is_settled and not fault.is_comparing
        since_unix_s = self._over_unix_s.setdefault(key, look.t_unix_s)
        if is_over := is_last or is_settled or look.t_unix_s - since_unix_s > _SETTLE_S:
            del self._over_unix_s[key]
        return is_over

    def _pages(self, digest: Digest) -> list[str]:
        """Return a line for each suspicion, and each critical incident, that is newly left to a person."""
        # What an earlier start has left to a person, this start may well settle.
        waiting = [one for one in digest.waiting if one.t_unix_s >= self._began_unix_s]
        pages = {
            (one.incident, one.is_suspicion): _page_line(one)
            for one in waiting
            if one.severity == "critical" or one.is_suspicion
        }
        new = [line for key, line in pages.items() if key not in self._paged]
        self._paged.update(pages)
        over = self._warned - {one.incident for one in waiting} - {one.incident for one in digest.slowdowns}
        self._warned = {one.incident for one in waiting if one.is_suspicion}
        return [*("the last warning is over, and nobody is needed for it" for _ in over), *new]


def _keyed(faults: Sequence[FaultRecord]) -> Iterator[tuple[str, FaultRecord]]:
    """A fault's time is no key: it changes when a recovery takes the fault up."""
    counts: Counter[str] = Counter()
    for fault in faults:
        counts[fault.incident] += 1
        yield f"{fault.incident}/{counts[fault.incident]}", fault


def _has_cause(fault: FaultRecord, look: ControllerView) -> bool:
    """Return whether a recovery has taken the fault up, and so has named its cause, or is overdue."""
    is_named = fault.is_taken_up or bool(fault.lost_nodes) or fault.outcome != RUNNING
    return is_named or not 0 <= look.t_unix_s - fault.t_unix_s < _CAUSE_S


def _mark_of(fault: FaultRecord, key: str, progress: JobProgress) -> Mark:
    start_s = next((mark.ran_s for mark in reversed(progress.marks) if mark.kind == CONTINUED), 0.0)
    ran_s = max(start_s, progress.ran_s - max(0.0, progress.t_unix_s - fault.t_unix_s))
    return Mark(
        kind=FAULT,
        t_unix_s=fault.t_unix_s,
        ran_s=round(ran_s, 2),
        text=fault.what,
        incident=fault.incident,
        key=key,
    )


def _clock(fault: FaultRecord) -> str:
    return local_time(fault.t_unix_s, "%H:%M:%S")


def _seen_line(fault: FaultRecord) -> str:
    doing = "" if fault.outcome in (GAVE_UP, BEGAN_AGAIN) else _REMEDIES.get(fault.rung, _REMEDIES[""])[0]
    return "; ".join(filter(None, (f"FAULT at {_clock(fault)}: {fault.what}", fault.extent, doing)))


def _over_line(fault: FaultRecord) -> str:
    report = f" (`gridctl incident report {fault.incident}`)" if fault.incident else ""
    if fault.outcome == ENDED:
        return f"the fault of {_clock(fault)} is {_result(fault)}{report}"
    verb = "has come back" if fault.outcome == FAILED_AGAIN else "is over"
    return f"the fault of {_clock(fault)} {verb}: {_result(fault)}{report}"


def _result(fault: FaultRecord) -> str:
    done = "" if fault.outcome == ENDED else _REMEDIES.get(fault.rung, _REMEDIES[""])[1]
    costs = []
    if (lost_s := fault.least_lost_s) is not None:
        costs.append(("at least " if fault.lost_s is None else "") + units.duration(lost_s))
    if fault.steps_lost is not None:
        costs.append(plural(fault.steps_lost, "step"))
    cost = f"it cost {' and '.join(costs)}" if costs else ""
    return "; ".join(filter(None, (outcome_text(fault), done, cost, repeats_text(fault))))


def remark_lines(before: JobProgress, now: JobProgress) -> list[str]:
    """Return a line for each remark on the job's result that is new."""
    lines = [f"the job is {doubt_text([doubt])}" for doubt in now.doubts if doubt not in before.doubts]
    has_diverged = now.diverged and not before.diverged
    return [*lines, *([f"the job has DIVERGED: {now.diverged}"] if has_diverged else [])]


def _page_line(waiting: Waiting) -> str:
    if waiting.is_suspicion:
        return f"WARNING: {waiting.title}; {waiting.why}"
    return f"NEEDS YOU: {waiting.title}; `gridctl fix {waiting.incident}` says what to do"
