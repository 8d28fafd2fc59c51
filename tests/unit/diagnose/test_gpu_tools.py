"""nvidia-smi in all its forms, lspci and the fabric manager: whole, cut, and from many hosts."""

import json
import random
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.diagnose.gpu import gauges
from gridctl.diagnose.gpu.outputs import PREFILTER_TESTS, Outputs
from gridctl.diagnose.input.prefilter import Sieve
from support.samples.gpu_tools import box, diagnosed, nvlink, query, rules, table, under_pdsh

HEALTHY = "smi.healthy"
BRAKE = {"slowdown": "Active", "brake": "Active"}
HEAT = {"slowdown": "Active", "thermal": "Active"}
VALUES: list[tuple[dict[str, object], str]] = [
    ({}, HEALTHY),
    ({"old": 3}, HEALTHY),
    ({"gen": 1, "util": 0}, HEALTHY),
    ({"state": "Completed", "status": "Success", "summary": "Healthy"}, HEALTHY),
    ({"gen": 3}, "smi.pcie_downgrade"),
    ({"width": 8, "util": 0}, "smi.pcie_downgrade"),
    ({"width": 8, "product": "Tesla T4"}, HEALTHY),
    ({"width": 1, "product": "NVIDIA GH200 480GB"}, HEALTHY),
    ({"replays": 70000}, "smi.pcie_replays"),
    ({"sram": 1}, "smi.sram"),
    ({"threshold": "Yes"}, "smi.sram"),
    ({"dram": 2, "old": 2}, "smi.uncorrected"),
    ({"corrected": 5_000_000}, "smi.ecc_many"),
    ({"pending": "Yes"}, "smi.remap_pending"),
    ({"failed": "Yes"}, "smi.remap_failed"),
    ({"repair": "Yes"}, "smi.repair_pending"),
    ({"unrepairable": "Yes"}, "smi.unrepairable"),
    ({"reset": "Yes"}, "recovery.1"),
    ({"drain": "Yes"}, "recovery.4"),
    ({"fan": "GPU requires reset"}, "recovery.1"),
    ({"fan": "GPU is lost"}, "smi.lost"),
    ({"fan": "Unknown Error"}, "smi.values_bad"),
    ({"pending": "Perhaps"}, "smi.values_unknown"),
    ({"dram": "many"}, "smi.values_unknown"),
    ({"temp": 93}, "smi.hot"),
    (BRAKE, "smi.power_brake_once"),
    (BRAKE | {"clock": 210}, "smi.power_brake"),
    (BRAKE | {"braking": 900_000_000}, "smi.power_brake"),
    (HEAT | {"temp": 88}, "smi.thermal"),
    ({"summary": "Limited Capacity"}, "fabric.degraded"),
]


@pytest.mark.parametrize(("values", "rule"), VALUES)
def test_a_query_gives_one_answer_however_it_was_pasted(values: dict[str, object], rule: str) -> None:
    text = query(values)
    (found,) = diagnosed(text)
    assert (found.why.rule, found.pci) == (rule, None if rule == HEALTHY else "0000:1b:00.0")
    assert rules(re.sub(r"(?m)^ +| +(?= :)", "", text)) == [rule], "a browser drops the spaces"
    assert rules(text.partition(":00.0\n")[2]) == [rule], "without the address"


def test_a_slowdown_on_several_gpus_needs_no_second_poll() -> None:
    assert rules(query(BRAKE, BRAKE)) == ["smi.power_brake"]
    assert rules(under_pdsh(n1=query(BRAKE), n2=query(BRAKE))) == ["smi.power_brake_once"]


def test_old_errors_are_mentioned() -> None:
    (found,) = diagnosed(query({"old": 3}))
    assert "uncorrected errors before the last reset: GPU 0000:1b:00.0" in found.why.evidence[1]


def test_an_unknown_health_field_counts_only_if_it_is_set() -> None:
    line = "    Lane Repair Failure                   : {}\n"
    assert rules(query({}) + line.format("No")) == [HEALTHY]
    assert rules(query({}) + line.format("Yes")) == ["smi.values_unknown"]
    assert rules(query({}) + " Description           : Uncorrectable ECC\n") != [HEALTHY]


@given(st.lists(st.sampled_from(VALUES), min_size=2, max_size=4))
def test_hosts_do_not_affect_each_other(nodes: list[tuple[dict[str, object], str]]) -> None:
    found = diagnosed(under_pdsh(**{f"gpu{n}": query(values) for n, (values, _) in enumerate(nodes)}))
    named = {event["node"] for one in found for event in one.events}
    brakes = {rule for _, rule in nodes} >= {"smi.power_brake", "smi.power_brake_once"}
    assert brakes or named == {f"gpu{n}" for n, (_, rule) in enumerate(nodes) if rule != HEALTHY}


def test_a_healthy_file_does_not_clear_the_fault_in_another() -> None:
    bad, good = query({"failed": "Yes"}), query({})
    assert rules(bad, good) == rules(good, bad) == ["smi.remap_failed"]


@pytest.mark.parametrize(
    ("pattern", "values", "rule"),
    [
        ("Pending", {"pending": "Yes"}, "smi.remap_pending"),
        ("Remapping Fail", {"failed": "Yes"}, "smi.remap_failed"),
        ("Uncorrectable", {"dram": 1, "old": 1}, "smi.uncorrected"),
        ("Uncorrectable", {"old": 4}, HEALTHY),
        ("DRAM Uncorrectable.*[1-9]", {"old": 4}, "smi.uncorrected_undated"),
        ("Slowdown  ", {}, HEALTHY),
        ("Reset Required", {"reset": "Yes"}, "recovery.1"),
        ("Product Name", {}, "smi.no_health"),
    ],
)
def test_lines_that_grep_found(pattern: str, values: dict[str, object], rule: str) -> None:
    lines = [line for line in query({}, values, {}).split("\n") if re.search(pattern, line)]
    assert rules("\n".join(lines)) == [rule]


def test_the_command_names_the_gpu() -> None:
    (found,) = diagnosed("$ nvidia-smi -q -i 6 | grep Recovery\n    GPU Recovery Action    : Reset\n")
    assert (found.action, found.events[0]["index"]) == ("evacuate_and_reset_gpu", 6)


XML = """<?xml version="1.0" ?>
<!DOCTYPE nvidia_smi_log SYSTEM "nvsmi_device_v11.dtd">
<nvidia_smi_log>
\t<gpu id="00000000:4E:00.0">
\t\t<mig_devices>
\t\t\tNone
\t\t</mig_devices>
\t\t<ecc_errors>
\t\t\t<volatile>
\t\t\t\t<double_bit>
\t\t\t\t\t<total>{}</total>
\t\t\t\t</double_bit>
\t\t\t</volatile>
\t\t\t<aggregate>
\t\t\t\t<double_bit>
\t\t\t\t\t<total>9</total>
\t\t\t\t</double_bit>
\t\t\t</aggregate>
\t\t</ecc_errors>
\t</gpu>
</nvidia_smi_log>
"""


def test_xml() -> None:
    assert rules(XML.format(0)) == [HEALTHY]
    assert rules(XML.format(2)) == rules(XML.format(2).partition("</volatile>")[0]) == ["smi.uncorrected"]
    long = re.sub(r"\n\t*", "", XML.format(2)).replace("None", "<x>1</x>" * 2000)
    assert rules(long) == ["smi.uncorrected"]
    assert rules(XML.format("&entity;")) == ["smi.values_unknown"]
    assert rules('<?xml version="1.0" ?>\n<other>\n<total>0</total>\n</other>\n') == ["nothing-understood"]


def test_the_plain_table() -> None:
    fine = ("0", "35C")
    assert rules(table(fine, ("Off", "40C"), ("N/A", "41C"))) == [HEALTHY]
    (found,) = diagnosed(table(fine, ("3", "35C")))
    assert (found.why.rule, found.pci, found.events[0]["index"]) == ("smi.uncorrected", "0000:2b:00.0", 1)
    assert rules(table(fine, ("ERR!", "ERR!"))) == ["smi.values_bad"]
    assert rules(table(("0", "94C"))) == ["smi.hot"]
    assert rules(table(*[fine] * 7)) == ["smi.seven_gpus"]
    assert rules(table(*[fine] * 7, product="NVIDIA L40S")) == [HEALTHY]
    old = "|   2  Tesla K80           Off  | 0000:84:00.0     Off |                    5 |\n"
    assert rules(old) == ["smi.uncorrected"]
    mig = "|  0    1   0   0  |     13MiB / 40192MiB | 42      2 |  3   0    2    0    0 |\n"
    assert rules(table(("On", "35C")) + mig) == ["smi.uncorrected"]


@pytest.mark.parametrize("separator", [", ", ",", ";", "\t", " | "])
@pytest.mark.parametrize(
    ("text", "rule"),
    [
        ("name,ecc.errors.uncorrected.volatile.total\nA100,2\nA100,0", "smi.uncorrected"),
        ("index,ecc.errors.uncorrected.aggregate.total\n0,7", HEALTHY),
        (
            "index,ecc.errors.uncorrected.volatile.total,ecc.errors.uncorrected.volatile.sram.parity\n0,1,1",
            "smi.sram",
        ),
        (
            "gpu_bus_id,remapped_rows.uncorrectable,remapped_rows.pending\n00000000:4E:00.0,1,1",
            "smi.remap_pending",
        ),
        ("remapped_rows.failure\n0\n1\n0", "smi.remap_failed"),
        ("index,temperature.gpu,fan.speed [%]\n0,40,[GPU requires reset]", "recovery.1"),
        ("index,memory.used [MiB]\n0,4 MiB", "smi.no_health"),
        ("index,gpu_recovery_action\n0,Exorcise", "smi.values_unknown"),
    ],
)
def test_csv(text: str, rule: str, separator: str) -> None:
    assert rules(text.replace(",", separator)) == [rule]


def test_csv_without_a_header_from_many_hosts() -> None:
    prompt = (
        "$ pdsh -w n[1-2] nvidia-smi --query-gpu=pci.bus_id,remapped_rows.failure --format=csv,noheader\n"
    )
    (found,) = diagnosed(prompt + under_pdsh(n1="00000000:4E:00.0, Yes", n2="00000000:4E:00.0, No"))
    assert (found.why.rule, [event["node"] for event in found.events]) == ("smi.remap_failed", ["n1"])


def test_gpus_beyond_the_limit_are_not_healthy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gauges, "GPUS_MAX", 2)
    assert rules("remapped_rows.failure\n0\n0\n1\n") == ["smi.too_many"]


def test_dmon() -> None:
    head = (
        "# gpu    pwr  gtemp  mtemp  sbecc  dbecc    pci\n# Idx      W      C      C   errs   errs   errs\n"
    )
    assert rules(f"{head}    0     78     28      -      0      0      0\n")[0] == HEALTHY
    assert rules(f"{head}    3     78     28     33      0      1      0\n") == ["smi.uncorrected"]


UP, DOWN = "26.562 GB/s", "<inactive>"


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        (nvlink([UP] * 4, [UP] * 4), "fabric.healthy"),
        (nvlink([UP] * 4, []), "fabric.links_all_down"),
        (nvlink([UP] * 4, [DOWN] * 4), "fabric.links_all_down"),
        (nvlink([], []), "fabric.links_all_down"),
        (nvlink([UP, DOWN], [UP, DOWN]), "fabric.links_down"),
        (nvlink([UP] * 4, [UP, "", UP, UP]), "fabric.links_down"),
        (nvlink([UP] * 4, [UP] * 2), "fabric.healthy"),
        (nvlink([UP] * 2, [UP, "13.281 GB/s"]), "fabric.links_slow"),
        (nvlink([], [], product="NVIDIA A100 80GB PCIe"), "fabric.no_links"),
        (nvlink([UP], [UP], [], product="NVIDIA H100 NVL"), "fabric.healthy"),
        (nvlink([UP, DOWN], [UP, DOWN], product="NVIDIA A800-SXM4-80GB"), "fabric.healthy"),
        (nvlink(["Remote Device 00000000:C4:00.0: Link 33"] * 2), "fabric.healthy"),
        (
            nvlink(["CRC Errors: 0", "FEC Errors - 0: 8812731", "Effective BER: 15e-255", "Tx packets: 9"]),
            HEALTHY,
        ),
        (nvlink(["Replay Errors: 4"]), "fabric.link_errors_few"),
        (nvlink(["CRC Errors: 65535"]), "fabric.link_errors"),
        (nvlink(["Link recovery failed events: 1"]), "fabric.link_errors"),
        (nvlink(["Symbol BER: 3e-9"]), "fabric.link_errors"),
        ("\t Link 7: <inactive>\n", "fabric.links_unjudged"),
    ],
)
def test_nvlink(text: str, rule: str) -> None:
    assert rules(text) == [rule]


def topology(path: str, last: str) -> str:
    rows = [[" X " if a == b else last if 3 in (a, b) else path for b in range(4)] for a in range(4)]
    body = "".join(f"GPU{n}\t" + "\t".join(row) + "\tPXB\t0-31\t0\n" for n, row in enumerate(rows))
    return f"\tGPU0\tGPU1\tGPU2\tGPU3\tNIC0\tCPU Affinity\tNUMA Affinity\n{body}\nLegend:\n\n  X    = Self\n"


def test_topology() -> None:
    assert rules(topology("NV18", "NV18")) == ["fabric.healthy"]
    assert rules(topology("PHB", "SYS")) == ["fabric.no_links"]
    for last, rule in (("SYS", "fabric.links_all_down"), ("NV16", "fabric.links_down")):
        (found,) = diagnosed(topology("NV18", last))
        assert (found.why.rule, [event["index"] for event in found.events]) == (rule, [3])


@pytest.mark.parametrize(
    ("place", "why", "pci", "action"),
    [
        ("GPU3: 0000:4E:00.0", "Unknown Error", "0000:4e:00.0", "drain_and_diagnose"),
        ("GPU3: 0000:4E:00.0", "GPU is lost.  Reboot the system", "0000:4e:00.0", "evacuate_and_reboot"),
        ("GPU 0000:4E:00.0", "GPU requires reset", "0000:4e:00.0", "evacuate_and_reset_gpu"),
        ("GPU3", "Insufficient Permissions", None, "fix_config"),
    ],
)
def test_no_handle(place: str, why: str, pci: str | None, action: str) -> None:
    (found,) = diagnosed(f"Unable to determine the device handle for {place}: {why}\n{table(('0', '35C'))}")
    assert (found.pci, found.action) == (pci, action)


def test_a_container_is_blamed_unless_the_host_fails_too() -> None:
    inside = "$ kubectl exec trainer-0 -- nvidia-smi\nFailed to initialize NVML: Unknown Error\n"
    assert rules(inside) == rules(f"{inside}$ nvidia-smi\n{table(('0', '35C'))}") == ["smi.container"]
    assert rules(f"{inside}$ nvidia-smi\nFailed to initialize NVML: Driver Not Loaded\n") == ["smi.no_driver"]


def test_the_fabric_manager_of_each_host() -> None:
    (found,) = diagnosed(
        f"$ clush -a systemctl is-active nvidia-fabricmanager\n{under_pdsh(n1='failed', n2='active')}"
    )
    assert (found.kind, found.events) == ("fabricmanager_down", [{"node": "n1"}])


def test_the_fabric_managers_status_and_log() -> None:
    status = (
        "● nvidia-fabricmanager.service - NVIDIA fabric manager service\n"
        "     Loaded: loaded (/lib/systemd/system/nvidia-fabricmanager.service; enabled)\n"
        "     Active: {} since Tue 2026-02-03 10:11:12 UTC; 2h ago\n   Main PID: 812 (nv-fabricmanage)\n"
    )
    assert rules(status.format("active (running)")) == ["fabric.healthy"]
    assert rules(status.format("failed (Result: exit-code)")) == ["fabric.manager_down"]
    log = "[Feb 03 2026 10:11:12] [{}] [tid 812] {}\n"
    mismatch = (
        "fabric manager NVIDIA GPU driver interface version 550.1 don't match with driver version 570.2."
    )
    assert rules(log.format("ERROR", mismatch)) == ["fabric.mismatch"]
    error = log.format("ERROR", "NVLink initialization failed for NodeId:0 GPU PCI bus id:00000000:4E:00.0")
    assert rules(error) == ["fabric.manager_error"]
    done = log.format(
        "INFO", "Successfully configured all the available GPUs and NVSwitches to route NVLink traffic."
    )
    assert rules(error + done) == ["fabric.healthy"]


def test_only_recognised_json_is_understood() -> None:
    sample = json.dumps({"gpu": 0, "ecc_dbe": 0})
    assert rules(sample) == [HEALTHY]
    assert rules(sample, '{"psu": "on fire"}') == ["nothing-understood"]
    assert rules(f'{sample}\n{{"psu": "on fire"}}\n') == ["reading.part"]


def test_every_line_that_begins_an_output_passes_the_prefilter() -> None:
    texts = (
        query({}),
        XML,
        table(("0", "35C")),
        nvlink([UP], []),
        topology("NV4", "SYS"),
        box(("a", "Fail - All")),
    )
    for line in "".join(texts).split("\n"):
        outputs = Outputs(lambda _: None)
        if outputs.feed(line, "") or outputs.open:
            assert 0 in Sieve(PREFILTER_TESTS).numbers(f"{line}\n")[0][0], line


def test_only_a_reset_or_a_later_time_clears_a_fault() -> None:
    bad, good = table(("2", "35C")), table(("0", "35C"))
    assert rules(bad + good) == ["smi.uncorrected"], "the second table may be of another node"
    assert rules(table(("0", "95C")) + good) == ["smi.hot"]
    assert rules(query({"width": 8}) + query({})) == ["smi.pcie_downgrade"]
    assert rules(f"nvidia-smi\n{bad}~$ sudo nvidia-smi -r\n{good}") == [HEALTHY]
    series = "t_s,gpu,remap_pending\n{},0,Yes\n{},0,No\n"
    assert (rules(series.format(1, 2)), rules(series.format(2, 1))) == ([HEALTHY], ["smi.remap_pending"])


def test_hosts_that_ssh_or_the_system_log_names() -> None:
    (found,) = diagnosed(
        f"$ ssh n1 nvidia-smi\n{table(('2', '35C'))}$ ssh n2 nvidia-smi\n{table(('0', '35C'))}"
    )
    assert [event["node"] for event in found.events] == ["n1"]
    line = "Feb  3 10:11:12 {} systemd[1]: {} NVIDIA fabric manager service.\n"
    assert rules(line.format("n1", "Failed to start") + line.format("n2", "Started")) == [
        "fabric.manager_down"
    ]


def test_damaged_output_never_raises_and_always_gets_an_answer() -> None:
    counters = nvlink(["CRC Errors: 7", "Rx: remote Errors: 1"], [UP, DOWN], [])
    diag = box(("PCIe", "Fail - GPU: 1"), ("Warning", "GPU 1 Detected XID 79"), ("", "for GPU 1"))
    lines = "".join((query(BRAKE), XML, table(("1", "35C")), counters, topology("NV4", "SYS"), diag)).split(
        "\n"
    )
    dice = random.Random(1)
    for _ in range(60):
        at = dice.randrange(len(lines))
        part = lines[at : at + 30]
        damaged = [dice.choice((line, line, line[: dice.randrange(60)], dice.choice(lines))) for line in part]
        assert diagnosed("\n".join(damaged))
