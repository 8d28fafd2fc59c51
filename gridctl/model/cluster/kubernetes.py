"""Kubernetes's nodes, pods and Jobs, reduced to what gridctl uses, and the controller's view of them."""

import re
from typing import Annotated

import msgspec

#: Namespace and name.
Key = tuple[str, str]

_NAMESPACE = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_LABEL = re.compile(r"([a-z0-9][-a-z0-9.]{0,252}/)?[A-Za-z0-9]([-\w.]{0,61}[A-Za-z0-9])?", re.ASCII)


class KubernetesAccess(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """`[kubernetes]` of fleet.toml. Nodes have the same names in Kubernetes as in gridctl."""

    kubeconfig: str = ""  #: path of a kubeconfig; "": the service account of the controller's pod
    context: str = ""  #: the kubeconfig's context to use; "": its current one
    namespaces: list[str] = []  #: where training runs; empty: anywhere
    agent_account: str = ""  #: NAMESPACE/NAME of the service account whose pods may enrol their nodes
    rack_label: str = ""  #: the node label that names the rack; "": the well-known labels
    #: node labels of switches, from the leaf upwards; empty: the well-known ones
    switch_labels: list[str] = []
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=30)] = 10.0  #: for each call

    def __post_init__(self) -> None:
        for name in self.namespaces:
            if not _NAMESPACE.fullmatch(name):
                raise ValueError(f"invalid namespace {name[:70]!a}; list each, or omit namespaces for all")
        for label in [*filter(None, [self.rack_label]), *self.switch_labels]:
            if not _LABEL.fullmatch(label):
                raise ValueError(f"invalid label {label[:70]!a}; give its key, like example.com/rack")
        if self.agent_account and not re.fullmatch(rf"{_NAMESPACE.pattern}/[-a-z0-9.]+", self.agent_account):
            raise ValueError(f"agent_account must be NAMESPACE/NAME, not {self.agent_account[:70]!a}")
        if self.context and not self.kubeconfig:
            raise ValueError("context needs kubeconfig, the path of the file that defines it")


class Condition(msgspec.Struct, frozen=True):
    """A condition of a node, a pod or a Job, without its times."""

    type: str
    status: str = "True"  #: True, False or Unknown
    reason: str = ""
    message: str = ""


class Taint(msgspec.Struct, frozen=True, rename="camel"):
    """A node's taint."""

    key: str
    effect: str
    value: str = ""
    time_added: str | None = None


class Cordon(msgspec.Struct, frozen=True, kw_only=True):
    """Why a node takes no pods: it is unschedulable, or has gridctl's taint."""

    ours: bool  #: gridctl set it, and nobody else has claimed it since
    owner: str = ""  #: ours: who asked for it; else the program that set it, e.g. "kubectl", if known
    reason: str = ""  #: Kubernetes records none for the cordons of others


class KubeNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node as the API server reports it."""

    name: str
    uid: str = ""
    version: str = ""  #: its resourceVersion
    ready: bool | None = None  #: None: its kubelet does not report
    cordon: Cordon | None = None  #: somebody else's, if there are two
    hold: Cordon | None = None  #: gridctl's taint, or the cordon of an earlier release
    unschedulable: bool = False
    cordon_annotated: bool = False  #: it has our annotations, which outlive the taint
    tracked: bool = True  #: it has managedFields
    taints: list[Taint] = []
    conditions: dict[str, Condition] = {}  #: by type
    labels: dict[str, str] = {}
    addresses: list[str] = []  #: its internal IP addresses
    gpus: int = 0  #: allocatable
    rack: str = ""
    switches: list[str] = []  #: from its leaf switch upwards
    nvlink_domain: str = ""


class Owner(msgspec.Struct, frozen=True):
    """The object that controls another."""

    kind: str
    name: str
    uid: str


class KubePod(msgspec.Struct, frozen=True, kw_only=True):
    """A pod as the API server reports it."""

    namespace: str
    name: str
    uid: str = ""
    node: str = ""  #: "": not scheduled yet
    phase: str = "Pending"
    ready: bool = False
    deleting: bool = False
    disruption: str = ""  #: the reason of its DisruptionTarget condition
    owner: Owner | None = None
    index: int | None = None  #: in its Indexed Job
    index_failures: int = 0  #: of its predecessors, if the Job has backoffLimitPerIndex
    labels: dict[str, str] = {}
    gpus: int = 0
    user_ids: list[int] = []  #: its containers' runAsUser; empty unless each has one

    @property
    def live(self) -> bool:
        """Return whether it runs or may still run."""
        return self.phase not in ("Succeeded", "Failed")


class FailureRule(msgspec.Struct, frozen=True, kw_only=True):
    """A rule of a Job's podFailurePolicy. It has either exit codes or conditions; the first match counts."""

    action: str  #: FailJob, FailIndex, Ignore or Count
    operator: str = ""  #: In or NotIn
    exit_codes: list[int] = []
    container: str = ""  #: "": any
    conditions: list[Condition] = []


class KubeJob(msgspec.Struct, frozen=True, kw_only=True):
    """A Job as the API server reports it."""

    namespace: str
    name: str
    uid: str = ""
    state: str = "Running"  #: Pending, Running, Suspended, Completing, Complete, Failing or Failed
    reason: str = ""  #: why it fails
    owner: Owner | None = None  #: e.g. a JobSet
    indexed: bool = False
    completions: int | None = None
    parallelism: int = 1
    active: int = 0
    succeeded: int = 0
    failed: int = 0
    backoff_limit: int = 6
    backoff_limit_per_index: int | None = None
    max_failed_indexes: int | None = None
    failure_rules: list[FailureRule] = []
    has_success_policy: bool = False
    replacement_policy: str = ""
    restart_policy: str = "Never"
    containers: list[str] = []
    grace_s: int = 30  #: its pods' terminationGracePeriodSeconds
    suspend: bool = False  #: which its state shows only a moment later
    deleting: bool = False

    @property
    def live(self) -> bool:
        """Return whether it holds or awaits nodes."""
        return self.state not in ("Complete", "Failed")


class ClusterView:
    """The cluster as last seen; the watches update it in place. It is empty without `[kubernetes]`.

    While it is `stale`, an object that is missing may exist, and one that is there may be gone.
    """

    def __init__(self) -> None:
        self.nodes: dict[str, KubeNode] = {}
        self.pods: dict[Key, KubePod] = {}
        self.jobs: dict[Key, KubeJob] = {}
        self.problems: dict[tuple[str, str], str] = {}  #: resource and namespace -> why its watch is down

    @property
    def stale(self) -> str:
        """Why the view may be out of date; empty if every watch is up."""
        return "; ".join(dict.fromkeys(self.problems.values()))

    @property
    def nodes_stale(self) -> str:
        """Like `stale`, for the nodes alone."""
        return self.problems.get(("nodes", ""), "")

    def job_of(self, pod: KubePod) -> KubeJob | None:
        """Return the pod's Job, but not a later one of the same name."""
        job = self.jobs.get((pod.namespace, pod.owner.name)) if pod.owner else None
        return job if job and pod.owner and job.uid == pod.owner.uid else None

    def pods_by_owner(self) -> dict[str, list[KubePod]]:
        """Return the uid of a Job or another owner -> its live pods."""
        found: dict[str, list[KubePod]] = {}
        for pod in self.pods.values():
            if pod.owner and pod.live:
                found.setdefault(pod.owner.uid, []).append(pod)
        return found


class KubeNodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """A row of `gridctl kube nodes`."""

    node: KubeNode
    enrolled: bool
    jobs: list[str] = []  #: NAMESPACE/NAME of the Jobs with live pods on it

    @property
    def state(self) -> str:
        ready = {True: "ready", False: "notready", None: "unknown"}[self.node.ready]
        return ready + ("+cordoned" if self.node.cordon else "")

    @property
    def owner(self) -> str:
        """Whose cordon it has; empty without one."""
        if (cordon := self.node.cordon) is None:
            return ""
        return f"gridctl ({cordon.owner})" if cordon.ours else cordon.owner or "unknown"

    @property
    def reason(self) -> str:
        return self.node.cordon.reason if self.node.cordon else ""


class KubeJobRow(msgspec.Struct, frozen=True, kw_only=True):
    """A row of `gridctl kube jobs`."""

    job: KubeJob
    nodes: list[str] = []  #: of its live pods
    training: list[str] = []  #: gridctl's names of the jobs that run in its pods
