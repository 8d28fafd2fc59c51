"""Short pastes about hardware: no all-clear for a cut-out fault, and no eviction for the node's set-up."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.diagnose import diagnose
from gridctl.diagnose.host.wrappers import unwrap_pasted
from gridctl.model.health.diagnosis import InputText

LOST = "NVRM: Xid (PCI:0000:4e:00): 79, pid=7, GPU has fallen off the bus."
INIT = "NVRM: GPU 0000:4e:00.0: RmInitAdapter failed! (0x22:0x56:762)"
NO_FIRMWARE = "NVRM: RmFetchGspRmImages: No firmware image found"
MLX = "mlx5_core 0000:5d:00.0: "
TIMEOUT = f"{MLX}wait_func:1140:(pid 9): CREATE_QP(0x500) timeout. Will cause a leak of a command resource"
LIMITED = (
    MLX + "126.024 Gb/s available PCIe bandwidth, limited by {} link at 0000:5c:00.0 "
    "(capable of 252.048 Gb/s with 16.0 GT/s PCIe x16 link)"
)
RESET = "amdgpu 0000:26:00.0: amdgpu: GPU reset begin!"
UNKNOWN = "reading.unknown-errors"


def rules(text: str) -> list[str]:
    return [found.why.rule for found in diagnose([InputText("paste", text)])]


@pytest.mark.parametrize(
    "form",
    [
        "`[ 77.250000] {}`",
        "```[ 77.250000] {}```",
        "- [ 77.250000] {}",
        "77.250000] {}",
        "08:15:02  {}",
        "[2025-02-03 08:15:02] {}",
        "Feb 3 08:15:02 n7 kernel: {}",
        "Mon Feb  3 08:15:02 2025 kern.warn kernel: [ 77.250000] {}",
        "kern: warning: [2025-02-03T08:15:02.123456789Z]: {}",
    ],
)
def test_a_message_counts_behind_an_edited_wrapper(form: str) -> None:
    assert rules(form.format(LOST)) == ["xid.79"]


@pytest.mark.parametrize("form", ["08:15:02 echo: {}", "Feb 3 08:15:02 n7 alice: kernel: {}", "I saw {}"])
def test_what_a_program_or_person_quotes_evicts_nothing(form: str) -> None:
    assert not any(found.preempt_job for found in diagnose([InputText("paste", form.format(LOST))]))


@given(st.lists(st.sampled_from(["[", "]", " ", "1.000000", "n7 ", "kernel: ", "kern", "Feb ", "`", "x"])))
def test_a_message_is_never_cut_with_its_wrapper(parts: list[str]) -> None:
    assert unwrap_pasted("".join(parts) + LOST).message.endswith(LOST)


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ([INIT], ["kernel.init_failed"]),
        ([NO_FIRMWARE, INIT], ["driver.unsuitable"]),
        ([NO_FIRMWARE, "Linux version 6.8.0", INIT], ["kernel.init_failed"]),
        ([NO_FIRMWARE, LOST], ["xid.79", "driver.unsuitable"]),
        (["NVRM: BAR1 is 0M @ 0x0 (PCI:0000:4e:00.0)", INIT], ["driver.no_addresses"]),
        (["NVRM: GPU 0000:4e:00.0 is already bound to nouveau."], ["driver.not_bound"]),
        (
            ["NVRM: GPU 0000:4e:00.0: GPU does not have the necessary power cables connected."],
            ["driver.no_power"],
        ),
        (
            ["NVRM: nvCheckOkFailedNoLog: Check failed: Out of memory [NV_ERR_NO_MEMORY]"],
            ["driver.no_memory"],
        ),
        (["nvidia 0000:4e:00.0: AMD-Vi: Event logged [IO_PAGE_FAULT domain=0x0011]"], ["iommu.fault"]),
        ([TIMEOUT], ["nic.command_timeout"]),
        ([f"{MLX}poll_health:800:(pid 0): device's health compromised", TIMEOUT], ["nic.firmware_dead"]),
        ([LIMITED.format("16.0 GT/s PCIe x8")], ["lspci.slow"]),
        ([LIMITED.format("8.0 GT/s PCIe x16")], ["log.clean"]),
        (
            ["thermal thermal_zone1: critical temperature reached (101 C)", "Linux version 6.8.0"],
            ["cpu.too_hot"],
        ),
        ([RESET], ["amd.reset"]),
        (["amdgpu 0000:26:00.0: amdgpu: qcm fence wait loop timeout expired", RESET], ["amd.hang"]),
        (["NVRM: Attempting to remove device 0000:4e:00.0 with non-zero usage count!"], [UNKNOWN]),
        (["NVRM: Persistence mode is deprecated and will be removed in a future release."], ["log.clean"]),
        (["sd 0:0:1:0: [sdb] tag#3 Sense Key : Medium Error [current]"], [UNKNOWN]),
        (["sd 9:0:0:0: [sdc] tag#0 Sense Key : Not Ready [current]"], ["log.clean"]),
        (["BTRFS error (device nvme1n1): bdev /dev/nvme1n1 errs: wr 2, rd 0"], [UNKNOWN]),
        (["nvme1n1: detected capacity change from 3750748848 to 0"], [UNKNOWN]),
        (["bond1: now running without any active interface!"], [UNKNOWN]),
        (["LustreError: 11-0: a-OST0001: operation ost_read to node x failed: rc = -107"], [UNKNOWN]),
        (["pci 0000:4e:00.0: BAR 1 [mem size 0x2000000000 64bit pref]: failed to assign"], [UNKNOWN]),
        (["pci 0000:4e:00.0: VF BAR 1 [mem size 0x2000000 64bit pref]: failed to assign"], ["log.clean"]),
    ],
)
def test_kernel_messages(messages: list[str], expected: list[str]) -> None:
    assert rules("".join(f"[ 900.{n:06}] {text}\n" for n, text in enumerate(messages))) == expected


def test_one_nodes_set_up_does_not_excuse_another() -> None:
    lines = [("n1", NO_FIRMWARE), ("n1", INIT), ("n2", INIT)]
    text = "".join(f"Feb  3 08:15:02 {host} kernel: {message}\n" for host, message in lines)
    assert set(rules(text)) == {"kernel.init_failed", "driver.unsuitable"}


NO_LINKS = "NVML: Unable to retrieve NVLink information as all links are inActive\n"
ONE_DOWN = "\t Link 0: 25.781 GB/s\n\t Link 1: <inactive>\n"


def gpu(index: int, product: str) -> str:
    return f"GPU {index}: {product} (UUID: GPU-{index})\n"


def port(physical: str) -> str:
    fields = ("State: Down", f"Physical state: {physical}", "Base lid: 65535", "Link layer: InfiniBand")
    return "CA 'mlx5_3'\n\tPort 1:\n" + "".join(f"\t\t{field}\n" for field in fields)


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        (gpu(5, "NVIDIA H200") + NO_LINKS, "fabric.links_all_down"),
        (gpu(0, "NVIDIA H200") + NO_LINKS, "fabric.no_links"),
        (gpu(5, "NVIDIA H800 PCIe") + NO_LINKS, "fabric.no_links"),
        (gpu(0, "NVIDIA H800") + NO_LINKS + gpu(1, "NVIDIA H800") + NO_LINKS, "fabric.links_all_down"),
        ("$ nvidia-smi nvlink -s -i 5\n" + NO_LINKS, "fabric.links_unjudged"),
        (gpu(6, "Tesla V100-SXM2-16GB") + ONE_DOWN, "fabric.links_down"),
        (gpu(6, "NVIDIA A800-SXM4-80GB") + ONE_DOWN, "fabric.healthy"),
        (port("Polling"), "nic.port-no-link"),
        (port("LinkErrorRecovery"), "nic.port-no-link"),
        (port("LinkUp"), "nic.port-not-enabled"),
        (port("Disabled"), "nic.port-unjudged"),
        ("\t\tState: Active\n\t\tState: Down\n\t\tState: Down\n", "nic.port-unjudged"),
        ("mlx5_0   port  1  ==>  ib0   (Up)\nmlx5_10  port  1  ==>  ib10  (Up)\n", "nic.well"),
        (
            "1 | 02/03/2025 | 08:15:02 | Processor #0x04 | Thermal Trip | Asserted\n"
            "2 | 02/03/2025 | 08:19:40 | Processor #0x04 | Thermal Trip | Deasserted\n",
            "cpu.hot",
        ),
        (
            "ID | Date        | Time     | Name    | Type   | Event\n"
            "4  | Feb-03-2025 | 08:15:02 | DIMM_B2 | Memory | Uncorrectable memory error ; OEM Event Data2\n",
            "edac.uncorrected",
        ),
        (
            "4e:00.0 3D controller: NVIDIA Corporation GH100 (rev a1)\n"
            "5d:00.0 Infiniband controller: Mellanox Technologies MT2910\n",
            "lspci.well",
        ),
        (
            "4e:00.0 3D controller: NVIDIA Corporation TU104GL [Tesla T4] (rev a1)\n"
            "\t\tLnkSta:\tSpeed 8GT/s (ok), Width x8 (downgraded)\n",
            "lspci.slow",
        ),
        ("\t\tLnkSta:\tSpeed 16GT/s (ok), Width x4 (downgraded)\n", "lspci.narrow"),
    ],
)
def test_fragments_of_tools(text: str, rule: str) -> None:
    assert rules(text) == [rule]


def test_a_command_without_its_prompt_is_no_unread_line() -> None:
    assert rules("sudo ipmitool sel elist last 5\nSEL has no entries\n") == ["bmc.well"]
    assert rules("ibstat: command not found\nSEL has no entries\n") == ["reading.part"]
