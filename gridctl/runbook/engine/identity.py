"""What a handover has verified of bit identity, from its plan and its steps' replies. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from gridagent.wire import Joined
from gridagent.wire.proof import DIFFERS, IDENTICAL, NOISE
from gridctl.model.plans import NOT_PROVEN, Plan
from gridctl.model.recovery.proofs import RankProof
from gridctl.model.runs import PARTLY
from gridctl.runbook.engine.repeats import Repeats

#: A commit needs equal digests at both ends, so this holds for every rank that has moved.
_STATE = "the digests of the registered state, at the source and at the new process"


def merged(replies: Sequence[Any]) -> Joined:
    """Return all members' replies to `join` as one. A reply that is not understood counts as unverified."""
    parsed = [_parsed(reply) for reply in replies]
    return Joined(
        verified=_unique(text for reply in parsed for text in reply.verified),
        unverified=_unique(text for reply in parsed for text in reply.unverified),
        differs=_unique(text for reply in parsed for text in reply.differs),
    )


def run_identity(plan: Plan, done: Mapping[str, Sequence[Any]], proofs: Sequence[RankProof]) -> Joined:
    """Return what a committed run has verified, has left unverified, and knows to differ."""
    joined, cut = merged(done.get("join", [])), next(iter(done.get("cut", ())), None)
    missed = cut.get("missed", []) if isinstance(cut, dict) else []
    doubts = [text for proof in proofs for text in proof.unverified]
    differing = [proof.line for proof in proofs if proof.verdict == DIFFERS]
    unproven = [blocker.text for blocker in plan.blockers if blocker.code == NOT_PROVEN]
    accepted = [blocker.text for blocker in plan.blockers if blocker.code != NOT_PROVEN]
    return Joined(
        verified=[*([_STATE] if plan.moves and not plan.traits.quorum else []), *joined.verified],
        unverified=_unique([*unproven, *plan.unverified, *joined.unverified, *doubts, *missed]),
        differs=_unique([*accepted, *joined.differs, *differing]),
    )


def with_repeats(found: Joined, repeats: Repeats | None) -> Joined:
    """Add what the steps that were computed twice have shown."""
    if repeats and repeats.verdict == DIFFERS:
        return msgspec.structs.replace(found, differs=[repeats.text, *found.differs])
    return found


def noise_of(plan: Plan, proofs: Sequence[RankProof], repeats: Repeats | None) -> tuple[str, list[str]]:
    """Return `Run.noise`, and why the job's steps are not known to be the same from one try to the next."""
    lines = [f"the job is not deterministic: {proof.line}" for proof in proofs if proof.verdict == NOISE]
    if repeats and repeats.verdict == NOISE:
        lines.insert(0, repeats.text)
    if lines:
        return "measured", lines
    verdicts = [*(proof.verdict for proof in proofs), *([repeats.verdict] if repeats else [])]
    if plan.is_noisy and {IDENTICAL, PARTLY}.isdisjoint(verdicts):
        return "expected", ["the job's GPU kernels need not be deterministic, and no step was compared"]
    return "", []


def _parsed(reply: Any) -> Joined:
    try:
        return msgspec.convert(reply or {}, Joined)
    except msgspec.ValidationError as error:
        return Joined(unverified=[f"cannot parse a member's reply to join: {error}"])


def _unique(texts: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(texts))
