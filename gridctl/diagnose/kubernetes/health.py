"""Diagnose Kubernetes nodes and pods: missing GPUs, nodes that are not ready, and what monitors report.

Kubernetes passes on the words of NVML, the kernel and the container engine. Those decide, not the reason
under which they are filed. A warning that no rule knows is reported as such.
"""

import re
from collections.abc import Iterator, Sequence

from gridagent.common.plural import plural
from gridagent.common.signals.nvidia import Xid
from gridctl.diagnose.input.fields import log_lines
from gridctl.diagnose.input.text import sought, understood
from gridctl.diagnose.kubernetes.documents import read_documents
from gridctl.diagnose.kubernetes.objects import Cluster, Node, Symptom
from gridctl.diagnose.kubernetes.printed import read_printed
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.classify import classify_event
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import build_diagnosis, diagnosis_for_rule
from gridctl.rules.tables import DetectPolicy, builtin

#: As the kernel, the device plugin and the monitors of EKS, AKS, GKE and NVSentinel spell it.
_XID = re.compile(
    r"(?<![Ss])(?:Xid \(PCI:[0-9a-fA-F:.]{5,16}\): |Xid=|NvidiaXID|SysLogsXIDError.{0,60}?ErrorCode:"
    r"|\b(?:XID|Xid|xid)(?:[ -]?(?:[Ee]rrors?|[Cc]ode))?[:=]? ?)(?P<xid>[0-9]{1,3})(?![0-9])"
)
#: Rule -> a pattern for "reason=status: message". The first match wins.
_RULES = {
    "kubernetes.gpu-lost": r"GPU is lost|GPU_IS_LOST|fallen off the bus|FALLEN_OFF_BUS",
    "kubernetes.versions": r"(?i:driver/library version mismatch)|unsatisfied condition: cuda",
    "kubernetes.gpu-memory": r"DoubleBitError|VOLATILE_DBE|^GPUECC\w*=True|[Uu]ncorrectable ECC",
    "kubernetes.gpus-unhealthy": r"^GPUMissing=True|DeviceCountMismatch|device marked unhealthy",
    "kubernetes.no-driver": r"(?i:nvml error: driver not loaded)|libnvidia-ml\.so|could not load NVML"
    r"|no runtime for .{1,3}nvidia|unresolvable CDI devices",
    "kubernetes.no-healthy-gpu": r"no healthy devices present|number of devices unavailable|unknown device",
    "kubernetes.shared-memory": r"EmptyDir volume \W{1,2}\w{0,8}shm",
    "kubernetes.memory": r"^(?:Init:)?OOMKilled|low on resource: memory|Memory cgroup out of memory",
    "kubernetes.node-memory": r"^(?:SystemOOM|OOMKilling|MemoryPressure=True)",
    "kubernetes.disk-full": r"^(?:DiskPressure=True|OutOfDisk=True|FreeDiskSpaceFailed|ImageGCFailed)"
    r"|low on resource: ephemeral|ephemeral local storage usage exceeds|\[DiskPressure\]",
    "kubernetes.read-only": r"^(?i:ReadOnly\w{0,4}Filesystem)=True|^FilesystemIsReadOnly",
    "kubernetes.node-silent": r"^Ready=Unknown|^NodeLost",
    "kubernetes.not-ready": r"^(?:Ready=False|NodeNotReady)",
    "kubernetes.rebooted": r"^Rebooted",
    "kubernetes.unschedulable": r"^(?:FailedScheduling|Unschedulable|OutOf\w)",
    "kubernetes.image": r"^(?:Init:)?(?:ErrImage|ImagePullBackOff|InvalidImage|CreateContainerConfigError)"
    r"|Failed to pull image|: Error: (?:ErrImagePull|ImagePullBackOff)|Back-off pulling image",
}
#: The logs of the kubelet and the device plugin, and messages that were copied without their surroundings.
_LOG_WORDS = sought(
    *("XidCriticalError", "device marked unhealthy", "nvml: GPU is lost", "Allocate failed due to"),
    *(
        "nvidia-container-cli: ",
        "Insufficient nvidia.com/gpu",
        "Unable to retrieve list of available devices",
    ),
    "OOMKilled",
)
_OOM = re.compile(r"[Rr]eason\W{1,20}OOMKilled")
#: Warnings that only repeat another, or that every node logs when it starts.
_REPEATS = re.compile(r"(?:Init:)?(?:CrashLoop)?BackOff|InvalidDiskCapacity|CgroupV1|ContainerStatusUnknown")
_SYMPTOMS_MAX = 65_536
_GPUS = ("nvidia.com/gpu", "amd.com/gpu")


def kubernetes(inputs: Sequence[InputText], policy: DetectPolicy | None = None) -> Iterator[Diagnosis]:
    """Diagnose kubectl's output. `policy` decides about Xids; the default is the built-in one."""
    cluster = Cluster()
    for input_text in inputs:
        if not read_documents(cluster, input_text):
            read_printed(cluster, input_text)
            _read_log(cluster, input_text)
    found = [*_diagnoses(cluster, policy), *_missing_devices(cluster.nodes)]
    yield from found
    ready = [node.name for node in cluster.nodes if node.ready]
    if not found and (ready or cluster.pods or cluster.events):
        cordoned = [node.name for node in cluster.nodes if node.cordoned]
        counts = (len(ready), "ready node"), (cluster.pods, "pod"), (cluster.events, "event")
        what = ", ".join(plural(count, name) for count, name in counts if count)
        more = [f"cordoned: {', '.join(cordoned)}"] if cordoned else []
        yield diagnosis_for_rule("kubernetes.well", [what, *more], event_count=0)


def _read_log(cluster: Cluster, input_text: InputText) -> None:
    known = tuple({symptom.message.strip() for symptom in cluster.symptoms[-256:]} - {""})
    pods = cluster.pods
    for line in log_lines(input_text, *_LOG_WORDS):
        reason = "FailedScheduling" if "Insufficient " in line else "OOMKilled" if _OOM.search(line) else ""
        symptom = Symptom(reason=reason, message=line.strip(), node=line.host)
        if not (_XID.search(line) or _rule(symptom)):
            continue
        understood(line)
        described = line.rstrip().endswith(known) or (reason == "OOMKilled" and pods)
        if not described and len(cluster.symptoms) < _SYMPTOMS_MAX:
            cluster.symptoms.append(symptom)


def _said(symptom: Symptom) -> str:
    reason = f"{symptom.reason}={symptom.status}" if symptom.status else symptom.reason
    return ": ".join(filter(None, (reason, symptom.message[:2000])))


def _rule(symptom: Symptom) -> str:
    if symptom.status == "Unknown" and symptom.reason != "Ready":
        return ""  # the check did not run; its message may name the fault that it looks for
    said = _said(symptom)
    return next((rule for rule, pattern in _RULES.items() if re.search(pattern, said)), "")


def _current(cluster: Cluster) -> Iterator[Symptom]:
    """Yield the symptoms that a node's Ready condition neither explains nor outdates."""
    ready = {node.name for node in cluster.nodes if node.ready}
    silent = {one.node for one in cluster.symptoms if (one.reason, one.status) == ("Ready", "Unknown")}
    for symptom in cluster.symptoms:
        if symptom.node in silent and symptom.reason != "Ready" and symptom.status == "Unknown":
            continue  # nobody reports any condition of that node
        if symptom.reason == "NodeNotReady" and (symptom.node in ready or symptom.node in silent):
            continue  # its condition is newer
        yield symptom


def _grouped(cluster: Cluster) -> tuple[dict[int, list[Symptom]], dict[str, list[Symptom]]]:
    """Return the symptoms by Xid, and the others by rule, without those that only repeat another."""
    by_rule: dict[str, list[Symptom]] = {}
    by_xid: dict[int, list[Symptom]] = {}
    for symptom in _current(cluster):
        xids = dict.fromkeys(map(int, _XID.findall(_said(symptom))))
        if symptom.reason == "XidCriticalError":  # GKE lists them as {"79":true}
            xids |= dict.fromkeys(map(int, re.findall(r'"([0-9]{1,3})": ?true', symptom.message)))
        for xid in xids:
            by_xid.setdefault(xid, []).append(symptom)
        if not xids:
            by_rule.setdefault(_rule(symptom) or "kubernetes.unknown", []).append(symptom)
    if by_xid:  # the plugin says so after each Xid, whether or not the GPU is at fault
        unhealthy = by_rule.get("kubernetes.gpus-unhealthy", [])
        unhealthy[:] = [one for one in unhealthy if "marked unhealthy" not in one.message]
    explained = {one.pod for rule, some in by_rule.items() if rule != "kubernetes.unknown" for one in some}
    unknown = by_rule.get("kubernetes.unknown", [])
    unknown[:] = [
        one
        for one in unknown
        if not _REPEATS.fullmatch(one.reason)
        or (one.reason.endswith(("BackOff", "Unknown")) and one.pod not in explained)
    ]
    return by_xid, by_rule


def _diagnoses(cluster: Cluster, policy: DetectPolicy | None) -> Iterator[Diagnosis]:
    by_xid, by_rule = _grouped(cluster)
    for number, symptoms in by_xid.items():
        if meaning := classify_event(policy or builtin(), Xid(pci="", xid=number)):
            yield build_diagnosis(meaning, _evidence(symptoms), events=_places(symptoms), lines=len(symptoms))
    for rule, symptoms in by_rule.items():
        if places := _places(symptoms):
            many = rule == "kubernetes.node-silent" and len(places) > limits().fleet["suspects_max"]
            yield diagnosis_for_rule(
                "kubernetes.nodes-silent" if many else rule,
                _evidence(symptoms),
                events=places,
                event_count=len(places),
                raw_lines=len(symptoms),
            )


def _evidence(symptoms: Sequence[Symptom]) -> list[str]:
    """Return a line for each symptom. Of a long one the end is kept, as Go programs put the cause last."""
    lines = []
    for symptom in symptoms[:16]:
        where, said = " on ".join(filter(None, (symptom.pod, symptom.node))), _said(symptom)
        said = said if len(said) <= 170 else f"{said[:60]} ... {said[-105:]}"
        lines.append(f"{where}: {said}" if where else said)
    return list(dict.fromkeys(lines))


def _places(symptoms: Sequence[Symptom]) -> list[dict[str, str | None]]:
    places = dict.fromkeys((one.node, one.pod) for one in symptoms)
    return [{"node": node or None, "pod": pod or None} for node, pod in places]


def _missing_devices(nodes: Sequence[Node]) -> Iterator[Diagnosis]:
    """Yield a diagnosis for the nodes without GPUs, those with too few, and those that lack other devices."""
    what: dict[str, list[str]] = {}
    events: dict[str, list[dict[str, str | int]]] = {}
    for node in nodes:
        for resource, seen, want in _shortages(node):
            rule = "kubernetes.gpus-unhealthy" if seen else "kubernetes.gpus-none"
            rule = rule if resource.startswith((*_GPUS, "nvidia.com/mig-")) else "kubernetes.unknown"
            counts = f"{seen} of {want}" if want else "no"
            what.setdefault(rule, []).append(f"{node.name or 'the node'}: {counts} {resource} allocatable")
            events.setdefault(rule, []).append({"node": node.name, "seen": seen, "want": want})
    for rule, lines in what.items():
        yield diagnosis_for_rule(rule, lines, events=events[rule], event_count=len(lines))


def _shortages(node: Node) -> Iterator[tuple[str, int, int]]:
    """Yield each resource of a device plugin that is short, with its counts; 0 wanted means unknown."""
    if not node.allocatable:
        return
    offered = {name: _count(count) for name, count in node.allocatable.items() if "/" in name}
    for resource in dict.fromkeys((*_GPUS, *offered)):
        seen, want = offered.get(resource, 0), _count(node.capacity.get(resource, ""))
        # GPUs that are partitioned, shared or passed through are offered under other names.
        vendor = resource.partition("/")[0]
        renamed = any(
            count for name, count in offered.items() if name != resource and name.startswith(vendor)
        )
        if resource in _GPUS and not renamed:
            want = max(want, _count(node.labels.get(f"{resource}.count", "")))
            if resource in offered and not seen and not want:
                yield resource, 0, 0
        if seen < want and (seen or not renamed):
            yield resource, seen, want


def _count(text: str) -> int:
    number = text.replace("k", "000")  # a quantity, as in "1k"
    return int(number) if number.isdecimal() and len(number) < 10 else 0
