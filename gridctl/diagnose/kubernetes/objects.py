"""What kubectl tells about nodes and pods, in whichever format."""

import re

import msgspec


class Symptom(msgspec.Struct, kw_only=True):
    """Something that is wrong: a node's condition, a warning event, or why a pod or container ended."""

    reason: str  #: a condition's type, else Kubernetes' one-word reason
    message: str = ""
    node: str = ""
    pod: str = ""
    status: str = ""  #: of a condition: "True", "False" or "Unknown"; "" for all else


class Node(msgspec.Struct):
    """A node's resources."""

    name: str
    capacity: dict[str, str] = {}
    allocatable: dict[str, str] = {}
    labels: dict[str, str] = {}
    ready: bool = False
    cordoned: bool = False


class Cluster(msgspec.Struct):
    """All that the inputs tell."""

    nodes: list[Node] = []
    symptoms: list[Symptom] = []
    pods: int = 0
    events: int = 0

    def add_condition(self, node: Node, kind: str, status: str, detail: str) -> None:
        """Record a node's condition. Most name a problem, but some name what should be true."""
        node.ready |= kind == "Ready" and status == "True"
        wanted = kind.endswith(("Ready", "Healthy", "IsVoter", "Passed", "Available", "Initialized"))
        if status != ("True" if wanted and "Not" not in kind else "False") and not kind.startswith(_NOTICES):
            self.symptoms.append(Symptom(reason=kind, status=status, message=detail, node=node.name))

    def add_event(self, kind: str, symptom: Symptom) -> None:
        """Record an event. Of the normal ones, only a node's loss matters."""
        self.events += 1
        if kind != "Normal" or symptom.reason == "NodeNotReady":
            self.symptoms.append(symptom)
        elif symptom.reason == "NodeReady":
            self.symptoms = [
                one for one in self.symptoms if (one.reason, one.node) != ("NodeNotReady", symptom.node)
            ]

    def add_taints(self, node: Node, taints: str) -> None:
        """Record the taints with which monitors mark a fault."""
        if lost := re.search(r"node\.kubernetes\.io/(?:not-ready|unreachable)", taints):
            self.symptoms.append(Symptom(reason="NodeNotReady", message=lost[0], node=node.name))
        if match := _FAULT_TAINT.search(taints[:2000]):
            self.symptoms.append(Symptom(reason="Tainted", message=match[0], node=node.name))

    def add_state(self, symptom: Symptom) -> None:
        """Record the state of a pod or container."""
        # A reason such as Init:0/2 only tells the progress.
        if symptom.reason and symptom.reason not in _ORDINARY and not symptom.reason[5:6].isdecimal():
            self.symptoms.append(symptom)


_FAULT_TAINT = re.compile(r"(?<!\S)\S*?(?:health|fault(?<!default)|error|xid|quarantin)\S*", re.IGNORECASE)
#: Conditions that say nothing about health.
_NOTICES = ("Deprecated", "SysctlChanged", "Swap")
_ORDINARY = {
    "Running",
    "Completed",
    "Succeeded",
    "ContainerCreating",
    "PodInitializing",
    "Terminating",
}
