"""Diagnose how a job's processes ended: memory, NaN checks, signals, lost peers and the launchers' summaries.

This reports every ending that a log shows. `first_failure` then drops those that follow from another.
"""

import re
from collections.abc import Iterator, Sequence

import msgspec

from gridctl.diagnose.input.fields import log_lines
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import sought_form, understood
from gridctl.diagnose.job.messages import WORDS, message_in, rule_for_exit
from gridctl.diagnose.job.places import Place, Places, place_of
from gridctl.model.health.diagnosis import Diagnosis, InputText

_ROOT_CAUSE = "Root Cause (first observed failure)"
_SUMMARY_FORM = sought_form(r"\n *(?:tim|host|rnk|xito) +: |Root Cus \(irst")
_SUMMARY_FIELD = re.compile(r" *(?P<name>time|host|rank|exitcode) +: (?P<value>\S{1,255})")
_LAUNCHERS_MAX = 65_536


class Sign(msgspec.Struct):
    """A line that reports a failure."""

    rule: str
    line: Line
    place: Place
    root: bool = False  #: the launcher saw it before any other failure of its node
    stamp: str = ""  #: its time, if another line has it


class FailedProcess(msgspec.Struct):
    """A failed process in torchrun's summary."""

    line: Line  #: the one with the exit code
    place: Place
    code: str
    root: bool
    stamp: str


def endings(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Yield one diagnosis for each way of ending, however many ranks print it."""
    places = Places()
    for input_text in inputs:
        for sign in signs_of_ending(input_text):
            understood(sign.line)
            places.add(sign.rule, sign.line, sign.place)
    return places.diagnoses()


def signs_of_ending(input_text: InputText) -> Iterator[Sign]:
    """Yield the lines that tell how a process ended, not necessarily in order."""
    for line in log_lines(input_text, *WORDS):
        if found := message_in(line):
            rule, named = found
            place = place_of(line, named.get("host", ""), named.get("rank", ""))
            # torchrun reports its own SIGKILL in other words, so this one came from outside.
            yield Sign(rule, line, place, root=rule == "job.killed" and "(exitcode: " in line)
    for entry in summaries(input_text):
        if entry.root:
            yield Sign(rule_for_exit(entry.code), entry.line, entry.place, True, entry.stamp)


def summaries(input_text: InputText) -> Iterator[FailedProcess]:
    """Parse torchrun's summary. The summaries of several nodes may be interleaved."""
    opened: dict[tuple[str, int | None], dict[str, str]] = {}
    for line in log_lines(input_text, _ROOT_CAUSE, " : ", form=_SUMMARY_FORM):
        launcher = (line.host, line.origin.task)
        if _ROOT_CAUSE in line and len(opened) < _LAUNCHERS_MAX:
            opened[launcher] = {"root": "yes"}
        elif (field := _SUMMARY_FIELD.match(line)) and (launcher in opened or len(opened) < _LAUNCHERS_MAX):
            opened.setdefault(launcher, {})[field["name"]] = field["value"]
            if field["name"] == "exitcode":
                fields = opened.pop(launcher)
                place = place_of(line, fields.get("host", ""), fields.get("rank", ""))
                yield FailedProcess(line, place, field["value"], "root" in fields, fields.get("time", ""))
