"""Compare the GPUs of one host and model that hold a job. Pure."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from gridctl.common.odd_ones import far_ones
from gridctl.diagnose.gpu.gauges import Gpu
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.diagnosis import rule

#: A CUDA context alone takes some hundred.
_IN_USE_MIB = 256
#: With fewer GPUs there is no norm, and they may well run different jobs.
_PEERS_MIN = 4
_BUSY_PCT = 90
#: Metric -> the least difference that counts, its sign, and how a value is told.
_COMPARED = {
    "util_pct": (85.0, -1, "{:g} % busy"),
    "temp_c": (25.0, 1, "at {:g} C"),
    "clock_mhz": (500.0, -1, "at {:g} MHz"),
}


def is_in_use(gpu: Gpu) -> bool:
    """Return whether a process is known to hold the GPU."""
    return (gpu.number("mem_used_mib") or 0) >= _IN_USE_MIB


def odd_gpus(gpus: Sequence[Gpu]) -> Iterator[Diagnosis]:
    """Yield one diagnosis for the GPUs that are idle, hot or slow beside the others, if any is."""
    alike: dict[tuple[str, str], list[Gpu]] = defaultdict(list)
    for gpu in gpus:
        if is_in_use(gpu) or (gpu.number("util_pct") or 0) >= _BUSY_PCT:
            alike[gpu.host, gpu.product].append(gpu)
    said: dict[Gpu, str] = {}
    for peers in alike.values():
        for metric, (distance, sign, form) in _COMPARED.items():
            values = {gpu: value for gpu in peers if (value := gpu.number(metric)) is not None}
            if len(values) >= _PEERS_MIN and (found := far_ones(values, distance)):
                for gpu, value in found.odd.items():
                    if sign * (value - found.usual) > 0:
                        told = f"{form.format(value)}, and most others are {form.format(found.usual)}"
                        said.setdefault(gpu, f"{gpu.label} is {told}")
    if said:
        yield rule("smi.odd_gpu", said.values(), count=len(said), events=[gpu.event for gpu in said])
