"""What a handover has verified of bit identity, from its plan and the replies to its `join`. Pure."""

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from gridagent.wire import Joined
from gridctl.model.plans import Plan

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


def run_identity(plan: Plan, replies: Sequence[Any]) -> Joined:
    """Return what a committed run has verified, has left unverified, and knows to differ."""
    joined = merged(replies)
    return Joined(
        verified=[*([_STATE] if plan.moves and not plan.traits.quorum else []), *joined.verified],
        unverified=_unique([*plan.unverified, *joined.unverified]),
        differs=_unique([*(blocker.text for blocker in plan.blockers), *joined.differs]),
    )


def _parsed(reply: Any) -> Joined:
    try:
        return msgspec.convert(reply or {}, Joined)
    except msgspec.ValidationError as error:
        return Joined(unverified=[f"cannot parse a member's reply to join: {error}"])


def _unique(texts: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(texts))
