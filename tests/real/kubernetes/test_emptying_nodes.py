"""What only Kubernetes has, against a real API server: taints, kinds of pods, evictions, permissions."""

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest
from msgspec.structs import replace

from gridctl.cli.exits import Exit
from gridctl.control.scheduler.kubernetes import KubernetesScheduler, why_job_fails
from gridctl.errors import Refused
from gridctl.model.cluster.kubernetes import KubernetesAccess
from gridctl.ports.kubernetes.budgets import evict
from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.ports.kubernetes.errors import KubeRefused
from gridctl.runbook.scheduling import reason_of
from support.fleets.maintenance_site import site_of
from support.kubernetes.api_server import ApiServer
from support.services.schedulers import POD, KubeAdmin

REASON = reason_of("al", "cordoned: Xid 79", "")


class Bench(KubeAdmin):
    def __init__(self, api: ApiServer, runner: asyncio.Runner) -> None:
        super().__init__(api, 2)
        access = KubernetesAccess(kubeconfig=str(self.kubeconfig), namespaces=["default"], timeout_s=30)
        cluster = Cluster(lambda: access)
        self.run, self.kube = runner.run, cluster.client
        self.scheduler = KubernetesScheduler(cluster, lambda: None)


@pytest.fixture
def bench(api: ApiServer) -> Iterator[Bench]:
    with asyncio.Runner() as runner, closing(Bench(api, runner)) as made:
        yield made
        runner.run(made.kube.close())


def owned(kind: str, uid: str = "u") -> list[dict[str, object]]:
    return [{"apiVersion": "v1", "kind": kind, "name": "lm", "uid": uid, "controller": True}]


def test_workloads_of_unwatched_namespaces_count_until_they_are_gone(bench: Bench) -> None:
    for kind in ("DaemonSet", "Node", "ReplicaSet", "Job"):
        bench.run_on("n1", name=kind.lower(), ownerReferences=owned(kind))
    bench.run_on("n2")
    bench.api.call("PATCH", f"{bench.pods}/job/status", {"status": {"phase": "Succeeded"}})
    bench.api.call("DELETE", f"{bench.pods}/replicaset")
    (left,) = bench.run(bench.scheduler.workloads("n1"))
    assert (left.title, left.ending) == (f"pod {bench.namespace}/replicaset", True)


def test_an_eviction_hits_only_the_judged_pod_and_counts_before_the_job_shows_it(bench: Bench) -> None:
    run, kube = bench.run, bench.kube
    body = {"metadata": {"name": "lm"}, "spec": {"backoffLimit": 1, "template": {"spec": POD}}}
    jobs = f"/apis/batch/v1/namespaces/{bench.namespace}/jobs"
    uid = bench.api.call("POST", jobs, body)["metadata"]["uid"]
    for name in ("a", "b"):
        bench.run_on("n1", name=name, ownerReferences=owned("Job", uid))
    first, second = run(kube.pods_on("n1"))
    run(evict(kube, first, dry_run=True))
    assert run(kube.pods_on("n1")) == [first, second]
    with pytest.raises(KubeRefused, match="UID"):
        run(evict(kube, replace(first, uid="its-predecessor")))
    assert run(why_job_fails(kube, second)) == ""
    run(evict(kube, first))
    assert "backoffLimit is 1" in run(why_job_fails(kube, second))
    bench.api.call("DELETE", f"{jobs}/lm", {"propagationPolicy": "Background"})
    assert "unknown" in run(why_job_fails(kube, second))


def test_a_cordon_set_after_our_read_is_kept(bench: Bench) -> None:
    node = bench.run(bench.scheduler.node("n1"))
    bench.drain("n1")
    with pytest.raises(Refused, match="someone else"):
        bench.run(bench.scheduler.drain(node, "al", REASON))
    assert REASON not in bench.shown("n1")


def test_an_autoscalers_taint_outlasts_our_cordon(bench: Bench) -> None:
    run, scheduler = bench.run, bench.scheduler
    run(scheduler.drain(run(scheduler.node("n1")), "al", REASON))
    bench.api.kubectl("taint", "node", "n1", "karpenter.sh/disrupted:NoSchedule")
    bench.api.kubectl("taint", "node", "n2", "nvidia.com/gpu:NoSchedule")
    run(scheduler.resume(run(scheduler.node("n1"))))
    view = run(scheduler.view())
    assert "karpenter" in view.taken("n1")
    assert "karpenter" in view.why_barred("n1", 0.0)
    assert bench.shown("n1") == view.why_barred("n2", 0.0) == ""


@pytest.mark.rotating
def test_a_maintenance_names_the_missing_permission_and_does_no_work(bench: Bench) -> None:
    rule = {"apiGroups": ["", "batch"], "resources": ["*"], "verbs": ["get", "list", "watch"]}
    with site_of(1, f'[kubernetes]\nkubeconfig = "{bench.api.kubeconfig_allowed([rule])}"\n') as site:
        site.says(site.begin("n1"), "n1", "permission to patch nodes")
        assert site.called("renew") == []
        assert "--spares" in site.do("spares", "hold", "1", expect=Exit.REFUSED)
