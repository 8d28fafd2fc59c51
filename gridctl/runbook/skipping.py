"""Which steps a job skips after it has gone back, and what a plan must say about that. Pure."""

from collections.abc import Iterator

from msgspec.structs import replace

from gridagent.wire import Blocker
from gridctl.errors import Refused
from gridctl.model.fleet import ACTIVE_STATES, Job, join_names
from gridctl.model.plans import Request
from gridctl.model.recovery.divergence import SKIPS_STEPS, steps_text


def checked(request: Request) -> Request:
    """Return the request, going back at least to before its last skipped step. Raises `Refused`."""
    if request.before_step < 0 and request.skips is None:
        return request
    if not (request.traits.rolls_back or request.traits.restarts):
        raise Refused("bad-request", "only a rollback or a restart goes back to before a step, or skips one")
    if request.before_step >= 0 and request.step >= 0:
        raise Refused("bad-request", "--step names one snapshot, and --before the newest that fits: give one")
    if request.skips and request.before_step < 0 and request.step < 0:
        return replace(request, before_step=max(request.skips))
    return request


def skips_after(request: Request, skips: list[int], from_step: int) -> list[int]:
    """Return what a job skips once it has gone back to `from_step`. Earlier skips are part of its state."""
    if request.skips is None:
        return skips
    return sorted({*(step for step in skips if step < from_step), *request.skips})


def blockers(request: Request, job: Job | None, from_step: int) -> Iterator[Blocker]:
    """Yield that the plan ends bit identity, if it does. Raises `Refused` if the job cannot skip so."""
    known = job.skips if job else []
    if not (added := [step for step in request.skips or () if step not in known]):
        return
    if late := [step for step in added if step < from_step]:
        text = f"the job would go on from step {from_step}, which is after step {late[0]}"
        raise Refused("bad-request", f"{text}: add `--before {late[0]}`")
    live = [rank for rank in (job.ranks if job else ()) if rank.state in ACTIVE_STATES]
    if unable := {rank.node for rank in live if rank.protection.skips is None}:
        text = f"ranks on {join_names(unable)} cannot skip a step: no Session runs there"
        raise Refused("not-possible", text)
    text = (
        f"all ranks drop the update of {steps_text(added)}, so later losses differ from a run that skips none"
    )
    yield Blocker(SKIPS_STEPS, text, fatal=False)


def notes(request: Request, job: Job) -> Iterator[str]:
    """Yield what a later plan's claim of identity is compared with."""
    if job.skips and request.skips is None:
        steps = steps_text(job.skips)
        yield f"{job.name} skips {steps}: this plan compares with that run, not with one that skips none"
