"""Report the input that no reader understood, so that its silence does not pass for health.

In the output of a tool every line must be understood. A log is mostly routine, so there only the lines that
sound like a fault must be; but if nothing else asks for attention, each must be known as routine.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import filterfalse, islice

from gridagent.common.plural import plural
from gridagent.common.signals.lines import LINE_CHARS_MAX, unwrap
from gridctl.diagnose.gpu.errors import error_of
from gridctl.diagnose.gpu.lspci import Lspci
from gridctl.diagnose.host import routine
from gridctl.diagnose.host import unknown as system
from gridctl.diagnose.input.fields import bare
from gridctl.diagnose.input.json_docs import looks_like_json
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.prefilter import form_of
from gridctl.diagnose.input.text import PROMPT, Sifted, all_lines, lines_with, sought
from gridctl.diagnose.job import unknown as program
from gridctl.diagnose.job.decorations import undecorated
from gridctl.diagnose.job.messages import message_in
from gridctl.diagnose.job.nccl import PEER_WORDS
from gridctl.diagnose.job.torch_log import WATCHDOG_WORDS
from gridctl.model.health.diagnosis import DamagedInput, Diagnosis
from gridctl.rules.diagnosis import diagnosis_for_rule

UNREAD_RULES = (
    "nothing-understood",
    "reading.part",
    "reading.not-routine",
    "reading.unknown-errors",
    "reading.damaged",
    "reading.joined",
    "reading.too-large",
)
#: Lines without content: rules, elisions, comments and the fences of Markdown.
_EMPTY = re.compile(
    r"[\W_]*|\s*#.*|\s*```\w*|Message from syslogd@.*"
    r"|\W*(?:snip|truncated|skipped)\W*|\S+@\S+ ?\S*[$#] ?"
)
#: A command that was pasted without its prompt.
_COMMAND = re.compile(
    r"\s*(?:sudo )?(?:(?:dmesg|journalctl|lspci|smartctl|ibstat|ibstatus|ibv_devinfo|ibdev2netdev|mlxlink"
    r"|ipmi-sel)(?: +[-|].*| mlx\w+(?: [0-9])?| /dev/\S+)?"
    r"|(?:ipmitool +(?:sel|sdr|sensor)|rdma link|nvme smart-log|scontrol +show)\b[^:]*"
    r"|(?:\S+@.{1,80} % )?(?:(?:kubectl|oc|k) +(?:get|describe|-n) .*|(?:sinfo|sacct)(?: +-.*)?))\s*"
)
_IN_JSON = re.compile(r'\s*(?:[]{}"]|\[\s*(?:[]{["]|$)|(?:[-0-9.eE+, \[\]]|true|false|null)*+$)')
#: Beyond these lines of an input, only the first line of each form is listed.
_LISTED_LINES_MAX = 50_000
#: The kernel prints a device's name before these.
_AFTER_DEVICE = ("AER: ", "PCIe Bus", "amdgpu: ", "AMD-Vi: ")
_MESSAGE = re.compile(
    r"(?:Memory cgroup o|O)ut of memory: Kill|Kernel panic|BUG: |watchdog: |INFO: task |blk_update_request: "
    r"|(?:Buffer )?I/O error(?:,| on) dev|nfs: server |kernel: |SMART (?:overall|Health)|Reason=|ibpanic: "
)
#: Findings with these actions send nobody to look.
_PASSIVE = ("none", "observe")
_BOOT_WORDS = sought("Linux version ", "-- Boot ", "-- Reboot ")
_FAILED_COMMENT = re.compile(r"\s*# [^|]{1,80}: .{0,40}FAILED")  # the verdict of nccl-tests
_RAISED = re.compile(r"[\w.]{2,200}(?:Error|Exception): +[A-Za-z]{2,40} ")
_CALL_FAILED = re.compile(r"\w{2,80}\([^()]{0,80}\) failed: ")
#: Errors that were weighed: a job's by `first_failure`, the fabric manager's by what it logged afterwards.
_WEIGHED = re.compile("|".join(map(re.escape, (*PEER_WORDS, *WATCHDOG_WORDS, ": port active", "] [tid "))))
#: How lines of rocm-smi, NVML, a rank and a traceback begin: these are no details of the line above.
_NO_DETAILS = ("GPU[", "NVML: ", "[rank", "raise ")
_RANGES_SHOWN = 8
_RANGES_MAX = 256


def stands_alone(line: str) -> bool:
    """Return whether a line begins like a message of the kernel or of a tool, and so continues no other."""
    if ": " in line and system.subject_of(line) not in ("", "trace") and not line.startswith(_AFTER_DEVICE):
        return system.is_kernel_line(line) or system.sounds_like_fault(line)
    return bool(_MESSAGE.match(line) or error_of(line, "", ""))


def unread_inputs(inputs: Sequence[Sifted], found: Sequence[Diagnosis]) -> Iterator[Diagnosis]:
    """Yield a `missing_data` diagnosis for each input that was not understood, wholly or in part.

    `found`: the diagnoses so far. The less they say, the less unknown text passes for routine.
    """
    for input_text in inputs:
        name, events = _name(input_text), [{"file": input_text.name}]
        if cut := sorted(input_text.source.cut):
            what = f"{name}: only the first {LINE_CHARS_MAX} characters of line {', '.join(_ranges(cut)[:8])}"
            yield diagnosis_for_rule(
                "reading.damaged", [f"{what} were read", "give each record its own line"], events=events
            )
        if first := input_text.source.unchecked_from:
            what = f"{name}: too many different errors; from line {first} on, only known ones are reported"
            yield diagnosis_for_rule("reading.damaged", [what], events=events)
        if isinstance(input_text.original, DamagedInput):
            yield diagnosis_for_rule(
                "reading.damaged", [f"{name}: {input_text.original.problem}"], events=events
            )
            if not input_text.examples:
                continue
        yield from _unread_lines(input_text, found)
        joined = input_text.source.joined.items() if _is_all_clear(found) else ()
        if doubts := [
            f"{name}, line {number}: {text}" for number, text in joined if system.worded_as_fault(text)
        ]:
            yield diagnosis_for_rule("reading.joined", doubts, events=events, raw_lines=len(doubts))


def _examples(input_text: Sifted) -> tuple[list[Line], list[Line]]:
    """Return a line of each form that has content, and those of them that no reader understood."""
    examples = [line for line in input_text.examples if not _EMPTY.fullmatch(line) and not PROMPT.match(line)]
    examples = [line for line in examples if not _COMMAND.fullmatch(line)] or examples
    left = [line for line in examples if form_of(line) not in input_text.source.forms]
    if input_text.source.all_understood:  # a document; other text may have been pasted around JSON
        left = [line for line in left if not _IN_JSON.match(line)] if looks_like_json(input_text) else []
    return examples, left


def _unread_lines(input_text: Sifted, found: Sequence[Diagnosis]) -> Iterator[Diagnosis]:
    source = input_text.source
    examples, left = _examples(input_text)
    logged = left if system.is_bare_log(examples) else [line for line in left if system.is_log_line(line)]
    other = sorted(set(left).difference(logged), key=lambda line: line.number)
    faults = list(filter(system.sounds_like_fault, logged)) or _passed_over(input_text, left, found)
    harmless = all(one.severity == "info" or one.action in _PASSIVE for one in found)
    if harmless and not faults and not source.unchecked_from:
        yield from _not_routine(input_text, examples, logged, found)
    if other and any(map(program.is_log_line, examples)):
        faults += filter(program.sounds_like_fault, other)
        if not faults and len(other) == len(examples):
            yield _diagnosis("reading.quiet-log", input_text, other)
        elif not faults and _is_all_clear(found) and (text := list(filterfalse(program.is_routine, other))):
            yield _diagnosis("reading.part", input_text, text)
    elif len(other) == len(examples) and not source.all_understood:
        yield _diagnosis("nothing-understood", input_text, other)
    elif other:
        yield _diagnosis("reading.part", input_text, other)
    if faults:
        yield _diagnosis("reading.unknown-errors", input_text, faults)


def _is_all_clear(found: Sequence[Diagnosis]) -> bool:
    return all(one.action in _PASSIVE for one in found)


def _passed_over(input_text: Sifted, left: Sequence[Line], found: Sequence[Diagnosis]) -> list[Line]:
    """Return the errors of other programs that passed for a comment, or for free text in a tool's output."""
    if {one.action for one in found} != {"none"} or looks_like_json(input_text):
        return []
    read = set(input_text.examples).difference(left)
    # Only the stop of a job excuses its reports about peers.
    stopped = any(one.why.rule.startswith("job.") for one in found)
    warned = (line for line in read if "NCCL WARN" in line and not stopped)
    peers = {line for line in warned if any(map(line.__contains__, PEER_WORDS))}
    return [line for line in read if line in peers or _FAILED_COMMENT.match(line) or _is_foreign(line)]


def _is_foreign(line: Line) -> bool:
    if _EMPTY.fullmatch(line) or PROMPT.match(line) or system.is_kernel_line(line) or message_in(line):
        return False  # judged elsewhere
    text = Line.of(bare(line.strip()), line.number, line.origin, line.source)
    if message_in(text) or (line[0].isspace() and _is_raised(text)):  # indented, it passed for a detail
        return True
    if error := error_of(text, "", ""):
        return bool(error.rule)
    if line[0].isspace() and (
        (Lspci.begins(line.lstrip()) and not Lspci.begins(line)) or line.lstrip().startswith(_NO_DETAILS)
    ):
        return True
    if system.is_log_line(text):
        return line[0].isspace() and not routine.is_routine(unwrap(text).message)
    if system.sounds_like_fault(text) and stands_alone(text):
        return True
    of_job = program.is_log_line(text) and not _WEIGHED.search(text)
    return bool(_RAISED.match(text) or (of_job and program.sounds_like_fault(text)))


def _is_raised(text: Line) -> bool:
    """Return whether a line is an exception behind a label, or the failure of a call."""
    plain = undecorated(text)
    return bool(_CALL_FAILED.match(text) or (plain != text and program.origin_of_exception(plain)))


def _not_routine(
    input_text: Sifted, examples: Sequence[Line], logged: Sequence[Line], found: Sequence[Diagnosis]
) -> Iterator[Diagnosis]:
    """Report the lines of a system log that are neither routine nor behind a finding."""
    unread = set(logged)
    lines = [line for line in examples if line in unread or system.is_kernel_line(line)]
    if any(one.why.rule == "log.clean" for one in found):
        # A line that was parsed and led to nothing, such as the end of a recovery, is not routine for that.
        boots = (line.number for line in lines_with(input_text, *_BOOT_WORDS))
        boot = max(boots, default=0)
        unread.update(line for line in lines if line.number > boot and not routine.is_weighed(line))
    if doubts := [line for line in routine.unusual(lines) if line in unread]:
        errors = list(filter(routine.sounds_like_trouble, doubts)) if _is_all_clear(found) else []
        yield _diagnosis(
            "reading.unknown-errors" if errors else "reading.not-routine", input_text, errors or doubts
        )
    elif (first := input_text.source.sampled_from) and _is_all_clear(found):
        what = f"{_name(input_text)}: too many different lines; from line {first} on, only errors were sought"
        yield diagnosis_for_rule("reading.not-routine", [what], events=[{"file": input_text.name}])


def _name(input_text: Sifted) -> str:
    return "standard input" if input_text.name == "-" else input_text.name


def _diagnosis(rule: str, input_text: Sifted, examples: Sequence[Line]) -> Diagnosis:
    name = _name(input_text)
    if not examples:
        return diagnosis_for_rule(
            rule, [f"{name} has no text"], events=[{"file": input_text.name}], raw_lines=0
        )
    forms = set(map(form_of, examples))
    listed = (line for line in islice(all_lines(input_text), _LISTED_LINES_MAX) if form_of(line) in forms)
    numbers = sorted({line.number for lines in (listed, examples) for line in lines})
    ranges = _ranges(numbers)
    shown = ", ".join(ranges[:_RANGES_SHOWN]) + (", ..." if len(ranges) > _RANGES_SHOWN else "")
    if rule == "reading.quiet-log":
        what, examples = f"{name} looks like a job's log, and has no line that a rule knows", []
    elif rule == "nothing-understood":
        what = f"nothing recognized in {name}"
    else:
        what = f"{name}: {plural(len(numbers), 'line')} not understood ({shown})"
    quoted = [f"line {line.number}: {line.strip()}" for line in sorted(examples, key=lambda n: n.number)[:4]]
    events = [{"file": input_text.name, "lines": ",".join(ranges[:_RANGES_MAX])}]
    return diagnosis_for_rule(
        rule, [what, *quoted], events=events, event_count=len(forms), raw_lines=len(numbers)
    )


def first_unread_line(event: Mapping[str, object]) -> int:
    """Return the first line that an event of one of `UNREAD_RULES` lists; 0 if it lists none."""
    first = re.match("[0-9]+", str(event.get("lines", "")))
    return int(first[0]) if first else 0


def _ranges(numbers: Sequence[int]) -> list[str]:
    """Return sorted numbers as ranges: "3-5", "9"."""
    spans: list[list[int]] = []
    for number in numbers:
        if spans and spans[-1][1] == number - 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    return [str(first) if first == last else f"{first}-{last}" for first, last in spans]
