"""What needs no API server: settings, kubeconfigs, labels and conditions."""

import itertools
import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridctl.config.files import load_fleet
from gridctl.control.kubernetes.reporter import conditions_of
from gridctl.errors import ConfigError
from gridctl.home import Home
from gridctl.model.cluster.kubernetes import KubernetesAccess
from gridctl.model.fleet import Node
from gridctl.ports.kubernetes import shapes
from gridctl.ports.kubernetes.client import connect, failure
from gridctl.ports.kubernetes.errors import KubeRefused, KubeUnreachable

NO_SERVER = """current-context: a
clusters: [{name: a, cluster: {}}]
users: [{name: a, user: {token: secret}}]
contexts: [{name: a, context: {cluster: a, user: a}}]
"""


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "not a kubeconfig"),
        ("token: secret: [", "not a kubeconfig"),
        ("a: b", "'clusters' is missing"),
        (NO_SERVER, "no https:// server"),
        (NO_SERVER.replace("context: a", "context: b"), "no context 'b' .it has: a"),
        (NO_SERVER.replace(", user: a", ""), "no user"),
    ],
)
def test_a_bad_kubeconfig_is_explained(tmp_path, text, problem):
    (tmp_path / "config").write_text(text)
    with pytest.raises(ConfigError, match=problem) as error:
        connect(KubernetesAccess(kubeconfig="config"), tmp_path)
    assert "secret" not in str(error.value)


def test_the_users_own_kubeconfig_is_not_a_default(tmp_path, monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    with pytest.raises(ConfigError, match="this is not a pod"):
        connect(KubernetesAccess(), tmp_path)


@pytest.mark.parametrize(
    "line",
    ['namespaces = ["*"]', 'rack_label = "a=b"', 'agent_account = "a"', 'context = "a"', "kubconfig = 1"],
)
def test_a_bad_setting_is_an_error(tmp_path, line):
    (tmp_path / "fleet.toml").write_text(f'[fleet]\nname = "f"\n[kubernetes]\n{line}\n')
    with pytest.raises(ConfigError, match=r"fleet\.toml"):
        load_fleet(Home.at(tmp_path))


def test_neither_a_proxy_nor_an_admission_policy_is_misread():
    assert type(failure(404, b"<html>", "get", "pods", "ml")) is KubeUnreachable
    assert type(failure(403, b'{"message": "denied by a policy"}', "patch", "nodes", "")) is KubeRefused


def test_switches_start_at_the_leaf():
    eks = {f"topology.k8s.aws/network-node-layer-{n}": f"nn-{n}" for n in (1, 2, 3)}
    own = KubernetesAccess(switch_labels=["leaf", "spine"])
    assert shapes.switches(eks, KubernetesAccess()) == ["nn-3", "nn-2", "nn-1"]
    assert shapes.switches(eks | {"spine": "s", "leaf": "l"}, own) == ["l", "s"]
    assert shapes.switches(eks | {"spine": "s"}, own) == []


@settings(derandomize=True, max_examples=50, deadline=None)
@given(st.text() | st.integers(0, 10**5).map(str))
def test_no_annotation_makes_a_pod_unreadable(text):
    metadata = {"name": "p", "annotations": {"batch.kubernetes.io/job-completion-index": text}}
    pod = shapes.pod_of(json.dumps({"metadata": metadata, "spec": {"containers": []}}).encode())
    assert pod.index is None or pod.index == int(text)


def test_a_condition_is_false_only_for_a_node_that_is_watched():
    verdicts = ("healthy", "suspect", "faulty", "blind", "")
    for reachable, verdict in itertools.product((True, False), verdicts):
        faulty, suspect = conditions_of("f", Node(name="n", url="", reachable=reachable), verdict, [])
        assert (faulty.status == "True") == (verdict == "faulty")
        assert (faulty.status == "False") == (reachable and verdict in ("healthy", "suspect"))
        assert (suspect.status == "False") == (reachable and verdict == "healthy")
