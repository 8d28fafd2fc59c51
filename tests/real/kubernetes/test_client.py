"""The client against a real API server: watches, cordons, permissions and credentials."""

import asyncio
import json
from contextlib import closing

import pytest

from gridctl.errors import ConfigError, Refused
from gridctl.model.cluster.kubernetes import Condition, Cordon, FailureRule
from gridctl.ports.kubernetes import reports, watch
from gridctl.ports.kubernetes.client import missing_permissions
from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.ports.kubernetes.cordons import cordon, uncordon
from gridctl.ports.kubernetes.errors import KubeForbidden, KubeRefused
from support.kubernetes.stage import Stage
from support.kubernetes.stage import stage as stage
from support.services.postgres import Link


class Loop:
    """Watches advance only during a call, so a test decides what they miss."""

    def __init__(self, runner):
        self.run, self.access = runner.run, None
        self.cluster = Cluster(lambda: self.access)

    def client(self, access):
        self.access = access
        return self.cluster.client

    def watch(self, access):
        self.access = access
        self.run(self.cluster.tick())
        self.until(lambda: not self.cluster.stale)
        return self.cluster

    def until(self, holds):
        async def wait():
            while not holds():
                await asyncio.sleep(0.01)

        self.run(asyncio.wait_for(wait(), 120))

    def pods(self):
        return {pod.name: pod.uid for pod in self.cluster.pods.values()}


@pytest.fixture
def loop():
    with asyncio.Runner() as runner:
        yield (made := Loop(runner))
        runner.run(made.cluster.close())


def test_the_view_follows_pages_changes_and_its_own_namespaces(stage, loop, monkeypatch, caplog):
    monkeypatch.setattr(watch, "PAGE", 2)
    second, unwatched = Stage(stage.api), Stage(stage.api)
    pods = {name: stage.pod(name) for name in "abcde"} | {"f": second.pod("f")}
    unwatched.pod("g")
    cluster = loop.watch(stage.access(stage.account(), namespaces=[stage.namespace, second.namespace]))
    assert loop.pods() == pods

    odd = {"note": "a\x85b\u2028c\n" * 9000, "batch.kubernetes.io/job-completion-index": "²"}
    pods["odd"], node = stage.pod("odd", annotations=odd), stage.node()
    stage.api.call("DELETE", f"{stage.pods}/a")
    del pods["a"]
    loop.until(lambda: loop.pods() == pods and node in cluster.nodes)
    assert (cluster.nodes[node].ready, cluster.nodes[node].gpus) == (True, 8)
    assert "will retry" not in caplog.text

    loop.watch(unwatched.access())
    assert list(loop.pods()) == ["g"]


@pytest.mark.matrix
def test_a_watch_survives_a_restart_and_410_and_drops_what_was_deleted_meanwhile(stage, loop, monkeypatch):
    before = {name: stage.pod(name) for name in ("kept", "gone", "reborn")}
    old_version = stage.api.call("GET", f"{stage.pods}/kept")["metadata"]["resourceVersion"]
    cluster = loop.watch(stage.access())
    stage.api.stop()
    try:
        loop.until(lambda: len(cluster.problems) == 3)
        assert loop.pods() == before
        with pytest.raises(Refused, match="no answer from the Kubernetes API server") as refusal:
            loop.run(cluster.check_current())
        assert refusal.value.code == "kubernetes-away"
    finally:
        stage.api.start()
    stage.api.call("DELETE", f"{stage.pods}/reborn")
    after = before | {"reborn": stage.pod("reborn")}
    loop.until(lambda: not cluster.stale)
    assert loop.pods() == after

    # The new server has no events from before its start, so it answers an old version with 410.
    follow, statuses = watch.Watch._follow, []

    async def fall_behind(self, version):
        if self._resource != "pods" or statuses:
            return await follow(self, version)
        stage.api.call("DELETE", f"{stage.pods}/gone")
        with pytest.raises(KubeRefused) as expired:
            await follow(self, old_version)
        statuses.append(expired.value.status)
        raise expired.value

    monkeypatch.setattr(watch.Watch, "_follow", fall_behind)
    loop.watch(stage.access(timeout_s=29.0))
    loop.until(lambda: "gone" not in loop.pods() and not cluster.stale)
    assert (statuses, set(loop.pods())) == ([410], {"kept", "reborn"})


@pytest.mark.rotating
def test_a_silent_connection_makes_the_view_stale(stage, loop, monkeypatch, tmp_path):
    monkeypatch.setattr(watch, "WATCH_S", 1)
    with closing(Link(stage.api.port)) as link:
        config = tmp_path / "kubeconfig"
        config.write_text(stage.api.kubeconfig.read_text().replace(f":{stage.api.port}", f":{link.port}"))
        cluster = loop.watch(stage.access(config, timeout_s=5.0))
        link.up.clear()
        pods = {"late": stage.pod("late")}
        loop.until(lambda: "timed out" in cluster.stale)
        link.heal()
        loop.until(lambda: loop.pods() == pods and not cluster.stale)


def test_a_job_is_read_with_its_failure_policy(stage, loop):
    rules = [
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
        {
            "action": "FailIndex",
            "onExitCodes": {"operator": "NotIn", "values": [76], "containerName": "train"},
        },
    ]
    policy = {"backoffLimit": 0, "backoffLimitPerIndex": 0, "podFailurePolicy": {"rules": rules}}
    owner, node = stage.job("lm", completionMode="Indexed", completions=3, **policy), stage.node()
    stage.pod(
        "lm-0", node, ownerReferences=[owner], annotations={"batch.kubernetes.io/job-completion-index": "0"}
    )
    stage.pod("of-an-earlier-lm", ownerReferences=[owner | {"uid": "other"}])
    cluster = loop.watch(stage.access())
    [pod] = loop.run(cluster.client.pods_on(node))
    job = cluster.job_of(pod)
    assert (pod.index, pod.gpus, job.indexed, job.backoff_limit, job.backoff_limit_per_index) == (
        0,
        8,
        True,
        0,
        0,
    )
    assert job.failure_rules == [
        FailureRule(action="Ignore", conditions=[Condition("DisruptionTarget")]),
        FailureRule(action="FailIndex", operator="NotIn", exit_codes=[76], container="train"),
    ]
    assert cluster.job_of(cluster.pods[stage.namespace, "of-an-earlier-lm"]) is None


def test_our_cordon_has_owner_and_reason_and_leaves_nothing_behind(stage, loop):
    kube, name = loop.client(stage.access(stage.account())), stage.node()
    first = loop.run(cordon(kube, name, "zoë", 'a "fan"\n'))
    assert first.cordon == Cordon(ours=True, owner="zoë", reason='a "fan"\n')
    assert loop.run(cordon(kube, name, "zoë", 'a "fan"\n')).version == first.version
    assert loop.run(cordon(kube, name, "al", "")).cordon == Cordon(ours=True, owner="al")
    stage.api.call("PATCH", f"/api/v1/nodes/{name}", {"metadata": {"annotations": {"a": "b"}}})
    assert loop.run(uncordon(kube, name)).cordon is None
    assert stage.api.call("GET", f"/api/v1/nodes/{name}")["metadata"]["annotations"] == {"a": "b"}
    for unknown in ("absent", "", "..", f"{name}?"):
        with pytest.raises(Refused, match="has no node"):
            loop.run(cordon(kube, unknown, "al", ""))


def test_a_cordon_that_somebody_sets_over_our_hold_outlasts_it(stage, loop):
    kube, name = loop.client(stage.access()), stage.node({"has": "managed-fields"})
    theirs = {"key": "repair", "effect": "NoExecute", "timeAdded": "2026-01-02T03:04:05Z"}
    stage.api.call("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": [theirs]}})
    assert not loop.run(cordon(kube, name, "al", "fan")).unschedulable
    stage.api.kubectl("cordon", name)
    both = loop.run(kube.node(name))
    assert (both.cordon.ours, both.hold.reason) == (False, "fan")
    left = loop.run(uncordon(kube, name))
    assert (left.unschedulable, left.hold, left.cordon_annotated) == (True, None, False)
    assert theirs in stage.api.call("GET", f"/api/v1/nodes/{name}")["spec"]["taints"]


def cordon_as_0_1_0(stage, name):
    annotations = {"gridctl/cordon-owner": "al", "gridctl/cordon-reason": "fan"}
    patch = {"metadata": {"annotations": annotations}, "spec": {"unschedulable": True}}
    stage.api.call("PATCH", f"/api/v1/nodes/{name}?fieldManager=gridctl", patch)


def test_a_cordon_of_an_earlier_release_is_lifted(stage, loop):
    kube, name = loop.client(stage.access()), stage.node({"has": "managed-fields"})
    cordon_as_0_1_0(stage, name)
    assert loop.run(kube.node(name)).cordon == Cordon(ours=True, owner="al", reason="fan")
    lifted = loop.run(uncordon(kube, name))
    assert (lifted.cordon, lifted.unschedulable, lifted.cordon_annotated) == (None, False, False)


@pytest.mark.parametrize(
    "commands",
    [
        ["uncordon {}", "cordon {}"],
        ["annotate --overwrite node {} gridctl/cordon-owner=bo"],
        ["annotate node {} gridctl/cordon-reason-"],
        ["apply --server-side --validate=false --field-manager healer -f -"],
    ],
)
def test_a_cordon_that_somebody_takes_between_our_read_and_write_stays(stage, loop, commands):
    kube, name = loop.client(stage.access()), stage.node({"has": "managed-fields"})
    applied = {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name},
        "spec": {"unschedulable": True},
    }
    cordon_as_0_1_0(stage, name)

    def take(_):
        for command in commands:
            stage.api.kubectl(*command.format(name).split(), stdin=json.dumps(applied))

    with pytest.raises(Refused, match="cordoned by someone else"):
        loop.run(uncordon(kube, name, take))
    with pytest.raises(Refused, match="cordoned by someone else"):
        loop.run(cordon(kube, name, "al", "fan"))
    assert not loop.run(kube.node(name)).cordon.ours


def test_a_report_from_an_old_view_changes_nothing(stage, loop):
    kube = loop.client(stage.access())
    node = loop.run(kube.node(stage.node()))
    assert loop.run(reports.set_conditions(kube, node, [Condition("Hot", "True")]))
    assert not loop.run(reports.set_conditions(kube, node, [Condition("Hot", "False")]))
    assert loop.run(kube.node(node.name)).conditions == {"Hot": Condition("Hot"), "Ready": Condition("Ready")}
    for _ in range(2):
        loop.run(reports.post_event(kube, reports.event_about(node, "Hot", "very\x1bhot", warning=True)))
    assert stage.api.kubectl("describe", "node", node.name).count("very hot") == 1


def test_a_missing_permission_is_named(stage, loop):
    kube = loop.client(stage.access(stage.account("patch nodes", "watch jobs", "create tokenreviews")))
    jobs = f"watch jobs.batch in namespace {stage.namespace} (to read the failure policies of Jobs)"
    assert loop.run(missing_permissions(kube)) == ["patch nodes cluster-wide (to cordon nodes)", jobs]
    assert loop.run(missing_permissions(kube, read_only=True)) == [jobs]
    with pytest.raises(KubeForbidden, match=r"system:serviceaccount:\S+ lacks .* to patch nodes"):
        loop.run(cordon(kube, stage.node(), "al", "fan"))
    loop.run(loop.cluster.tick())
    loop.until(lambda: jobs in loop.cluster.stale and not loop.cluster.nodes_stale)


def test_credentials_are_read_again_and_never_quoted(stage, loop, tmp_path):
    path, document = tmp_path / "kubeconfig", json.loads(stage.api.kubeconfig.read_text())
    kube, name = loop.client(stage.access(path)), stage.node()

    def read_as(user):
        path.write_text(json.dumps(document | {"users": [{"name": "test", "user": user}]}))
        return loop.run(kube.node(name)).name

    def plugin(command, *args):
        return {"exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": command, "args": args}}

    with pytest.raises(KubeRefused, match="rejects gridctl's credentials"):
        read_as({"token": "expired"})
    for user in ({"token": "secret\nx"}, plugin("echo", "secret"), plugin("false"), plugin(f"{path}.absent")):
        with pytest.raises(ConfigError) as error:
            read_as(user)
        assert "secret" not in str(error.value)
    (tmp_path / "token").write_text(stage.api.token)
    assert read_as({"tokenFile": "token"}) == name
    assert read_as(plugin("echo", json.dumps({"status": {"token": stage.api.token}}))) == name
