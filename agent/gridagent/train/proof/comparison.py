"""Reduce tensors to marks, and judge a spare's marks by the rank's and by its own repeats."""

import hashlib
import math
from array import array
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor

from gridagent.common.plural import plural
from gridagent.train.state.fingerprint import condensed
from gridagent.train.state.packing import memory_of
from gridagent.wire.proof import DIFFERS, IDENTICAL, NOISE, NOT_CHECKED, Proof

_SAMPLES, _LANES = 63, 67
#: One repeat gives a rough idea of the noise. What is left behind differs by orders of magnitude more.
_NOISE_FACTOR = 16
#: Rounding explains no more than this, even in bfloat16.
_NOISE_MAX = 0.02
#: A spare's one-time difference up to this may be a rare order of summation, and no fault.
_ROUNDING_MAX = 1e-5


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """What is compared of a tensor."""

    digest: bytes  #: changes with any one bit
    sketch: bytes  #: doubles: its norm and some of its values, which tell how far two tensors are apart


class PendingMark:
    """A mark in the making. Creating it queues work on the tensor's device, and `finish` waits for that."""

    def __init__(self, tensor: Tensor) -> None:
        data = tensor.detach()
        data = data.to_dense() if data.layout != torch.strided else data
        flat = (torch.view_as_real(data) if data.is_complex() else data).reshape(-1)
        self._layout = f"{data.dtype} {tuple(data.shape)}"
        self._sums = [part.clone() for part in condensed(flat, _LANES)]
        self._sketch = [flat[:: len(flat) // _SAMPLES | 1][:_SAMPLES].to(torch.float64, copy=True)]
        if (
            flat.dtype in (torch.float16, torch.bfloat16, torch.float32, torch.float64)
            and len(flat) > _SAMPLES
        ):
            wider = torch.float32 if flat.dtype == torch.float16 else None  # scaled gradients would overflow
            norm = torch.linalg.vector_norm(flat, dtype=wider)
            self._sketch.append(norm.double().view(1) / math.sqrt(len(flat)))

    def finish(self) -> Mark:
        digest = hashlib.blake2b(self._layout.encode(), digest_size=12)
        for part in self._sums:
            digest.update(memory_of(part.cpu()))
        return Mark(digest.digest(), b"".join(memory_of(part.cpu()) for part in self._sketch))


def distance(one: Mark, other: Mark) -> float:
    """Return how far two tensors are apart, relative to their size; 0 if the sketches do not show it."""
    ours, theirs = array("d", one.sketch), array("d", other.sketch)
    if one.digest == other.digest or ours == theirs:
        return 0.0
    if len(ours) != len(theirs):
        return math.inf
    found = math.dist(ours, theirs) / (max(math.hypot(*ours), math.hypot(*theirs)) or 1.0)
    return found if math.isfinite(found) else math.inf


class Observation(NamedTuple):
    """One tensor of one step, on the rank and on the spare."""

    step: int
    name: str
    theirs: Mark
    ours: Mark
    is_figure: bool = False  #: a few numbers that the script itself exchanges, which may be a clock's


class Pass(NamedTuple):
    """One run of a spare through the recorded steps."""

    first_step: int
    steps: int
    observations: list[Observation]
    diverged: str = ""  #: how it left the rank's sequence of collectives
    same_random: bool = True

    @property
    def differing(self) -> list[Observation]:
        return [seen for seen in self.observations if seen.theirs.digest != seen.ours.digest]


def judge(first: Pass, repeats: Sequence[Pass]) -> Proof:
    """Return the verdict on a spare's first pass. `repeats` measure the job's own noise."""
    results = hashlib.sha256(b"".join(seen.ours.digest for seen in first.observations)).hexdigest()[:16]
    proof = Proof(first_step=first.first_step, steps=first.steps, results=results)
    noise = _noise(first, repeats)
    level = max((found for seen, found in noise.items() if not seen.is_figure), default=None)
    figures = [seen for seen in first.differing if seen.is_figure and seen in noise]
    others = [seen for seen in first.differing if seen not in figures]
    unexplained = others if level is None else _beyond(others, max(_NOISE_FACTOR * level, _ROUNDING_MAX))
    is_repeat_right = any(not (again.differing or again.diverged) for again in repeats)
    if is_repeat_right and (wrong := _beyond(others, _ROUNDING_MAX)):
        return msgspec.structs.replace(_differs(proof, wrong[0], first), spare_erred=True)
    if level is not None and level > _NOISE_MAX:
        text = (
            f"the spare's own repeats differ by {level:.0e}: the steps depend on the time, or on unseeded"
            " numbers"
        )
        return msgspec.structs.replace(proof, verdict=NOT_CHECKED, text=text, noise=min(level, 1e9))
    if unexplained:
        return _differs(proof, unexplained[0], first)
    if first.diverged:
        return msgspec.structs.replace(
            proof, verdict=DIFFERS, text=first.diverged, step=first.first_step + first.steps
        )
    steps = plural(first.steps, "step")
    if others:
        text = f"within the job's own noise for {steps}"
        return msgspec.structs.replace(proof, verdict=NOISE, text=text, noise=level or 0.0)
    return msgspec.structs.replace(
        proof, verdict=IDENTICAL, text=f"identical for {steps}", unverified=_unverified(figures)
    )


def without_repeat(proof: Proof, first: Pass) -> Proof:
    """Qualify a difference whose steps could not be repeated. A slight one is what FlashAttention gives."""
    text = f"{proof.text}; the recording is too large to measure the job's noise"
    is_slight = not (first.diverged or _beyond(first.differing, _NOISE_MAX)) and first.same_random
    return msgspec.structs.replace(proof, verdict=NOT_CHECKED if is_slight else DIFFERS, text=text)


def _beyond(observations: list[Observation], limit: float) -> list[Observation]:
    return [seen for seen in observations if distance(seen.theirs, seen.ours) > limit]


def _unverified(figures: list[Observation]) -> list[str]:
    names = dict.fromkeys(seen.name for seen in figures)
    return [f"{name} is different each time, as a clock's reading is" for name in names]


def _noise(first: Pass, repeats: Sequence[Pass]) -> dict[Observation, float]:
    """Return how far the spare's own results are apart, for those that are."""
    found: dict[Observation, float] = {}
    for again in repeats:
        for seen, other in zip(first.observations, again.observations, strict=False):
            if seen.ours.digest != other.ours.digest:
                found[seen] = max(found.get(seen, 0.0), distance(seen.ours, other.ours))
    return found


def _differs(proof: Proof, seen: Observation, first: Pass) -> Proof:
    apart = distance(seen.theirs, seen.ours)
    text = f"in step {seen.step}, {seen.name} differs" + (f" by {apart:.0e}" if 0 < apart < math.inf else "")
    arithmetic = first.same_random and not first.diverged
    return msgspec.structs.replace(
        proof, verdict=DIFFERS, text=text, step=seen.step, tensor=seen.name, arithmetic=arithmetic
    )


def may_be_noise(first: Pass, repeats: Sequence[Pass]) -> bool:
    """Return whether another repeat is worth its time: kernels that race may well agree twice."""
    is_slight = all(distance(seen.theirs, seen.ours) < _NOISE_MAX for seen in first.differing)
    return bool(first.differing) and (not repeats or (is_slight and not _noise(first, repeats)))
