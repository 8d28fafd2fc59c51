"""The tools of a host: port states, the BMC's log and sensors, drives' health data, PCIe links."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText


def rules(*texts: str) -> list[str]:
    return [found.why.rule for found in diagnose([InputText(f"f{n}", text) for n, text in enumerate(texts)])]


def ibstat(n: int, state: str = "Active", *, lid: int = 7, rate: int = 400, model: str = "MT4129") -> str:
    physical = "Polling" if state == "Down" else "LinkUp"
    return (
        f"CA 'mlx5_{n}'\n\tCA type: {model}\n\tNumber of ports: 1\n\tSystem image GUID: 0xa0{n}\n\tPort 1:\n"
        f"\t\tState: {state}\n\t\tPhysical state: {physical}\n\t\tRate: {rate}\n\t\tBase lid: {lid}\n"
        "\t\tLink layer: InfiniBand\n"
    )


UP = "".join(map(ibstat, range(6)))
NEVER = 65535
DEVINFO = (
    "hca_id:\tmlx5_0\n\ttransport:\t\t\tInfiniBand (0)\n\tmax_qp:\t\t\t\t131072\n\t\tport:\t1\n"
    "\t\t\tstate:\t\t\t{}\n\t\t\tsm_lid:\t\t\t1\n\t\t\tport_lid:\t\t9\n\t\t\tlink_layer:\t\tInfiniBand\n"
)
IBSTATUS = (
    "Infiniband device 'mlx5_0' port 1 status:\n\tbase lid:\t 0x1a\n\tstate:\t\t 4: ACTIVE\n"
    "\tphys state:\t 5: LinkUp\n\trate:\t\t {}\n\tlink_layer:\t InfiniBand\n"
)
MLXLINK = (
    "Operational Info\n----------------\nState                 : {}\nFEC                   : No FEC\n\n"
    "Troubleshooting Info\n--------------------\nRecommendation        : {}\n\n"
    "Physical Counters and BER Info\n------------------------------\nEffective Physical BER : {}\n"
)
RDMA = (
    "link mlx5_{0}/1 subnet_prefix fe80:0000:0000:0000 lid {1} sm_lid 0 lmc 0 state {2} physical_state {3}\n"
)
NETDEV = "mlx5_{0} port 1 ==> ib{0} ({1})\n"


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        (UP, "nic.well"),
        (UP + ibstat(6, "Down") + ibstat(7, "Down"), "nic.port-down"),
        (UP + ibstat(6, "Down", lid=NEVER) + ibstat(7, "Down", lid=NEVER), "nic.port-down-alone"),
        (UP + ibstat(6, "Down", lid=NEVER, model="MT4125"), "nic.port-unused"),
        (ibstat(0, "Down", lid=NEVER) + ibstat(1, "Down", lid=NEVER), "nic.port-no-link"),
        (ibstat(0, "Initializing", lid=NEVER), "nic.no-subnet-manager"),
        (UP + ibstat(6, rate=200), "nic.port-slow"),
        (UP + ibstat(6, rate=100, model="MT4125"), "nic.well"),
        ("\t\tState: Active\n\t\tRate: 400\n" * 3 + "\t\tState: Down\n\t\tRate: 10\n", "nic.port-down-alone"),
        (DEVINFO.format("PORT_ACTIVE (4)"), "nic.well"),
        (DEVINFO.format("PORT_DOWN (1)"), "nic.port-down"),
        (IBSTATUS.format("200 Gb/sec (4X HDR)"), "nic.well"),
        (IBSTATUS.format("50 Gb/sec (1X HDR)"), "nic.port-slow"),
        (MLXLINK.format("Active", "No issue was observed.", "15E-255"), "nic.well"),
        (MLXLINK.format("Active", "No issue was observed.", "3E-9"), "nic.errors-act"),
        (MLXLINK.format("Polling", "Negotiation failure", "15E-255"), "nic.port-no-link"),
        (RDMA.format(0, 4, "ACTIVE", "LINK_UP") + RDMA.format(1, 5, "DOWN", "POLLING"), "nic.port-down"),
        (json.dumps([{"ifname": "m0", "lid": 4, "state": "DOWN", "physical_state": ""}]), "nic.port-down"),
        (NETDEV.format(0, "Down") + NETDEV.format(1, "Down"), "nic.interface-down"),
        ("0000:0c:00.0 mlx5_0 (MT4123 - X) ConnectX-6 fw 20.31 port 1 (ACTIVE) ==> ib0 (Down)\n", "nic.well"),
        (UP + NETDEV.format(0, "Down"), "nic.well"),
    ],
)
def test_ports(text: str, rule: str) -> None:
    assert rules(text) == [rule]


def test_each_host_is_compared_with_itself() -> None:
    hosts = {"n1": UP, "n2": UP + ibstat(6, "Down")}
    text = "".join(f"{host}: {line}\n" for host, own in hosts.items() for line in own.splitlines())
    (found,) = diagnose([InputText("pdsh", text)])
    assert found.events == [{"host": "n2", "hca": "mlx5_6", "port": "1"}]


def sel(*events: str, day: str = "03/04/2026") -> str:
    return "".join(f"{n + 10:4x} | {day} | 01:47:30 | {event}\n" for n, event in enumerate(events))


ECC, SUPPLY = "Memory #0x53 | Uncorrectable ECC | ", "Power Supply PS2 Status | Power Supply AC lost | "
BOOT = "System Event #0x83 | OEM System boot event | Asserted"


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        (sel(BOOT), "bmc.well"),
        ("SEL has no entries\n", "bmc.well"),
        (sel(ECC + "Asserted", BOOT, ECC + "Deasserted"), "edac.uncorrected"),
        (sel(ECC + "Asserted", day="03/04/24") + sel(BOOT), "bmc.past"),
        (sel(ECC + "Asserted", day="28/02/2026") + sel(BOOT, day="04/03/2026"), "edac.uncorrected"),
        (sel(*["Memory #0x53 | Correctable ECC | Asserted"] * 12), "edac.corrected_many"),
        (sel(SUPPLY + "Asserted"), "bmc.power"),
        (sel(SUPPLY + "Asserted", SUPPLY + "Deasserted"), "bmc.past"),
        (sel("Processor #0x04 | IERR | Asserted"), "host.machine_check"),
        (sel("Critical Interrupt #0x05 | Bus Fatal Error | Asserted"), "pcie.uncorrected"),
        (sel("Watchdog2 #0xca | Hard reset | Asserted"), "bmc.unknown"),
        ("Inlet Temp | 21 degrees C | ok\nFAN7 | no reading | ns\nPS1 Status | 0x01 | ok\n", "bmc.well"),
        ("Inlet Temp | 21 degrees C | ok\nFAN7 | 0 RPM | cr\n", "bmc.cooling"),
        ("Supply 1 | 03h | ok  | 10.1 | 0 Watts, Presence detected, Failure detected\n", "bmc.power"),
        ("PS2 Status | 0x0 | discrete | 0x0b00| na | na | na | na | na | na\n", "bmc.power"),
    ],
)
def test_bmc(text: str, rule: str) -> None:
    assert rules(text) == [rule]


SMARTCTL = "smartctl 7.4 2023-08-01 r5530 (local build)\n\n=== START OF SMART DATA SECTION ===\n"
VERDICT = SMARTCTL + "SMART overall-health self-assessment test result: "
ATA = VERDICT + "PASSED\n  5 Reallocated_Sector_Ct   0x0033   {} 010    Pre-fail  Always   {} {}\n"
NVME = "Smart Log for NVME device:nvme0 namespace-id:ffffffff\ncritical_warning\t: {}\ntemperature\t: 35 C\n"


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        (ATA.format("100   100  ", "    -", 0), "smart.well"),
        (ATA.format("099   099  ", "    -", 16), "smart.worn"),
        (ATA.format("001   001  ", "FAILING_NOW", 4000), "smart.failing"),
        (VERDICT + "FAILED!\n- available spare has fallen below threshold\n", "smart.failing"),
        (VERDICT + "FAILED!\nCritical Warning:     0x02\n", "smart.hot"),
        (VERDICT + "PASSED\nMedia and Data Integrity Errors:    1,024\n", "smart.worn"),
        (SMARTCTL + "SMART Health Status: FAILURE PREDICTION THRESHOLD EXCEEDED [asc=5d]\n", "smart.failing"),
        (SMARTCTL + "Smartctl open device: /dev/sda failed: Permission denied\n", "nothing-understood"),
        (NVME.format("0"), "smart.well"),
        (NVME.format("0x8"), "smart.failing"),
        (json.dumps({"critical_warning": 0, "avail_spare": 3, "spare_thresh": 10}), "smart.failing"),
        (json.dumps({"smartctl": {}, "smart_status": {"passed": True}}, indent=1), "smart.well"),
        (json.dumps({"smartctl": {}, "smart_status": {"passed": False}}), "smart.failing"),
    ],
)
def test_drives(text: str, rule: str) -> None:
    assert rules(text) == [rule]


def link(name: str, status: str) -> str:
    most = "Port #0, Speed 16GT/s, Width x16, ASPM L1"
    return f"3b:00.0 {name}\n\tLatency: 0\n\t\tLnkCap:\t{most}\n\t\tLnkSta:\t{status}\n"


ADAPTER, GPU = (
    "Infiniband controller: Mellanox Technologies MT28908",
    "3D controller: NVIDIA Corporation GA100",
)


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        (link(ADAPTER, "Speed 16GT/s, Width x16"), "lspci.well"),
        (link(ADAPTER, "Speed 16GT/s (ok), Width x8 (downgraded)"), "lspci.narrow"),
        (link(ADAPTER, "Speed 8GT/s (downgraded), Width x16 (ok)"), "lspci.slow"),
        (link(GPU, "Speed 2.5GT/s (downgraded), Width x16 (ok)"), "lspci.idle"),
        (link(GPU, "Speed 16GT/s, Width x4, TrErr- Train-"), "lspci.narrow"),
        (link("PCI bridge: Broadcom / LSI PEX88096", "Speed 16GT/s, Width x4 (downgraded)"), "lspci.well"),
        (f"3b:00.0 {ADAPTER} (rev ff)\n", "lspci.gone"),
    ],
)
def test_pcie_links(text: str, rule: str) -> None:
    assert rules(text) == [rule]


LINES = (
    UP[:200] + MLXLINK + DEVINFO + sel(ECC + "Asserted") + ATA + NVME + link(GPU, "Speed unknown, Width x0")
).splitlines()


@given(st.lists(st.tuples(st.sampled_from(LINES), st.integers(0, 80), st.text("0x9.|:/ [E-", max_size=6))))
def test_damaged_output_still_gets_an_answer(edits: list[tuple[str, int, str]]) -> None:
    assert rules("\n".join(line[:at] + text + line[at:] for line, at, text in edits))
