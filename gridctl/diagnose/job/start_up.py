"""Diagnose a job that never began to train: its master's name is unknown, or its container does not start."""

import re
from collections.abc import Iterator, Sequence

from gridctl.diagnose.input.fields import log_lines
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import all_lines, sought, understood
from gridctl.diagnose.job.timeline import reports_step
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import diagnosis_for_rule

_NAME_WORDS = sought("network addresses of (")
_UNRESOLVED = re.compile(
    r"network addresses of \((?P<name>[^\s,]{1,255}), [0-9]{1,5}\) cannot be retrieved \(gai error"
)
#: torch labels a rank's lines, and NCCL prints its own, only once the ranks have met.
_HAVE_MET = re.compile(r"\[rank[0-9]{1,7}\]:|NCCL INFO .{0,200}Init COMPLETE")
_CONTAINER_WORDS = sought(
    *("error: pyxis: ", "spank_pyxis.so", "invoke spank plugin stack", "enroot-mount: "),
    *("container creation failed", "Error response from daemon: ", "could not open image "),
)
_NOT_STARTED = re.compile(
    r"pyxis: +(?:container start failed|couldn't start container|failed to import)|enroot-mount: failed"
    r"|FATAL: +(?:container creation failed|.{0,300}could not open image)|docker: Error response from daemon"
)
#: The reasons that only another setting cures.
_WRONG_SETTING = re.compile(
    r"(?:mount|image|\.sqsh|\.sif).{0,400}(?i:no such file|(?:doesn't|does not) exist|permission denied)"
    r"|No such file or directory: .{0,400}\.sqsh|Invalid image|manifest unknown|pull access denied"
    r"|error code: 40[134]\b|\b40[134] (?:Unauthorized|Forbidden|Not Found)|could not select device driver"
)
#: What is printed around the reason.
_FRAME = re.compile(r"pyxis: (?:container start|couldn't|printing|child [0-9]|failed to import)|spank")
_REASONS_MAX = 3


def start_up(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Yield at most one diagnosis of each kind for each input."""
    for input_text in inputs:
        yield from _unresolved(input_text)
        yield from _container(input_text)


def _unresolved(input_text: InputText) -> Iterator[Diagnosis]:
    last: Line | None = None
    names: dict[str, None] = {}
    count = 0
    for line in log_lines(input_text, *_NAME_WORDS):
        if match := _UNRESOLVED.search(line, 0, 1000):
            understood(line)
            last, count = line, count + 1
            if len(names) < _REASONS_MAX:
                names[match["name"]] = None
    if last is None:
        return
    later = (line for line in all_lines(input_text) if line.number > last.number)
    # A pod's name may appear late, and a host may only lack an IPv6 address.
    if not any(
        line.origin.rank is not None or _HAVE_MET.search(line) or reports_step(line) for line in later
    ):
        evidence = [f"the name {', '.join(names)} cannot be looked up, and no step follows", last.strip()]
        yield diagnosis_for_rule("job.name-unresolved", evidence, raw_lines=count)


def _container(input_text: InputText) -> Iterator[Diagnosis]:
    lines = list(log_lines(input_text, *_CONTAINER_WORDS))
    if (failed := next((line for line in lines if _NOT_STARTED.search(line, 0, 1000)), None)) is None:
        return
    for line in lines:
        understood(line)
    reasons = list(dict.fromkeys(line.strip() for line in lines if not _FRAME.search(line, 0, 1000)))
    wrong = [reason for reason in reasons if _WRONG_SETTING.search(reason, 0, 1000)]
    hosts = dict.fromkeys(line.host for line in lines if line.host)
    yield diagnosis_for_rule(
        "job.container-setup" if wrong else "job.container-failed",
        (wrong or reasons)[:_REASONS_MAX] or [failed.strip()],
        events=[{"host": host} for host in hosts],
        raw_lines=len(lines),
    )
