"""The chart against the API server alone: what it grants, keeps and refuses."""

import base64
import itertools
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

import gridctl
from gridctl.config.files import load_fleet
from gridctl.control.config_check import config_problems
from gridctl.deploy.kubernetes.prepare import as_toml, merged
from gridctl.home import Home
from gridctl.ports.kubernetes.permissions import NEEDED
from support.kubernetes.api_server import ApiServer
from support.kubernetes.programs import output
from support.kubernetes.release import CHART

SEVERAL = "controller.replicas=3,postgres.secret=db,postgres.history=s3://ops/gridctl"


def template(api: ApiServer, values: str) -> subprocess.CompletedProcess[str]:
    return api.run("helm", "template", "g", CHART, "-n", "ops", "--set", f"image=i:1,{values}")


def rendered(api: ApiServer, values: str, *kinds: str) -> list[Any]:
    return [item for item in yaml.safe_load_all(output(template(api, values))) if item["kind"] in kinds]


def test_the_chart_has_the_version_of_gridctl() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == gridctl.__version__


@pytest.mark.parametrize(("values", "jobs"), [("", [""]), ("namespaces={ml,ops}", ["ml", "ops"])])
def test_it_grants_the_controller_what_it_needs_and_no_more(api: ApiServer, values: str, jobs: Any) -> None:
    granted = {
        (role["metadata"].get("namespace", ""), *right)
        for role in rendered(api, values, "Role", "ClusterRole")
        for rule in role["rules"]
        for right in itertools.product(
            rule["apiGroups"], rule["resources"], rule["verbs"], rule.get("resourceNames", [""])
        )
    }
    scopes = {"cluster": [""], "jobs": jobs, "agents": ["ops"]}
    assert granted == {
        (namespace, rule.group, rule.resource, verb, rule.name.format("g-agent"))
        for rule in NEEDED
        for verb in rule.verbs
        for namespace in scopes.get(rule.scope, [rule.scope])
    }
    bindings = rendered(api, values, "RoleBinding", "ClusterRoleBinding")
    assert {subject["name"] for item in bindings for subject in item["subjects"]} == {"g-controller"}


def test_its_values_become_a_valid_configuration(api: ApiServer, tmp_path: Path) -> None:
    values = "keysSecret=k,fleet=prod,namespaces={ml},rackLabel=example.com/rack,config.policy=auto = true"
    values += ',config.fleet=[fleet]\nname = "prod"\n[kubernetes]\ntimeout_s = 20\nnamespaces = ["old"]'
    (secret,) = rendered(api, values, "Secret")
    for name, content in secret["data"].items():
        (tmp_path / name).write_bytes(base64.b64decode(content))
    (tmp_path / "fleet.toml").write_text(as_toml(merged(Home.at(tmp_path))))
    problems, access = config_problems(Home.at(tmp_path)), load_fleet(Home.at(tmp_path)).kubernetes
    assert problems.errors == problems.warnings == []
    assert (access.agent_account, access.namespaces, access.timeout_s) == ("ops/g-agent", ["ml"], 20)
    assert (tmp_path / "policy.toml").read_text() == "auto = true"


def test_the_agent_is_led_to_the_hosts_driver_or_to_nvidias_plugins(api: ApiServer) -> None:
    def pod(values: str) -> tuple[Any, Any, dict[str, str]]:
        (made,) = (item["spec"]["template"] for item in rendered(api, values, "DaemonSet"))
        env = {item["name"]: item["value"] for item in made["spec"]["containers"][0]["env"]}
        return made["metadata"], made["spec"], env

    _, spec, env = pod("")
    assert (spec["hostPID"], spec["containers"][0]["securityContext"]["privileged"]) == (True, True)
    assert (env["GRIDAGENT_HOST_ROOT"], env["NVIDIA_VISIBLE_DEVICES"]) == ("/proc/1/root", "all")
    key, device = "nvidia.cdi.k8s.io/container.agent", "management.nvidia.com/gpu=all"
    escaped = key.replace(".", "\\.")
    metadata, _, env = pod(f"agent.nvidiaVisibleDevices=void,agent.podAnnotations.{escaped}={device}")
    assert (metadata["annotations"][key], env["NVIDIA_VISIBLE_DEVICES"]) == (device, "void")


def test_an_upgrade_keeps_the_keys_and_what_the_controller_has_published(api: ApiServer) -> None:
    namespace = api.namespace()
    release, below = ["g", CHART, "-n", namespace, "--set", "image=i:1"], f"/api/v1/namespaces/{namespace}"
    api.helm("install", *release)
    keys = api.call("GET", f"{below}/secrets/g-keys")["data"]
    api.call("PATCH", f"{below}/configmaps/g-agent-join", {"data": {"url": "published"}})
    api.helm("upgrade", *release, "--set", f"{SEVERAL},agent.nodeSelector.gpu=true")
    assert api.call("GET", f"{below}/configmaps/g-agent-join")["data"] == {"url": "published"}
    api.helm("uninstall", "g", "-n", namespace)
    assert api.call("GET", f"{below}/secrets/g-keys")["data"] == keys
    assert len(set(keys.values())) == 2


def test_the_controller_meets_the_restricted_pod_security_standard(api: ApiServer) -> None:
    namespace, labels = "restricted", {"pod-security.kubernetes.io/warn": "restricted"}
    api.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace, "labels": labels}})
    warned = {}
    for item in rendered(api, SEVERAL, "DaemonSet", "StatefulSet"):
        del item["metadata"]["namespace"]
        path = f"/apis/apps/v1/namespaces/{namespace}/{item['kind'].lower()}s?dryRun=All"
        answer = api.request("POST", path, item).raise_for_status()
        warned[item["kind"]] = "PodSecurity" in answer.headers.get("warning", "")
    assert warned == {"DaemonSet": True, "StatefulSet": False}


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ("image=", "set image to"),
        ("controller.replicas=2", "several controllers need a database"),
        ("postgres.secret=db", "set postgres.history"),
        ("controller.replica=2", "replica"),
        ("fleet=My Fleet", "fleet"),
        ("controller.domain=https://x.y", "domain"),
        ("controller.storage=20GB", "storage"),
        ("config.policy=policy.toml", "--set-file"),
        ("postgres.history=/history", "needs postgres.secret"),
        ("namespaces={Bad_NS}", "namespaces"),
        ("namespaces=ml", "array"),
        ("namespaces={ml,}", "namespaces"),
    ],
)
def test_wrong_values_are_refused(api: ApiServer, values: str, said: str) -> None:
    done = template(api, values)
    assert done.returncode != 0
    assert said in done.stderr
