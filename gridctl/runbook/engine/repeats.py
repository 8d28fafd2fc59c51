"""Compare the steps that a job has computed twice: before a rollback, and after it. Pure."""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter

import msgspec

from gridagent.common.plural import plural
from gridagent.wire import StepEntry
from gridagent.wire.proof import DIFFERS, IDENTICAL, NOISE, NOT_CHECKED
from gridctl.model.runs import PARTLY

#: The relative difference that another order of summation explains: in a job that is not known to vary from
#: run to run, and in one that is.
_ROUNDING_MAX, _NOISE_MAX = 1e-5, 2e-3
#: A few values of one gradient vary so much more than a loss, which is a mean.
_GRADIENT_FACTOR = 10
#: Noise feeds on itself. So it keeps within `_NOISE_MAX` only for so many steps, and for each as many more
#: it is allowed as much again.
_EARLY_STEPS = 5
#: Losses in bfloat16 may be equal for long, and then be one or two roundings apart.
_JUMP_MIN = 2e-2
_STEP = attrgetter("step")


class Repeats(msgspec.Struct, frozen=True, kw_only=True):
    """What the repeated steps have shown."""

    verdict: str  #: identical, partly, noise, differs or not-checked
    text: str
    first_step: int = -1  #: of those that were compared
    is_open: bool = False  #: the job has yet to repeat some of them


class Comparison:
    """Compares the losses and gradient norms of a job that has gone back, as its ranks report them.

    Args:
        earlier: each rank's steps before it went back, by rising number. The oldest may be missing.
        first_step: the first that the job repeats.
        may_vary: the job may be one whose kernels are not deterministic.
    """

    def __init__(
        self, earlier: Mapping[int, Sequence[StepEntry]], first_step: int, *, may_vary: bool
    ) -> None:
        self._earlier = earlier
        self._first_step = first_step
        self._may_vary = may_vary
        self._last_steps = {rank: steps[-1].step for rank, steps in earlier.items() if steps}
        self.next_steps = dict.fromkeys(earlier, first_step)  #: by rank: the first that it has not reported
        self._paired: set[int] = set()  #: steps of which both tries are known
        self._compared: set[int] = set()  #: those of them that have a figure
        self._ranks: set[int] = set()  #: that have had a figure
        self._noisy_step = math.inf  #: the first that was not equal
        self._drifting_step = math.inf  #: the first that was too far off, although noise may explain that
        self._difference = ""
        self._lack = ""

    @property
    def steps(self) -> int:
        """How many steps the job repeats."""
        return max(0, max(self._last_steps.values(), default=-1) + 1 - self._first_step)

    def take(self, after: Mapping[int, Iterable[StepEntry]]) -> None:
        """Compare further steps of some ranks."""
        entries = [(entry.step, rank, entry) for rank, steps in after.items() for entry in steps]
        for step, rank, again in sorted(entries, key=lambda one: one[:2]):
            self.next_steps[rank] = step + 1
            known = self._earlier.get(rank, ())
            at = bisect_left(known, step, key=_STEP)
            if at < len(known) and known[at].step == step and not self._difference:
                self._take_pair(rank, known[at], again)

    def _take_pair(self, rank: int, first: StepEntry, again: StepEntry) -> None:
        step = again.step
        where = f"in the repeated step {step}, rank {rank}'s"
        self._paired.add(step)
        # A NaN arrives as no value, so the equal steps before it prove nothing.
        if name := _missing_figure(first, again):
            self._lack = self._lack or f"{where} {name} is missing or NaN"
        for name, old, new in _figures(first, again):
            self._compared.add(step)
            self._ranks.add(rank)
            if old == new:
                continue
            if self._is_difference(step, old, new):
                self._difference = self._difference or f"{where} {name} is {new:.9g}, and was {old:.9g}"
            elif not math.isclose(old, new, rel_tol=_NOISE_MAX * max(1, self._age(step) / _EARLY_STEPS)):
                self._drifting_step = min(self._drifting_step, step)
            self._noisy_step = min(self._noisy_step, step)

    def _age(self, step: int) -> int:
        return step + 1 - self._first_step

    def _is_difference(self, step: int, old: float, new: float) -> bool:
        """Late in a job that varies, only a jump after equal steps is proof: noise can grow to any size."""
        if not self._may_vary:
            return not math.isclose(old, new, rel_tol=_ROUNDING_MAX)
        if self._age(step) <= _EARLY_STEPS:
            return not math.isclose(old, new, rel_tol=_NOISE_MAX)
        has_been_equal = step <= self._noisy_step and len(self._compared) > _EARLY_STEPS
        return has_been_equal and not math.isclose(old, new, rel_tol=_JUMP_MIN)

    def result(self) -> Repeats:
        """Return what the steps have shown so far."""
        if self._difference:
            return Repeats(verdict=DIFFERS, text=self._difference, first_step=self._first_step)
        verdict, text = self._without_difference()
        is_open = any(self.next_steps[rank] <= step for rank, step in self._last_steps.items())
        if verdict == IDENTICAL and (is_open or len(self._paired) < self.steps):
            verdict, text = PARTLY, f"equal in {self._share(len(self._compared))}; the rest is not compared"
        return Repeats(verdict=verdict, text=text, is_open=is_open)

    def _without_difference(self) -> tuple[str, str]:
        if self._lack:
            return NOT_CHECKED, f"not checked: {self._lack}"
        if not self._compared:
            why = (
                "the repeated steps report no loss" if self._paired else "no repeated step has been compared"
            )
            return NOT_CHECKED, f"not checked: {why}"
        share = self._share(sum(step < self._drifting_step for step in self._compared))
        if self._drifting_step < math.inf:
            return (
                NOISE,
                f"within the job's noise for {share}; later ones drift apart, as noise can make them",
            )
        if self._noisy_step < math.inf:
            return NOISE, f"within the job's noise for {share}"
        if unseen := sorted(self._earlier.keys() - self._ranks):
            return NOT_CHECKED, f"not checked: rank {unseen[0]} has no loss to compare"
        others = "; the others report no loss" if len(self._compared) < self.steps else ""
        return IDENTICAL, f"proved for {share}{others}"

    def _share(self, count: int) -> str:
        whole = plural(self.steps, "repeated step")
        return whole if count == self.steps else f"{count} of {whole}"


def compare(
    earlier: Mapping[int, Sequence[StepEntry]], after: Mapping[int, Sequence[StepEntry]], *, may_vary: bool
) -> Repeats | None:
    """Compare the steps that a job has made since a rollback. Return None if it repeats none.

    Args:
        earlier: each rank's steps before the rollback, oldest first.
        after: its steps since.
        may_vary: as in `Comparison`.
    """
    if not (first_steps := [steps[0].step for steps in after.values() if steps]):
        return None
    histories = {rank: _last_history(earlier.get(rank, ())) for rank in after}
    comparison = Comparison(histories, min(first_steps), may_vary=may_vary)
    comparison.take(after)
    return comparison.result() if comparison.steps else None


def _last_history(earlier: Sequence[StepEntry]) -> Sequence[StepEntry]:
    """Steps from before an earlier rollback or restart may be of another history, and are left out."""
    begins = (at for at in reversed(range(1, len(earlier))) if earlier[at].step <= earlier[at - 1].step)
    return earlier[next(begins, 0) :]


def _missing_figure(first: StepEntry, again: StepEntry) -> str:
    if first.loss is not None and again.loss is None:
        return "loss"
    if first.grad_norm is not None and again.grad_norm is None:
        return "gradient norm"
    return ""


def _figures(first: StepEntry, again: StepEntry) -> Iterator[tuple[str, float, float]]:
    if first.loss is not None and again.loss is not None:
        yield "loss", first.loss, again.loss
    if first.grad_norm is not None and again.grad_norm is not None:
        yield "gradient norm", first.grad_norm, again.grad_norm
