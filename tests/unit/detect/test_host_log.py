"""The watchdog applies the same rules as diagnose to kernel messages about host hardware."""

import pytest
from msgspec.structs import replace

from gridagent.wire import StreamRecord
from gridctl.detect.watchdog import Watch
from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText
from gridctl.model.health.findings import Decision, Finding, Output, Suppressed, Verdict, WatchedNode
from gridctl.rules.tables import builtin

_SWITCH = "nvidia-nvswitch3: SXid (PCI:0000:c1:00.0): "
_UE = (
    "EDAC MC0: 1 UE memory read error on CPU_SrcID#0_MC#1_Chan#0_DIMM#0 (channel:0 slot:0 page:0x1 grain:32)"
)
_LOST = "NVRM: Xid (PCI:0000:2a:00): 79, pid='<unknown>', name=<unknown>, GPU has fallen off the bus."
_FATAL = "severity=Uncorrected (Fatal), type=Transaction Layer, (Requester ID)"


def record(t_unix_s: float, kind: str, v: dict[str, object]) -> StreamRecord:
    return StreamRecord(node="n1", boot="b", seq=0, t_unix_s=t_unix_s, kind=kind, v=v)


def outputs_for(*lines: str, samples: tuple[tuple[str, dict[str, object]], ...] = ()) -> list[Output]:
    """Feed one node's log lines, one per second, and then the samples."""
    watch = Watch(builtin(), [WatchedNode(name="n1", gpus=8)])
    records: list[tuple[str, dict[str, object]]] = [("beat", {})]
    records += [
        ("log", {"source": "kmsg", "line": f"[{900 + at:.6f}] {line}"}) for at, line in enumerate(lines)
    ]
    records += [("sample", {"device": device, "v": values}) for device, values in samples]
    return [out for at, (kind, v) in enumerate(records) for out in watch.feed(record(float(at), kind, v))]


def findings(outputs: list[Output]) -> list[Finding]:
    return [out for out in outputs if isinstance(out, Finding)]


def decisions(outputs: list[Output]) -> list[Decision]:
    return [out for out in outputs if isinstance(out, Decision)]


def test_fabric_manager_errors_are_detected_without_a_kernel_message() -> None:
    head = "[Jul 23 2025 07:53:55] [ERROR] [tid 841] detected NVSwitch"
    rest = "on fid 0 on NVSwitch pci bus id 00000000:86:00.0 physical id 3 port 33"
    watch = Watch(builtin(), [WatchedNode(name="n1", gpus=8)])
    line = {"source": "fabricmanager", "line": f"{head} non-fatal error 12028 {rest}"}
    assert not findings(watch.feed(record(1.0, "log", line)))
    line["line"] = f"{head} fatal error 20034 {rest}"
    (decision,) = decisions(watch.feed(record(2.0, "log", line)))
    assert (decision.kind, decision.preempt_job) == ("nvswitch_fatal", True)


def test_an_unresponsive_file_server_is_reported_until_it_recovers() -> None:
    away, back = "nfs: server filer-3 not responding, still trying", "nfs: server filer-3 OK"
    assert [found.kind for found in findings(outputs_for(away))] == ["storage_lost"]
    assert [out.kind for out in outputs_for(away, back) if isinstance(out, Verdict)] == [
        "healthy",
        "suspect",
        "healthy",
    ]


def test_a_follow_up_error_is_suppressed_also_after_a_silence() -> None:
    watch = Watch(builtin(), [WatchedNode(name="n1", gpus=8)])
    lines = [_LOST, f"nvidia 0000:2a:00.0: PCIe Bus Error: {_FATAL}"]
    watch.feed(record(0.0, "beat", {}))
    assert findings(watch.tick(400.0)), "the node is reported as silent"
    watch.feed(record(500.0, "beat", {}))
    outputs_for = [
        out
        for at, line in enumerate(lines)
        for out in watch.feed(record(501.0 + at, "log", {"source": "kmsg", "line": f"[{at}.0] {line}"}))
    ]
    assert [found.kind for found in findings(outputs_for)] == ["gpu_lost"]


def hung(task: str, *frames: str) -> list[str]:
    stack = [" __schedule+0x2b1/0x8a0", " ? nv_ioctl+0x11/0x90 [nvidia]", *frames]
    return [f"INFO: task {task}:77 blocked for more than 120 seconds.", "Call Trace:", *stack, " </TASK>"]


def test_the_call_trace_of_a_hung_task_decides_and_not_its_name() -> None:
    (made,) = decisions(outputs_for(*hung("python3", " uvm_va_space_destroy+0x5c/0x4f0 [nvidia_uvm]")))
    assert (made.kind, made.preempt_job) == ("driver_unresponsive", True)
    for frame in (" rpc_wait_bit_killable+0x11/0x70 [sunrpc]", " xfs_ilock+0x9/0xe0 [xfs]"):
        assert not findings(outputs_for(*hung("nvidia-smi", frame)))


def test_a_hung_query_whose_trace_is_lost_is_decided_at_a_later_heartbeat() -> None:
    watch = Watch(builtin(), [WatchedNode(name="n1", gpus=8)])
    line = {"source": "kmsg", "line": f"[900.0] {hung('nvidia-smi')[0]}"}
    assert not decisions(watch.feed(record(1.0, "log", dict(line))) + watch.feed(record(2.0, "beat", {})))
    assert [made.kind for made in decisions(watch.feed(record(7.0, "beat", {})))] == ["driver_unresponsive"]


def test_a_single_link_down_message_is_not_a_finding() -> None:
    assert not findings(outputs_for("mlx5_core 0000:0d:00.0 ens3: Link down"))


@pytest.mark.parametrize(
    ("line", "kind", "action"),
    [
        (_SWITCH + "20034, Fatal, Link 30 LTSSM Fault Up", "nvswitch_fatal", "evacuate_and_reboot"),
        (_SWITCH + "22011, Non-fatal, Link 3 x", "nvswitch_fatal", "evacuate_and_reboot"),
        ("NVRM: probe: NV_ERR_FABRIC_STATE_OUT_OF_SYNC", "nvlink_fabric_error", "evacuate_and_reboot"),
        (
            "NVRM: knvlinkDiscoverPostRxDetLinks_GH100: Getting peer1's postRxDetLinkMask failed!",
            "nvlink_error",
            "evacuate_and_reboot",
        ),
        (f"nvidia 0000:2a:00.0: PCIe Bus Error: {_FATAL}", "pcie_uncorrected", "evacuate_and_reboot"),
        (
            "nvidia 0000:2a:00.0: AER: can't recover (no error_detected callback)",
            "pcie_uncorrected",
            "evacuate_and_reboot",
        ),
    ],
)
def test_decisive_host_errors_are_decided_immediately(line: str, kind: str, action: str) -> None:
    (made,) = decisions(outputs_for(line))
    assert (made.t_unix_s, made.kind, made.action, made.preempt_job) == (1.0, kind, action, True)


@pytest.mark.parametrize(
    ("line", "kind", "severity"),
    [
        (_UE, "ecc_uncorrectable_dram", "critical"),
        (
            "Memory failure: 0x1f2e: recovery action for clean LRU page: Recovered",
            "ecc_uncorrectable_dram",
            "critical",
        ),
        ("nvme nvme0: Removing after probe failure status: -19", "storage_lost", "critical"),
        ("EXT4-fs (nvme0n1p1): Remounting filesystem read-only", "storage_lost", "critical"),
        ("Out of memory: Killed process 12345 (python3) total-vm:1kB", "host_oom", "warning"),
        (f"pcieport 0000:15:01.0: PCIe Bus Error: {_FATAL}", "pcie_uncorrected", "critical"),
        ("pcieport 0000:15:01.0: pciehp: Slot(12): Link Down", "pcie_uncorrected", "critical"),
        (
            "mce: CPU12: Package temperature above threshold, cpu clock throttled (total events = 91)",
            "cpu_thermal",
            "warning",
        ),
        ("EDAC MC0: 262 CE memory read error on DIMM_A1 (channel:0 OVERFLOW)", "dram_corrected", "warning"),
        (_SWITCH + "20012, Non-fatal, Link 3 x", "nvswitch_nonfatal", "warning"),
    ],
)
def test_non_urgent_errors_are_reported_without_preemption(line: str, kind: str, severity: str) -> None:
    outputs = outputs_for(line)
    (found,) = findings(outputs)
    assert (found.kind, found.severity, found.preempt_job) == (kind, severity, False)
    assert not decisions(outputs)
    assert [out.kind for out in outputs if isinstance(out, Verdict)][-1] == "suspect"


@pytest.mark.parametrize(
    "line",
    [
        _SWITCH + "22013, Non-fatal, Link 57 Minion Link DLREQ interrupt",
        "mlx5_core 0000:5e:00.0: mlx5_pcie_event:299:(pid 4): "
        "Detected insufficient power on the PCIe slot (27W).",
        "EDAC MC0: 1 CE memory read error on DIMM_A1 (channel:0 slot:0)",
        "pcieport 0000:15:01.0: PCIe Bus Error: severity=Corrected, type=Data Link Layer, (Receiver ID)",
    ],
)
def test_insignificant_events_are_recorded_as_suppressed_with_their_rule(line: str) -> None:
    (out,) = [out for out in outputs_for(line) if not isinstance(out, Verdict)]
    assert isinstance(out, Suppressed)
    assert out.rule


@pytest.mark.parametrize(
    "line",
    [
        _SWITCH + "20034, Severity 0 Engine instance 30",
        _SWITCH + "20034, Data {0x00000009, 0x00000000}",
        "INFO: task python3:4711 blocked for more than 122 seconds.",
        "pcieport 0000:15:01.0: PCIe Bus Error: severity=Uncorrected (Non-Fatal), type=Transaction Layer, x",
        "pcieport 0000:15:01.0: AER: device recovery successful",
        "EXT4-fs (nvme0n1p1): mounted filesystem with ordered data mode. Quota mode: none.",
        "EXT4-fs (loop4): Remounting filesystem read-only",
        "I/O error, dev sr0, sector 0 op 0x0:(READ) flags 0x0 phys_seg 1 prio class 0",
        "nvme nvme0: 64/0/0 default/read/poll queues",
    ],
)
def test_harmless_lines_with_similar_words_are_ignored(line: str) -> None:
    assert [out for out in outputs_for(line) if not isinstance(out, Verdict)] == []


def test_a_non_fatal_gpu_link_error_needs_a_second_message() -> None:
    line = "nvidia 0000:2a:00.0: PCIe Bus Error: severity=Uncorrected (Non-Fatal), type=Transaction Layer, x"
    assert not decisions(outputs_for(line))
    assert decisions(
        outputs_for(line, "nvidia 0000:2a:00.0: AER: can't recover (no error_detected callback)")
    )


@pytest.mark.parametrize(
    ("line", "counter"),
    [
        (_UE, "edac_ue_total"),
        ("nvme nvme0: controller is down; will reset: CSTS=0xffffffff, PCI_STATUS=0xffff", "aer_fatal_total"),
    ],
)
def test_a_line_and_a_counter_for_the_same_event_are_not_two_layers(line: str, counter: str) -> None:
    outputs = outputs_for(line, samples=(("node", {counter: 0}), ("node", {counter: 1})))
    assert findings(outputs)
    assert not decisions(outputs)


def test_corrected_errors_of_one_module_are_added_up() -> None:
    line = "EDAC MC0: 3 CE memory read error on DIMM_A1 (channel:0 slot:0)"
    assert not findings(outputs_for(line, line, line))
    assert [found.rule for found in findings(outputs_for(*[line] * 4))] == ["edac.corrected_many"]


def test_cpu_overheating_clears_when_every_core_has_recovered() -> None:
    hot = "mce: CPU{}: Core temperature above threshold, cpu clock throttled (total events = 9)"
    cool = "mce: CPU{}: Core temperature/speed normal"
    warm = outputs_for(hot.format(1), hot.format(2), cool.format(1))
    assert [out.kind for out in warm if isinstance(out, Verdict)] == ["healthy", "suspect"]
    over = outputs_for(hot.format(1), hot.format(2), cool.format(1), cool.format(2))
    assert [out.kind for out in over if isinstance(out, Verdict)] == ["healthy", "suspect", "healthy"]


def test_a_link_error_is_the_cause_before_a_gpu_loss_and_a_consequence_after_it() -> None:
    link = "pcieport 0000:29:01.0: AER: Uncorrected (Fatal) error received: 0000:2a:00.0"
    before = decisions(outputs_for(link, _LOST))[-1]
    assert (before.kind, before.action) == ("gpu_lost", "evacuate_and_inspect_pcie")
    after = outputs_for(_LOST, link)
    assert [found.kind for found in findings(after)] == ["gpu_lost"]
    assert decisions(after)[0].action == "evacuate_and_reboot"
    assert "chain.gpu_lost" in [out.rule for out in after if isinstance(out, Suppressed)]


def test_a_process_cannot_forge_a_kernel_message() -> None:
    forged = f"12,1,1000000,-;{_SWITCH}20034, Fatal, Link 30 LTSSM Fault Up"
    watch = Watch(builtin(), [WatchedNode(name="n1")])
    assert not findings(watch.feed(record(1.0, "log", {"source": "kmsg", "line": forged})))


_TIMEOUT = (
    "[rank3]:[E1101 03:40:00.000000000 ProcessGroupNCCL.cpp:616] [Rank 3] Watchdog caught collective"
    " operation timeout: WorkNCCL(SeqNum=7, OpType=ALLREDUCE, NumelIn=1, NumelOut=1, Timeout(ms)=600000)"
)
_UNKILLABLE = (
    "slurmstepd: error: *** STEP 7.0 STEPD TERMINATED ON n1 AT 2026-11-01T03:40:00 DUE TO JOB NOT ENDING WITH"
    " SIGNALS ***"
)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("RuntimeError: CUDA error: uncorrectable ECC error encountered", Finding),
        ("RuntimeError: CUDA error: an illegal memory access was encountered", Suppressed),
        (_TIMEOUT, Suppressed),
        (_UNKILLABLE, Finding),
    ],
)
def test_a_job_log_line_matches_diagnose_and_is_not_a_second_layer(line: str, said: type) -> None:
    watch = Watch(builtin(), [WatchedNode(name="n1", gpus=8)])
    assert findings(watch.feed(record(1.0, "log", {"source": "kmsg", "line": f"[900.0] {_UE}"})))
    (out,) = watch.feed(record(2.0, "log", {"source": "torch", "line": line}))
    diagnosis = diagnose([InputText("-", line)])[0]
    assert (type(out), out.rule, out.kind) == (said, diagnosis.why.rule, diagnosis.kind)
    assert not out.preempt_job


@pytest.mark.parametrize(
    ("days", "repaired", "again"), [(1, False, True), (1, True, False), (400, False, False)]
)
def test_a_gpu_that_is_lost_again_after_a_reboot_is_quarantined(
    days: int, repaired: bool, again: bool
) -> None:
    watch = Watch(builtin(), [WatchedNode(name="n1", gpus=8)])
    line: dict[str, object] = {"source": "kmsg", "line": _LOST}
    (first,) = findings(watch.feed(record(1.0, "log", line)))
    for action in ("drain", "undrain") * repaired:
        watch.feed(record(2.0, "note", {"action": action}))
    (second,) = findings(watch.feed(replace(record(days * 86400.0, "log", line), boot="c")))
    assert first.action != "quarantine"
    assert second.action == ("quarantine" if again else first.action)


_INIT = "NVRM: GPU 0000:2a:00.0: RmInitAdapter failed! (0x22:0x56:762)"
_SETUPS = [
    "NVRM: RmFetchGspRmImages: No firmware image found",
    "NVRM: BAR1 is 0M @ 0x0 (PCI:0000:2a:00.0)",
    "NVRM: The NVIDIA GPU 0000:2a:00.0 (PCI ID: 10de:2901)\nNVRM: installed in this system requires use of"
    " the NVIDIA open kernel modules.",
]


@pytest.mark.parametrize("setup", _SETUPS)
def test_a_drivers_set_up_evicts_nothing_and_hides_no_other_fault(setup: str) -> None:
    outputs = outputs_for(setup, _INIT, setup, _INIT)
    offline = diagnose([InputText("dmesg", f"{setup}\n{_INIT}")])
    assert [found.rule for found in findings(outputs)] == [offline[0].why.rule]
    assert not decisions(outputs)
    assert [out.kind for out in decisions(outputs_for(setup, _INIT, _LOST))] == ["gpu_lost"]


@pytest.mark.parametrize(
    ("priority", "late_s", "answering", "evicts"),
    [(4, 0, "3b", False), (4, 900, "3b", False), (4, 0, "2a", True), (12, 0, "3b", True)],
    ids=["another GPU works", "logged long ago", "the GPU has worked since", "written by a process"],
)
def test_a_set_up_explains_a_failed_start_until_the_gpu_works(
    priority: int, late_s: int, answering: str, evicts: bool
) -> None:
    watch = Watch(builtin(), [WatchedNode(name="n1", gpus=1)])
    line = f"{priority},7,1000,-;" + _SETUPS[2].replace("\n", "\\x0a")
    watch.feed(record(0, "log", {"source": "kmsg", "line": line, "late_s": late_s}))
    for at_s in range(1, 130):
        watch.feed(
            record(at_s, "sample", {"device": "gpu:0", "pci": f"0000:{answering}:00.0", "v": {"temp_c": 40}})
        )
        watch.tick(at_s)
    assert watch.verdict("n1") == ("healthy" if evicts else "suspect")
    assert bool(decisions(watch.feed(record(130, "log", {"source": "kmsg", "line": _INIT})))) == evicts
