"""What a Kubernetes Job does when the pods that ranks have left are evicted. Pure."""

import json
from collections.abc import Iterator, Sequence

from gridagent.job.status import EXIT_LEFT
from gridctl.model.cluster.kubernetes import FailureRule, KubeJob, KubePod

_IGNORE = "`{action: Ignore, onPodConditions: [{type: DisruptionTarget}]}`"
_RESUBMIT = f"submit it with {_IGNORE} as the first rule of its podFailurePolicy"


def eviction_failure(job: KubeJob, pods: Sequence[KubePod]) -> str:
    """Return why evicting these pods would fail the Job, and the fix; "" if it would not."""
    number, action = _first_match(job, evicted=True)
    if action == "Ignore":
        return ""
    evicting = f"evicting {', '.join(pod.name for pod in pods)} after the swap would fail"
    name, fixed = f"Job {job.namespace}/{job.name}", f"That cannot be changed while it runs: {_RESUBMIT}"
    if action != "Count":
        return f"{evicting} {name}: rule {number} of its podFailurePolicy says {action}. {fixed}"
    limit = job.backoff_limit_per_index
    if limit is not None and any(pod.index_failures >= limit for pod in pods):
        return f"{evicting} an index of {name}: its backoffLimitPerIndex of {limit} is used up. {fixed}"
    if (failed := job.failed + len(pods)) > job.backoff_limit:
        patch = json.dumps({"spec": {"backoffLimit": failed}})
        return (
            f"{evicting} {name}: its backoffLimit is {job.backoff_limit}, with {job.failed} failed so far."
            f" Run `kubectl patch job {job.name} -n {job.namespace} -p '{patch}'`; next time, {_RESUBMIT}"
        )
    return ""


def job_notes(job: KubeJob) -> Iterator[str]:
    """Yield what may still go wrong with a Job that survives the eviction."""
    name = f"Job {job.namespace}/{job.name}"
    if _first_match(job, evicted=True)[1] != "Ignore":
        yield f"{name} counts each evicted pod as a failure; next time, {_RESUBMIT}"
    elif _first_match(job, evicted=False)[1] != "Ignore":
        yield (
            f"{name} takes a deleted pod for a failure, since no rule ignores exit code {EXIT_LEFT}: evict"
            " pods (`kubectl drain`), do not delete them"
        )
    if not job.has_success_policy:
        yield (
            f"{name} has no successPolicy: it completes only if each evicted pod's successor is running when"
            " training ends; next time, add `successPolicy: {rules: [{succeededCount: 1}]}`"
        )


def _first_match(job: KubeJob, *, evicted: bool) -> tuple[int, str]:
    """Return the number and action of the rule for a `gridagent pod` that is told to stop."""
    rules = enumerate(job.failure_rules, 1)
    return next(((at, rule.action) for at, rule in rules if _matches(rule, job, evicted)), (0, "Count"))


def _matches(rule: FailureRule, job: KubeJob, evicted: bool) -> bool:
    if rule.conditions:
        held = {("Ready", "False"), ("ContainersReady", "False"), ("PodScheduled", "True")}
        held |= {("DisruptionTarget", "True")} if evicted else set()
        return any((wanted.type, wanted.status) in held for wanted in rule.conditions)
    if rule.action == "Ignore" and rule.container and job.containers != [rule.container]:
        return False  # it is unknown which container trains, so expect the worse
    return (EXIT_LEFT in rule.exit_codes) == (rule.operator == "In")
