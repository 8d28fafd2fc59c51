"""GPUs without samples on a live node are reported as unknown and cause no preemption."""

from typing import Any

from gridagent.wire import StreamRecord
from gridctl.detect.ingest import Ingest
from gridctl.detect.watchdog import Watch
from gridctl.model.health.findings import Finding, Output, Verdict, WatchedNode
from gridctl.rules.tables import builtin


class Node:
    """One node that sends a heartbeat every 5 s and samples its GPUs every `every_s`."""

    def __init__(self, gpus: int, every_s: float = 60.0) -> None:
        self.watch = Watch(builtin(), [WatchedNode(name="n1", gpus=gpus)])
        self.ingest = Ingest(builtin(), self.watch)
        self.every_s = every_s
        self.at_s = 0.0
        self.gpus = set(range(gpus))
        self.outputs: list[Output] = []

    def feed(self, kind: str, **v: Any) -> None:
        record = StreamRecord(seq=1, node="n1", boot="b", t_unix_s=self.at_s, kind=kind, v=v)
        self.outputs += self.ingest.record(record)

    def run(self, seconds: float, *, beats: bool = True) -> None:
        end_s = self.at_s + seconds
        while self.at_s < end_s:
            self.at_s += 5.0
            if beats:
                self.feed("beat")
                if self.at_s % self.every_s == 0:
                    for gpu in sorted(self.gpus):
                        self.feed("sample", device=f"gpu:{gpu}", v={"temp_c": 60, "util_pct": 98})
            self.outputs += self.watch.tick(self.at_s)

    def reported(self) -> list[tuple[str, str, str]]:
        return [(out.device, out.kind, out.rule) for out in self.outputs if isinstance(out, Finding)]


def test_a_gpu_is_unknown_while_its_samples_are_missing() -> None:
    node = Node(4)
    node.run(600)
    node.gpus = {0, 1, 3}
    node.run(600)
    assert node.reported() == [("gpu:2", "missing_data", "blind.absent")]
    assert node.watch.verdict("n1") == "suspect"
    node.gpus = {0, 1, 2, 3}
    node.run(300)
    assert (len(node.reported()), node.watch.verdict("n1")) == (1, "healthy")


def test_a_node_whose_gpus_are_all_absent_is_not_called_healthy() -> None:
    node = Node(4)
    node.run(600)
    node.gpus = set()
    node.run(600)
    assert node.reported() == [("node", "missing_data", "blind.absent")]
    assert node.watch.verdict("n1") == "suspect"


def test_a_gpu_that_was_never_sampled_is_a_count_mismatch() -> None:
    node = Node(4)
    node.gpus = {0, 1, 2}
    node.run(900)
    assert node.reported() == [("node", "gpu_count_mismatch", "blind.count")]


def test_infrequent_samples_do_not_count_as_missing() -> None:
    node = Node(4, every_s=240.0)
    node.run(3600)
    node.every_s = 600.0
    node.run(3600)
    assert node.reported() == []


def test_missing_samples_of_a_silent_node_are_not_reported_separately() -> None:
    node = Node(4)
    node.run(600)
    node.run(1200, beats=False)
    node.run(100)
    assert node.reported() == [("node", "missing_data", "heartbeat.unheard")], "only the silence is reported"
    assert [out.kind for out in node.outputs if isinstance(out, Verdict)] == ["healthy", "blind", "healthy"]
