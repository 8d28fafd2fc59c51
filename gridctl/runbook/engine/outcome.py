"""What a run's transfer took, beside its plan's prediction. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import msgspec

from gridagent.wire import CutReport, Transferred
from gridctl.model.plans import Plan
from gridctl.model.recovery.transfers import Figures, TransferOutcome

_T = TypeVar("_T")


def outcome_of(plan: Plan, done: Mapping[str, Sequence[Any]]) -> TransferOutcome | None:
    """Return the outcome, given the replies of the finished steps; None before a commit or a hot standby."""
    cut = next(understood(done.get("cut", ()), CutReport), None)
    sent = list(cut.transfers.values() if cut else understood(done.get("shadow", ()), Transferred))
    if not plan.moves or not (cut or sent):
        return None
    in_pause = not any(move.source.state_from for move in plan.moves)
    if cut and in_pause and not sent:  # from sessions that have one transport and do not name it
        sent_s = cut.parts_ms.get("send_total", cut.cut_ms) / 1e3
        sent = [Transferred(transport="tcp", sent_bytes=cut.state_bytes, sent_s=sent_s)]
    planned, used = plan.cost.transfer, {rank.transport for rank in sent}
    return TransferOutcome(
        job=plan.job,
        transport="mixed" if len(used) > 1 else "".join(used),
        backend=planned.backend if planned else "",
        fallbacks=sorted({rank.fallback for rank in sent} - {""}),
        multipath=sorted({rank.multipath for rank in sent} - {""}),
        paths=sorted({path for rank in sent for path in rank.paths}),
        lost_paths=sorted({path for rank in sent for path in rank.lost_paths}),
        ranks=len(plan.moves),
        state_bytes=plan.cost.state_bytes,
        in_pause=in_pause,
        predicted=Figures(
            pause_s=plan.cost.pause_s if plan.has_cutover else None,
            bytes_per_s=planned.bytes_per_s if planned else None,
            standby_step_s=(planned.standby_step_s or None) if planned else None,
        ),
        measured=_measured(cut, sent),
    )


def _measured(cut: CutReport | None, sent: list[Transferred]) -> Figures:
    slowest_s = max((rank.sent_s for rank in sent), default=0.0)
    return Figures(
        pause_s=cut.cut_ms / 1e3 if cut else None,
        bytes_per_s=sum(rank.sent_bytes for rank in sent) / slowest_s if slowest_s > 0 else None,
        standby_step_s=max((rank.standby_step_s for rank in sent), default=0.0) or None,
    )


def understood(replies: Iterable[Any], kind: type[_T]) -> Iterator[_T]:
    """Yield the replies that are of this kind, and skip the others."""
    for reply in replies:
        with suppress(msgspec.ValidationError):
            yield msgspec.convert(reply, kind)
