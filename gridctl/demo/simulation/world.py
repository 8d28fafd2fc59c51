"""What the simulated nodes run and measure, as a function of the seconds since the start. Pure."""

import math
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

GPUS = 8
MODEL = "NVIDIA H100 80GB HBM3"
DRIVER = "570.124.06"
NODES = [f"r{rack}n{place}" for rack in range(1, 5) for place in range(1, 9)]
SPARES = ("r1n8", "r2n8", "r3n8", "r4n8")
CORDONED, UNMONITORED = "r4n6", "r4n7"
STATE_BYTES = {"parameters": 2 * 10**9, "optimizer": 4 * 10**9}  #: of each rank
FAULTY, HOT = "r1n3", "r2n5"
Reading = tuple[str, dict[str, Any]]  #: a stream record's kind and value


@dataclass(frozen=True)
class Job:
    """A job with one rank on each of its nodes."""

    name: str
    nodes: list[str]
    first_step: int
    step_s: float
    power_w: float
    protected: bool = True

    def step(self, t_s: float) -> int:
        return self.first_step + math.floor(t_s / self.step_s)

    def progress(self, step: int) -> dict[str, Any]:
        """Return the figures of a step."""
        noise = random.Random(f"{self.name} {step}").gauss
        return {
            "loss": round(1.6 + 20 / math.sqrt(max(step, 4)) + noise(0, 0.006), 4),
            "step_s": round(self.step_s * noise(1, 0.008), 3),
            "grad_norm": round(noise(0.6, 0.02), 3),
        }


JOBS = (
    Job("llm-70b", [*NODES[:7], *NODES[8:15]], 840, 3.0, 650),
    Job("moe-8x7b", NODES[16:23], 520, 2.0, 580),
    Job("vision-ft", NODES[24:27], 410, 2.0, 430, protected=False),
)
JOB_OF = {node: job for job in JOBS for node in job.nodes}
#: (node, second) -> GPU, Xid, text. Xid 13 is an application's error, on which the watchdog must not act.
_XIDS = {
    (FAULTY, 0): (3, 64, "Row Remapper Error: (0x00000004a1c3e000) - Failed to record the remapping"),
    ("r4n4", 0): (6, 119, "Timeout after 6s of waiting for RPC response from GPU6 GSP!"),
    ("r4n2", 20): (0, 13, "Graphics SM Warp Exception on (GPC 1, TPC 0, SM 0): Out Of Range Address"),
    ("r4n5", 45): (1, 79, "GPU has fallen off the bus."),
    ("r3n2", 180): (5, 64, "Row Remapper Error: (0x00000001b7d20000) - Failed to record the remapping"),
}


def pci(gpu: int) -> str:
    """Return a GPU's address, as an Xid gives it."""
    return f"0000:{0x1B + 0x10 * gpu:02x}:00"


def xid_line(gpu: int, xid: int, text: str) -> str:
    """Return the driver's line in the kernel's log."""
    return f"NVRM: Xid (PCI:{pci(gpu)}): {xid}, pid=4100, name=python, {text}"


def events(node: str, t_s: int) -> Iterator[Reading]:
    """Yield the step and the kernel's line of this second, if any."""
    if (job := JOB_OF.get(node)) and (step := job.step(t_s)) != job.step(t_s - 1):
        about = {"job": job.name, "rank": job.nodes.index(node), "epoch": 0, "step": step}
        yield "progress", about | job.progress(step)
    if found := _XIDS.get((node, t_s)):
        yield "log", {"source": "kmsg", "line": xid_line(*found)}


def samples(node: str, t_s: int) -> Iterator[Reading]:
    """Yield a sample of the host and of each GPU."""
    if node == UNMONITORED:
        return
    job, noise, number = JOB_OF.get(node), random.Random(f"{node} {t_s}").uniform, NODES.index(node)
    host = {"load1": round(noise(30, 36) if job else noise(0, 1), 1), "mem_avail_mib": 1_500_000}
    yield "sample", {"device": "node", "v": host}
    for gpu in range(GPUS):
        power_w = (job.power_w if job else 75) * (noise(0.98, 1.02) + 0.04 * math.sin(t_s / 40 + number))
        heat_c = min(max(t_s + 60, 0) / 7, 22) if (node, gpu) == (HOT, 2) else 0
        temp_c = round(27 + power_w / 18 + (number + 3 * gpu) % 5 + heat_c)
        failing, slowed = (node, gpu) == (FAULTY, 3), heat_c > 20
        values = {
            "temp_c": temp_c,
            "mem_temp_c": temp_c + 4,
            "power_w": round(power_w, 1),
            "power_limit_w": 700.0,
            "sm_clock_mhz": 1200 if slowed else 1980,
            "throttle": 0x40 if slowed else 0,
            "util_pct": round(noise(94, 100)) if job else 0,
            "mem_used_mib": job.power_w * 112 if job else 4.0,
            "mem_total_mib": 81559.0,
            "ecc_sbe_total": max(t_s + 240, 0) // 6 if failing else 0,
            "ecc_dbe_total": 0,
            "remap_pending": 0,
            "remap_failed": int(failing and t_s >= 0),
            "nvlink_down": 0,
            "pcie_replay_total": 0,
            "processes": int(bool(job)),
        }
        about = {"pci": f"{pci(gpu)}.0", "uuid": f"GPU-simulated-{node}-{gpu}", "model": MODEL}
        yield "sample", {"device": f"gpu:{gpu}", **about, "v": values}
