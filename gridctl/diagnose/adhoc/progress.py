"""Diagnose a job's progress over time: silent hangs and non-finite losses.

Utilisation is not progress: a deadlocked collective spins at 100 %, while the step stops advancing and the
power drops. If no hardware reports an error and all ranks stop at once, replacing nodes would not help.
"""

import math
import re
from collections.abc import Iterator, Sequence

import msgspec

from gridagent.common.plural import plural
from gridctl.diagnose.input.fields import TelemetryRow, log_lines, rows_in_order
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import pieces_of, sought_form, understood
from gridctl.diagnose.job.messages import SOURCE_CODE
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import diagnosis_for_rule

_POWER = (
    "power_w",
    "power_w_mean",
    "power_mean_w",
    "mean_power_w",
    "avg_power_w",
    "power",
    "gpu_power_w",
    "watts",
)
_UTIL = (
    "util_pct",
    "util_pct_mean",
    "util",
    "gpu_util",
    "gpu_util_pct",
    "utilization",
    "utilization_gpu",
    "sm_util",
)
_ERRORS = (
    "xid_events",
    "xids",
    "xid_count",
    "nic_errors",
    "link_errors",
    "ib_errors",
    "hw_errors",
    "ecc_errors",
)
_VERSIONS = ("nccl", "nccl_version", "rccl", "driver", "torch", "torch_version", "cuda")
_NOT_FINITE = {"nan", "inf", "-inf", "+inf", "infinity", "-infinity"}
_LOSSES = ("loss", "train_loss", "lm_loss", "grad_norm", "gradnorm", "global_grad_norm")
_LOG_LOSS = re.compile(
    r"(?<![A-Za-z])(?P<name>(?:lm |train(?:ing)?[ _])?loss|grad(?:ient)?[ _]norm)"
    r"(?:[_/][a-z_]{1,20})?[\"'\]]?(?: ?[:=] {0,8}| is | {1,8})(?:[\"']|tensor\()?"
    r"(?P<value>[-+]?(?:nan|inf(?:inity)?))(?![A-Za-z])",
    re.IGNORECASE,
)
_FINITE_NORM = re.compile(r"grad(?:ient)?[ _]norm[\"' :=]{1,12}[0-9.]{0,12}[1-9]", re.IGNORECASE)
_LOG_STEP = re.compile(r"(?:step|iter(?:ation)?)[\"']?[ :=]{1,3}([0-9]{1,12})", re.IGNORECASE)
_LOG_RANK = re.compile(r"\[?rank[ :=]?([0-9]{1,7})", re.IGNORECASE)
#: Every line that matches `_LOG_LOSS` contains one of these, and its form matches `_LOSS_FORM`.
_LOSS_WORDS = ("nan", "NaN", "NAN", "inf", "Inf", "INF")
_LOSS_FORM = sought_form(
    r"[LlNn][Oo][SsRr][SsMm](?:[_/]\w*)?[\"'\]]?(?: ?[:=] *| is | +)(?:[\"']|tnsor\()?"
    r"[+-]?(?:[Nn]A?[Nn]|[Ii][Nn])"
)
_JOBS_MAX = 65_536


class Mean(msgspec.Struct):
    """A running mean."""

    total: float = 0.0
    count: int = 0

    def add(self, value: float | None) -> None:
        """Add a value; ignore None."""
        if value is not None:
            self.total += value
            self.count += 1

    def value(self) -> float | None:
        """Return the mean, or None before the first value."""
        return self.total / self.count if self.count else None


class Job(msgspec.Struct):
    """One job's telemetry so far, in constant memory."""

    job: str
    step: float = -1.0
    lower: float | None = None  #: the last step, if below `step`: two such steps that rise mean a restart
    moved_s: float | None = None  #: when the step last rose
    first_s: float | None = None
    last_s: float | None = None
    readings: int = 0
    longest_s: float = 0.0  #: the longest time from one step to the next while it ran
    power_w: Mean = msgspec.field(default_factory=Mean)  #: while the step rose
    still_power_w: Mean = msgspec.field(default_factory=Mean)  #: since the step last rose
    still_util_pct: Mean = msgspec.field(default_factory=Mean)
    counted: dict[str, float] = {}  #: error counter -> its last value
    errors: float = 0.0
    versions: str = ""
    bad: dict[str, str] = {}  #: rank -> its non-finite value
    bad_at: str = ""
    nulls: dict[str, int] = {}  #: (rank, name) -> consecutive nulls after a value

    def feed(self, row: TelemetryRow) -> None:
        """Process one reading."""
        t_s, step = row.time_s(), row.number("step")
        self._numbers(row)
        for name in _ERRORS:
            if (count := row.number(name)) is not None:
                self.errors += max(count - self.counted.get(name, count), 0.0)
                self.counted[name] = count
        self.errors += row.number("xid") is not None
        if t_s is None or step is None or (self.last_s is not None and t_s < self.last_s):
            return  # an out-of-order record cannot show how long the job was stalled
        self.readings += 1
        self.first_s = t_s if self.first_s is None else self.first_s
        self.last_s = t_s
        self.versions = self.versions or next((f"{n} {row.text(n)}" for n in _VERSIONS if row.text(n)), "")
        went_back = self.lower is not None and self.lower < step < self.step
        self.lower = step if step < self.step else None
        if step > self.step or went_back:
            if self.moved_s is not None:
                self.longest_s = max(self.longest_s, t_s - self.moved_s)
            self.step, self.moved_s = step, t_s
            self.power_w.total += self.still_power_w.total
            self.power_w.count += self.still_power_w.count
            self.still_power_w, self.still_util_pct = Mean(), Mean()
        self.still_power_w.add(row.number(*_POWER))
        self.still_util_pct.add(row.number(*_UTIL))

    def _numbers(self, row: TelemetryRow) -> None:
        for name in _LOSSES:
            key = name.replace("_", "")
            if key not in row.values:
                continue
            value, rank = row.values[key], row.text("rank")
            word = value.strip().lower() if isinstance(value, str) else ""
            gone = self._nulls_mean_nan(f"{rank} {name}", value)
            if word in _NOT_FINITE or gone or (isinstance(value, float) and not math.isfinite(value)):
                self.record_nonfinite(rank or "-", f"{name} is {value}", row.text("step"))

    def _nulls_mean_nan(self, key: str, value: object) -> bool:
        """Return whether repeated nulls follow a number. Strict JSON has no NaN, so they stand for it."""
        if value is not None:
            if len(self.nulls) < 65_536:
                self.nulls[key] = 0
        elif key in self.nulls:
            self.nulls[key] += 1
        return self.nulls.get(key, 0) >= limits().hang["nulls"]

    def record_nonfinite(self, rank: str, what: str, step: str) -> None:
        """Record a non-finite loss or gradient norm."""
        if len(self.bad) < 4096:
            self.bad.setdefault(rank, what)
        self.bad_at = self.bad_at or step

    def still_s(self) -> float:
        """Return how long the step had not advanced at the last reading."""
        return 0.0 if self.last_s is None or self.moved_s is None else self.last_s - self.moved_s


def progress(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose the telemetry of training jobs."""
    jobs: dict[str, Job] = {}
    for row in rows_in_order(inputs, "step iter"):
        has_loss = any(name.replace("_", "") in row.values for name in _LOSSES)
        if row.get("step") is None or (row.time_s() is None and not has_loss):
            continue
        understood(row.input)
        name = row.text("job")
        if name in jobs or len(jobs) < _JOBS_MAX:
            jobs.setdefault(name, Job(name)).feed(row)
    for input_text in inputs:
        yield from _log(jobs, input_text)
    healthy = []
    for job in jobs.values():
        found = [diagnosis for diagnosis in (_nonfinite_diagnosis(job), _hang(job)) if diagnosis is not None]
        yield from found
        if not found and job.readings > 2 and job.longest_s > 0:
            healthy.append(job)
    if healthy and len(healthy) == len(jobs):
        what = f"job {healthy[0].job or '-'} advanced to step {healthy[0].step:g}"
        yield diagnosis_for_rule("progress.well", [what], event_count=0)


def _log(jobs: dict[str, Job], input_text: InputText) -> Iterator[Diagnosis]:
    """Find non-finite values in a training log: "iteration 1200 | lm loss: NAN | grad norm: 0.2"."""
    seen, last, only_norms = Job(""), None, True
    for line in log_lines(input_text, *_LOSS_WORDS, form=_LOSS_FORM):
        begin = line[:2000].lower()
        if ("loss" in begin or "norm" in begin) and (match := _LOG_LOSS.search(line[:2000])):
            if SOURCE_CODE.match(line) and line.lstrip().startswith(("raise ", "assert ", "if ", "print(")):
                continue
            last = line
            only_norms &= all("norm" in one["name"].lower() for one in _LOG_LOSS.finditer(line, 0, 2000))
            step, rank = _LOG_STEP.search(line[:2000]), _LOG_RANK.search(line[:200])
            what = f"{match['name']} is {match['value']}"
            labelled = "-" if line.origin.rank is None else str(line.origin.rank)
            seen.record_nonfinite(rank[1] if rank else labelled, what, step[1] if step else "")
            understood(line)
    if last is not None and only_norms and _finite_after(input_text, last):
        yield diagnosis_for_rule("progress.overflow", [last.strip()])
    else:
        for who, what in seen.bad.items():
            jobs.setdefault("", Job("")).record_nonfinite(who, what, seen.bad_at)


def _finite_after(input_text: InputText, last: Line) -> bool:
    """Return whether the process that printed `last` logged a finite gradient norm afterwards."""
    later = (piece for piece in pieces_of(input_text) if 0 < last.number < piece.numbers[-1])
    return any(
        line.number > last.number and _FINITE_NORM.search(line) and _process(line) == _process(last)
        for piece in later
        if _FINITE_NORM.search(piece)
        for line in piece.lines()
    )


def _process(line: Line) -> tuple[object, ...]:
    return line.host, line.origin.rank, line.origin.task, _LOG_RANK.findall(line, 0, 200)


def _nonfinite_diagnosis(job: Job) -> Diagnosis | None:
    if not job.bad:
        return None
    ranks = sorted(job.bad)
    what = f"{job.bad[ranks[0]]} at step {job.bad_at or 'unknown'}, on {plural(len(ranks), 'rank')}"
    events = [{"rank": rank, "seen": seen} for rank, seen in sorted(job.bad.items())]
    return diagnosis_for_rule("progress.no-number", [what], events=events)


def _hang(job: Job) -> Diagnosis | None:
    limit = limits().hang
    still_s = job.still_s()
    usual_s = max(job.longest_s, limit["still_min_s"] / limit["steps"])
    if job.readings < 3 or still_s < limit["steps"] * usual_s:
        return None
    before_w, now_w = job.power_w.value(), job.still_power_w.value()
    util_pct = job.still_util_pct.value()
    fell = util_pct is None or util_pct >= limit["util_min_pct"]  # else it is idle: it may have ended
    fell = (
        fell
        and before_w is not None
        and now_w is not None
        and now_w <= before_w * (1 - limit["power_fall_min"])
    )
    if not fell and still_s < limit["alone_s"]:
        return None
    what = [f"job {job.job or '-'} has been stuck at step {job.step:g} for {still_s:g} s"]
    util = _format_value(util_pct)
    what.append(
        f"power went from {_format_value(before_w)} to {_format_value(now_w)} W, utilisation {util} %"
    )
    counted = f"hardware errors reported: {job.errors:g}" if job.counted else "hardware errors: unknown"
    what += [counted, f"all ran {job.versions}"] if job.versions else [counted]
    event = {
        "job": job.job,
        "step": job.step,
        "still_s": still_s,
        "power_fell": fell,
        "suspect": job.versions,
    }
    return diagnosis_for_rule(
        "progress.hang-errors" if job.errors else "progress.silent-hang", what, events=[event]
    )


def _format_value(value: float | None) -> str:
    return "unknown" if value is None else f"{value:.0f}"
