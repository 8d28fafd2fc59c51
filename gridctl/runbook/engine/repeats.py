"""Compare the steps that a job has computed twice: before a rollback, and after it. Pure."""

import math
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from gridagent.common.plural import plural
from gridagent.wire import StepEntry
from gridagent.wire.proof import DIFFERS, IDENTICAL, NOISE, NOT_CHECKED
from gridagent.wire.protection import AbortedStep

#: The relative difference that another order of summation explains: in a job that is not known to vary from
#: run to run, and in one that is.
_ROUNDING_MAX, _NOISE_MAX = 1e-5, 2e-3
#: A few values of one gradient vary so much more than a loss, which is a mean.
_GRADIENT_FACTOR = 10


class Repeats(msgspec.Struct, frozen=True, kw_only=True):
    """What the repeated steps have shown."""

    verdict: str  #: identical, noise, differs or not-checked
    text: str
    first_step: int = -1  #: of those that were compared


def compare(
    earlier: Mapping[int, Sequence[StepEntry]], after: Mapping[int, Sequence[StepEntry]], *, may_vary: bool
) -> Repeats | None:
    """Compare losses and gradient norms, by rank. Return None if the job has repeated no step.

    Args:
        earlier: each rank's steps before the rollback, oldest first.
        after: its steps since.
        may_vary: the job may be one whose kernels are not deterministic.
    """
    pairs = [
        (rank, first, again)
        for rank in sorted(after)
        for first, again in _pairs(earlier.get(rank, ()), after[rank])
    ]
    if not pairs:
        return None
    figures = sorted(
        (again.step, rank, name, old, new)
        for rank, first, again in pairs
        for name, old, new in _figures(first, again)
    )
    limit = _NOISE_MAX if may_vary else _ROUNDING_MAX
    for step, rank, name, old, new in figures:
        if not math.isclose(old, new, rel_tol=limit):
            text = f"in the repeated step {step}, rank {rank}'s {name} is {new:.9g}, and was {old:.9g}"
            return Repeats(
                verdict=DIFFERS, text=text, first_step=min(steps[0].step for steps in after.values() if steps)
            )
    if not figures:
        return Repeats(verdict=NOT_CHECKED, text="not checked: the repeated steps report no loss")
    for rank, first, again in pairs:
        # A NaN arrives as no value, so the equal steps before it prove nothing.
        if name := _missing_figure(first, again):
            text = f"not checked: in the repeated step {again.step}, rank {rank}'s {name} is missing or NaN"
            return Repeats(verdict=NOT_CHECKED, text=text)
    steps = plural(len({step for step, *_ in figures}), "repeated step")
    if any(old != new for *_, old, new in figures):
        return Repeats(verdict=NOISE, text=f"within the job's noise for {steps}")
    if unseen := sorted(after.keys() - {rank for _, rank, *_ in figures}):
        return Repeats(verdict=NOT_CHECKED, text=f"not checked: rank {unseen[0]} has no loss to compare")
    return Repeats(verdict=IDENTICAL, text=f"proved for {steps}")


def compare_aborted(steps: Mapping[int, AbortedStep], *, may_vary: bool) -> Repeats | None:
    """Compare the aborted step with its repeat, on the ranks that had got as far as a gradient."""
    limit = _NOISE_MAX if may_vary else _ROUNDING_MAX
    for rank, step in sorted(steps.items()):
        for old, new in zip(step.first, step.again, strict=False):
            if not math.isclose(old, new, rel_tol=_GRADIENT_FACTOR * limit):
                text = f"in the repeated step {step.step}, rank {rank}'s first gradient is {new:.6g}"
                return Repeats(verdict=DIFFERS, text=f"{text}, and was {old:.6g}", first_step=step.step)
    if not steps:
        return None
    how = "exactly" if all(step.first == step.again for step in steps.values()) else "within the job's noise"
    others = plural(len(steps), "other rank")
    text = f"not checked on the new rank; {others} repeated the aborted step {how}"
    return Repeats(verdict=NOT_CHECKED, text=text)


def _pairs(earlier: Sequence[StepEntry], after: Sequence[StepEntry]) -> Iterator[tuple[StepEntry, StepEntry]]:
    """Steps from before an earlier rollback or restart may be of another history, and are left out."""
    known: dict[int, StepEntry] = {}
    lowest_step = math.inf
    for entry in reversed(earlier):
        if entry.step >= lowest_step:
            break
        known[entry.step], lowest_step = entry, entry.step
    return ((known[again.step], again) for again in after if again.step in known)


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
