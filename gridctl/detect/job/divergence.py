"""Tell from the ranks' reports whether a job's loss has gone wrong for good, and where that began. Pure."""

from collections.abc import Mapping
from statistics import median_low

from gridctl.model.fleet import NOT_FINITE, Job, Node
from gridctl.model.recovery.divergence import LOSS_SPIKE, NAN_LOSS, Divergence


def find(job: Job, nodes: Mapping[str, Node]) -> Divergence | None:
    """Return None while the job may yet get over it, or if only a few ranks have a bad loss."""
    bad = [(rank, rank.protection.bad_loss) for rank in job.ranks if rank.protection.bad_loss]
    with_loss = sum(rank.loss is not None or rank.no_loss in NOT_FINITE for rank in job.ranks)
    lasting = sum(loss.is_lasting for _, loss in bad)
    if not (any(loss.has_bad_weights for _, loss in bad) or 2 * lasting > with_loss):
        return None
    # A rank may have had odd batches of its own for long before.
    good_step = median_low(loss.good_step for _, loss in bad)
    step = min(loss.step for _, loss in bad if loss.step >= good_step or loss.is_nan)
    first = [(rank, loss) for rank, loss in bad if loss.step == step]
    rank, loss = first[0]
    # In a slow rise, it is chance which rank passes its limit first.
    is_everywhere = len(first) == len(bad) or loss.is_slow
    has_one_node = not is_everywhere and all(other.node == rank.node for other, _ in first)
    return Divergence(
        kind=NAN_LOSS if any(loss.is_nan for _, loss in bad) else LOSS_SPIKE,
        step=step,
        good_step=median_low(loss.good_step for _, loss in first),
        since_unix_s=loss.since_unix_s - nodes[rank.node].skew_s,
        rank=-1 if is_everywhere else rank.rank,
        node=rank.node if has_one_node else "",
        position=loss.position,
        limit=max((loss.limit for _, loss in bad if loss.limit is not None), default=None),
        skips=job.skips,
    )


def is_usual(job: Job, limit: float | None) -> bool:
    """Return whether no rank reports a bad loss, and most have one that is no higher than `limit`."""
    if any(rank.protection.bad_loss or rank.no_loss in NOT_FINITE for rank in job.ranks):
        return False
    losses = [rank.loss for rank in job.ranks if rank.loss is not None]
    return 2 * sum(limit is None or loss <= limit for loss in losses) > len(losses)
