"""Read the failure policy of the Kubernetes Job whose ranks a plan moves."""

from gridagent.wire import PodRef
from gridctl.control.fleet.state import FleetState
from gridctl.errors import ConfigError
from gridctl.model.cluster.kubernetes import KubeJob, KubePod
from gridctl.ports.kubernetes.errors import KubeRefused, KubeUnreachable
from gridctl.runbook.swap.pods import eviction_failure, job_notes
from gridctl.runbook.swap.preflight import fatal
from gridctl.runbook.swap.selection import Selection, refuse_if_fatal

_UNKNOWN = "it is unknown whether the Job survives the eviction of a pod that its ranks have left"


async def check_pods(fleet: FleetState, selection: Selection) -> list[str]:
    """Return the plan's notes. Raises `Refused` if emptying the node would fail the Job.

    The swap itself ends no pod. So it does not depend on the API server, and a stalled job does not wait
    for it.
    """
    left = next(filter(None, (selection.rank(move).seat.pod for move in selection.moves)), None)
    if left is None or selection.standing or not selection.traits.vacates:
        return []
    if fleet.config.kubernetes is None:
        return [f"{_UNKNOWN}: add [kubernetes] to fleet.toml"]
    try:
        job, pods = await _read(fleet, left, selection.request.node)
    except (ConfigError, KubeRefused, KubeUnreachable) as error:
        return [f"{_UNKNOWN}: {error}"]
    if job is None:
        return [f"{_UNKNOWN}: Kubernetes has no Job with the pod {left.namespace}/{left.name}"]
    if why := eviction_failure(job, pods):
        refuse_if_fatal([fatal("launcher", why)])
    return list(job_notes(job))


async def _read(fleet: FleetState, left: PodRef, node: str) -> tuple[KubeJob | None, list[KubePod]]:
    """Return the pod's Job, as just patched perhaps, and all its pods on the node: a drain evicts each."""
    cluster = fleet.kubernetes
    pod = await cluster.client.pod(left.namespace, left.name)
    if pod is None or pod.uid != left.uid or pod.owner is None:
        return None, []
    job = await cluster.client.job(pod.namespace, pod.owner.name)
    siblings = cluster.pods_by_owner().get(pod.owner.uid, [])
    pods = [pod, *(other for other in siblings if other.node == node and other.uid != pod.uid)]
    return (job if job and job.uid == pod.owner.uid else None), pods
