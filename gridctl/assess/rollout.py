"""Decide what a stage of the rollout covers, and whether its rollback criteria trip."""

import hashlib
from collections.abc import Collection, Sequence

from gridctl.model.cluster.hostlist import compress
from gridctl.model.cluster.name_patterns import matches, split
from gridctl.model.policy import Rollout
from gridctl.model.recovery.rollout import Criterion, Swap


def in_share(node: str, share: float) -> bool:
    """Return whether a node is in this share of any fleet. A larger share keeps the nodes of a smaller."""
    return int.from_bytes(hashlib.sha256(node.encode()).digest()[:8], "big") < share * 2**64


def why_not_covered(rollout: Rollout, job: str, nodes: Collection[str]) -> str:
    """Return why the stage does not cover an action on these nodes of a job ("": of none), or ""."""
    if rollout.stage == "all" or (job and matches(rollout.canary_jobs, job)):
        return ""
    why = [f"{job} is not a canary job" if job else "no canary job is concerned"]
    if rollout.stage == "share" and nodes:
        if not (outside := {node for node in nodes if not in_share(node, rollout.share)}):
            return ""
        why.append(f"the share of {rollout.share * 100:g} % does not include {compress(outside)}")
    return f"the rollout of `auto` is at stage {rollout.stage}: {', and '.join(why)}"


def scope(rollout: Rollout | None) -> str:
    """Describe what the stage covers."""
    if rollout is None or rollout.stage == "all":
        return "all jobs and nodes"
    parts = [f"jobs {' '.join(patterns)}"] if (patterns := split(rollout.canary_jobs)) else []
    if rollout.stage == "share":
        parts.append(f"about {rollout.share * 100:g} % of the nodes")
    return ", and ".join(parts)


def criteria(rollout: Rollout, swaps: Sequence[Swap]) -> list[Criterion]:
    """Count the swaps against each rollback criterion."""

    def long_pause(swap: Swap) -> str:
        if swap.pause_s is None or swap.pause_s <= rollout.pause_max_s:
            return ""
        return f"paused {swap.pause_s:.4g} s, pause_max_s is {rollout.pause_max_s:g}"

    def count(name: str, allowed: int, texts: list[str]) -> Criterion:
        found = [f"run {swap.run} of {swap.job}: {t}" for swap, t in zip(swaps, texts, strict=True) if t]
        return Criterion(name=name, count=len(found), allowed=allowed, evidence=found)

    return [
        count("failed_swaps", rollout.failed_swaps_max, [swap.failure for swap in swaps]),
        count("long_pauses", rollout.long_pauses_max, [long_pause(swap) for swap in swaps]),
        count("bad_losses", rollout.bad_losses_max, [swap.bad_loss for swap in swaps]),
    ]


def why_tripped(counted: Sequence[Criterion]) -> str:
    """Describe the criteria that trip, each with its newest evidence; "" if none does."""
    return "; ".join(
        f"{c.name.replace('_', ' ')}: {c.count}, allowed: {c.allowed} ({c.evidence[-1]})"
        for c in counted
        if c.count > c.allowed
    )
