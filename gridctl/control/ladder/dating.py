"""Correct when a job has stopped training, if none of its ranks could be seen."""

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from gridctl.common.skipping import skip_if_refused
from gridctl.control.fleet.known import KnownFleet
from gridctl.detect.job.observation import JobObservation
from gridctl.model.recovery.ladder import Fault

#: The recovery waits for the answer, which only its record needs.
_LOOKUP_S = 2.0


async def date_by_checkpoint(fleet: KnownFleet, job: str, fault: Fault, observed: JobObservation) -> Fault:
    """Return the fault, dated no earlier than a checkpoint that the job has written out of sight.

    A job's only node may be cut off, train on, save, and only then be lost.
    """
    if fault.kind != "lost" or any(runner.node.reachable for runner in observed.holders.values()):
        return fault
    with suppress(TimeoutError), skip_if_refused(f"listing the checkpoints of {job}"):
        await asyncio.wait_for(fleet.catalogs.of(job), _LOOKUP_S)
    saved = fleet.state.saved.get(job)
    if saved is None or saved.step <= fault.steps_done or saved.t_unix_s <= fault.since_unix_s:
        return fault
    # Nobody knows how many more steps it has made.
    return replace(fault, since_unix_s=min(saved.t_unix_s, fleet.clock.unix_s()), steps_done=0)
