"""Choose the size of a restart within the job's `--nnodes MIN:MAX`, and say what it changes. Pure."""

from collections.abc import Iterator

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire.sizes import SizeLimits, Sizes
from gridctl.errors import Refused
from gridctl.model.display.units import size
from gridctl.model.fleet import state_of
from gridctl.model.plans import Request
from gridctl.model.recovery.launches import Launch
from gridctl.runbook.restart.placement import Fleet, Placement, place, place_on_sound_nodes


def allowed_sizes(launch: Launch) -> list[int]:
    """Return the numbers of ranks that the job may be given, largest first; none without a range."""
    if (sizes := launch.sizes) is None:
        return []
    if sizes.limits is None and sizes.expects_session and not launch.checkpoint_unix_s:
        # Its script has not reached its loop yet. A divisor of the full size suits any that can be resized.
        sizes = replace(sizes, limits=SizeLimits(batches=sizes.full_ranks, ranks_min=2))
    return sizes.world_sizes()


def place_smaller(request: Request, launch: Launch, fleet: Fleet, no_room: Refused) -> Placement:
    """Place the largest smaller size that fits. Raises `Refused`, with the code of `no_room`.

    A node that is drained or faulty is kept only if no size fits without it, or the job would shrink twice.
    """
    smaller = [ranks for ranks in allowed_sizes(launch) if ranks < launch.world_size]
    for placing in (place_on_sound_nodes, place):
        for ranks in smaller:
            if ranks > _room(launch, fleet):
                continue
            try:
                return placing(request, replace(launch, world_size=ranks), fleet)
            except Refused:
                continue
    if launch.sizes is None:
        raise no_room
    raise Refused(no_room.code, f"{no_room.text}; and {_why_not_smaller(launch.sizes, smaller)}")


def place_larger(request: Request, launch: Launch, fleet: Fleet) -> Placement:
    """Place the largest size that fits, if that is more than the job has. Raises `Refused`."""
    larger = [ranks for ranks in allowed_sizes(launch) if ranks > launch.world_size]
    if not larger:
        has = plural(launch.world_size, "rank")
        raise Refused("nothing-to-move", f"{launch.job} has {has}, the most that it may have")
    for ranks in larger[:-1]:
        if ranks <= _room(launch, fleet):
            try:
                return place(request, replace(launch, world_size=ranks), fleet)
            except Refused:
                continue
    try:
        return place(request, replace(launch, world_size=larger[-1]), fleet)
    except Refused as error:
        idle = {runner.node.name: state_of(runner.node) for runner in launch.answering if runner.of.rank < 0}
        out = [f"{name} is {state}" for name, state in idle.items() if state != "ready"]
        out += [f"{name} is drained, faulty or not tested yet" for name in idle if name in fleet.shunned]
        raise Refused(error.code, "; ".join([error.text, *out[:3]])) from error


def _room(launch: Launch, fleet: Fleet) -> int:
    """Return more ranks than can be placed, so that hopeless sizes are not tried one by one."""
    return len(launch.answering) + sum(
        len(node.status.spares) for node in fleet.nodes.values() if node.status
    )


def _why_not_smaller(sizes: Sizes, smaller: list[int]) -> str:
    limits = sizes.limits
    if limits and limits.why_state_is_fixed:
        return f"the job cannot change its size: {limits.why_state_is_fixed}"
    if limits and limits.why_batch_changes and not sizes.any_size:
        return (
            f"a smaller size would change its global batch, and needs --any-size: {limits.why_batch_changes}"
        )
    if smaller:
        return f"there is no room for its smallest size, {plural(smaller[-1], 'rank')}, either"
    return f"--nnodes {sizes.text} allows no smaller size" + (
        " that keeps its global batch" if limits else ""
    )


def notes(launch: Launch, ranks: int) -> Iterator[str]:
    """Yield what a restart on so many ranks means for the training and for each GPU."""
    sizes = launch.sizes
    assert sizes is not None
    yield (
        f"it goes from {launch.world_size} to {plural(ranks, 'rank')}; its full size is {sizes.full_ranks}."
        " NOT bit-identical: gradients are summed in another order, and random numbers differ"
    )
    if sizes.limits is None:
        yield f"its script gets WORLD_SIZE={ranks}, and must itself keep its batch and its place in the data"
    elif sizes.keeps_batch(ranks):
        yield "the global batch and the schedule stay the same, and no sample is skipped or seen twice"
    else:
        why = sizes.limits.why_batch_changes or "its batches do not split evenly among the ranks"
        yield f"the global batch CHANGES, as --any-size allows: {why}"
    yield _memory_note(sizes.limits, launch.world_size / ranks)


def _memory_note(limits: SizeLimits | None, factor: float) -> str:
    if limits is None:
        return f"each GPU's memory: unknown. State that the script shards takes {factor:.2g} times as much"
    if not limits.is_sharded:
        return "each GPU needs as much memory as before: it holds the whole model, and one batch at a time"
    state_bytes = limits.state_bytes
    return (
        f"each GPU holds up to {size(round(state_bytes * factor))} of parameters, gradients and optimizer"
        f" state, where it held {size(state_bytes)}; activations need as much as before"
    )
