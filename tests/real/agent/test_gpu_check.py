"""What a launch is told about its GPUs: the real nvidia-ml-py, on a stub of the driver's library."""

import pytest

from gridagent.common.local.gpu_check import why_unmonitored
from support.fleets.agents import DEADLINE_S
from support.samples.machines import H100, NVSWITCH, machine
from support.services import nvml_stub

library, stub = nvml_stub.library, nvml_stub.stub


@pytest.fixture
def sysroot(tmp_path, monkeypatch) -> str:
    monkeypatch.delenv("GRIDAGENT_DISCOVER", raising=False)
    return str(machine(tmp_path / "node", *[H100] * 8))


def test_nothing_is_said_of_gpus_that_are_read_or_of_a_node_without_any(stub, sysroot, tmp_path) -> None:
    assert why_unmonitored(sysroot, DEADLINE_S) == ""
    stub.set("init", "hang")
    assert why_unmonitored(str(machine(tmp_path / "other", NVSWITCH))) == ""


@pytest.mark.parametrize(
    ("file", "value", "why"),
    [("init", "!9", "NVML cannot be used"), ("count", 0, "the driver shows none of them")],
)
def test_a_driver_that_reads_no_gpu_is_named(stub, sysroot, file, value, why) -> None:
    stub.set(file, value)
    assert why_unmonitored(sysroot, DEADLINE_S).startswith(f"nothing monitors this node's 8 GPUs: {why}")


def test_a_driver_that_hangs_does_not_hold_up_the_launch(stub, sysroot) -> None:
    stub.set("init", "hang")
    assert why_unmonitored(sysroot, 2).endswith("has not answered within 2 s")


@pytest.mark.parametrize(
    ("code", "why"), [("raise ImportError", "nvidia-ml-py is missing"), ("raise SystemExit", "has crashed")]
)
def test_a_package_that_is_missing_or_broken_is_named(sysroot, tmp_path, monkeypatch, code, why) -> None:
    (tmp_path / "pynvml.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    assert why in why_unmonitored(sysroot, DEADLINE_S)
