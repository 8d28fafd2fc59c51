"""Failure policies as the API server stores them, and the Jobs inside the manual's examples."""

import asyncio
from typing import Any

import pytest
import yaml

from gridagent.runner.placement.pod.layout import FIELDS
from gridctl.model.cluster.kubernetes import KubeJob, KubePod, KubernetesAccess
from gridctl.ports.kubernetes.client import Kube
from gridctl.runbook.swap.pods import eviction_failure, job_notes
from support.kubernetes.api_server import ApiServer
from support.kubernetes.training import EXAMPLES

POD = KubePod(namespace="ml", name="lm-0")
EVICTED = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}


def example(name: str) -> dict[str, Any]:
    objects = [found["spec"] for found in yaml.safe_load_all((EXAMPLES / f"{name}.yaml").read_text())]
    if name == "job":
        return objects[1]
    jobset = objects[0] if name == "jobset" else objects[0]["template"]["spec"]
    return {"completions": 3, "parallelism": 3} | jobset["replicatedJobs"][0]["template"]["spec"]


def stored(api: ApiServer, spec: dict[str, Any]) -> KubeJob:
    namespace = api.namespace()
    path = f"/apis/batch/v1/namespaces/{namespace}/jobs"
    api.call("POST", f"{path}?fieldValidation=Strict", {"metadata": {"name": "lm"}, "spec": spec})

    async def read() -> KubeJob:
        kube = Kube(KubernetesAccess(kubeconfig=str(api.kubeconfig), timeout_s=30))
        try:
            return await kube.job(namespace, "lm")
        finally:
            await kube.close()

    job = asyncio.run(read())
    api.call("DELETE", f"{path}/lm?propagationPolicy=Background")
    return job


def on_exit(action: str, operator: str, code: int) -> dict[str, Any]:
    return {"action": action, "onExitCodes": {"operator": operator, "values": [code]}}


@pytest.mark.parametrize("name", ["job", "jobset", "trainjob"])
def test_an_example_is_valid_and_draws_no_objection(api, name):
    job = stored(api, spec := example(name))
    assert (eviction_failure(job, [POD]), list(job_notes(job))) == ("", [])
    variables = spec["template"]["spec"]["containers"][0]["env"]
    assert {
        v["name"]: v["valueFrom"]["fieldRef"]["fieldPath"] for v in variables if "valueFrom" in v
    } == FIELDS


@pytest.mark.parametrize(
    ("rules", "changes", "refused", "text"),
    [
        ([], {}, True, '"backoffLimit": 2'),
        ([], {"backoffLimit": 1}, True, '"backoffLimit": 2'),
        ([], {"backoffLimit": 2}, False, "counts each evicted pod"),
        ([], {"backoffLimit": None, "backoffLimitPerIndex": 0}, True, "backoffLimitPerIndex of 0"),
        ([], {"backoffLimit": None, "backoffLimitPerIndex": 1}, False, "counts each evicted pod"),
        ([on_exit("FailJob", "NotIn", 143), EVICTED], {"backoffLimit": 9}, True, "rule 1 of"),
        ([EVICTED, on_exit("FailJob", "NotIn", 143)], {}, False, "do not delete them"),
        ([on_exit("Ignore", "In", 143)], {}, True, "backoffLimit is 0"),
        ([on_exit("Ignore", "In", 76)], {"successPolicy": None}, False, "no successPolicy"),
    ],
)
def test_what_the_eviction_of_two_pods_does(api, rules, changes, refused, text):
    job = stored(api, example("job") | {"podFailurePolicy": {"rules": rules}, "backoffLimit": 0} | changes)
    why = eviction_failure(job, [POD, KubePod(namespace="ml", name="lm-1")])
    assert bool(why) == refused
    assert text in (why or " ".join(job_notes(job)))
