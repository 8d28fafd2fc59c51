"""kubectl's descriptions, lists and documents of nodes, pods and events."""

import json

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import Diagnosis, InputText

WELL, UNKNOWN = ("none", "none"), ("missing_data", "manual_review")
LOST, MISSING = ("gpu_lost", "evacuate_and_reboot"), ("gpu_count_mismatch", "drain_and_diagnose")
DATE = "Wed, 06 May 2026 07:08:09 +0000"
READY = ("Ready", "True", "KubeletReady", "kubelet is posting ready status")
CALM = ("KernelDeadlock", "False", "KernelHasNoDeadlock", "kernel has no deadlock")
Condition = tuple[str, str, str, str]


def of(text: str) -> list[Diagnosis]:
    return diagnose([InputText("kubectl.txt", text)])


def brief(text: str) -> list[tuple[str, str]]:
    return [(one.kind, one.action) for one in of(text)]


def described(conditions: list[Condition], gpus: int = 8, name: str = "k1") -> str:
    rows = "".join(f"  {a:<20} {b:<7} {DATE}   {DATE}   {c:<25} {d}\n" for a, b, c, d in conditions)
    return f"""\
Name:               {name}
Roles:              <none>
Labels:             kubernetes.io/hostname={name}
                    nvidia.com/gpu.count=8
Annotations:        node.alpha.kubernetes.io/ttl: 0
Taints:             <none>
Unschedulable:      false
Conditions:
  Type                 Status  LastHeartbeatTime   LastTransitionTime   Reason   Message
  ----                 ------  -----------------   ------------------   ------   -------
{rows}Capacity:
  cpu:                96
  nvidia.com/gpu:     8
Allocatable:
  cpu:                95500m
  nvidia.com/gpu:     {gpus}
Non-terminated Pods:          (1 in total)
  Namespace    Name       CPU Requests  CPU Limits  Age
  ---------    ----       ------------  ----------  ---
  research     trainer-0  8 (8%)        0 (0%)      2d
Allocated resources:
  (Total limits may be over 100 percent, i.e., overcommitted.)
  nvidia.com/gpu     4           4
Events:
  Type     Reason               Age   From     Message
  ----     ------               ----  ----     -------
  Normal   NodeNotReady         9m    node-controller  Node {name} status is now: NodeNotReady
  Warning  InvalidDiskCapacity  5m    kubelet  invalid capacity 0 on image filesystem
  Normal   NodeReady            5m (x2 over 2d)  kubelet  Node {name} status is now: NodeReady
"""


def document(conditions: list[Condition], gpus: int = 8) -> dict[str, object]:
    status = {
        "capacity": {"nvidia.com/gpu": "8"},
        "allocatable": {"nvidia.com/gpu": str(gpus)},
        "conditions": [
            dict(zip(("type", "status", "reason", "message"), row, strict=True)) for row in conditions
        ],
    }
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "k1"}, "status": status}
    return {"apiVersion": "v1", "items": [node], "kind": "List"}


@pytest.mark.parametrize(
    ("conditions", "gpus", "expected"),
    [
        ([CALM, READY], 8, WELL),
        ([READY], 7, MISSING),
        ([READY], 0, ("gpu_count_mismatch", "fix_config")),
        (
            [
                (kind, "Unknown", "NodeStatusUnknown", "Kubelet stopped")
                for kind in ("MemoryPressure", "Ready")
            ],
            8,
            ("node_failure", "drain_and_diagnose"),
        ),
        (
            [("Ready", "False", "KubeletNotReady", "cni not initialized")],
            8,
            ("node_failure", "manual_review"),
        ),
        (
            [("DiskPressure", "True", "KubeletHasDiskPressure", ""), READY],
            8,
            ("storage_lost", "manual_review"),
        ),
        ([("AcceleratedHardwareReady", "False", "NvidiaXID79Error", "detected XID-79"), READY], 8, LOST),
        ([("SysLogsXIDError", "True", "IsNotHealthy", "ErrorCode:79 PCI:0000:3b:00"), READY], 8, LOST),
        ([("AcceleratedHardwareReady", "True", "NvidiaGPUIsReady", ""), READY], 8, WELL),
        ([("KernelDeadlock", "True", "DockerHung", "task blocked"), READY], 8, UNKNOWN),
        ([("SomethingNew", "True", "Odd", ""), READY], 8, UNKNOWN),
    ],
)
def test_a_node_in_every_format(conditions: list[Condition], gpus: int, expected: tuple[str, str]) -> None:
    listed = document(conditions, gpus)
    for text in (described(conditions, gpus), json.dumps(listed, indent=4), yaml.safe_dump(listed)):
        (found,) = of(text)
        assert (found.kind, found.action) == expected
        assert [event["node"] for event in found.events] == ([] if expected == WELL else ["k1"])


def test_each_of_several_nodes_is_judged_by_itself() -> None:
    (found,) = of(f"{described([READY], 6)}\n\n{described([READY], 8, 'k2')}")
    assert found.events == [{"node": "k1", "seen": 6, "want": 8}]


def test_a_gpu_that_the_plugin_never_saw_is_missing_unless_gpus_are_partitioned() -> None:
    fewer = described([READY], 7).replace("gpu:     8", "gpu:     7")
    assert brief(fewer) == [MISSING]
    assert brief(fewer.replace("  nvidia.com/gpu: ", "  nvidia.com/mig-1g.10gb: 7\n  nvidia.com/gpu: ")) == [
        WELL
    ]


def test_a_ready_node_without_its_devices_or_with_a_monitor_s_taint_is_not_well() -> None:
    text = described([READY])
    assert brief(text.replace("  nvidia.com/gpu:     8\n", "")) == [("gpu_count_mismatch", "fix_config")]
    assert brief(
        text.replace("cpu:                96", "rdma/hca: 4").replace(
            "cpu:                95500m", "rdma/hca: 3"
        )
    ) == [UNKNOWN]
    assert brief(text.replace("Taints:             <none>", "Taints:  a.io/gpu-unhealthy:NoSchedule")) == [
        UNKNOWN
    ]


def test_a_part_cut_out_with_grep() -> None:
    assert brief("  nvidia.com/gpu:     8\n  nvidia.com/gpu:     7\n") == [MISSING]
    text = "$ kubectl describe node k4 | grep -A1 -E 'Capacity|Allocatable'\n"
    (found,) = of(f"{text}Capacity:\n  nvidia.com/gpu:  8\n--\nAllocatable:\n  nvidia.com/gpu:  7\n")
    assert found.events == [{"node": "k4", "seen": 7, "want": 8}]


POD = """\
Name:             trainer-0
Namespace:        research
Node:             k1/10.1.1.1
Status:           Running
Containers:
  main:
    Image:          registry/train:1
    State:          Waiting
      Reason:       CrashLoopBackOff
    Last State:     Terminated
      Reason:       {reason}
      Exit Code:    137
Conditions:
  Type              Status
  Ready             False
Events:
  Type     Reason   Age                From     Message
  ----     ------   ----               ----     -------
  Warning  BackOff  1m (x9 over 20m)   kubelet  Back-off restarting failed container main
"""


def test_why_a_container_ended() -> None:
    (found,) = of(POD.format(reason="OOMKilled"))
    assert (found.kind, found.action, found.events) == (
        "host_oom",
        "fix_app",
        [{"node": "k1", "pod": "trainer-0"}],
    )
    assert brief(POD.format(reason="Error")) == [UNKNOWN]
    status = {"containerStatuses": [{"state": {"terminated": {"reason": "OOMKilled"}}}]}
    assert brief(json.dumps({"apiVersion": "v1", "kind": "Pod", "status": status})) == [
        ("host_oom", "fix_app")
    ]


@pytest.mark.parametrize(
    ("reason", "message", "expected"),
    [
        (
            "UnexpectedAdmissionError",
            "Allocate failed due to err: nvml: GPU is lost, which is unexpected",
            LOST,
        ),
        (
            "UnexpectedAdmissionError",
            "Allocate failed due to no healthy devices present",
            ("gpu_count_mismatch", "manual_review"),
        ),
        (
            "Failed",
            "nvidia-container-cli: nvml error: driver/library version mismatch",
            ("config_mismatch", "fix_config"),
        ),
        (
            "FailedScheduling",
            "0/4 nodes are available: 4 Insufficient nvidia.com/gpu.",
            ("config_mismatch", "manual_review"),
        ),
        ("Evicted", "The node was low on resource: memory.", ("host_oom", "fix_app")),
        ("GPUXid", "NVRM: Xid (PCI:0000:3b:00): 31, pid=7, Ch 00000008", ("mmu_fault", "fix_app")),
        ("FailedMount", "timed out waiting for the condition", UNKNOWN),
    ],
)
def test_an_event_in_every_format(reason: str, message: str, expected: tuple[str, str]) -> None:
    event = {"apiVersion": "v1", "kind": "Event", "type": "Warning", "reason": reason, "message": message}
    for text in (
        f"LAST SEEN   TYPE   REASON   OBJECT   MESSAGE\n2m13s  Warning  {reason}  pod/t-0   {message}\n",
        f"Events:\n  Type     Reason  Age  From  Message\n  Warning  {reason}  2m   kubelet, k1  {message}\n",
        json.dumps({**event, "involvedObject": {"kind": "Pod", "name": "t-0"}}),
    ):
        assert brief(text) == [expected]


def test_lists_of_nodes_and_pods() -> None:
    nodes = "NAME   STATUS   ROLES   AGE   VERSION\nk1  Ready,SchedulingDisabled  <none>   41d   v1.31.2\n"
    assert brief(nodes) == [WELL]
    (found,) = of(f"{nodes}k2     NotReady   <none>   41d   v1.31.2\n")
    assert (found.kind, found.events[0]["node"]) == ("node_failure", "k2")
    pods = "NAME   READY   STATUS    RESTARTS   AGE\nt-0    1/1     Running   1 (2d ago)   3d\n"
    assert brief(pods) == [WELL]
    assert brief(f"{pods}t-1    0/1     Pending   0   3d\n") == [UNKNOWN]
    assert brief(f"{pods}t-1    0/1     OOMKilled   0   3d\n") == [("host_oom", "fix_app")]


def test_an_application_xid_in_the_log_of_the_device_plugin_drains_nothing() -> None:
    log = (
        "I0506 07:08:09.100000       1 health.go:159] XidCriticalError: Xid={} on Device=GPU-1\n"
        "I0506 07:08:09.100001       1 server.go:245] 'nvidia.com/gpu' device marked unhealthy: GPU-1\n"
    )
    assert brief(log.format(79)) == [LOST]
    assert brief(log.format(31)) == [("mmu_fault", "fix_app")]


VALUES = st.recursive(
    st.sampled_from(["Node", "Pod", "Event", "8", "Ready", 7, None]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["kind", "items", "status", "conditions", "capacity", "type"]), inner
        )
    ),
    max_leaves=12,
)


@given(VALUES, st.lists(st.sampled_from((described([READY], 7) + POD).split("\n")), max_size=20))
def test_no_document_or_mixture_of_lines_raises_or_moves_a_job(value: object, lines: list[str]) -> None:
    for text in (
        json.dumps({"apiVersion": "v1", "kind": "Node", "items": value, "status": value}),
        "\n".join(lines),
    ):
        assert not any(one.preempt_job for one in of(text))
