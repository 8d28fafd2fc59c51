"""Classify the error with which a rank of a running job has just ended, by the tables that read logs."""

import re
from functools import lru_cache
from typing import NamedTuple

from gridctl.diagnose.job.cuda_log import cuda_error_in
from gridctl.diagnose.job.messages import message_in
from gridctl.diagnose.job.unknown import origin_of_exception

#: `Fault.kind` -> its rules. Where several lines have a rule, the first kind here says most.
_RULES = {
    "out_of_memory": ("job.gpu-memory", "job.host-memory"),
    "device": (
        *("cuda.memory", "cuda.nvlink", "cuda.fabric", "job.gpu-lost", "job.gpu-hang", "job.nvlink-setup"),
        *("job.imex-domain", "cuda.launch", "cuda.no-device", "cuda.no-context", "job.gpu-silent"),
        "job.device-number",
    ),
    "storage": ("job.files", "job.kernel-cache", "job.disk-full", "job.service"),
    "exception": (
        *("cuda.address", "cuda.program", "cuda.versions", "job.setup", "job.shared-memory", "job.limits"),
        *("job.no-number", "job.sizes-differ", "job.environment", "job.imex-channel"),
    ),
    "connection": ("job.timeout",),
    "network": (
        *("job.connection-lost", "job.no-route", "job.rendezvous", "job.fabric-setup", "job.task-silent"),
        "job.nccl-failed",
    ),
}
#: A bug or a wrong setting causes these too.
_AMBIGUOUS = ("cuda.launch", "cuda.no-device", "cuda.no-context", "job.gpu-silent", "job.device-number")
_MISUSE = re.compile(r"ncclInvalid(?:Usage|Argument)|invalid (?:usage|argument)")
#: An error that a script has raised itself, and that only names a library.
_OWN_ERROR = re.compile(r"(?:Type|Value|Attribute|Key|Name|Import|Assertion|NotImplemented)Error\b")


class Cause(NamedTuple):
    """What an error says about whose it is."""

    kind: str  #: a `Fault.kind`
    rule: str = ""  #: "": no table knows it
    may_be_script: bool = False  #: of a device's error: only another node can tell


@lru_cache(maxsize=1024)  # a stalled job is looked at several times a second
def cause_of(lines: tuple[str, ...]) -> Cause:
    """`lines`: the error, then the lines that continue it and the errors that it was raised from."""
    found = {cuda_error_in(line) or (message_in(line) or ("",))[0] for line in lines}
    for kind, rules in _RULES.items():
        if rule := next((rule for rule in rules if rule in found), ""):
            if rule == "job.nccl-failed" and any(map(_MISUSE.search, lines)):
                return Cause("connection", rule)
            return Cause(kind, rule, may_be_script=rule in _AMBIGUOUS)
    error = next(iter(lines), "")
    origin = None if _OWN_ERROR.match(error) else origin_of_exception(error)
    if origin == "device":
        return Cause("device", may_be_script=True)
    return Cause("connection" if origin == "peer" else "exception")
