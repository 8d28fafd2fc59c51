"""Read the text of `kubectl describe node`, `describe pod`, `get nodes`, `get pods` and `get events`."""

import re

from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import blocks, lines_with, sought, understood
from gridctl.diagnose.kubernetes.objects import Cluster, Node, Symptom
from gridctl.model.health.diagnosis import InputText

_WORDS = sought(
    *("Roles: ", "Namespace: ", "Allocatable:", "LastHeartbeatTime", "LAST SEEN", " ROLES ", " RESTARTS "),
    *(
        "Last State: ",
        "Message:  ",
        " Reason  ",
        " Warning  ",
        "NotReady",
        ".com/gpu: ",
        " Ready  ",
        " True  ",
        "  Unknown  ",
        "  Running  ",
        "BackOff  ",
        "  Init:",
        "  Pending  ",
        " False  ",
    ),
)
#: A key that only kubectl prints like this.
_OWN_KEY = re.compile(
    r"\s*(?:(?:Roles|Namespace|Last State): +\S+|Allocatable:|\w+\.com/gpu: +[0-9]+|Message:  .*)\s*"
)
_KEY = re.compile(r"(?P<indent> *)(?P<key>[A-Za-z][\w ./-]{0,100}):(?:\s+(?P<value>.*?))?\s*")
_NODE_KEYS = {
    *(
        "Roles",
        "CreationTimestamp",
        "Taints",
        "Unschedulable",
        "Lease",
        "Addresses",
        "Capacity",
        "Allocatable",
    ),
    *("System Info", "PodCIDR", "PodCIDRs", "ProviderID", "ExternalID", "Non-terminated Pods"),
    "Allocated resources",
}
_POD_KEYS = {
    *(
        "Namespace",
        "Priority",
        "Priority Class Name",
        "PriorityClassName",
        "Runtime Class Name",
        "Node",
        "IP",
    ),
    *("Service Account", "Start Time", "Status", "Reason", "Message", "IPs", "Controlled By", "Containers"),
    *("Init Containers", "Ephemeral Containers", "Volumes", "QoS Class", "Node-Selectors", "Tolerations"),
    *("Termination Grace Period", "SeccompProfile", "NominatedNodeName", "Readiness Gates"),
    "Topology Spread Constraints",
}
_KEYS = {"Name", "Labels", "Annotations", "Conditions", "Events"} | _NODE_KEYS | _POD_KEYS
_DATE = r"[A-Z][a-z]{2}, [0-9]{2} [A-Z][a-z]{2} [0-9]{4} [0-9:]{8} [+-][0-9]{4}"
_CONDITION = re.compile(
    rf"\s*(?P<type>[A-Za-z][\w./-]{{0,100}})\s+(?P<status>True|False|Unknown)\s+{_DATE}\s+{_DATE}\s*(?P<detail>.*)"
)
_AGE = r"(?:(?:[0-9]{1,5}[smhdy]){1,3}|<unknown>|<invalid>)(?: \(x[0-9]{1,9} over \S{1,20}\))?"
_DESCRIBED_EVENT = re.compile(
    rf"\s*(?P<type>Normal|Warning|[A-Z]\w{{1,60}}Watch)\s+(?P<reason>\w{{1,100}})\s+{_AGE}\s+"
    r"[\w./-]{1,100}(?:, (?P<node>[\w.-]{1,253}))?\s*(?P<message>.*)"
)
_LISTED_EVENT = re.compile(
    rf"\s*(?:[a-z][\w-]{{0,63}}\s+)?{_AGE}\s+(?P<type>Normal|Warning|[A-Z]\w{{1,60}}Watch)\s+(?P<reason>\w{{1,100}})\s+"
    r"(?P<kind>[A-Za-z.]{1,100})/(?P<name>\S{1,253})\s*(?P<message>.*)"
)
_LISTED_NODE = re.compile(
    r"\s*(?P<name>[\w.-]{1,253})\s+(?P<status>Ready|NotReady|Unknown)(?P<cordoned>,SchedulingDisabled)?\s+"
    rf"\S{{1,200}}\s+{_AGE}\s+v[0-9]"
)
_LISTED_POD = re.compile(
    r"\s*(?:[a-z][\w-]{0,63}\s+)?(?:pod/)?(?P<name>[a-z0-9][\w.-]{0,253})\s+"
    r"(?P<ready>[0-9]{1,3})/(?P<all>[0-9]{1,3})\s+(?P<status>[A-Z]\S{1,60})\s+"
    rf"(?P<restarts>[0-9]{{1,9}})(?: \((?P<restarted>\S{{1,20}}) ago\))?\s+(?P<age>{_AGE})"
    rf"(?:\s+\S{{1,64}}\s+(?P<node>[\w.-]{{1,253}}))?"
)
_HEADING = re.compile(
    r"\s*(?:(?:NAMESPACE\s+)?(?:NAME\s+(?:STATUS\s+ROLES|READY\s+STATUS\s+RESTARTS)|LAST SEEN\s+TYPE)"
    r"|Type\s+(?:Status\s+LastHeartbeatTime|Reason\s+Age))"
)
_STARTING = re.compile(r"Init:[0-9]|ContainerCreating|PodInitializing")
_RECENT = re.compile(r"[0-9]+s|[0-9]m(?:[0-9]+s)?")  #: under ten minutes
_RESTARTS_MANY = 10  #: where kubectl does not say when the last was
_LABEL = re.compile(r"(?:^|\s)(nvidia\.com/[\w.-]{1,63})=(\S{1,63})")


def read_printed(cluster: Cluster, input_text: InputText) -> None:
    """Add what an input's text tells to `cluster`."""
    patterns = (_HEADING, _CONDITION, _DESCRIBED_EVENT, _LISTED_EVENT, _LISTED_NODE, _LISTED_POD)
    if not any(
        _OWN_KEY.fullmatch(line) or any(pattern.match(line) for pattern in patterns)
        for line in lines_with(input_text, *_WORDS)
    ):
        return  # the words alone may be in a large log
    for block in blocks(input_text, *_WORDS):
        named = re.search(r"describe (nodes?|pods?|no|po)[ /]([a-z0-9][\w.-]{0,253})", block.command)
        described = _Described(cluster, named[2] if named else "")
        for line in block.lines:
            key = _KEY.fullmatch(line.expandtabs()[:2000].rstrip())
            if key and key["key"] == "Name" and len(key["indent"]) <= described.indent + 1:
                described.end()
                described = _Described(cluster, key["value"] or "", len(key["indent"]))
            if _HEADING.match(line) or _listed(cluster, line) or described.row(line):
                understood(line)
            else:
                described.feed(line, key)
        described.end()


def _listed(cluster: Cluster, line: Line) -> bool:
    """Read a row of `kubectl get`; return whether the line is one."""
    if row := _LISTED_EVENT.match(line):
        is_node = row["kind"].lower() == "node"
        node, pod = (row["name"], "") if is_node else ("", row["name"])
        cluster.add_event(
            row["type"], Symptom(reason=row["reason"], message=row["message"], node=node, pod=pod)
        )
    elif row := _LISTED_NODE.match(line):
        cluster.nodes.append(
            Node(row["name"], ready=row["status"] == "Ready", cordoned=bool(row["cordoned"]))
        )
        if row["status"] != "Ready":
            cluster.symptoms.append(Symptom(reason="NodeNotReady", node=row["name"]))
    elif row := _LISTED_POD.match(line):
        cluster.pods += 1
        cluster.add_state(Symptom(reason=_pod_status(row), pod=row["name"], node=row["node"] or ""))
    return row is not None


def _pod_status(row: re.Match[str]) -> str:
    """Return a listed pod's status, or what is wrong although the status is an ordinary one."""
    status = row["status"]
    if status == "Running" and row["ready"] != row["all"]:
        return "NotReady"
    if status == "Running" and _RECENT.fullmatch(row["restarted"] or ""):
        return f"Restarted {row['restarted']} ago"
    if status == "Running" and not row["restarted"] and int(row["restarts"]) >= _RESTARTS_MANY:
        return f"Restarted {row['restarts']} times"
    if _STARTING.match(status) and not _RECENT.fullmatch(row["age"]):
        return f"Still {status} at the age of {row['age']}"
    return status


class _Described:
    """The description of one node or pod, or a part of it. Which of them it is shows only from its keys."""

    def __init__(self, cluster: Cluster, name: str, indent: int = 0) -> None:
        self.indent = indent
        self._cluster = cluster
        self._node = Node(name)
        self._is_node = False
        self._section = ""
        self._values: dict[str, str] = {}
        self._lines: list[Line] = []
        self._counts: list[tuple[Line, str, str]] = []  #: of GPUs, cut out with grep
        self._states: list[Symptom] = []
        self._events: list[tuple[str, Symptom]] = []

    def row(self, line: Line) -> bool:
        """Read a condition or an event; return whether the line is one."""
        if row := _CONDITION.match(line):
            self._is_node = True
            self._cluster.add_condition(
                self._node, row["type"], row["status"], " ".join(row["detail"].split())
            )
        elif row := _DESCRIBED_EVENT.match(line):
            symptom = Symptom(reason=row["reason"], message=row["message"], node=row["node"] or "")
            self._events.append((row["type"], symptom))
        return row is not None

    def feed(self, line: Line, key: re.Match[str] | None) -> None:
        """Read any other line."""
        indent = len(line) - len(line.lstrip())
        name, value = (key["key"], key["value"] or "") if key else ("", "")
        if indent <= self.indent and line.strip():
            self._section = name if name in _KEYS else ""
            if self._section:
                self._values[name] = value
        elif name in ("State", "Last State") and not self._section and value in ("Terminated", "Waiting"):
            self._section = "Containers"  # cut out with grep
            self._values.setdefault("Containers", "")
        if self._section == "Events" and indent > self.indent and line.strip("- "):
            if not self._events or not line[:8].isspace():
                return  # neither an event nor the rest of one
            self._events[-1][1].message = f"{self._events[-1][1].message} {line.strip()}"[:4000]
        of_node = self._is_node or "Roles" in self._values
        if self._section == "Conditions" and of_node and indent > self.indent and line.strip("- "):
            return  # a condition that was cut or wrapped may be the one that matters
        self._field(line, name, value)
        if self._section:
            self._lines.append(line)

    def _field(self, line: Line, name: str, value: str) -> None:
        if self._section in ("Capacity", "Allocatable") and value:
            (self._node.capacity if self._section == "Capacity" else self._node.allocatable)[name] = value
        elif self._section == "Taints":
            self._cluster.add_taints(self._node, line)
        elif not self._section and name.endswith(".com/gpu") and value.isdecimal():
            self._counts.append((line, name, value))
        elif self._section == "Labels":
            self._node.labels.update(_LABEL.findall(line))
        elif name == "Reason" and self._section.endswith(("Containers", "Reason")):
            self._states.append(Symptom(reason=value))
        elif name == "Message" and self._section.endswith(("Containers", "Message")):
            self._states = self._states or [Symptom(reason="Failed")]
            self._states[-1].message = value

    def end(self) -> None:
        """Add what was read to the cluster."""
        # A pod's limits and requests look the same, but those of GPUs are always equal.
        if len(self._counts) == 2 and self._counts[0][2] != self._counts[1][2]:
            (first, resource, have), (second, _, seen) = self._counts
            self._node.capacity[resource], self._node.allocatable[resource] = have, seen
            self._is_node = True
            understood(first, second)
        keys = set(self._values)
        is_node = self._is_node or bool(keys & {"Capacity", "Allocatable"}) or {"Roles", "Taints"} <= keys
        is_pod = not is_node and (
            "Containers" in keys or {"Namespace", "Node"} <= keys or {"Reason", "Message"} <= keys
        )
        if is_node or is_pod:
            understood(*self._lines)
        elif self._events:
            understood(*(line for line in self._lines if line.startswith("Events")))
        if is_node:
            self._node.cordoned = self._values.get("Unschedulable") == "true"
            self._cluster.nodes.append(self._node)
        self._cluster.pods += is_pod
        self._add_symptoms(is_node=is_node, is_pod=is_pod)

    def _add_symptoms(self, *, is_node: bool, is_pod: bool) -> None:
        status = self._values.get("Status", "")
        if status in ("Failed", "Unknown", "Pending") and not (self._states or self._events):
            self._states.append(Symptom(reason=status))
        runs_on = self._values.get("Node", "").partition("/")[0].replace("<none>", "")
        node, pod = (self._node.name, "") if is_node else (runs_on, self._node.name)
        for symptom in (*self._states, *(symptom for _, symptom in self._events)):
            symptom.node, symptom.pod = symptom.node or node, pod
        for symptom in self._states if is_pod else ():
            self._cluster.add_state(symptom)
        for kind, symptom in self._events:
            self._cluster.add_event(kind, symptom)
