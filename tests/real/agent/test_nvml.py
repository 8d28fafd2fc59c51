"""Source `nvml`: the real nvidia-ml-py in a real child process; only the driver's library is a stub."""

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from gridagent.common.home import Home
from gridagent.common.signals.nvidia import KernelParser, Xid
from gridagent.node.telemetry.gpu.nvml import Nvml
from gridagent.node.telemetry.gpu.nvml_gpu import FAST, LINKS, SLOW
from gridagent.node.telemetry.gpu.source import HUNG_MAX, Timing
from gridagent.node.telemetry.registry import open_source
from support.marks import first_in_ci
from support.services.gpu_source import BRISK, CALM, Readings, listen
from support.services.nvml_stub import Stub, compiled, library, stub

__all__ = ["library", "stub"]  # fixtures

FAST_NAMES = {name for group in FAST for name in group} | {"processes"}
#: The stub's defaults, unless a file overrides them (nvlink_crc: fields 38 and 45).
STUB_VALUES = """
    temp_c=41 temp_margin_c=33 mem_temp_c=82 power_w=123.456 power_limit_w=700 sm_clock_mhz=1980
    mem_clock_mhz=2619 throttle=1 util_pct=97 mem_used_mib=3072 mem_total_mib=81920 processes=2
    recovery_action=0 ecc_sbe_total=5 ecc_dbe_total=0 ecc_sram_ue_total=3 ecc_sram_threshold=0
    pcie_replay_total=6 pcie_gen=4 pcie_gen_max=5 pcie_width=16 pcie_width_max=16 mig_mode=0
    mig_mode_pending=1 lost=0 remap_corr_total=7 remap_uncorr_total=1 remap_pending=0
    remap_failed=0 retired_pages=3 nvlink_down=0 nvlink_crc_total=83 nvlink_replay_total=52
    nvlink_recovery_total=59 ecc_dram_ce_total=8 ecc_dram_ue_total=0 throttle_power_s_total=7.4e-8
    throttle_thermal_s_total=7.5e-8 throttle_brake_s_total=2.71e-7
"""
EXPECTED = {name: float(value) for name, value in (pair.split("=") for pair in STUB_VALUES.split())}
SLOW_NAMES = {name for group in SLOW for name in group} | set(LINKS)


def listening(
    test: Callable[[Readings], Awaitable[None]],
    *,
    timing: Timing = CALM,
    events: bool = False,
    expected: int = 0,
) -> None:
    listen(lambda: Nvml(events=events, expected=expected, timing=timing), test)


@pytest.mark.quick
def test_all_metrics_are_read_under_the_recording_formats_names(stub: Stub) -> None:
    stub.set("count", 2)
    stub.set("1/temp", 88)
    stub.set("1/field230", 2)

    async def test(heard: Readings) -> None:
        assert await heard.says("nvml: reading") == "nvml: reading 2 GPUs, driver 999.10"
        first = await heard.sample()
        assert first["v"] == EXPECTED
        assert set(first["v"]) == FAST_NAMES | SLOW_NAMES | {"lost"}
        del first["v"]
        uuid = "GPU-00000000-0000-4000-8000-000000000000"
        about = {"device": "gpu:0", "pci": "0000:1a:00.0", "uuid": uuid, "serial": "7700000000"}
        assert first == {**about, "model": "Stub 0"}
        second = await heard.sample("gpu:1", temp_c=88, recovery_action=2)
        assert second["pci"] == "0000:2a:00.0"
        stub.set("0/temp", 99)
        assert "serial" not in await heard.sample(temp_c=99)

    listening(test)


def test_firmware_counters_keep_their_slow_interval_across_a_child_restart(stub: Stub) -> None:
    stub.set("count", 2)
    once = sorted(
        [
            f"{gpu} {name}"
            for gpu in (0, 1)
            for name in ("field38", "field45", "field52", "field59", "remap_unc")
        ]
    )

    async def test(heard: Readings) -> None:
        for _ in range(20):
            await heard.sample("gpu:1")
        stub.set("1/temp", "crash")
        await heard.says("has ended")
        stub.clear("1/temp")
        await heard.says("answers again")
        for _ in range(20):
            await heard.sample("gpu:1")
        assert sorted({c for c in stub.lines("calls") if "retired" not in c}) == once
        assert len([c for c in stub.lines("calls") if "retired" not in c]) == len(once)

    listening(test, timing=CALM)


def test_slow_metrics_are_read_repeatedly(stub: Stub) -> None:
    async def test(heard: Readings) -> None:
        for _ in range(3):
            await heard.until(lambda reading: "remap_pending" in reading.v.get("v", {}))
        assert set((await heard.sample())["v"]) - {"lost"} in (
            FAST_NAMES,
            FAST_NAMES | SLOW_NAMES,
        )

    listening(test, timing=Timing(interval_s=0.02, slow_s=0.1))


@pytest.mark.parametrize("code", first_in_ci(2, 3, 4, 13, 27))
def test_unsupported_metrics_are_null_without_an_error(stub: Stub, code: int) -> None:
    for name in ("temp", "sbe", "remap_unc", "field230", "field38", "field45", "links", "mig", "throttle"):
        stub.set(f"0/{name}", f"!{code}")
    null = ["temp_c", "ecc_sbe_total", "remap_pending", "recovery_action", "nvlink_crc_total", "nvlink_down"]

    async def test(heard: Readings) -> None:
        v = (await heard.sample())["v"]
        assert {name: v[name] for name in [*null, "mig_mode"]} == dict.fromkeys([*null, "mig_mode"])
        assert (v["power_w"], v["lost"]) == (123.456, 0)
        await heard.sample()
        assert [reading for reading in heard.all if reading.kind == "log"] == []

    listening(test)


def test_the_drivers_no_value_markers_become_null_in_every_unit(stub: Stub) -> None:
    stub.set("garbled", 1)
    for name in ("power_mw", "power_limit_mw"):
        stub.set(f"0/{name}", 0xFFFFFFFF)
    for name in ("mem_used", "sbe", "throttle"):
        stub.set(f"0/{name}", -1)

    async def test(heard: Readings) -> None:
        assert await heard.says("nvml: reading") == "nvml: reading 1 GPU"
        v = (await heard.sample())["v"]
        none = {"power_w", "power_limit_w", "mem_used_mib", "ecc_sbe_total", "throttle"}
        assert {name for name, value in v.items() if value is None} == none
        assert v["mem_total_mib"] == 81920

    listening(test)


def test_an_unknown_error_is_null_and_reported_once(stub: Stub) -> None:
    stub.set("0/power_mw", "!999")
    stub.set("0/temp", 0xFFFFFFFF)

    async def test(heard: Readings) -> None:
        line = await heard.says("power_w")
        assert line == "gpu:0 (0000:1a:00.0): power_w: Unknown Error"
        v = (await heard.sample())["v"]
        assert (v["power_w"], v["temp_c"], v["sm_clock_mhz"]) == (None, None, 1980)
        stub.clear("0/power_mw")
        await heard.says("no more errors")
        assert [reading.v["line"] for reading in heard.all if reading.kind == "log"].count(line) == 1

    listening(test, timing=Timing(interval_s=0.02, slow_s=0.05))


def test_a_gpu_whose_calls_all_fail_is_neither_lost_nor_healthy(stub: Stub) -> None:
    stub.set("count", 2)

    async def test(heard: Readings) -> None:
        await heard.sample("gpu:1", lost=0)
        stub.set("1/all", "!999")
        values = (await heard.sample("gpu:1", lost=None))["v"]
        assert set(values.values()) == {None}
        await heard.sample("gpu:0", lost=0)
        stub.clear("1/all")
        await heard.sample("gpu:1", lost=0)

    listening(test)


def test_a_lost_gpu_is_reported_and_the_others_are_still_read(stub: Stub) -> None:
    stub.set("count", 3)

    async def test(heard: Readings) -> None:
        await heard.sample("gpu:2", lost=0)
        stub.set("1/all", "!15")
        assert (
            await heard.says("is lost") == "gpu:1 (0000:2a:00.0) is lost: NVML reports that the GPU is lost"
        )
        lost = await heard.sample("gpu:1", lost=1, temp_c=None)
        assert lost["pci"] == "0000:2a:00.0"
        assert {value for name, value in lost["v"].items() if name != "lost"} == {None}
        await heard.sample("gpu:2", temp_c=41, lost=0)
        stub.clear("1/all")
        await heard.says("gpu:1 (0000:2a:00.0) answers again")
        await heard.sample("gpu:1", temp_c=41, lost=0)

    listening(test, timing=BRISK)


def test_a_gpu_that_is_lost_from_the_start_is_reported(stub: Stub) -> None:
    stub.set("count", 2)
    stub.set("0/all", "!15")

    async def test(heard: Readings) -> None:
        await heard.sample("gpu:0", lost=1)
        await heard.sample("gpu:1", lost=0, temp_c=41)

    listening(test)


def test_names_stay_with_the_slot_when_the_driver_renumbers_gpus(stub: Stub) -> None:
    stub.set("count", 3)

    async def test(heard: Readings) -> None:
        await heard.sample("gpu:2", lost=0)
        stub.set("2/all", "!15")  # while a GPU is lost, NVML is restarted periodically
        await heard.says("gpu:2 (0000:3a:00.0) is lost")
        # Another GPU disappears from the list: NVML's index 0 is the former 1, and so on.
        stub.set("0/bus", 0x2A)
        stub.set("1/bus", 0x3A)
        stub.set("1/temp", 77)
        stub.set("count", 2)
        assert await heard.says("no longer") == "gpu:0 (0000:1a:00.0) is no longer listed by the driver"
        assert (await heard.sample("gpu:2", temp_c=77))["pci"] == "0000:3a:00.0"
        assert (await heard.sample("gpu:1", temp_c=41))["pci"] == "0000:2a:00.0"

    listening(test, timing=BRISK)


def test_a_hung_call_is_abandoned_and_the_other_gpus_are_read(stub: Stub) -> None:
    stub.set("count", 3)

    async def test(heard: Readings) -> None:
        await heard.sample("gpu:2", lost=0)
        stub.set("1/temp", "hang")
        line = await heard.says("driver unresponsive")
        assert line == "driver unresponsive: gpu:1 (0000:2a:00.0) did not answer within 2 s"
        silent = (await heard.sample("gpu:1", lost=None))["v"]
        assert (set(silent), set(silent.values())) == (FAST_NAMES | SLOW_NAMES | {"lost"}, {None})
        stub.set("2/temp", 55)
        await heard.sample("gpu:2", temp_c=55)
        await heard.sample("gpu:0", temp_c=41)
        await heard.says("driver unresponsive: gpu:1")  # it was queried again
        stub.clear("1/temp")
        await heard.says("gpu:1 (0000:2a:00.0) answers again")
        await heard.sample("gpu:1", lost=0, temp_c=41)
        assert set(stub.lines("hanging")) == {"1/temp"}

    listening(test, timing=BRISK)


def test_an_nvml_that_does_not_start_is_reported_and_retried(stub: Stub) -> None:
    stub.set("init", "hang")
    timing = Timing(interval_s=0.02, start_s=2, pause_min_s=0.01, pause_max_s=0.01)

    async def test(heard: Readings) -> None:
        assert await heard.says("driver unresponsive") == (
            "driver unresponsive: NVML has not started within 2 s"
        )
        await heard.says("driver unresponsive")
        stub.clear("init")
        await heard.says("reading 1 GPU")
        await heard.sample(lost=0)

    listening(test, timing=timing)


def test_missing_gpus_are_reported_and_found_when_they_return(stub: Stub) -> None:
    async def test(heard: Readings) -> None:
        assert await heard.says("expected") == "the driver lists 1 GPU, 2 expected"
        await heard.sample("gpu:0")
        stub.set("count", 2)
        await heard.says("reading 2 GPUs")
        await heard.sample("gpu:1", temp_c=41)

    listening(test, timing=BRISK, expected=2)


def test_a_missing_driver_is_reported_once_and_retried(stub: Stub) -> None:
    stub.set("init", "!9")

    async def test(heard: Readings) -> None:
        assert await heard.says("NVML") == "nvml: NVML cannot be used: Driver Not Loaded"
        silent = asyncio.ensure_future(heard.says(""))
        while heard.source._backoff.until_s < asyncio.get_running_loop().time() + 1:  # some failures later
            assert not silent.done()
            await asyncio.sleep(0.01)
        stub.clear("init")
        assert await silent == "nvml: reading 1 GPU, driver 999.10"

    listening(test, timing=CALM)


def test_a_missing_library_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    (tmp_path / "libnvidia-ml.so.1").write_text("no library")

    async def test(heard: Readings) -> None:
        await heard.says("NVML Shared Library Not Found")

    listening(test)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The host's files, for a process that has no library of its own. `driver` is not installed yet."""
    (root := tmp_path / "host").mkdir()
    compiled(root / "driver", "-Wl,-soname,libnvidia-ml.so.1")
    monkeypatch.setenv("GRIDAGENT_HOST_ROOT", f"/proc/{os.getpid()}/root{root}")
    monkeypatch.setenv("GPU_STUB", str(tmp_path))
    monkeypatch.delenv("LD_LIBRARY_PATH", raising=False)
    return root


def test_the_hosts_driver_is_found_when_it_comes_and_serves_power_caps(host: Path) -> None:
    async def test(heard: Readings) -> None:
        await heard.says("NVML Shared Library Not Found")
        shutil.copytree(host / "driver", host / "usr/lib64")
        uuid = (await heard.sample(lost=0))["uuid"]
        argv = [sys.executable, "-m", "gridagent.node.ops.power_child", "0", uuid, "0"]
        assert await asyncio.to_thread(subprocess.check_output, argv) == b"700.0\n"

    listening(test)


def test_the_gpu_operator_can_replace_its_driver(host: Path) -> None:
    shutil.copytree(host / "driver", folder := host / "run/nvidia/driver/usr/lib64")
    (ready := host / "run/nvidia/validations/.driver-ctr-ready").parent.mkdir()

    def holders() -> str:
        argv = ["grep", "-lsF", str(folder), *map(str, Path("/proc").glob("[0-9]*/maps"))]
        return subprocess.run(argv, capture_output=True, text=True, check=False).stdout

    async def test(heard: Readings) -> None:
        await heard.says("driver container starts or stops")
        for _ in range(2):
            ready.touch()
            await heard.sample(lost=0)
            assert holders()
            ready.unlink()  # as the container's preStop hook does
            await heard.says("driver container starts or stops")
            while holders():
                await heard.sample(lost=None)

    listening(test)


def test_xids_come_through_nvml_as_the_kernel_prints_them(stub: Stub) -> None:
    stub.set("count", 2)
    whole = 0xFFFFFFFF

    async def test(heard: Readings) -> None:
        while set(stub.lines("registered")) != {"0", "1"}:
            await heard.sample()
        lines = []
        for event in (f"1 79 {whole} {whole}", "0 94 3 0", f"0 95 12 {whole}"):
            stub.set("event", event)
            lines.append(await heard.says("NVRM"))
        assert {reading.v["source"] for reading in heard.all if reading.kind == "log"} == {"nvml"}
        found = [event for line in lines for event in KernelParser().feed(line)]
        assert [(x.pci, x.xid, x.mig) for x in found if isinstance(x, Xid)] == [
            ("0000:2a:00.0", 79, ""),
            ("0000:1a:00.0", 94, "GPU-I:03 GPU-CI:00"),
            ("0000:1a:00.0", 95, "GPU-I:12"),
        ]

    listening(test, events=True)


def test_unsupported_events_are_reported_and_samples_still_arrive(stub: Stub) -> None:
    stub.set("events", "!3")

    async def test(heard: Readings) -> None:
        await heard.says("cannot get Xid events from NVML: Not Supported")
        await heard.sample(temp_c=41)

    listening(test, events=True)


def test_mig_and_links(stub: Stub) -> None:
    stub.set("0/mig", 1)
    stub.set("0/util", "!3")
    stub.set("0/link2", 0)
    for field in ("field38", "field45", "field52", "field59"):
        stub.set(f"0/{field}", "!3")  # as NVLink 5 does

    async def test(heard: Readings) -> None:
        v = (await heard.sample())["v"]
        assert (v["mig_mode"], v["util_pct"]) == (1, None)
        assert (v["nvlink_down"], v["nvlink_crc_total"], v["nvlink_recovery_total"]) == (1, None, 3 * 215)

    listening(test)


def test_nvlink_errors_are_summed_over_the_links_where_the_totals_stay_zero(stub: Stub) -> None:
    """As on Hopper."""
    for name, value in {"field38": 0, "field45": 0, "field52": 0, "field59": 0, "by_link": 1}.items():
        stub.set(f"0/{name}", value)
    for name, value in {"0.0": 300, "3.0": 20, "1.1": 2, "2.2": 9000, "2.3": "!3"}.items():
        stub.set(f"0/errors{name}", value)

    async def test(heard: Readings) -> None:
        await heard.sample(nvlink_replay_total=320, nvlink_recovery_total=2, nvlink_crc_total=9000)
        stub.set("0/errors0.0", "!999")
        stub.set("0/errors3.0", 21)
        await heard.sample(nvlink_replay_total=321)  # a link that does not answer keeps its share
        stub.set("0/by_link", "!999")
        await heard.sample(nvlink_replay_total=None)
        told = {r.v["v"].get("nvlink_replay_total") for r in heard.all if r.kind == "sample"}
        assert told == {320, 321, None}

    listening(test, timing=Timing(interval_s=0.02, slow_s=0.05, read_s=60))


@pytest.mark.parametrize(("code", "supported"), first_in_ci((2, 0), (3, 0), (4, None), (999, None)))
def test_a_driver_without_recovery_actions_is_told_from_one_that_withholds_them(
    stub: Stub, code: int, supported: int | None
) -> None:
    stub.set("0/field230", f"!{code}")

    async def test(heard: Readings) -> None:
        v = (await heard.sample())["v"]
        assert (v["recovery_action"], v.get("recovery_action_supported")) == (None, supported)

    listening(test)


def test_links_that_are_not_wired_are_not_down(stub: Stub) -> None:
    stub.set("0/remote", 0)
    stub.set("0/link3", 0)

    async def test(heard: Readings) -> None:
        await heard.sample(nvlink_down=0)
        stub.set("0/link1", 0)
        await heard.sample(nvlink_down=1)

    listening(test, timing=Timing(interval_s=0.02, slow_s=0.05))


def test_an_older_driver_is_queried_through_its_older_functions(
    tmp_path: Path, stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", str(compiled(tmp_path / "old", "-DOLD_DRIVER")))

    async def test(heard: Readings) -> None:
        v = (await heard.sample())["v"]
        assert (v["throttle"], v["mem_used_mib"], v["ecc_sram_ue_total"]) == (1, 2048, 4)
        assert v["ecc_sram_threshold"] is None

    listening(test)


def test_the_number_of_unkillable_children_is_bounded(stub: Stub, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process in uninterruptible sleep ignores signals; simulate that by withholding the signal."""
    stub.set("count", 2)
    stub.set("1/temp", "hang")
    spared: list[subprocess.Popen[bytes]] = []

    def spare(process: subprocess.Popen[bytes]) -> None:
        spared.append(process)

    async def test(heard: Readings) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(subprocess.Popen, "kill", spare)
            while heard.source._children.reap() < HUNG_MAX:
                await heard.says("driver unresponsive: gpu:1")
            for _ in range(50):
                await heard.sample("gpu:0", temp_c=41)
            assert heard.source._children.reap() == HUNG_MAX
            assert len(stub.lines("hanging")) == HUNG_MAX
        stub.clear("1/temp")
        for process in spared:
            process.kill()
        await heard.says("gpu:1 (0000:2a:00.0) answers again")

    listening(test, timing=BRISK)


def test_the_child_imports_no_heavy_modules(stub: Stub) -> None:
    """The child is one of the agent's two processes on every node."""
    seen = "import sys, gridagent.node.telemetry.gpu.nvml_child, pynvml; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", seen], check=True, capture_output=True, text=True).stdout
    assert {"aiohttp", "cryptography", "asyncio", "torch", "ssl"} & set(modules.split()) == set()


@pytest.mark.parametrize(
    ("sources", "events"),
    [
        (["nvml"], True),
        (["nvml", "log:/var/log/nvidia.log"], True),
        (["nvml", "kmsg"], False),
        (["kmsg?interval=2", "nvml"], False),
        (["nvml", "log:/var/log/kern.log?as=kmsg"], False),
    ],
)
def test_nvml_reports_xids_only_if_no_kernel_log_is_read(
    tmp_path: Path, sources: list[str], events: bool
) -> None:
    home = Home(tmp_path)
    home.config_file.write_text(f'node = "n1"\nlisten = "10.0.0.7:7443"\nsources = {sources}\n')
    source = open_source("nvml", home, "n1")
    assert isinstance(source, Nvml)
    assert source.events is events
