"""Read this machine's GPUs and kernel log once, as far as this user may, and diagnose them."""

import asyncio
import contextlib
import json
import subprocess
from typing import Any, NamedTuple

from msgspec.structs import replace

from gridagent.node.telemetry.gpu.nvml import Nvml
from gridctl.diagnose import diagnose
from gridctl.diagnose.unread import UNREAD_RULES
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.tables import DetectPolicy
from gridctl.running.seen import SeenGpu

_LOG_CHARS_MAX = 2 << 20
_EXIT_S = 2.0
_GPU_VALUES = ("util_pct", "mem_used_mib", "temp_c", "power_w")


class Machine(NamedTuple):
    """The fields are those of `Look`."""

    gpus: list[SeenGpu]
    findings: list[Diagnosis]
    unread: list[str]


def read_machine(host: str, policy: DetectPolicy, limit_s: float) -> Machine:
    """Return within about `limit_s`, also if the GPU driver hangs."""
    log = _kernel_log(limit_s / 4)
    values, why_unread = asyncio.run(_read_gpus(limit_s * 3 / 4))
    records = "\n".join(json.dumps({"gpu": index, "values": one}) for index, one in values.items())
    inputs = [InputText(name, text) for name, text in (("the kernel log", log), ("NVML", records)) if text]
    findings = [
        replace(one, hosts=[host], events=[{**event, "node": host} for event in one.events])
        for one in (diagnose(inputs, policy) if inputs else ())
        if one.severity != "info" and one.why.rule not in UNREAD_RULES
    ]
    unread = [why_unread] if why_unread else []
    if log is None and (values or why_unread):
        unread.append("this user may not read the kernel log, which has the GPUs' Xid errors: try sudo")
    gpus = [SeenGpu(index, *map(one.get, _GPU_VALUES)) for index, one in sorted(values.items())]
    return Machine(gpus, findings, unread)


def _kernel_log(limit_s: float) -> str | None:
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        done = subprocess.run(["dmesg"], capture_output=True, timeout=limit_s, check=True)
        return done.stdout.decode(errors="replace")[-_LOG_CHARS_MAX:]
    return None


async def _read_gpus(limit_s: float) -> tuple[dict[int, dict[str, Any]], str]:
    """Return each GPU's values, and why some are missing. A machine without a driver has none."""
    source = Nvml(events=False)
    try:
        return await _first_values(source, limit_s)
    finally:
        await source.await_children(_EXIT_S)


async def _first_values(source: Nvml, limit_s: float) -> tuple[dict[int, dict[str, Any]], str]:
    values: dict[int, dict[str, Any]] = {}
    readings: Any = aiter(source)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit_s), contextlib.aclosing(readings):
            async for reading in readings:
                if reading.kind == "sample":
                    known = {name: value for name, value in reading.v["v"].items() if value is not None}
                    values[int(reading.v["device"].partition(":")[2])] = known
                if source.condition().state == "absent" or len(values) >= source.listed > 0:
                    return values, ""
    return (
        values,
        f"NVML has not answered within {limit_s:.0f} s, as happens when a GPU hangs: try nvidia-smi",
    )
