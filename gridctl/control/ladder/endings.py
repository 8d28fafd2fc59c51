"""End a job's processes, so that its launcher or scheduler learns how it went."""

import asyncio

from msgspec.structs import replace

from gridagent.wire import plain
from gridagent.wire.runner import End
from gridctl.control.fleet.operations import Operations
from gridctl.detect.job.observation import JobObservation
from gridctl.errors import Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import ACTIVE_STATES
from gridctl.model.plans import Call
from gridctl.model.recovery.remarks import Remarks
from gridctl.runbook.engine.calls import to_node

_NO_REMARKS = Remarks()


async def end_job(
    ops: Operations,
    job: str,
    observed: JobObservation,
    status: int,
    why: str,
    *,
    needs_person: bool = False,
    remarks: Remarks = _NO_REMARKS,
) -> list[Refused]:
    """Have the job's runners exit with `status`, and its ranks without a runner with 75.

    A runner that is not reached learns of the end from its peers. Returns the refusals of single processes,
    and raises `Refused` if no process could be told.
    """
    runners = observed.launch.answering if observed.launch else []
    node_ranks = sorted({runner.of.node_rank for runner in runners} - {-1})
    calls: list[Call] = []
    end = End(status, why, [], needs_person, remarks.doubts, remarks.diverged)
    # The first runner checks in at torchrun's exit barrier for the launchers that are gone.
    for runner in sorted(runners, key=lambda runner: (runner.of.node_rank < 0, runner.of.node_rank)):
        order = plain(end if calls else replace(end, node_ranks=node_ranks))
        calls.append(to_node(runner.node, "runner.end", job, {**order, "session": runner.of.id}, 45.0))
    watched = {runner.of.process for runner in runners}
    for rank in observed.ranks if status else ():
        if rank.state in ACTIVE_STATES and rank.session not in watched:
            kind, args = ("rank.kill", {"step": -1}) if rank.stopped_unix_s else ("job.requeue", {"why": why})
            calls.append(
                to_node(observed.nodes[rank.node], kind, job, {**args, "session": rank.session}, 15.0)
            )
    ops.checks.may_start(job)
    user = ops.new_id("o", 8)
    refusals: list[Refused] = []

    async def send(call: Call) -> None:
        try:
            await ops.run(call, POLICY, user)
        except Refused as error:
            refusals.append(error)

    async with ops.leased(user, (call.node for call in calls)):
        # The first call goes alone, or its runner might hear of the end from a peer before.
        for some in (calls[:1], calls[1:]):
            await asyncio.gather(*map(send, some))
    if calls and len(refusals) == len(calls):
        raise refusals[0]
    return refusals
