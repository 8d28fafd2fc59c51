"""Whose a drain is, which pods a maintenance may evict, and what the journal remembers of drains."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.wire import PodRef, Seat, SupervisorStatus
from gridctl.journal.drains import MirroredDrains
from gridctl.model.cluster.kubernetes import Condition, Cordon, KubeJob, KubeNode, KubePod, Owner
from gridctl.model.cluster.scheduler import KUBERNETES, SLURM
from gridctl.model.cluster.slurm import SlurmNode
from gridctl.model.cluster.slurm_states import State
from gridctl.model.maintenance import Terms
from gridctl.model.policy import Policy
from gridctl.model.records import MirrorAudit
from gridctl.runbook.kubernetes_nodes import scheduler_node, why_pod_in_use, workload
from gridctl.runbook.maintenance import FleetView, plan
from gridctl.runbook.scheduling import SchedulerView, reason_of
from gridctl.runbook.slurm.drains import SlurmView
from support.samples.runbook_world import NOW, fleet, rank, spare

OURS = reason_of("al", "cordoned: Xid 79", "")
POD = KubePod(namespace="ml", name="lm-3", uid="p", node="n4", owner=Owner("Job", "lm", "j"))
SEAT = Seat(slot_of="lm", pod=PodRef(namespace="ml", name="lm-3", uid="p"))
IN_POD = {"supervisors": [SupervisorStatus(job="lm", pid=0, seat=SEAT)]}


@given(st.text() | st.just(OURS), st.sampled_from(["IDLE", "MIXED", "ALLOCATED"]))
def test_a_reason_that_slurm_kept_after_a_resume_means_nothing(reason: str, base: str) -> None:
    kept = SlurmNode(name="n1", state=State(base), reason=reason, reason_by="root")
    assert SlurmView([kept]).entries == SlurmView([SlurmNode(name="n1", state=State(base))]).entries


def test_our_drain_in_one_scheduler_does_not_hide_anothers_in_the_other() -> None:
    slurm = SlurmView([SlurmNode(name="n1", state=State("IDLE", ("DRAIN",)), reason=OURS)])
    cordoned = scheduler_node(KubeNode(name="n1", cordon=Cordon(ours=False, owner="kured")))
    both = SchedulerView.joined([slurm.stale("no answer"), SchedulerView([cordoned])])
    assert slurm.taken("n1") == slurm.why_barred("n1", NOW) == ""
    assert all("kured" in text for text in (both.taken("n1"), both.why_barred("n1", NOW)))
    assert both.unknown == {SLURM: "no answer"}


def test_a_node_that_is_not_ready_is_no_spare_but_is_not_drained_either() -> None:
    node = scheduler_node(KubeNode(name="n1", conditions={"Ready": Condition("Ready", "Unknown")}))
    assert "not ready" in SchedulerView([node]).why_barred("n1", NOW)
    assert not any((node.closed, node.draining, node.why_not_drain))


@pytest.mark.parametrize(
    ("here", "elsewhere", "why"),
    [
        ({}, {}, ""),
        ({"complete": False}, {}, "no agent reports"),
        ({"cordoned": False}, {}, "cordon was lifted"),
        ({"supervisors": []}, {}, "does not report"),
        ({"spares": [spare(state="claimed")]}, {}, "being claimed"),
        ({"ranks": [rank(2)]}, {"ranks": []}, "rank 2 of lm"),
        ({"ranks": [rank(2, connected=False)]}, {"ranks": []}, "not all ranks"),
        ({}, {"ranks": []}, "not all ranks"),
    ],
)
def test_a_pod_is_idle_only_if_every_rank_is_seen_elsewhere(here: Any, elsewhere: Any, why: str) -> None:
    found = why_pod_in_use(fleet(n3=elsewhere, n4={**IN_POD, "cordoned": True, **here}), POD)
    assert why in found if why else not found


@pytest.mark.parametrize(
    ("status", "limit", "why"), [(IN_POD, 1, ""), (IN_POD, 0, "backoffLimit is 0"), ({}, 1, "does not evict")]
)
def test_the_plan_says_which_pod_keeps_a_node(status: Any, limit: int, why: str) -> None:
    job = KubeJob(namespace="ml", name="lm", uid="j", backoff_limit=limit)
    view = FleetView(NOW, fleet(n4=status), Policy(), workloads=[workload(POD, job)])
    (entry,) = plan("m-1", Terms(nodes="n4", window="now+4h", work="none"), view, []).entries
    assert entry.blocked == bool(why)
    assert why in entry.why


@pytest.mark.parametrize(
    ("records", "kept"),
    [
        ("+begun", "begun"),
        ("+begun +unknown", "unknown"),
        ("+begun +failed", None),
        ("+done -begun -failed -begun -unknown", "done"),
        ("+done -begun -done", None),
        ("+unknown -left", None),
    ],
)
def test_a_drain_that_may_exist_is_remembered_until_it_is_lifted(records: str, kept: str | None) -> None:
    drains = MirroredDrains()
    for record in records.split():
        what, reason = ("slurm-drain", OURS) if record[0] == "+" else ("slurm-resume", "")
        drains.feed(MirrorAudit(what=what, node="n1", drain=reason, state=record[1:]))
    assert getattr(drains.get(SLURM, "n1"), "state", None) == kept
    assert drains.get(KUBERNETES, "n1") is None
