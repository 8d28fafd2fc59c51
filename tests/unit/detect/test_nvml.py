"""Events from the agent's `nvml` source are treated like the same events from other sources."""

from gridctl.model.health.findings import Decision, Finding, Output
from support.samples.gpu_world import GpuNode

VALUES = {"temp_c": 41, "recovery_action": 0, "remap_pending": 0}


class Node(GpuNode):
    def __init__(self) -> None:
        super().__init__("gpu:1", "0000:2a:00.0")


def found(outputs: list[Output]) -> list[tuple[str, str, bool]]:
    return [(out.kind, out.device, out.preempt_job) for out in outputs if isinstance(out, Finding)]


def test_a_gpu_that_nvml_calls_lost_is_decisive() -> None:
    node = Node()
    assert found(node.sample(**VALUES, lost=0)) == []
    outputs = node.sample(**dict.fromkeys(VALUES), lost=1)
    assert found(outputs) == [("gpu_lost", "gpu:1", True)]
    assert [out.node for out in outputs if isinstance(out, Decision)] == ["n1"]
    assert found(node.sample(**dict.fromkeys(VALUES), lost=1)) == []


def test_a_driver_that_does_not_answer_is_unknown_and_not_lost() -> None:
    node = Node()
    node.sample(**VALUES, lost=0)
    line = "driver unresponsive: gpu:1 (0000:2a:00.0) did not answer within 5 s"
    outputs = node.feed("log", source="nvml", line=line)
    for _ in range(20):
        outputs += node.sample(**dict.fromkeys(VALUES), lost=None)
    assert found(outputs) == [("driver_unresponsive", "gpu:1", False), ("missing_data", "gpu:1", False)]


def test_an_xid_from_nvml_is_treated_like_a_kernel_xid() -> None:
    node = Node()
    node.sample(**VALUES, lost=0)
    line = "NVRM: Xid (PCI:0000:2a:00): 79, reported by NVML without the kernel's text"
    assert found(node.feed("log", source="nvml", line=line)) == [("gpu_lost", "gpu:1", True)]
    assert found(Node().feed("log", source="torch", line=line)) == []
