"""Which faults mean that a recovery has not helped, and which tries are not repeated."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from gridagent.wire.rulings import Evidence, Ground, Wait
from gridctl.control.ladder.resuming import is_new
from gridctl.control.ladder.rungs import is_used_up
from gridctl.detect.job.observation import JobObservation
from gridctl.model.recovery.ladder import Fault, RecoveryMethod
from gridctl.model.runs import StepRun

KILLED = Fault(kind="signal", text="killed", since_unix_s=100.0, node="n0", rank=0, epoch=1)
QUIET = Evidence(Ground.SILENCE, "", wait=Wait(seen_s=28.0))
SILENT = Fault(kind="hang", text="", since_unix_s=102.0, epoch=1, evidence=QUIET)


@pytest.mark.parametrize(
    ("fault", "now_unix_s", "expected"),
    [
        (KILLED, 102.5, False),  # its runner's report is late
        (KILLED, 110.0, True),
        (replace(KILLED, since_unix_s=102.2), 102.5, True),
        (replace(KILLED, rank=1), 102.5, True),
        (SILENT, 130.0, False),
        (replace(SILENT, evidence=Evidence(Ground.DEADLOCK, "")), 130.0, True),
    ],
)
def test_only_a_further_failure_ends_a_live_recovery(fault, now_unix_s, expected) -> None:
    recovery = SimpleNamespace(fault=replace(KILLED, epoch=0), resumed_unix_s=102.0)
    plan = SimpleNamespace(epoch_to=1, traits=SimpleNamespace(restarts=False))
    observed = JobObservation(job=None, launch=None, nodes={}, now_unix_s=now_unix_s)
    assert is_new(fault, recovery, plan, observed) is expected


@pytest.mark.parametrize(
    ("way", "took_s", "can_restart", "expected"),
    [
        (RecoveryMethod.LIVE, 63.0, True, True),
        (RecoveryMethod.LIVE, 2.0, True, False),
        (RecoveryMethod.LIVE, 63.0, False, False),
        (RecoveryMethod.DIFFERING, 63.0, True, False),  # for a restart that is refused
    ],
)
def test_a_join_that_has_timed_out_is_not_repeated(way, took_s, can_restart, expected) -> None:
    join = StepRun(name="join", text="", state="failed", code="op-failed", ended_unix_s=took_s)
    run = SimpleNamespace(code="op-failed", steps=[join])
    assert is_used_up(way, [run], can_restart=can_restart) is expected


@pytest.mark.parametrize(("now_unix_s", "expected"), [(102.5, False), (110.0, True)])
def test_an_old_status_of_a_stopped_runner_does_not_end_the_restart_that_has_started_it(now_unix_s, expected):
    left = Fault(kind="interrupted", text="", since_unix_s=90.0, attempt=2)
    recovery = SimpleNamespace(fault=replace(SILENT, attempt=0), resumed_unix_s=102.0)
    plan = SimpleNamespace(epoch_to=1, traits=SimpleNamespace(restarts=True))
    observed = JobObservation(job=None, launch=None, nodes={}, now_unix_s=now_unix_s)
    assert is_new(left, recovery, plan, observed) is expected
