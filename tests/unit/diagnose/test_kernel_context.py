"""Kernel lines that mean something only in context: call traces, boots, error records, unknown errors."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText

CLEAN, UNKNOWN = ["log.clean"], ["reading.unknown-errors"]
HEALTHY = (
    "nvidia: module verification failed: signature and/or required key missing - tainting kernel",
    "pci 0000:2b:00.0: BAR 13: failed to assign [io  size 0x1000]",
    "pci 0000:2b:00.0: bridge window [io  size 0x1000]: can't assign; no space",
    "pcieport 0000:00:01.1: DPC: error containment capabilities: Int Msg #0, RPExt+ PoisonedTLP+",
    "RAS: Correctable Errors collector initialized.",
    "nvme nvme2: Shutdown timeout set to 8 seconds",
    "mlx5_core 0000:2c:00.0: mlx5_cmd_out_err:808:(pid 9): ACCESS_REG(0x805) op_mod(0x1) failed, "
    "status bad operation(0x2), syndrome (0x305684), err(-22)",
    "usb 1-2: device descriptor read/64, error -71",
)
ERRORS = (
    "NVRM: _kbusFlush: timed out on GPU2",
    "efa 0000:10:1b.0 rdmap16s27: Failed to process command REG_MR (opcode 7) comp_status 6 err -5",
    "cxi_ss1 0000:41:00.0: cxi0[hsn0]: C_EC_CRIT: pbuf_rd_err error",
    "bnxt_en 0000:21:00.0 eth1: Error (timeout: 500015) msg {0x23 0x1f} len:0",
    "DMAR: [DMA Write NO_PASID] Request device [3b:00.0] fault addr 0xfe000000 [fault reason 0x05]",
    "ahci 0000:41:00.0: AMD-Vi: Event logged [IO_PAGE_FAULT domain=0x0032 address=0x1000 flags=0x0020]",
    "mce: [Hardware Error]: Machine check events logged",
    "RIP: 0010:uvm_range_tree_remove+0x1c/0x90 [nvidia_uvm]",
)
LOST = "NVRM: Xid (PCI:0000:2a:00): 79, pid=1, name=a, GPU has fallen off the bus."


def rules_of(text: str) -> list[str]:
    return [found.why.rule for found in diagnose([InputText("log", text)])]


def rules(*messages: str, at_s: float = 9000.0) -> list[str]:
    return rules_of("".join(f"[{at_s + n / 100:12.6f}] {text}\n" for n, text in enumerate(messages)))


def hung(task: str, *frames: str) -> list[str]:
    stack = ["__schedule+0x2b1/0x8a0", "? nv_ioctl+0x11/0x90 [nvidia]", *frames, "</TASK>"]
    return [f"INFO: task {task}:77 blocked for more than 120 seconds.", *(f" {frame}" for frame in stack)]


DRIVER, NFS = "os_acquire_rwlock_write+0x3c/0x70 [nvidia]", "rpc_wait_bit_killable+0x11/0x70 [sunrpc]"


@pytest.mark.parametrize(
    ("lines", "rule"),
    [
        (hung("python3", DRIVER), "query.hung"),
        (hung("python3", "[<ffffffffa09c376e>] kfd_ioctl+0x1e/0x40 [amdgpu]"), "query.hung"),
        (hung("nvidia-smi", NFS), "files.blocked"),
        (hung("python3", "cl_sync_io_wait+0x1/0x2 [obdclass]", DRIVER), "files.blocked"),
        (hung("python3", "io_schedule+0x1/0x2", DRIVER), "task.blocked"),
        (hung("nvidia-smi", "xfs_ilock+0x1/0x2 [xfs]"), "task.blocked"),
        ([*hung("nvidia-smi")[:1], "nfs: server f1 not responding, still trying"], "files.away"),
        ([*hung("nvidia-smi", NFS), "nfs: server f1 not responding", "nfs: server f1 OK"], "files.back"),
    ],
)
def test_the_call_trace_decides_where_a_task_hangs(lines: list[str], rule: str) -> None:
    assert rules(*lines) == [rule]


@given(st.permutations([0] * 5 + [1] * 5))
def test_interleaved_hosts_keep_their_own_traces(order: list[int]) -> None:
    logs = [iter(hung("nvidia-smi", NFS)), iter(hung("python3", DRIVER))]
    text = "".join(f"Mar  4 03:10:07 n{host} kernel: {next(logs[host])}\n" for host in order)
    found = {one.events[0]["node"]: one.preempt_job for one in diagnose([InputText("log", text)])}
    assert found == {"n0": False, "n1": True}


def record(severity: str, *lines: str) -> list[str]:
    head = ["Hardware error from APEI Generic Hardware Error Source: 4", f"event severity: {severity}"]
    return [f"{{3}}[Hardware Error]: {line}" for line in (*head, f" Error 0, type: {severity}", *lines)]


BANK = "mce: [Hardware Error]: CPU 3: Machine Check Exception: 5 Bank 7: "


@pytest.mark.parametrize(
    ("lines", "rule"),
    [
        (
            [ERRORS[6], "Memory failure: 0x1f: recovery action for dirty LRU page: Recovered"],
            "edac.uncorrected",
        ),
        ([BANK + "bd80000000100134"], "edac.uncorrected"),
        ([BANK + "8c00004000010092"], "edac.corrected"),
        ([BANK + "be00000000800400"], "host.machine_check"),
        (
            record("fatal", "  section_type: memory error", "  error_type: 3, multi-bit ECC"),
            "edac.uncorrected",
        ),
        (record("corrected", " fru_text: B4", "  section_type: memory error"), "edac.corrected"),
        (record("corrected", "  section_type: PCIe error", "  device_id: 0000:43:00.0"), "pcie.corrected"),
        (
            [
                "[Hardware Error]: Deferred error, no action required.",
                "[Hardware Error]: Unified Memory Controller Ext. Error Code: 0, DRAM ECC error.",
            ],
            "edac.uncorrected",
        ),
        (
            [
                "amdgpu 0000:26:00.0: amdgpu: [mmhub0] retry page fault (src_id:0 ring:0 vmid:8 pasid:1)",
                "amdgpu 0000:26:00.0: amdgpu: VM_L2_PROTECTION_FAULT_STATUS:0x00801031",
            ],
            "amd.page_fault",
        ),
        (["amdgpu 0000:26:00.0: amdgpu: qcm fence wait loop timeout expired"], "amd.hang"),
        (
            ["NVRM: knvlinkUpdatePostRxDetectLinkMask_IMPL: Failed to update Rx Detect Link mask!"],
            "fabric.rx_detect",
        ),
        ([ERRORS[0], LOST, ERRORS[0] + "!", f" {DRIVER}"], "xid.79"),
    ],
)
def test_a_fault_is_reported_once_with_the_lines_around_it(lines: list[str], rule: str) -> None:
    assert rules(*lines) == [rule]


def test_an_error_of_the_program_explains_no_other_line() -> None:
    assert sorted(rules("NVRM: Xid (PCI:0000:2a:00): 31, pid=1, name=a, Ch 1", ERRORS[0])) == [
        *UNKNOWN,
        "xid.31",
    ]


@pytest.mark.parametrize("device", ["loop12", "nbd0", "sr0", "fd0", "sdb"])
def test_what_is_no_drive_cannot_fail(device: str) -> None:
    errors = [f"blk_update_request: I/O error, dev {device}, sector {n}" for n in range(5)]
    media = "sd 14:0:0:0: [sdb] Attached SCSI removable disk"
    assert rules(media, *errors, f"Buffer I/O error on dev {device}, logical block 0") == CLEAN
    assert rules(media, *(line.replace(device, "sdc") for line in errors)) == ["drive.errors"]


def test_a_port_without_a_link_since_boot_is_unused() -> None:
    down, up = "ice 0000:0d:00.1 e1: NIC Link is Down", "ice 0000:0d:00.1 e1: NIC Link is up 100 Gbps"
    assert rules(down, at_s=30) == ["nic.port_unused"]
    assert rules(down, up, down, up, at_s=30) == CLEAN
    assert rules(up, down, at_s=30) == rules(down) == ["nic.port_down"]
    assert rules_of(f"Linux version 6.8.0\n{down}\n") == ["nic.port_unused"]
    boot = "Mar  4 03:00:00 n1 kernel: Linux version 6.8.0\n"
    assert rules_of(f"{boot}Mar  4 03:01:00 n1 kernel: {down}\n") == ["nic.port_unused"]
    assert rules_of(f"{boot}Mar  4 09:01:00 n1 kernel: {down}\n") == ["nic.port_down"]


@pytest.mark.parametrize("wrapper", ["[  7.5] ", "", "kernel: ", "Mar  4 03:10:07 kernel: ", "<3>[  7.5] "])
def test_unknown_errors_are_reported_and_a_healthy_boot_is_not(wrapper: str) -> None:
    boot = "".join(f"{wrapper}{line}\n" for line in HEALTHY)
    assert rules_of(boot) == CLEAN
    for error in ERRORS:
        assert rules_of(f"{boot}{wrapper}{error}\n") == UNKNOWN, error


def test_a_low_level_does_not_make_a_line_routine() -> None:
    quiet, loud = "hfi1 0000:18:00.0: hfi1_0: 8051 host request 7", "ice 0000:18:00.0: fail-over is set up"
    for error, info in (("kern  :err   : [ 1.0] ", "kern  :info  : [ 1.0] "), ("3,7,9,-;", "6,7,9,-;")):
        assert (rules_of(error + quiet), rules_of(info + loud)) == (UNKNOWN, UNKNOWN)
    # The second finding names the record's file and line.
    for priority, expected in (("3", [*UNKNOWN, "nothing-understood"]), ("6", ["nothing-understood"])):
        entry = {"_TRANSPORT": "kernel", "PRIORITY": priority, "MESSAGE": quiet}
        assert rules_of(json.dumps(entry)) == expected
