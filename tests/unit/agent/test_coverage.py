"""What an agent finds on its node, and when it calls the node unmonitored."""

import asyncio
import errno
import os
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common.home import AgentConfig, Home
from gridagent.node.telemetry.coverage import Coverage, gpus_on_bus, unmonitored
from gridagent.node.telemetry.host.polled import Polled
from gridagent.wire import SourceStatus
from support.samples.machines import H100, MI300X, NVSWITCH, machine


@pytest.fixture(autouse=True)
def _discovers_without_gpu_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GRIDAGENT_DISCOVER")
    monkeypatch.setattr("gridagent.node.telemetry.coverage.find_spec", lambda name: None)


@pytest.mark.parametrize(
    ("devices", "found"),
    [
        ([*[H100] * 8, *[NVSWITCH] * 4], {"nvml": 8}),
        ([("0x10de", "0x030000", ""), ("0x10de", "0x040300", "snd_hda_intel")], {"nvml": 1}),
        ([H100, ("0x10de", "0x030200", "vfio-pci")], {"nvml": 1}),
        ([H100, ("0x1002", "0x030000", "amdgpu")], {"nvml": 1}),
        ([MI300X, ("0x1002", "0x038000", ""), ("0x1002", "0x060400", "pcieport")], {"amdsmi": 2}),
        ([("0x1a03", "0x030000", "ast"), ("0x1002", "0x030000", "radeon")], {}),
    ],
)
def test_gpus_are_counted_on_the_bus(tmp_path: Path, devices: list[Any], found: dict[str, int]) -> None:
    assert gpus_on_bus(str(machine(tmp_path, *devices))) == found


def covering(root: Path, **config: Any) -> Coverage:
    return Coverage(Home(root), AgentConfig(node="n1", listen="10.0.0.7:1", sysroot=str(root), **config))


def why_unmonitored(coverage: Coverage) -> str:
    """Return the reason once every source of files has been read."""

    async def read(source: Polled) -> None:
        async for _ in source:
            pass

    async def read_all() -> None:
        sources = [source for source in coverage.sources.values() if isinstance(source, Polled)]
        tasks = [asyncio.ensure_future(read(source)) for source in sources]
        async with asyncio.timeout(60):
            while any(source.condition().state == "starting" for source in sources):
                await asyncio.sleep(0.01)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    asyncio.run(read_all())
    return coverage.unmonitored(coverage.statuses())


def test_a_node_without_gpus_is_monitored_by_any_source_that_finds_its_hardware(tmp_path: Path) -> None:
    root = machine(tmp_path, kernel_log=False)
    assert why_unmonitored(covering(root)).startswith("no source works: /dev/kmsg does not exist")
    (memory := root / "sys/devices/system/edac/mc/mc0").mkdir(parents=True)
    (memory / "ce_count").write_text("0\n")
    coverage = covering(root)
    assert why_unmonitored(coverage) == ""
    states = {status.name: status.state for status in coverage.statuses() if status.state != "absent"}
    assert states == {"kmsg": "failed", "edac": "working"}


def test_a_kernel_log_that_needs_privileges_says_which(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, open_file = machine(tmp_path), os.open

    def refuse(path: Path, *more: int) -> int:
        if Path(path).name == "kmsg":  # as with kernel.dmesg_restrict; file modes would not stop root
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))
        return open_file(path, *more)

    monkeypatch.setattr(os, "open", refuse)
    assert why_unmonitored(covering(root)).endswith("run the agent as root or with CAP_SYSLOG")


@pytest.mark.parametrize(
    ("sources", "why"),
    [
        ([], "`sources` in agent.toml is empty: delete that line"),
        (["kmsg"], "nothing reads its 2 GPUs: "),
    ],
)
def test_sources_that_miss_the_gpus_leave_the_node_unmonitored(
    tmp_path: Path, sources: list[str], why: str
) -> None:
    coverage = covering(machine(tmp_path, H100, H100), sources=sources)
    assert (why_unmonitored(coverage).startswith(why), coverage.gpus) == (True, 2)


def test_a_gpu_that_leaves_the_bus_is_still_expected_unless_the_config_says_otherwise(tmp_path: Path) -> None:
    root = machine(tmp_path, H100, H100)
    covering(root).remember()
    (root / "sys/bus/pci/devices/0000:2a:00.0/vendor").unlink()
    assert (covering(root).gpus, covering(root, gpus=1).gpus) == (2, 1)
    (root / "gpus.json").write_text("{")
    assert covering(root).gpus == 1


def test_auto_adds_what_is_not_listed(tmp_path: Path) -> None:
    listed = ["system", "edac?interval=9", "log:/var/log/kern.log?as=kmsg"]
    coverage = covering(machine(tmp_path, MI300X), sources=["auto", *listed])
    assert list(coverage.sources) == [*listed, "infiniband", "aer", "hwmon", "nvme", "amdsmi"]


NAMES = st.sampled_from(["nvml", "amdsmi", "kmsg", "edac"])
STATES = st.sampled_from(["working", "starting", "absent", "failed"])


@given(st.dictionaries(NAMES, STATES), st.integers(0, 2))
def test_only_a_working_source_counts_and_for_gpus_only_theirs(states: dict[str, str], gpus: int) -> None:
    of_gpus = {states.get("nvml"), states.get("amdsmi")} - {None, "absent"}
    watched = "working" in (of_gpus if gpus or of_gpus else states.values())
    statuses = [SourceStatus(name=name, state=state) for name, state in states.items()]
    assert (unmonitored(statuses, gpus) == "") == watched
