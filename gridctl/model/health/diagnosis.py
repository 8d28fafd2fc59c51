"""The inputs and outputs of `gridctl diagnose`."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec

from gridctl.model.health.dumps import Dump
from gridctl.model.health.findings import SEVERITIES

#: The longest text that is loaded whole. JSON cannot be split, so a longer document is not read.
WHOLE_CHARS_MAX = 32 << 20
_PIECE_CHARS = 64 << 10


class InputText(msgspec.Struct, frozen=True):
    """One input: a log, the output of a tool, or telemetry. It may be larger than memory.

    `text` is the whole text, or a function that yields it from the start in chunks of whole lines,
    identically on every call. Of a line longer than `WHOLE_CHARS_MAX`, it yields at least one character over
    that limit.
    """

    name: str  #: file name; "-" for standard input
    text: str | Callable[[], Iterator[str]]

    def pieces(self) -> Iterator[str]:
        """Yield the text in non-empty chunks of whole lines."""
        if isinstance(self.text, str):
            yield from _pieces(self.text)
        else:
            yield from self.text()

    def head(self, chars: int) -> str:
        """Return the first `chars` characters."""
        if isinstance(self.text, str):
            return self.text[:chars]
        parts: list[str] = []
        for piece in self.pieces():
            parts.append(piece)
            chars -= len(piece)
            if chars <= 0:
                parts[-1] = piece[: len(piece) + chars]
                break
        return "".join(parts)

    def whole(self) -> str | None:
        """Return the whole text, or None if it is longer than `WHOLE_CHARS_MAX`."""
        head = self.head(WHOLE_CHARS_MAX + 1)
        return head if len(head) <= WHOLE_CHARS_MAX else None


class DamagedInput(InputText, frozen=True):
    """An input of which `text` is only a part, or nothing."""

    problem: str  #: what is wrong, and what to do


class DumpInput(InputText, frozen=True):
    """A dump of torch's flight recorder. Its `text` is empty."""

    dump: Dump


class TracedStep(NamedTuple):
    """One rank's part of one step, in a trace of a pipeline job."""

    step: int
    rank: int
    stage: int
    step_s: float
    own_s: float  #: for the rest of the step, it has waited


class TraceInput(InputText, frozen=True):
    """A trace of a job's steps, the earliest first. Its `text` is empty."""

    steps: list[TracedStep]


def _pieces(text: str) -> Iterator[str]:
    begin = 0
    while begin < len(text):
        end = text.find("\n", begin + _PIECE_CHARS) + 1 or len(text)
        yield text[begin:end]
        begin = end


class Why(msgspec.Struct, frozen=True, kw_only=True):
    """The rule and the evidence behind a diagnosis."""

    rule: str  #: rule id
    evidence: list[str]  #: what was seen, a few lines at most, cleaned of control characters
    source: str  #: the rule's source: a vendor's document, a public report


#: These begin the lines of evidence that repeat a `FirstFailure`, which the text output shows apart.
FIRST_FAILURE = "first failure of the job: "
EXPLAINS = "explains the job's error: "
SEEN_BY = "seen by "


class FirstFailure(msgspec.Struct, frozen=True, kw_only=True):
    """The first failure in a job's logs, whether or not a rule knows it."""

    rank: int | None
    host: str | None
    error: str  #: the exception, or the line that reports the failure
    frame: str | None  #: the innermost frame: "file:line in function"
    exit_code: str | None  #: from the launcher's summary; negative for a signal
    file: str  #: the input that has `error`
    line: int | None
    own: bool  #: False: it only lost a peer or was stopped, and the cause is not in the logs
    alike: list[str]  #: the processes with the same error: "rank 3", or a host
    followed: list[str]  #: those that then timed out, lost their connection or were stopped


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """One finding. All keys are always printed, null where they do not apply."""

    kind: str
    severity: str  #: one of SEVERITIES
    action: str
    fault: str  #: node, app, fabric, driver, config, environment, monitor or unknown
    preempt_job: bool  #: must a job that is running be moved off now?
    when: str  #: none, now, after_job, after_restart, window or before_admission
    why: Why
    xid: int | None = None
    sxid: int | None = None
    pci: str | None = None  #: dddd:bb:dd.f, lower case
    event_count: int | None = None  #: distinct events behind it, bursts collapsed
    raw_lines: int | None = None
    events: list[dict[str, Any]] = []  #: single events or devices
    hosts: list[str] = []  #: those that it is about, as far as the input names them
    first_failure: FirstFailure | None = None  #: in one diagnosis at most

    def __post_init__(self) -> None:
        if self.severity not in SEVERITIES:
            raise ValueError(f"invalid severity {self.severity}")
