"""Ask the API server which of the needed permissions are missing, without using any of them."""

from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.permissions import READ, Permission, describe, needed_by


async def missing_permissions(kube: Kube, *, read_only: bool = False) -> list[str]:
    """Describe each permission that the settings need and the account lacks."""
    missing = []
    for rule, namespace, name in needed_by(kube.access):
        verbs = [verb for verb in rule.verbs if verb in READ or not read_only]
        if denied := [verb for verb in verbs if not await _allows(kube, rule, verb, namespace, name)]:
            missing.append(", ".join([*denied[:-1], describe(denied[-1], rule.resource, namespace, rule)]))
    return missing


async def _allows(kube: Kube, rule: Permission, verb: str, namespace: str, name: str) -> bool:
    resource, _, part = rule.resource.partition("/")
    what = {"group": rule.group, "resource": resource, "subresource": part, "name": name}
    review = {"spec": {"resourceAttributes": what | {"verb": verb, "namespace": namespace}}}
    return bool((await kube.call("create", "selfsubjectaccessreviews", body=review))["status"]["allowed"])
