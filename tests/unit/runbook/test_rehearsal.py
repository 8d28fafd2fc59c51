"""Whether a node is idle enough for a rehearsal."""

from typing import Any

import pytest

from gridagent.wire.node import SourceStatus
from gridctl.model.cluster.slurm import Reservation, SlurmNode
from gridctl.model.cluster.slurm_states import parse_state
from gridctl.model.fleet import Sample
from gridctl.runbook.rehearsal import has_unchecked_gpus, why_busy
from gridctl.runbook.slurm.drains import SlurmView
from support.samples.runbook_world import NOW, node, status

IDLE = {"processes": 0, "mem_used_mib": 500, "mem_total_mib": 81_000}
NODE = node(status("n5", gpus=2))


def slurm(text: str) -> SlurmView:
    state = parse_state(text)
    assert state
    return SlurmView([SlurmNode(name="n5", state=state)])


def gpus(second: dict[str, Any], age_s: float = 0) -> dict[str, Sample]:
    return {"gpu:0": Sample(NOW - age_s, IDLE), "gpu:1": Sample(NOW - age_s, second)}


@pytest.mark.parametrize("state", ["ALLOCATED", "mix", "IDLE+COMPLETING", "MIXED+DRAIN", "drng", "failg"])
def test_a_slurm_job_is_seen_in_every_notation(state: str) -> None:
    assert list(why_busy(NODE, gpus(IDLE), slurm(state), NOW)) == ["Slurm has allocated n5 to a job"]
    assert slurm(state).why_busy("n6") == ""


@pytest.mark.parametrize(
    ("state", "refused"), [("IDLE", False), ("IDLE+RESERVED", False), ("IDLE+DRAIN", True), ("down*", True)]
)
def test_without_a_job_only_a_node_out_of_service_is_refused(state: str, refused: bool) -> None:
    found = list(why_busy(NODE, gpus(IDLE), slurm(state), NOW))
    assert found == ["n5 is out of service in Slurm: no reason"] * refused


@pytest.mark.parametrize("flags", [[], ["MAINT"]])
def test_only_a_maintenance_reservation_is_refused(flags: list[str]) -> None:
    held = Reservation(name="r", nodes=["n5"], start_unix_s=0, end_unix_s=int(NOW) + 60, flags=flags)
    assert len(list(why_busy(NODE, gpus(IDLE), SlurmView([], [held]), NOW))) == len(flags)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, []),
        ({"mem_used_mib": 3000}, []),
        ({"processes": 1}, ["processes use gpu:1"]),
        ({"mem_used_mib": 60_000}, ["the memory of gpu:1 is in use"]),
        ({"processes": None, "mem_used_mib": 60_000}, ["the memory of gpu:1 is in use"]),
    ],
)
def test_a_gpu_is_busy_by_its_processes_or_its_memory(values: dict[str, Any], expected: list[str]) -> None:
    assert list(why_busy(NODE, gpus(IDLE | values), SlurmView(), NOW)) == expected
    assert not has_unchecked_gpus(NODE, gpus(IDLE | values), NOW)


@pytest.mark.parametrize("samples", [{}, gpus({"temp_c": 40}), gpus(IDLE, 600), gpus({"processes": 1}, 600)])
def test_an_unmonitored_gpu_is_neither_busy_nor_idle(samples: dict[str, Sample]) -> None:
    assert list(why_busy(NODE, samples, SlurmView(), NOW)) == []
    assert has_unchecked_gpus(NODE, samples, NOW)


def test_a_monitored_node_needs_a_recent_reading() -> None:
    monitored = node(status("n5", gpus=2, sources=[SourceStatus(name="nvml", state="working")]))
    for samples in ({}, gpus(IDLE, 600)):
        assert "no recent reading" in next(why_busy(monitored, samples, SlurmView(), NOW))
    assert list(why_busy(monitored, gpus(IDLE), SlurmView(), NOW)) == []
