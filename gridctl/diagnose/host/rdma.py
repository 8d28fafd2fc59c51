"""Diagnose the completion errors that the mlx5 driver logs, and slurmstepd's lines about failed jobs."""

import re
from collections.abc import Iterator, Sequence

import msgspec

from gridagent.plural import plural
from gridagent.signals.lines import unwrap
from gridctl.diagnose.input.fields import bare, log_lines
from gridctl.diagnose.input.text import sought
from gridctl.model.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import diagnosis_for_rule

#: drivers/infiniband/hw/mlx5/cq.c, dump_cqe().
_CQE = re.compile(
    r"(?:infiniband )?(?P<hca>\w{2,32}) ?: ?dump_cqe:[0-9]{1,5}:\(pid [0-9]{1,10}\): "
    r"(?:WC error: (?P<status>[0-9]{1,4}), Message: (?P<text>[\w ]{1,60})|dump error cqe)"
)
_STEPD = re.compile(
    r"(?:slurmstepd: )?(?:error: )?(?:\*{3} )?(?:STEP|JOB|EXTERN STEP FOR) (?P<step>[\w.+]{1,40}) "
    r"STEPD TERMINATED ON (?P<node>[\w.-]{1,100}) AT \S{10,30} DUE TO JOB NOT ENDING WITH SIGNALS"
)
_OOM = re.compile(
    r"(?:slurmstepd: )?(?:error: )?Detected (?P<count>[0-9]{1,9}) oom[_-]kill event(?:s|\(s\))? in "
    r"(?P<step>\w{1,10}Id=\S{1,60})"
)
_CQE_WORDS = sought("dump_cqe")
_STEPD_WORDS = sought("STEPD TERMINATED", "oom_kill event", "oom-kill event")
_FLUSHED, _RETRY_EXCEEDED = 5, 12
_PLACES_MAX = 4096


class _Cqe(msgspec.Struct):
    lines: int = 0
    own: int = 0  #: not flushed
    line: str = ""


def rdma(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose completion errors in the kernel log."""
    found: dict[tuple[str, str], _Cqe] = {}
    for material in inputs:
        for line in log_lines(material, *_CQE_WORDS):
            record = unwrap(line)
            match = _CQE.match(record.message) if record.kernel else None
            if match is None or (len(found) >= _PLACES_MAX and (record.host, match["hca"]) not in found):
                continue
            seen = found.setdefault((record.host, match["hca"]), _Cqe(line=record.message))
            seen.lines += 1
            seen.own += match["status"] is None or int(match["status"]) != _FLUSHED
    for (host, hca), seen in found.items():
        what = (
            f"{host} {hca}: {plural(seen.lines, 'completion error')}, {seen.lines - seen.own} of them flushed"
        )
        events = [{"host": host, "hca": hca, "completions": seen.lines}]
        rule = "nic.cqe-errors" if seen.own else "nic.cqe-flushed"
        yield diagnosis_for_rule(rule, [what.strip(), seen.line], events=events, raw_lines=seen.lines)


def slurmstepd(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose tasks that could not be killed, and tasks that were OOM-killed."""
    stuck: dict[str, str] = {}
    killed: dict[str, str] = {}
    for material in inputs:
        for line in log_lines(material, *_STEPD_WORDS):
            message = bare(line)
            if (match := _STEPD.match(message)) and len(stuck) < _PLACES_MAX:
                stuck.setdefault(match["node"], message)
            elif (match := _OOM.match(message)) and len(killed) < _PLACES_MAX:
                killed.setdefault(match["step"], message)
    for rule, seen, name in (("slurm.kill-failed", stuck, "node"), ("slurm.job-memory", killed, "step")):
        if seen:
            events = [{name: place} for place in seen]
            yield diagnosis_for_rule(rule, list(seen.values()), events=events, event_count=len(seen))
