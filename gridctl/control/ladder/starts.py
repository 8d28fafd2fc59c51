"""Test the nodes of a job whose runners wait for that before they start their ranks."""

import asyncio

from gridagent.job.ending import status_for
from gridagent.job.view import Cause
from gridagent.wire import plain
from gridagent.wire.runner import Begin
from gridctl.common.skipping import skip_if_refused
from gridctl.control.fleet.operations import Operations
from gridctl.control.ladder.blame import gpus_by_node, has_room_without
from gridctl.control.ladder.endings import end_job
from gridctl.control.maintenance.node_tests import NodeTests
from gridctl.detect.job.observation import JobObservation
from gridctl.journal.state import POLICY
from gridctl.model.health.node_tests import FAILED, SLOW
from gridctl.runbook.engine.calls import to_node

#: The wait for each round of the test. A runner waits long enough for all rounds, and then starts untested.
_WAIT_S = 90.0


def awaits_test(observed: JobObservation) -> bool:
    """Return whether all ranks of a job wait for the node test.

    After a failed test some no longer wait, and the ladder recovers the job.
    """
    holders = observed.holders.values()
    return bool(holders) and all(runner.answers and runner.of.awaits_test for runner in holders)


async def test_and_begin(ops: Operations, tests: NodeTests, job: str, observed: JobObservation) -> None:
    """Test the job's nodes, and start its ranks if all nodes pass.

    Otherwise fail the ranks on the bad nodes, so that the ladder starts them elsewhere. The job is requeued
    if all nodes fail alike, or if all fail and none can be replaced. Raises `Refused`.
    """
    assert observed.launch is not None
    ops.checks.may_start(job)
    results = await tests.test(gpus_by_node(observed.launch.answering), f"{job} starts", wait_s=_WAIT_S)
    if results[0].is_shared:
        await end_job(
            ops, job, observed, status_for(Cause.NO_RECOVERY), f"all nodes fail alike; {results[0].text}"
        )
        return
    tests.quarantine_failed(results)
    if all(result.verdict == FAILED and not has_room_without(result.node, observed) for result in results):
        await end_job(
            ops, job, observed, status_for(Cause.NO_RECOVERY), f"no node has passed; {results[0].text}"
        )
        return
    found = {result.node: result for result in results}
    bad = {
        name
        for name in {runner.node.name for runner in observed.holders.values()}
        if found[name].verdict == FAILED or (found[name].verdict == SLOW and has_room_without(name, observed))
    }

    async def begin(node: str, session: str) -> None:
        order = Begin(found[node].text, is_fault=node in bad)
        call = to_node(observed.nodes[node], "runner.begin", job, {**plain(order), "session": session}, 30.0)
        with skip_if_refused(f"starting a rank of {job} on {node}"):  # the runner no longer waits
            await ops.run(call, POLICY)

    chosen = (runner for runner in observed.holders.values() if not bad or runner.node.name in bad)
    await asyncio.gather(*(begin(runner.node.name, runner.of.id) for runner in chosen))
