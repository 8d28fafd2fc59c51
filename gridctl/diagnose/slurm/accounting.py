"""Diagnose how jobs ended, from `sacct`, `scontrol show job` and `seff`."""

import re
from collections.abc import Iterator, Sequence

import msgspec

from gridagent.common.plural import plural
from gridctl.diagnose.input.fields import hosts_in
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import blocks, lines_with, sought, understood
from gridctl.diagnose.slurm.stepd import node_failures
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import diagnosis_for_rule

_WORDS = sought("JobID", "JobState=", "Job Wall-clock time", "OUT_OF_ME", "NODE_FAIL")
_BEGINS = re.compile(r"^(?=.*JobID)[^=]*\bState\b|JobState=|^Job Wall-clock time")
#: sacct cuts a state at the width of its column and appends "+".
_RULES = {
    "PENDING (": "slurm.jobs-held",
    "NODE_FAIL": "slurm.node-failure",
    "BOOT_FAIL": "slurm.node-failure",
    "OUT_OF_ME": "slurm.job-memory",
    "FAILED": "slurm.jobs-failed",
    **dict.fromkeys(("TIMEOUT", "DEADLINE", "PREEMPTED", "CANCELLED", "REQUEUED"), "slurm.jobs-stopped"),
    **dict.fromkeys(
        ("COMPLET", "RUNNING", "PENDING", "SUSPENDED", "RESIZING", "CONFIGUR"), "slurm.jobs-well"
    ),
}
_FIELD = re.compile(r"(?:^|\s)(JobId|JobState|NodeList|FailedNode|Reason)=(\S*)")
#: The reasons for which waiting does not help (Slurm's job_state_reason.c).
_HELD = re.compile(r"fail|requeue|down|drained|NotAvail|Never|Invalid|BadConstr", re.IGNORECASE)
#: A row of sacct without its header, as grep leaves it: the state stands before the exit code.
_LONE_ROW = re.compile(
    r"\s*(?P<job>[0-9][\w.+]{0,40})[ |](?:.{0,300}[ |])?(?P<state>[A-Z_]{6,13}\+?)[ |]+"
    r"[0-9]{1,3}:(?P<signal>[0-9]{1,3})(?![0-9:])"
)
_SETTING = re.compile(r"\s*[A-Z][\w/:]{1,40}=")
_SEFF = re.compile(
    r"(Job ID|Array Job ID|Cluster|User/Group|State|Nodes|Cores(?: per node)?|CPU \w+|Job Wall-clock time"
    r"|Memory \w+): (.*)"
)
#: A step that dies of any signal is CANCELLED, even in a COMPLETED job. Only these cancel one on purpose.
_STOP_SIGNALS = ("", "0", "2", "9", "15")
_JOBS_MAX = 65_536


class _Job(msgspec.Struct):
    """A job or one of its steps."""

    job: str
    state: str
    nodes: str
    lines: list[Line]
    signal: str = ""  #: the second part of its exit code


def slurm_jobs(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Yield one diagnosis for each state in which jobs ended."""
    found: dict[str, list[_Job]] = {}
    for input_text in inputs:
        if not any(_BEGINS.search(line) or _LONE_ROW.match(line) for line in lines_with(input_text, *_WORDS)):
            continue  # jobs print their own number too
        for block in blocks(input_text, *_WORDS):
            for job in (*_table(block.lines), *_records(block.lines), *_efficiency(block.lines)):
                if rule := next((rule for state, rule in _RULES.items() if job.state.startswith(state)), ""):
                    understood(*job.lines)
                    if job.state.startswith(("CANCELLED", "COMPLET")) and job.signal not in _STOP_SIGNALS:
                        rule, job.state = "slurm.jobs-failed", f"{job.state} (signal {job.signal})"
                    jobs = found.setdefault(rule, [])
                    jobs += [job] if len(jobs) < _JOBS_MAX else []
    failed = found.pop("slurm.node-failure", [])
    # Of a job on several nodes, accounting does not say which one failed, unless FailedNode was asked for.
    yield from node_failures(
        {job.nodes if hosts_in(job.nodes) == [job.nodes] else "": _said(job) for job in failed}
    )
    explained = {job.job.partition(".")[0] for job in (*failed, *found.get("slurm.job-memory", ()))}
    for rule, jobs in found.items():
        if rule != "slurm.job-memory":
            jobs = [job for job in jobs if job.job.partition(".")[0] not in explained]
        if jobs:
            what = [plural(len(jobs), "record"), *map(_said, jobs[:4])]
            events = [{"job": job.job, "state": job.state, "nodes": job.nodes} for job in jobs]
            yield diagnosis_for_rule(rule, what, events=events, event_count=len(jobs))


def _said(job: _Job) -> str:
    return f"job {job.job}: {job.state}" + (f" on {job.nodes}" if job.nodes else "")


def _table(lines: list[Line]) -> Iterator[_Job]:
    """Parse sacct's table: with a separator, or in the columns that its line of dashes marks."""
    head: Line | None = None
    spans: list[tuple[int, int]] = []
    names: list[str] = []
    separator: str | None = None
    for line in lines:
        if "JobID" in line and "State" in line and "=" not in line:
            separator = match[0] if (match := re.search(r"[^\w\s]{1,3}", line)) else None
            head, spans, names = line, [], [name.strip() for name in line.split(separator)]
        elif head is not None and line.strip() and not line.strip("- "):
            spans = [match.span() for match in re.finditer("-+", line)]
        elif head is None:
            if lone := _LONE_ROW.match(line):
                yield _Job(lone["job"], lone["state"], "", [line], lone["signal"])
        else:
            cells = line.split(separator)
            if len(cells) != len(names):  # empty cells, or "CANCELLED by 0"
                cells = [line[begin:end] for begin, end in spans]
            row = dict(zip(names, map(str.strip, cells), strict=False))
            if (job := row.get("JobID") or row.get("JobIDRaw", ""))[:1].isdecimal():
                yield _Job(
                    job,
                    row.get("State", ""),
                    row.get("FailedNode") or row.get("NodeList", ""),
                    [head, line],
                    row.get("ExitCode", "").partition(":")[2],
                )


def _records(lines: list[Line]) -> Iterator[_Job]:
    records: list[list[Line]] = []
    for line in lines:
        if line.lstrip().startswith("JobId="):
            records.append([line])
        elif records and _SETTING.match(line) and line[:1].isspace():
            records[-1].append(line)
    for record in records:
        fields = dict(reversed(_FIELD.findall("\n".join(record))))
        nodes = fields.get("FailedNode") or fields.get("NodeList", "")
        state = fields.get("JobState", "")
        if state == "PENDING" and _HELD.search(fields.get("Reason", "")):
            state = f"PENDING ({fields['Reason']})"
        yield _Job(fields["JobId"], state, "" if nodes == "(null)" else nodes, record)


def _efficiency(lines: list[Line]) -> Iterator[_Job]:
    job = None
    for line in lines:
        if (field := _SEFF.match(line)) is None:
            continue
        if field[1] == "Job ID":
            yield from [job] if job else []
            job = _Job(field[2].strip(), "", "", [])
        if job is not None:
            job.lines.append(line)
            job.state = field[2].partition(" ")[0] if field[1] == "State" else job.state
    yield from [job] if job else []
