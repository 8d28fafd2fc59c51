"""The simulator: deterministic output, readable recordings and consistent ground truth."""

from pathlib import Path

import msgspec
import pytest

from gridctl.errors import ConfigError
from gridctl.model.health.truth import Fault
from gridctl.ports.recording.reader import Recording, truth_of
from gridctl.simulate.emit import play, write
from gridctl.simulate.hardware import GPU_FAULTS
from gridctl.simulate.layout import fleet
from gridctl.simulate.machine import NODE_FAULTS
from gridctl.simulate.noise import NOISE
from gridctl.simulate.plan import life
from gridctl.simulate.settings import causes, settings
from gridctl.simulate.shared_causes import SHARED_CAUSES
from gridctl.simulate.story import Story

HOURS = 1.0
WRITTEN_HOURS = 0.3
TIMES = 1500.0


def story(seed: int = 1) -> Story:
    return life(fleet(12, str(seed), gpus=2), HOURS, TIMES)


def written(path: Path, seed: int = 1) -> Path:
    scenario = story(seed)
    write(path, scenario.fleet.header("x"), play(scenario, WRITTEN_HOURS), scenario.truth())
    return path


@pytest.mark.costly
def test_the_same_seed_gives_the_same_bytes_and_another_seed_does_not(tmp_path: Path) -> None:
    first, again = written(tmp_path / "a.jsonl.gz"), written(tmp_path / "b.jsonl.gz")
    assert first.read_bytes() == again.read_bytes()
    assert (tmp_path / "a.truth.json").read_bytes() == (tmp_path / "b.truth.json").read_bytes()
    assert written(tmp_path / "c.jsonl.gz", seed=2).read_bytes() != first.read_bytes()


@pytest.mark.costly
def test_a_written_recording_reads_back_unchanged(tmp_path: Path) -> None:
    recording = Recording(written(tmp_path / "a.jsonl"))
    read = list(recording.records())
    recording.close()
    assert recording.unreadable == 0
    assert msgspec.to_builtins(read) == msgspec.to_builtins(list(play(story(), WRITTEN_HOURS)))
    assert [node.name for node in recording.header.nodes] == [node.name for node in story().fleet.nodes]


def test_node_time_never_decreases_and_a_boot_begins_with_a_heartbeat() -> None:
    last: dict[str, float] = {}
    boots: dict[str, str] = {}
    for record in play(story(), HOURS):
        assert record.t_unix_s >= last.get(record.node, 0.0)
        last[record.node] = record.t_unix_s
        if boots.get(record.node) != record.boot:
            assert record.kind in ("beat", "note")
            boots[record.node] = record.boot
    assert max(last.values()) < HOURS * 3600.0


def test_the_truth_names_every_node_once() -> None:
    scenario = story()
    truth = scenario.truth()
    moved = {node for fault in truth.faults if fault.preempt_job for node in fault.members()}
    assert moved
    assert moved.isdisjoint(truth.must_not_preempt)
    assert moved | set(truth.must_not_preempt) == {node.name for node in scenario.fleet.nodes}
    assert all(fault.decisive_t >= fault.t for fault in truth.faults)


def test_every_fault_class_has_a_sourced_rate_and_an_implementation() -> None:
    assert set(causes()) == {*GPU_FAULTS, *NODE_FAULTS, *NOISE, *SHARED_CAUSES}
    assert all(cause.source and cause.per_1000_gpu_years > 0 for cause in causes().values())


def test_fault_counts_match_the_rates() -> None:
    """Without bursts and repeats, which are taken off the base rate and come on top of it."""
    nodes, hours, times = 256, 24.0 * 30, 30.0
    scenario = life(fleet(nodes, "rates"), hours, times)
    gpu_years = nodes * settings().layout.gpus * hours / (24 * 365.25)
    expected = causes()["bus-loss"].per_1000_gpu_years / 1000 * gpu_years * times
    seen = sum(fault.cause == "bus-loss" for fault in scenario.faults)
    assert 0.5 * expected < seen < 1.5 * expected


def test_shared_causes_are_one_fault_each_and_change_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    def faults() -> list[Fault]:
        return life(fleet(128, "shared"), 24.0 * 90, 10.0).truth().faults

    every = faults()
    shared = [fault for fault in every if fault.cause in SHARED_CAUSES]
    assert {fault.cause for fault in shared} == set(SHARED_CAUSES)
    assert all(len(fault.nodes) >= 3 and fault.until_t for fault in shared)
    for name in SHARED_CAUSES:
        monkeypatch.setitem(causes(), name, msgspec.structs.replace(causes()[name], per_1000_gpu_years=0.0))
    assert faults() == [fault for fault in every if fault not in shared]


def test_no_faults_without_a_rate() -> None:
    scenario = life(fleet(16, "quiet"), 24.0, 0.0)
    assert (scenario.faults, scenario.noise) == ([], [])


def test_a_missing_or_invalid_ground_truth_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"a\.truth\.json"):
        truth_of(tmp_path / "a.jsonl.gz")
    (tmp_path / "a.truth.json").write_text("[]")
    with pytest.raises(ConfigError, match="is not a valid ground-truth file"):
        truth_of(tmp_path / "a.jsonl.gz")
