"""The watch after a swap: compare the job's steps with those before it (the band). Pure.

The first step after the boundary includes the pause, so step times are compared by their median. A slower
median is reported but does not hold the run: it is a finding about the node.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from statistics import median
from typing import NamedTuple

import msgspec

from gridagent.common.plural import plural
from gridagent.wire import Member, StepEntry

GRAD_NORM_FACTOR = 4.0
STEP_TIME_FACTOR = 2.0


#: rank -> its finished steps
Entries = Mapping[int, list[StepEntry]]


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """What the watch saw. `problem` is "" if all is inside the band."""

    steps: int
    problem: str = ""
    note: str = ""
    step_s_before: float = 0.0
    step_s_after: float = 0.0


class RankReport(NamedTuple):
    """An agent's report on a rank of the new generation, from what the process itself sent."""

    state: str
    epoch: int
    step: int  #: the newest finished step

    def is_going_back(self, epoch: int) -> bool:
        """Whether the rank has yet to leave its aborted step for the generation `epoch`."""
        return self.state == "standing" and self.epoch < epoch


class Pause:
    """Tells whether a watch's ranks all live, and have yet to make its steps.

    They may evaluate or save, or go back to a snapshot. `until_s` is when they have had time enough.
    """

    def __init__(self, ranks: Iterable[int], epoch: int, steps: int, until_s: float) -> None:
        self._ranks = list(ranks)
        self._epoch = epoch
        self._steps = steps
        self._until_s = until_s
        self._last_step: int | None = None

    def lasts(self, reports: Mapping[int, RankReport], now_s: float) -> bool:
        if now_s > self._until_s or not all(rank in reports for rank in self._ranks):
            return False
        step = max(one.step for one in reports.values())
        if self._last_step is None:
            self._last_step = step + self._steps
        are_alive = all(one.state == "training" or one.is_going_back(self._epoch) for one in reports.values())
        return are_alive and step <= self._last_step


def describe_pending(
    members: Iterable[Member], steps: int, received: Mapping[int, int], reports: Mapping[int, RankReport]
) -> str:
    """Describe what a watch of `steps` steps still lacks, to distinguish a stalled job from missing records.

    `received` maps a rank to the number of its steps of the new generation that the stream delivered.
    """
    nodes = {member.rank: member.node for member in members if member.role != "source"}
    texts = []
    for rank in sorted(rank for rank, count in received.items() if count < steps):
        seen = reports.get(rank)
        status = f"{seen.state}, generation {seen.epoch}, step {seen.step}" if seen else "nothing about it"
        texts.append(
            f"rank {rank} on {nodes[rank]}: received {received[rank]} of {plural(steps, 'step')}, its agent"
            f" reports {status}"
        )
    return "; ".join(texts)


def judge(before: Entries, after: Entries) -> Verdict:
    """Check that losses are finite and gradient norms at most 4 x the band's largest.

    JSON has no NaN or infinity; they arrive as None. If the band has a value in every step, None counts as
    not finite. Otherwise the script does not report the value (or a grad scaler skips steps): no problem.
    """
    old = [entry for entries in before.values() for entry in entries]
    new = [entry for entries in after.values() for entry in entries]
    times_before = [entry.step_s for entry in old if entry.step_s > 0]
    times_after = [entry.step_s for entry in new if entry.step_s > 0]
    verdict = Verdict(
        steps=min((len(entries) for entries in after.values()), default=0),
        problem=next(_problems(after, old), ""),
        step_s_before=median(times_before) if times_before else 0.0,
        step_s_after=median(times_after) if times_after else 0.0,
    )
    if times_before and verdict.step_s_after > STEP_TIME_FACTOR * max(times_before):
        note = f"steps take {verdict.step_s_after:.3g} s, previously {verdict.step_s_before:.3g} s"
        return msgspec.structs.replace(verdict, note=note)
    return verdict


def _problems(after: Entries, band: list[StepEntry]) -> Iterator[str]:
    norms = [entry.grad_norm for entry in band if _finite(entry.grad_norm)]
    has_losses = bool(band) and all(_finite(entry.loss) for entry in band)
    has_norms = bool(band) and len(norms) == len(band)
    limit = GRAD_NORM_FACTOR * max((norm for norm in norms if norm is not None), default=math.inf)
    reached = max((entry.step for entry in band), default=-1)
    for rank, entry in ((number, step) for number in sorted(after) for step in after[number]):
        where = f"rank {rank}, step {entry.step}"
        if not _finite(entry.loss) and (has_losses or entry.loss is not None):
            yield f"{where}: the loss is not a finite number"
        # A job may have gone back to where its norms were larger. `repeats` judges those steps.
        is_too_large = entry.step > reached and (entry.grad_norm or 0.0) > limit
        if has_norms and (is_too_large or not _finite(entry.grad_norm)):
            norm = "not a finite number" if entry.grad_norm is None else f"{entry.grad_norm:.4g}"
            yield f"{where}: the gradient norm is {norm}, the limit is {limit:.4g}"


def _finite(value: float | None) -> bool:
    return value is not None and math.isfinite(value)
