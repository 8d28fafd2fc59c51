"""The all-clear rests on what was recognised: a foreign line or a bad value anywhere withholds it."""

import ast
import random
import re
from itertools import permutations
from pathlib import Path

import pytest

from support.marks import in_rotation
from tests.support.samples.gpu_tools import box, diagnosed, nvlink, query, rules, table

DATE = "Wed, 06 May 2026 07:08:09 +0000"
GPU = "1b:00.0 3D controller: NVIDIA Corporation GH100 (rev a1)\n"
AMD = "amdgpu 0000:1b:00.0: "


def word(seed: int) -> str:
    return "".join(random.Random(seed).choices("ghjkmpqvwz", k=8))


BOOT = (
    "[ 0.0] Linux version 6.8.0\n[ 0.1] platform eisa.0: Cannot allocate resource for EISA slot 1\n"
    + "".join(f"[ 1.{n}] {word(n)}: registered\n" for n in range(100))
)
HEALTHY = {
    "boot": BOOT,
    "kernel": "[ 900.1] eth0: renamed from tmp1\n[ 901.1] nvidia-uvm: Loaded the UVM driver\n",
    "query": query({}) + "        Aggregate Uncorrectable SRAM Sources\n            SRAM L2  : 0\n",
    "table": table(("0", "40C")),
    "nvlink": nvlink(["25 GB/s"] * 2),
    "dcgm": box(("Overall Health", "Healthy"), title=("Health Monitor Report", "")),
    "ibstat": "CA 'mlx5_0'\n\tPort 1:\n\t\tState: Active\n\t\tPhysical state: LinkUp\n\t\tRate: 400\n",
    "verbs": "hca_id:\tmlx5_0\n\t\tport:\t1\n\t\t\tstate:\tPORT_ACTIVE (4)\n",
    "lspci": f"{GPU}\tLnkSta: Speed 32GT/s, Width x16\n",
    "bmc": "Inlet Temp       | 21 degrees C      | ok\n",
    "smart": "=== START OF SMART DATA SECTION ===\n"
    "SMART overall-health self-assessment test result: PASSED\n",
    "sinfo": "PARTITION AVAIL TIMELIMIT NODES STATE NODELIST\ngpu up infinite 2 idle n[1-2]\n",
    "sacct": "JobID|State|ExitCode\n7|COMPLETED|0:0\n",
    "pods": "trainer-0   1/1   Running   0   3h\n",
    "node": "Name: n1\nRoles:  worker\nConditions:\n"
    f"  Ready  True  {DATE}  {DATE}  KubeletReady\nCapacity:\n  cpu: 8\n",
    "probe": '{"probe": "nvml", "state": "ok"}\n',
    "job": "step 7 loss 2.1\n"
    "slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 2026-05-06T07:08:09 DUE TO TIME LIMIT ***\n",
}
UNUSED_AT_BOOT = re.compile(r"(?i)link (?:is )?down")
GOOD = re.compile(
    r"(?<=: )(?:No|Not Active)$|(?<=State: )Active"
    r"|\b(?:LinkUp|PORT_ACTIVE|Healthy|ok|PASSED|idle|COMPLETED|Running|True)\b",
    re.MULTILINE,
)


def is_clear(text: str) -> bool:
    return all(one.action == "none" for one in diagnosed(text))


@pytest.fixture(scope="module")
def faults() -> list[str]:
    """The lines in this folder's tests that give a warning or worse on their own."""
    trees = (ast.parse(path.read_text()) for path in Path(__file__).parent.glob("test_*.py"))
    values = {node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant)}
    lines = {line.strip() for value in values if isinstance(value, str) for line in value.splitlines()}
    messages = sorted(line for line in lines if len(line) > 40 and ": " in line and "{" not in line)
    found = [line for line in messages if any(one.severity != "info" for one in diagnosed(line))]
    assert len(found) > 100
    return [line for line in found if line not in BOOT and not UNUSED_AT_BOOT.search(line)]


@pytest.mark.costly
@pytest.mark.parametrize("tries", [15, *in_rotation(10_000)])
@pytest.mark.parametrize("name", HEALTHY)
def test_a_fault_from_any_other_test_withholds_the_all_clear(name, tries, faults):
    assert is_clear(HEALTHY[name])
    chance, lines, missed = random.Random(name), HEALTHY[name].splitlines(), []
    for fault in chance.sample(faults, min(tries, len(faults))):
        # A boot clears what came before it, and a time limit explains what follows.
        at = chance.randint(name == "boot", len(lines) - (name == "job"))
        indent = chance.choice(("", "\t", "    ")) if name not in ("job", "boot") else ""
        if is_clear("\n".join([*lines[:at], indent + fault, *lines[at:], ""])):
            missed.append((at, indent + fault))
    assert not missed, "\n".join(map(str, missed))


@pytest.mark.parametrize("verdicts", list(permutations(("FAILED!", "PASSED", "UNKNOWN!"))))
def test_no_drives_verdict_hides_anothers_failure(verdicts):
    text = "".join(f"SMART overall-health self-assessment test result: {one}\n" for one in verdicts)
    assert "smart.failing" in rules(text)


@pytest.mark.parametrize("name", [name for name, text in HEALTHY.items() if GOOD.search(text)])
def test_a_bad_or_unknown_value_withholds_the_all_clear(name):
    text = HEALTHY[name]
    for good in GOOD.finditer(text):
        for bad in ("Failed", "Down", word(good.start()).title()):
            assert not is_clear(text[: good.start()] + bad + text[good.end() :]), (good, bad)


@pytest.mark.parametrize("sender", ["", AMD, "mlx5_core 0000:2c:00.0: ", "nvme nvme0: "])
def test_a_running_kernel_needs_no_bad_word_to_lose_the_all_clear(sender):
    assert rules(f"{BOOT}[ 900.0] {sender}{word(999)}\n") == ["reading.not-routine"]


@pytest.mark.parametrize(
    "message",
    [
        f"{AMD}amdgpu: GPU reset succeeded, trying to resume",
        "pcieport 0000:00:01.0: pciehp: Slot(3): Card not present",
        "mlx5_core 0000:2c:00.0: health recovery succeeded",
        "Call Trace:",
    ],
)
def test_a_boot_does_not_excuse_trouble(message):
    assert not is_clear(f"{BOOT}[ 9.0] {message}\n")


def test_a_harmless_finding_does_not_hide_other_lines():
    corrected = "[ 900.0] pcieport 0000:40:01.0: AER: Corrected error received: 0000:41:00.0\n"
    assert set(rules(f"{corrected}[ 990.0] pump 2 stands still\n")) == {
        "pcie.corrected",
        "reading.not-routine",
    }
    assert rules(HEALTHY["sinfo"].replace("idle", "down*")) == ["slurm.states", "slurm.unexplained"]
    assert not is_clear(f"WARNING:root:no heartbeat from rank 3\n{HEALTHY['job']}")


@pytest.mark.parametrize(
    ("sender", "file", "failure"),
    [
        (AMD, "amdgpu/aldebaran_sos", f"{AMD}amdgpu: Fatal error during GPU init"),
        (
            "nvidia 0000:1b:00.0: ",
            "nvidia/550.54/gsp_ga10x",
            "NVRM: GPU 0000:1b:00.0: RmInitAdapter failed! (0x61:0x56:1)",
        ),
    ],
)
def test_a_missing_firmware_file_excuses_only_its_own_gpu(sender, file, failure):
    missing = f"[ 5.0] {sender}Direct firmware load for {file}.bin failed with error -2\n"
    assert rules(f"{missing}[ 5.1] {failure}\n") == ["driver.no_firmware"]
    assert diagnosed(f"{missing.replace('1b', '2b')}[ 5.1] {failure}\n")[0].preempt_job


def test_a_gpu_of_a_virtual_machine_is_not_missing():
    bus = GPU + GPU.replace("1b", "2b")
    assert rules(bus, HEALTHY["table"]) == ["smi.gpus_missing"]
    assert "smi.gpus_missing" not in rules(f"{bus}\tKernel driver in use: vfio-pci\n", HEALTHY["table"])


def test_a_check_that_did_not_run_loses_no_gpu():
    row = f"  GpuLost  Unknown  {DATE}  {DATE}  Timeout  cannot tell if a GPU has fallen off the bus\n"
    assert rules(row) == ["kubernetes.unknown"]
