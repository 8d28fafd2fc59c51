"""Take the stacks of a hung job, before a restart destroys them."""

import asyncio
import contextlib

import msgspec
from msgspec.structs import replace

from gridagent.wire.runner import Stack
from gridctl.control.fleet.operations import Operations
from gridctl.detect.job.observation import JobObservation
from gridctl.diagnose.job import stacks
from gridctl.errors import GridctlError
from gridctl.journal.state import POLICY
from gridctl.model.recovery.ladder import Fault
from gridctl.model.recovery.launches import Runner
from gridctl.runbook.engine.calls import to_node

_ASKED_AT_ONCE = 128
_ANSWER_S = 10.0
_ALL_ANSWERS_S = 20.0


async def locate(ops: Operations, job: str, observed: JobObservation, hang: Fault) -> tuple[Fault, list[str]]:
    """Collect the ranks' stacks to find where a job hangs.

    Returns the fault with that place added, and a line for each group of equal stacks. A rank that does not
    answer has no stack, and causes no error.
    """
    asking = asyncio.Semaphore(_ASKED_AT_ONCE)
    found: dict[int, list[Stack]] = {}

    async def ask(rank: int, runner: Runner) -> None:
        call = to_node(runner.node, "runner.stacks", job, {"session": runner.of.id}, _ANSWER_S)
        async with asking:
            with contextlib.suppress(GridctlError, msgspec.ValidationError):
                found[rank] = msgspec.convert(await ops.run(call, POLICY), list[Stack])

    running = {rank: r for rank, r in observed.holders.items() if r.is_running}
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_ALL_ANSWERS_S):
            await asyncio.gather(*(ask(rank, runner) for rank, runner in running.items()))
    groups = stacks.groups_of(
        stacks.Taken(rank, runner.node.name, runner.of.activity, found.get(rank, []))
        for rank, runner in running.items()
    )
    if not (where := stacks.headline(groups)):
        return hang, []
    if hang.kind == "hang":
        hang = replace(hang, text=f"{where}; {hang.text}", place=stacks.place(groups))
        if hang.rank < 0 and (odd := stacks.odd_rank(groups)):
            hang = replace(hang, rank=odd.rank, node=odd.node)
    return hang, stacks.lines(groups)
