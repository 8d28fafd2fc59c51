"""Diagnose the completion errors that the mlx5 driver logs."""

import re
from collections.abc import Iterator, Sequence

import msgspec

from gridagent.common.plural import plural
from gridagent.common.signals.lines import unwrap
from gridctl.diagnose.input.fields import log_lines
from gridctl.diagnose.input.text import sought, understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import diagnosis_for_rule

#: drivers/infiniband/hw/mlx5/cq.c, dump_cqe().
_CQE = re.compile(
    r"(?:infiniband )?(?P<hca>\w{2,32}) ?: ?dump_cqe:[0-9]{1,5}:\(pid [0-9]{1,10}\): "
    r"(?:WC error: (?P<status>[0-9]{1,4}), Message: (?P<text>[\w ]{1,60})|dump error cqe)"
)
_CQE_WORDS = sought("dump_cqe")
_FLUSHED, _RETRY_EXCEEDED = 5, 12
_PLACES_MAX = 4096


class _Cqe(msgspec.Struct):
    lines: int = 0
    own: int = 0  #: not flushed
    line: str = ""


def rdma(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose completion errors in the kernel log."""
    found: dict[tuple[str, str], _Cqe] = {}
    for input_text in inputs:
        for line in log_lines(input_text, *_CQE_WORDS):
            record = unwrap(line)
            match = _CQE.match(record.message) if record.kernel else None
            if match is None or (
                len(found) >= _PLACES_MAX and (record.host or line.host, match["hca"]) not in found
            ):
                continue
            understood(line)
            seen = found.setdefault((record.host or line.host, match["hca"]), _Cqe(line=record.message))
            seen.lines += 1
            seen.own += match["status"] is None or int(match["status"]) != _FLUSHED
    for (host, hca), seen in found.items():
        what = (
            f"{host} {hca}: {plural(seen.lines, 'completion error')}, {seen.lines - seen.own} of them flushed"
        )
        events = [{"host": host, "hca": hca, "completions": seen.lines}]
        rule = "nic.cqe-errors" if seen.own else "nic.cqe-flushed"
        yield diagnosis_for_rule(rule, [what.strip(), seen.line], events=events, raw_lines=seen.lines)
