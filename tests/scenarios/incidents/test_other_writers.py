"""Third-party recordings (other rates and orders, gaps, missing fields) give the same results."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from gridctl.config.files import detect_policy
from gridctl.model.policy import Caps, Policy
from gridctl.ports.recording.reader import Recording, job_members
from gridctl.replay.playback import Playback

Line = dict[str, Any]
NODES = [f"n{number}" for number in range(8)]
LOST = "NVRM: Xid (PCI:0000:1a:00): 79, pid=1, name=python, GPU has fallen off the bus."
HEALTHY = {"util_pct": 98, "ecc_sbe_total": 0, "ecc_dbe_total": 0, "remap_failed": 0, "recovery_action": 0}


class RecordingBuilder:
    """Eight nodes in two racks with one job, each probed by two others."""

    def __init__(self, folder: Path, *, beat_s: int = 5, every_s: int = 10, until_s: int = 600) -> None:
        self._path = folder / "r.jsonl"
        self.lines: list[Line] = []
        for rank, node in enumerate(NODES):
            for t_s in range(0, until_s, beat_s) if beat_s else ():
                self.add(t_s, node, "beat", boot="a")
            for t_s in range(0, until_s, every_s):
                self.add(t_s, node, "sample", device="gpu:0", v=dict(HEALTHY))
                self.add(t_s, node, "progress", job="j", rank=rank, step=t_s // every_s, loss=2.0)
                for by in (1, 2):
                    self.add(t_s, node, "probe", target=NODES[(rank + by) % 8], rtt_us=9)

    def add(self, t_s: float, node: str, kind: str, **fields: Any) -> None:
        self.lines.append({"t": t_s, "node": node, "kind": kind, **fields})

    def kmsg(self, t_s: float, line: str, node: str = "n1") -> None:
        self.add(t_s, node, "log", source="kmsg", line=line)

    def select(self, from_s: float, to_s: float = 1e9, **fields: Any) -> list[Line]:
        return [line for line in self.lines if from_s <= line["t"] < to_s and fields.items() <= line.items()]

    def drop(self, from_s: float, to_s: float = 1e9, **fields: Any) -> None:
        gone = set(map(id, self.select(from_s, to_s, **fields)))
        self.lines = [line for line in self.lines if id(line) not in gone]

    def values(self, from_s: float, to_s: float = 1e9, **values: Any) -> None:
        for line in self.select(from_s, to_s, node="n1", kind="sample"):
            line["v"].update(values)

    def cut_off(self, from_s: float, to_s: float = 1e9) -> None:
        self.drop(from_s, to_s, node="n1")
        for line in self.select(from_s, to_s, target="n1"):
            line["rtt_us"] = None

    def dead(self, from_s: float, to_s: float = 1e9) -> None:
        self.cut_off(from_s, to_s)
        self.drop(from_s, to_s, kind="progress")
        for line in self.select(to_s, node="n1", kind="beat"):
            line["boot"] = "b"

    def outputs(self, what: str, order: Callable[[Line], Any] = lambda _: 0, **policy: Any) -> list[Line]:
        nodes = [{"name": name, "rack": at // 4, "nvlink_domain": None} for at, name in enumerate(NODES)]
        jobs = [{"id": "j", "ranks": dict(enumerate(NODES))}]
        header = {"recording": 1, "start": "2026-11-01T03:12:00Z", "nodes": nodes, "jobs": jobs}
        lines = sorted(self.lines, key=lambda line: (order(line), line["t"]))
        self._path.write_text("".join(f"{json.dumps(line)}\n" for line in (header, *lines)))
        recording = Recording(self._path)
        members = job_members(recording.header.jobs)
        playback = Playback(detect_policy(Policy(**policy)), recording.header.nodes, members)
        outputs = [
            out for record in recording.records() for out in playback.feed(record) if out["type"] == what
        ]
        recording.close()
        return outputs


@pytest.mark.parametrize("beat_s", [0, 1, 5, 15])
def test_a_dead_host_is_detected_within_30_s_at_any_heartbeat_rate(tmp_path: Path, beat_s: int) -> None:
    written = RecordingBuilder(tmp_path, beat_s=beat_s, until_s=400)
    written.dead(300)
    (decision,) = written.outputs("decision")
    assert (decision["node"], 300 < decision["t"] <= 330) == ("n1", True)


@pytest.mark.parametrize("batch_s", [20, 60, 10**6])
def test_records_batched_by_node_give_the_same_result_as_time_order(tmp_path: Path, batch_s: int) -> None:
    written = RecordingBuilder(tmp_path)
    written.dead(300)
    batched = written.outputs("incident", lambda line: (line["t"] // batch_s, line["node"]))
    assert len(batched) == 1
    assert batched == written.outputs("incident")


@pytest.mark.parametrize("gap_s", [(0, 400), (100, 140), (60, 420)])
def test_time_advances_during_a_gap_in_the_recording(tmp_path: Path, gap_s: tuple[int, int]) -> None:
    written = RecordingBuilder(tmp_path)
    written.drop(*gap_s)
    written.dead(500)
    (decision,) = written.outputs("decision")
    assert 500 < decision["t"] <= 530
    assert [line["node"] for line in written.outputs("incident")] == ["n1"]


def test_an_unreachable_node_is_kept_while_its_job_makes_progress(tmp_path: Path) -> None:
    written = RecordingBuilder(tmp_path)
    written.cut_off(100)
    assert written.outputs("decision") == []
    assert [line["rule"] for line in written.outputs("suppressed")] == ["heartbeat.job-goes-on"]
    assert [line["rule"] for line in written.outputs("finding")] == ["heartbeat.unheard"]
    written.drop(200, kind="progress")
    assert [200 < line["t"] <= 230 for line in written.outputs("decision")] == [True]


def test_failed_probes_from_an_earlier_outage_do_not_count(tmp_path: Path) -> None:
    written = RecordingBuilder(tmp_path)
    written.cut_off(100, 140)
    written.drop(140, kind="probe")
    written.dead(300, 360)
    assert written.outputs("decision") == []


def test_a_recovered_node_gets_a_new_decision_when_it_fails_again(tmp_path: Path) -> None:
    written = RecordingBuilder(tmp_path)
    written.values(100, 200, recovery_action=1)
    written.kmsg(500, LOST)
    assert [line["t"] for line in written.outputs("decision")] == [100, 500]


def test_noise_explains_no_hang(tmp_path: Path) -> None:
    written = RecordingBuilder(tmp_path)
    written.drop(300, kind="progress")
    written.kmsg(280, "nvidia-nvswitch0: SXid (PCI:0000:bf:00.0): 22013, Non-fatal, Link 57 DLREQ interrupt")
    assert [line["kind"] for line in written.outputs("finding")] == ["silent_hang"]


def test_two_layers_correlate_when_samples_have_no_pci_address(tmp_path: Path) -> None:
    written = RecordingBuilder(tmp_path)
    written.kmsg(300, "NVRM: Xid (PCI:0000:1a:00): 109, pid=1, name=a, errorString CTX SWITCH TIMEOUT")
    written.values(300, ecc_dbe_total=3)
    assert [line["rule"] for line in written.outputs("decision")] == ["two-layers"]
    for line in written.select(0, kind="sample"):
        line["pci"] = "0000:2b:00.0"
    assert written.outputs("decision") == [], "the PCI address shows that it is another GPU"


@pytest.mark.parametrize("lost_s", [199.5, 300.5])
def test_a_planned_reboot_does_not_excuse_a_fault_on_a_node_with_a_rank(
    tmp_path: Path, lost_s: float
) -> None:
    written = RecordingBuilder(tmp_path)
    written.add(99, "n1", "note", action="reboot")
    written.dead(100, 200)
    written.kmsg(lost_s, f"[{lost_s - 170:.3f}] {LOST}")
    assert [line["t"] - lost_s <= 1 for line in written.outputs("decision")] == [True]


def test_a_planned_reboot_that_never_ends_is_reported(tmp_path: Path) -> None:
    written = RecordingBuilder(tmp_path, beat_s=20, every_s=200, until_s=4000)
    written.add(199, "n1", "note", action="reboot")
    written.dead(200)
    (finding,) = written.outputs("finding")
    assert ("not come back" in finding["why"][0], finding["preempt_job"]) == (True, False)


@pytest.mark.parametrize(
    ("stamp", "moves"),
    [("[100.0]", 0), ("[90004.0]", 1), ("Oct 12 17:00:00 n1 kernel:", 0), ("Oct 31 20:12:05 n1 kernel:", 1)],
)
def test_an_old_log_line_causes_no_decision(tmp_path: Path, stamp: str, moves: int) -> None:
    written = RecordingBuilder(tmp_path, until_s=20)
    written.kmsg(1, "[90000.0] usb 1-1: new device")
    written.kmsg(5, f"{stamp} {LOST}")
    assert (len(written.outputs("finding")), len(written.outputs("decision"))) == (1, moves)


def test_a_missing_loss_counts_only_on_ranks_that_report_it_every_step(tmp_path: Path) -> None:
    written = RecordingBuilder(tmp_path)
    for line in written.select(0, kind="progress"):
        line["loss"] = 2.0 if line["rank"] == 7 or line["step"] % 10 == 0 else None
    assert written.outputs("finding") == []
    for line in written.select(300, rank=7):
        line["loss"] = None
    assert [line["kind"] for line in written.outputs("finding")] == ["numerical_corruption"]


@pytest.mark.parametrize("value", [-1, 2**32 - 1])
def test_sentinel_values_are_not_faults(tmp_path: Path, value: int) -> None:
    written = RecordingBuilder(tmp_path, until_s=60)
    written.values(20, 30, remap_failed=value, ecc_dbe_total=value)
    assert written.outputs("finding") == []


def test_a_site_that_allows_more_gets_more_decisions(tmp_path: Path) -> None:
    written = RecordingBuilder(tmp_path)
    for at, node in enumerate(NODES[:3], 1):
        written.kmsg(100 * at, LOST, node)
    assert len(written.outputs("decision")) == 2
    assert len(written.outputs("decision", caps=Caps(rack_hour=3))) == 3
