"""Find a job of several hosts that talks over TCP, although a host shows an active InfiniBand port."""

import re
from collections.abc import Iterator, Sequence

from gridctl.diagnose.host.port_tools import read_states
from gridctl.diagnose.input.text import lines_with, sought, understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import diagnosis_for_rule

_CHOICE_WORDS = sought("Using network Socket", "via NET/Socket")
_REASON_WORDS = sought("Failed to open libibverbs", "NET/IB : No device found", "NCCL_IB_DISABLE set by")
_HOST = re.compile(r"([\w.-]{1,255}):[0-9]{1,10}:[0-9]{1,10} ")


def transport(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose NCCL's choice of a network. Within one host, sockets carry no training data."""
    chosen: dict[str, str] = {}
    crosses_hosts = False
    for input_text in inputs:
        for line in lines_with(input_text, *_CHOICE_WORDS):
            chosen.setdefault(host[1] if (host := _HOST.match(line)) else line.host, line)
            crosses_hosts |= _CHOICE_WORDS[1] in line
    if not (crosses_hosts or len(chosen) > 1):
        return
    ports = (port for input_text in inputs for port in read_states(input_text))
    if port := next((one for one in ports if one.state == "up" and one.layer == "infiniband"), None):
        reasons = [
            line for one in inputs for line, _ in zip(lines_with(one, *_REASON_WORDS), range(2), strict=False)
        ]
        understood(*reasons)
        evidence = [f"{port.device} is active", next(iter(chosen.values())), *reasons[:1]]
        yield diagnosis_for_rule("nccl.sockets", evidence, events=[{"host": host} for host in chosen if host])
