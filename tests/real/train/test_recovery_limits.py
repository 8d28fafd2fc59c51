"""A dead rank is recovered bit-identically, or gridctl reports why not. It never diverges silently."""

import signal

import pytest

from gridagent.job.status import EXIT_REQUEUE
from gridctl.client.api import Client
from gridctl.errors import Refused
from gridctl.model import fleet as model
from gridctl.model.plans import Gate, Request
from support.fleets.agents import DEADLINE_S
from support.fleets.crash_fleet import CrashFleet
from support.fleets.fleet import Job, Run, assert_same
from support.fleets.recoveries import ended_run, watched
from support.fleets.swap_fleet import wait_for
from support.marks import in_full, in_rotation


def job_of(kind: str, *args: str) -> Job:
    return Job(kind, args, steps=24, script="hostile.py", env=(("GRIDAGENT_HOLD_S", "60"),))


#: (job, fault, outcome, part of the reason)
CASES = [
    # state that only the dead rank had, changed after its gradients
    (job_of("best0"), "kill:late:9:0", "recovered", ""),
    (job_of("best0"), "kill:tail:9:0", "recovered", ""),
    (job_of("ninth"), "kill:late:9:1", "recovered", ""),
    # a buffer that changes without a version
    (job_of("codebook"), "kill:late:9:1", "recovered", ""),
    # a batch that the script changes
    (job_of("inplace", "numpy"), "kill:late:9:1", "recovered", ""),
    # collectives between two steps, which a new process makes again
    (job_of("epoch"), "kill:late:11:1", "recovered", ""),
    # code between two attempts, which runs a second time
    (job_of("behind", "schedule"), "kill:late:9:1", "recovered", ""),
    # module attributes other than parameters and buffers
    (job_of("flags"), "kill:late:9:1", "recovered", ""),
    # more of each kind
    (job_of("behind", "moments"), "kill:late:9:1", "recovered", ""),
    (job_of("moments"), "kill:late:9:1", "recovered", ""),
    (job_of("behind", "rate"), "kill:late:9:1", "recovered", ""),
    (job_of("behind", "data"), "kill:late:9:1", "recovered", ""),
    (job_of("two_loaders"), "kill:late:9:1", "ended", "do not come through session.batches()"),
    (job_of("stage"), "kill:ended:9:1", "recovered", ""),
    (job_of("head"), "kill:late:9:1", "recovered", ""),
    (job_of("bank"), "kill:late:9:1", "recovered", ""),
    (job_of("ema8"), "kill:late:9:1", "recovered", ""),
    (job_of("rng0"), "kill:late:9:0", "recovered", ""),
    (job_of("bigbn"), "kill:late:9:1", "recovered", ""),
    (job_of("inplace", "obj"), "kill:late:9:1", "recovered", ""),
    (job_of("loop", "plain"), "kill:late:9:1", "ended", "did not come through session.batches()"),
    (job_of("loop", "draw"), "kill:late:9:1", "ended", "did not come through session.batches()"),
    (job_of("behind", "schedule", "rest"), "kill:late:9:1", "ended", "make end_step() the last line"),
    (job_of("behind", "moments", "rest"), "kill:late:9:1", "ended", "make end_step() the last line"),
    (job_of("epoch"), "kill:late:12:1", "recovered", ""),
]


@pytest.mark.parametrize(
    ("job", "fault", "ends", "why"),
    [*in_full(*CASES[:2]), *in_rotation(*CASES[2:])],
    ids=lambda case: getattr(case, "kind", case),
)
def test_recovery_is_bit_identical_or_reports_why_not(
    crashing: CrashFleet, job: Job, fault: str, ends: str, why: str
) -> None:
    rank = int(fault.rpartition(":")[2])
    control = crashing.control(job)
    with watched(crashing, job, fault) as (client, run):
        assert run.ranks.pop(rank).process.wait(DEADLINE_S) == -signal.SIGKILL
        result, message = outcome(client, run, f"n{rank + 1}")
        if result == "recovered":
            run.ranks[rank], run.left = run.left[0], []
            assert_same(run, run.finish(), control, recoveries=1)
        assert (result, why in message + run.logs()) == (ends, True), (result, message, run.logs())


def outcome(client: Client, run: Run, node: str) -> tuple[str, str]:
    """Try to recover a job that has lost a rank; return the outcome and its message."""
    if not wait_for("the job stalls or ends", lambda: is_stalled(client, run) or codes(run)):
        raise AssertionError
    if not is_stalled(client, run):
        ended = set(codes(run))
        return ("ended" if ended == {EXIT_REQUEUE} else "lost"), str(ended)
    wait_for(
        "a spare is parked", lambda: [s for s in client.view("spares", model.Spare) if s.state == "parked"]
    )
    try:
        plan = client.plan(Request(node=node, job=run.name, who="ann"))
    except Refused as refused:
        return "refused", refused.text
    made = client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="a test", typed=node))
    found = wait_for("the run ends", lambda: ended_run(client, made.id))
    return ("recovered" if found.state == "done" else found.state), found.text


def is_stalled(client: Client, run: Run) -> bool:
    return any(job.name == run.name and job.state == "standing" for job in client.view("jobs", model.Job))


def codes(run: Run) -> list[int]:
    """The exit codes, once all processes of the job have ended."""
    found = [holder.process.poll() for holder in run.ranks.values()]
    return [code for code in found if code is not None] if None not in found else []
