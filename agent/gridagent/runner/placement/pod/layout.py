"""A pod's place in its Job, from the command line and the pod's variables. Pure."""

import ipaddress
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gridagent.common.plural import plural
from gridagent.runner.spec import LaunchError, check_job
from gridagent.wire.sizes import Sizes

#: Variable -> the field of the pod that the manifest must put in it.
FIELDS = {
    "POD_NAME": "metadata.name",
    "POD_NAMESPACE": "metadata.namespace",
    "POD_UID": "metadata.uid",
    "POD_IP": "status.podIP",
    "POD_JOB_UID": "metadata.labels['batch.kubernetes.io/controller-uid']",
}
_MASTER_PORT = "29500"
_PODS_MAX = 100_000
_RANKS_PER_POD_MAX = 1024


@dataclass(frozen=True)
class Layout:
    """A Job's pods and ranks, and this pod's place among them.

    It is the same in all pods of a Job, except for `index` and `address`.
    """

    job: str
    job_uid: str
    index: int
    address: str
    hosts: list[str]  #: the name of each pod, by index
    spares: int
    ranks_per_pod: int
    master_port: int
    sizes: Sizes | None = None  #: its `--nnodes MIN:MAX`

    @property
    def rank_pods(self) -> int:
        return len(self.hosts) - self.spares

    @property
    def world_size(self) -> int:
        return self.rank_pods * self.ranks_per_pod

    @property
    def port(self) -> int:
        """The port on which each pod serves its `View` to the others."""
        return self.master_port - 1

    def variables(self, local_rank: int, starters: Sequence[str] = (), launcher: str = "") -> dict[str, str]:
        """Return the variables that torchrun would set. A spare replaces them when it takes a rank.

        Args:
            local_rank: The GPU's number within the pod.
            starters: The launchers with which the training has begun, which may be fewer than `rank_pods`.
            launcher: The id of this pod's launcher.
        """
        pods = len(starters) or self.rank_pods
        node_rank = starters.index(launcher) if launcher in starters else self.index
        numbers = {
            "RANK": node_rank * self.ranks_per_pod + local_rank,
            "WORLD_SIZE": pods * self.ranks_per_pod,
            "LOCAL_RANK": local_rank,
            "LOCAL_WORLD_SIZE": self.ranks_per_pod,
            "NODE_RANK": node_rank,
            "GROUP_RANK": node_rank,
            "GROUP_WORLD_SIZE": pods,
            "MASTER_PORT": self.master_port,
        }
        return {name: str(number) for name, number in numbers.items()}


def read_layout(
    environ: Mapping[str, str], *, job: str | None, pods: str | None, spares: int, ranks_per_pod: str
) -> Layout:
    """Build the layout from the pod's variables and the options of `gridagent pod`.

    Raises `LaunchError`, which names what to add to the manifest.
    """
    if "JOB_COMPLETION_INDEX" not in environ:
        raise LaunchError(
            "JOB_COMPLETION_INDEX is not set: run `gridagent pod` in a Job with `completionMode: Indexed`,"
            " and `gridagent exec` anywhere else"
        )
    if missing := [name for name in FIELDS if not environ.get(name)]:
        entries = (
            f'{{name: {name}, valueFrom: {{fieldRef: {{fieldPath: "{FIELDS[name]}"}}}}}}' for name in missing
        )
        raise LaunchError(f"add to the container's env: {', '.join(entries)}")
    try:
        ipaddress.ip_address(environ["POD_IP"])
    except ValueError:
        raise LaunchError(f"POD_IP is {environ['POD_IP']!a}: take it from status.podIP") from None
    master = environ.get("MASTER_ADDR") or environ.get("PET_MASTER_ADDR", "")
    if not (name := re.fullmatch(r"([a-z0-9-]{1,61})-0((?:\.[a-z0-9-]{1,63})+\.?)", master)):
        raise LaunchError(
            f"MASTER_ADDR is {master!a}: set it to the name of pod 0 under a headless Service, JOB-0.SERVICE"
        )
    count = _number("--pods (the Job's completions)", pods or environ.get("PET_NNODES", ""), 1, _PODS_MAX)
    if not 0 <= spares < count:
        raise LaunchError(
            f"invalid --spares {spares} for {plural(count, 'pod')}: --pods counts the spares too"
        )
    port = environ.get("MASTER_PORT") or environ.get("PET_MASTER_PORT") or _MASTER_PORT
    namespace = environ["POD_NAMESPACE"]
    if job is None:
        job = name[1] if namespace == "default" else f"{namespace}.{name[1]}"
    try:
        check_job(job)
    except LaunchError as error:
        raise LaunchError(f"{error}; pass another with --job") from None
    return Layout(
        job=job,
        job_uid=environ["POD_JOB_UID"],
        index=_number(f"with --pods {count}, the pod's index", environ["JOB_COMPLETION_INDEX"], 0, count - 1),
        address=environ["POD_IP"],
        hosts=[f"{name[1]}-{index}{name[2]}" for index in range(count)],
        spares=spares,
        ranks_per_pod=_number("--ranks-per-pod", ranks_per_pod, 1, _RANKS_PER_POD_MAX),
        master_port=_number("MASTER_PORT", port, 2, 65535),
    )


def _number(what: str, text: str, low: int, high: int) -> int:
    if not (re.fullmatch(r"[0-9]{1,9}", text) and low <= int(text) <= high):
        raise LaunchError(f"{what} must be a number from {low} to {high}, not {text!a}")
    return int(text)
