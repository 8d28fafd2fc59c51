"""The `shares` and `power-cap` runbooks: reversible alternatives to a swap. Pure."""

import math
from collections.abc import Mapping, Sequence

from gridagent.common.plural import plural
from gridagent.common.signals.values import number
from gridagent.wire import Member, Portions, PowerCap, SessionReport, plain
from gridctl.errors import Refused
from gridctl.model.fleet import Node, Sample, active_ranks
from gridctl.model.plans import Call, Request, Step
from gridctl.runbook.engine.calls import GONE, to_node, to_session
from gridctl.runbook.job_command import JobCommand
from gridctl.runbook.swap.selection import status_of


def rebalanced(counts: Sequence[int], rank: int, speed: float) -> list[int]:
    """Return the micro-batch counts with the shortest step, if `rank` runs at `speed` times the others'.

    Ties go to the most even split. Ranks below an even share were slow before, and keep their counts.
    """
    even = Portions.even(sum(counts), len(counts)).counts
    receivers = [at for at, count in enumerate(counts) if at != rank and count >= even[-1]]
    total = counts[rank] + sum(counts[at] for at in receivers)
    if not receivers:
        return list(counts)
    own = min(
        range(min(even[rank], total - len(receivers)), 0, -1),
        key=lambda count: max(count / speed, math.ceil((total - count) / len(receivers))),
    )
    new = {rank: own, **dict(zip(receivers, Portions.even(total - own, len(receivers)).counts, strict=True))}
    return [new.get(at, count) for at, count in enumerate(counts)]


def lost_share(counts: Sequence[int], rank: int, speed: float) -> float:
    """Return the share of a healthy job's throughput that is lost, assuming that a step is all compute."""
    longest = max(count / speed if at == rank else count for at, count in enumerate(counts))
    return 1 - math.ceil(sum(counts) / len(counts)) / longest


def shares(request: Request, members: list[Member], own: SessionReport, peer: SessionReport) -> JobCommand:
    """Rebalance micro-batches. `own` is the slow rank's report; rank -1 evens them out. Raises `Refused`."""
    job, rank, now = request.job, request.rank, own.portions
    if not now:
        raise Refused("not-possible", f"the script of {job} does not call session.portion()")
    counts, notes = Portions.even(sum(now), len(now)).counts, []
    if rank >= 0:
        if not (request.speed or (own.micro_batch_s and peer.micro_batch_s)):
            raise Refused("bad-request", f"could not measure the speed of rank {rank}: pass --speed")
        speed = request.speed or min(1.0, peer.micro_batch_s / own.micro_batch_s)
        counts = rebalanced(now, rank, speed)
        basis = "from --speed" if request.speed else f"relative to rank {peer.rank}"
        notes = [
            f"rank {rank} runs at {speed:.0%} speed ({basis}):"
            f" {plural(counts[rank], 'micro-batch', 'micro-batches')} instead of {now[rank]}",
            f"expected throughput loss: {lost_share(counts, rank, speed):.0%}, currently"
            f" {lost_share(now, rank, speed):.0%}; less if part of a step is not compute",
            f"the shares persist, even across a swap, until `gridctl degrade shares {job} --restore`",
        ]
    if counts == now or (rank >= 0 and counts[rank] == now[rank]):
        why = "are already even" if rank < 0 else f"are already optimal ({notes[0].partition(':')[0]})"
        raise Refused("nothing-to-move", f"the shares of {job} {why}")
    deadline_s = min(3000.0, 30.0 + 4 * own.step_s_median)
    step = Step(
        name="deal",
        text="redistribute the micro-batches on all ranks, starting with the next step",
        calls=[to_session(members[0], "job.portions", job, plain(Portions(counts)), deadline_s)],
        inverse=[to_session(members[0], "job.portions", job, plain(Portions(now)), deadline_s, GONE)],
        deadline_s=deadline_s + 15.0,
    )
    bits = "same batch and an unbiased gradient, but summed in a different order: not bit-identical"
    return JobCommand(members=members, steps=[step], notes=[*notes, bits])


def power_cap(request: Request, node: Node, samples: Mapping[str, Sample]) -> JobCommand:
    """Cap the GPUs' power or, without a limit, restore that from before the first cap. Raises `Refused`."""
    capped, limit_w = {cap.device: cap for cap in status_of(node).power_caps}, request.limit_w
    uuids = {device: cap.uuid for device, cap in capped.items()}
    if limit_w:
        uuids = {d: s.about["uuid"] for d, s in samples.items() if d.startswith("gpu:") and "uuid" in s.about}
    devices = sorted(set(request.devices or uuids))
    if not devices or not set(devices) <= uuids.keys():
        which = ", ".join(sorted(uuids)) or "no GPU"
        raise Refused(
            "unknown-device", f"{node.name} {'reports' if limit_w else 'has a gridctl power cap on'} {which}"
        )
    job = next((rank.job for rank in active_ranks(node)), "")

    def call(device: str, to_w: float) -> Call:
        return to_node(node, "gpu.cap", job, plain(PowerCap(device, uuids[device], to_w)))

    step = Step(
        name="cap" if limit_w else "restore",
        text=", ".join(f"{device} to {limit_w or capped[device].before_w:g} W" for device in devices),
        calls=[call(device, limit_w) for device in devices],
        inverse=[call(device, capped[device].limit_w if device in capped else 0.0) for device in devices],
    )
    if not limit_w:
        return JobCommand(members=[], steps=[step], notes=["a limit set by someone else since then is kept"])
    drawn_w = max(number(samples[device].values.get("power_w")) or 0.0 for device in devices)
    back = f"the cap lasts until a reboot or `gridctl degrade power {node.name} --restore`"
    return JobCommand(members=[], steps=[step], notes=[_cap_cost_note(limit_w, drawn_w), back])


def _cap_cost_note(limit_w: float, drawn_w: float) -> str:
    """Estimate the throughput loss. Power is clock x voltage^2: cubic while voltage falls, else linear."""
    if not drawn_w:
        return "expected throughput loss: unknown, power draw is not reported"
    left = min(1.0, limit_w / drawn_w)
    return (
        f"expected throughput loss: {1 - left ** (1 / 3):.0%} to {1 - left:.0%}, modelled from the current"
        f" draw of {drawn_w:.0f} W; the whole job waits for its slowest rank"
    )
