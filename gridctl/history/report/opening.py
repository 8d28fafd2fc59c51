"""The five sentences that open a report: what failed, the effect, what was done, the cost, what is left.

Each says only what the journal says, and "unknown" for the rest. Pure.
"""

import datetime
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from gridagent.common.journal import Record
from gridagent.common.plural import plural
from gridagent.wire.proof import DIFFERS
from gridctl.detect.job import dead_ranks
from gridctl.detect.job.dead_jobs import JOB_DIED
from gridctl.history.report.facts import IncidentReport
from gridctl.model import topics
from gridctl.model.cluster.hostlist import compress
from gridctl.model.display.plan_text import routes_of
from gridctl.model.display.units import duration, gpu_time, priced
from gridctl.model.plans import Plan
from gridctl.model.records import parse
from gridctl.model.recovery import ladder
from gridctl.model.recovery.ladder import LadderEvent
from gridctl.model.recovery.quorum import LEFT_OUT, QUORUM_LOST
from gridctl.model.runs import ENDS, Run

#: Of runs and follow-ups, and of the characters of a quoted text. Later sections have them all.
_LISTED_MAX, _QUOTE_MAX = 3, 240
_STALLS = (*dead_ranks.KINDS, *ladder.KINDS)
_OUTCOMES = {"done": "completed", "aborted": "was aborted", "rolled-back": "was rolled back"}


def opening(report: IncidentReport, plans: Mapping[str, Plan], records: Sequence[Record]) -> list[str]:
    """Return the sentences. `plans` are the incident's, by id, and `records` its own."""
    story = _Story(report, plans, records)
    extents = dict.fromkeys(fault.extent for fault in report.faults if fault.extent)
    sentences = {
        "What failed": "; ".join([story.failure(), *extents]),
        "Effect": story.effect(),
        "Done": "; ".join(story.actions()),
        "Cost": story.cost(),
        "Left": "; ".join(story.remains()),
    }
    return [f"{label}: {' '.join(text.split()).rstrip('.')}." for label, text in sentences.items()]


def _quote(text: str) -> str:
    text = text.rstrip(". ")
    return text if len(text) <= _QUOTE_MAX else f"{text[:_QUOTE_MAX]}…"


def _utc(t_unix_s: float) -> str:
    try:
        return f"{datetime.datetime.fromtimestamp(t_unix_s, datetime.UTC):%Y-%m-%d %H:%M:%S} UTC"
    except (ValueError, OverflowError, OSError):  # a node's clock can have any value
        return "an unknown time"


def _ladder_events(records: Sequence[Record]) -> Iterator[LadderEvent]:
    """Yield the well-formed events of the recovery ladder."""
    for record in records:
        try:
            yield msgspec.convert(record.data["ladder"], LadderEvent)
        except (KeyError, msgspec.ValidationError):
            continue


class _Story:
    def __init__(self, report: IncidentReport, plans: Mapping[str, Plan], records: Sequence[Record]) -> None:
        self._report, self._plans, self._incident = report, plans, report.incident
        self._job = f"job {self._incident.job}" if self._incident.job else "the job"
        self._events = list(_ladder_events(records))
        self._evidence = [found for found in report.evidence if found.lines]
        signs_unix_s = [found.t_unix_s for found in report.evidence]
        signs_unix_s += [fault.t_unix_s for fault in report.faults if report.times.stood_s]
        self._began_unix_s = min([self._incident.opened_unix_s, *signs_unix_s])
        kinds = {self._incident.kind, *(found.kind for found in report.evidence)}
        committed = {cut.run for cut in report.cuts if cut.outcome == "commit"}
        #: The runs that gave ranks new processes, even if a later step failed.
        self._moved = [
            run
            for run in report.runs
            if run.id in committed or (run.state == "done" and plans[run.plan].moves_job)
        ]
        self._stalled = bool(kinds & {*_STALLS}) or any(plan.standing for plan in plans.values())
        self._quorum = bool(kinds & {LEFT_OUT, QUORUM_LOST}) or any(p.traits.quorum for p in plans.values())
        changes = [topics.topic_of(parse(r.kind, r.data)) for r in records if r.kind == "incident"]
        #: Why the controller closed it, as a topic.
        self._closing = changes[-1] if changes and self._incident.state == "closed" else ""
        self._died = JOB_DIED in kinds or topics.JOB_DIED in changes

    def failure(self) -> str:
        incident, when = self._incident, _utc(self._began_unix_s)
        if not self._evidence:
            nothing = "nothing, as far as the journal says; " if incident.kind == "manual" else ""
            return f"{nothing}{_quote(incident.title or incident.kind)}, at {when} (no finding is recorded)"
        first = self._evidence[0]
        if first.kind == JOB_DIED:
            return _quote(first.lines[0].replace(". Rank", "; rank", 1))
        how = self._exit()
        if first.kind not in _STALLS:
            then = f"; then {_quote(how)}" if how else ""
            return f"{_quote(incident.title)}, at {when}: {_quote(first.lines[0])}{then}"
        if first.kind == dead_ranks.RANK_SILENT and not how:
            how = f"{incident.node} stopped answering, cause unknown"
        where = f" on {incident.node}" if incident.node else ""
        how = how or f"a rank{where} exited, signal or exception unknown"
        return f"in {self._job}, at {when}, {_quote(how)}"

    def _exit(self) -> str:
        """Return how the first process ended, or what else stopped the job; "" if that is not recorded."""
        exits = [entry.what for entry in self._report.timeline if entry.topic == topics.RANK_EXIT]
        # The signal of a fence is no cause.
        hung = [found.lines[0] for found in self._evidence if found.kind == ladder.JOB_HUNG]
        told = [
            *hung,
            *(line.removeprefix(dead_ranks.EXIT) for line in exits),
            *(event.trouble.text for event in self._events if event.trouble),
            *(found.lines[0] for found in self._evidence if found.kind in (JOB_DIED, *ladder.KINDS)),
        ]
        return next(iter(told), "")

    def effect(self) -> str:
        incident = self._incident
        if self._died:
            lines = next((found.lines for found in self._evidence if found.kind == JOB_DIED), [])
            resume = "".join(f"; {_quote(line.partition('. ')[0])}" for line in lines[2:3])
            return f"{self._job} died{resume}"
        if self._stalled:
            return f"{self._job} {self._stall()}{self._losses()}"
        if self._quorum:
            what = "lost its quorum" if incident.kind == QUORUM_LOST else "went on with fewer replicas"
            return f"{self._job} {what}; quorum steps are not bit-identical to an undisturbed run"
        if self._report.times.pause_s is not None:
            return f"{self._job} paused for {duration(self._report.times.pause_s)}{self._losses()}"
        if self._moved:
            stall = "" if self._report.times.stood_s is None else f", and {self._stall()}"
            return f"{self._job} was stopped and started again{stall}{self._losses()}"
        if incident.members:
            nodes = f"{plural(len(incident.nodes), 'node')} ({_quote(compress(incident.nodes))})"
            return f"it hit {nodes}; their own reports have the effect on jobs"
        whose = self._job if incident.job else "any job"
        return f"unknown; this incident records no stall or pause of {whose}"

    def _is_down(self) -> bool:
        """Return whether the journal has nothing that ends the job's last stall."""
        last = [event.event for event in self._events if event.event in ("trouble", "recovered", "ended")]
        is_over = last[-1] != "trouble" if last else bool(self._moved)
        return self._stalled and not (is_over or self._closing == topics.JOB_RESUMED)

    def _stall(self) -> str:
        if self._closing == topics.RANKS_REPLACED:
            return "stalled, and then still waited for ranks of other nodes"
        if self._closing == topics.JOB_ENDED:
            return "stalled, and then its processes ended"
        if self._is_down():
            return "stalled, and the journal does not show it training again"
        if (stalled_s := self._report.times.stood_s) is None:
            return "stalled for an unknown time"
        lacks_startup = any(fault.lacks_startup for fault in self._report.faults)
        return f"stalled for {duration(stalled_s)}" + (", plus its script's start" if lacks_startup else "")

    def _losses(self) -> str:
        ends = [event.event for event in self._events if event.event in ("recovered", ladder.FAILED_AGAIN)]
        if ends[-1:] == [ladder.FAILED_AGAIN]:
            return ", and failed again before it had made progress; the steps lost are unknown"
        if not self._moved:
            return ""
        plans = [self._plans[run.plan] for run in self._moved]
        if restarts := [plan for plan in plans if plan.traits.restarts]:
            return self._lost_by_restart(restarts[-1])
        # A job that trains on while its rollback is prepared loses those steps too.
        least = "at least " if any(plan.cost.steps_lost and not plan.standing for plan in plans) else ""
        lost = plural(sum(plan.cost.steps_lost for plan in plans), "step")
        worst = min(self._moved, key=lambda run: ("no", "", "unverified", "yes").index(run.identity))
        return f" and lost {least}{lost} (bit-identical: {worst.assurance or 'unknown'})"

    def _lost_by_restart(self, plan: Plan) -> str:
        """The plan counts from a checkpoint. Only the job's first step shows that it has loaded its slots."""
        counted = [fault.steps_lost for fault in self._report.faults if fault.steps_lost is not None]
        has_stepped = any(fault.has_first_step for fault in self._report.faults)
        if has_stepped and counted and sum(counted) < plan.cost.steps_lost:
            return f" and lost {plural(sum(counted), 'step')}"
        return f"; {_quote(plan.cost.basis)}"

    def actions(self) -> Iterator[str]:
        incident, runs = self._incident, self._report.runs
        if earlier := runs[:-_LISTED_MAX]:
            yield plural(len(earlier), "earlier run")
        yield from map(self._run, runs[-_LISTED_MAX:])
        for event in self._events:
            if event.event == "recovered" and event.run and event.run not in {run.id for run in runs}:
                yield f"run {event.run} ({event.rung}, in another incident) brought the job back"
        if incident.members and not runs:
            yield f"see the reports of its {plural(len(incident.members), 'member')}"
        elif not runs:
            made = f" ({plural(len(self._plans), 'plan')} made, none applied)" if self._plans else ""
            yield f"no run was started{made}"
        ends = [event.event for event in self._events if event.event in ("gave-up", "recovered")]
        if ends[-1:] == ["gave-up"]:
            yield "automatic recovery gave up"
        if incident.merged_into:
            yield f"the incident was merged into {incident.merged_into}"
        elif incident.verdict:
            yield f"the incident was closed as {incident.verdict.replace('_', ' ')}"
        elif not runs and self._closing not in ("", incident.title):
            yield f"the incident was closed ({_quote(self._closing)})"

    def _run(self, run: Run) -> str:
        plan = self._plans[run.plan]
        what = ", ".join(filter(None, (plan.purpose, routes_of(plan))))
        outcome = _OUTCOMES.get(run.state, run.state) if run.state in ENDS else f"is still {run.state}"
        why = f": {_quote(run.text)}" if run.text and run.state != "done" else ""
        if run.repeats == DIFFERS:
            why += f", but {_quote(run.repeats_text)}"
        return f"run {run.id} by {run.who or 'an unknown user'} ({what}) {outcome}{why}"

    def cost(self) -> str:
        cost = self._report.cost
        if self._died or self._is_down():
            return "unknown, since the journal does not say for how long the job's GPUs were idle"
        if cost is None:
            if (stalled_s := self._report.times.stood_s) is not None:
                return f"at least {duration(stalled_s)} of all the job's GPUs; their number is unknown"
            return "unknown, since no pause or stall was measured"
        price = priced(cost.gpu_h, cost.usd)
        repeated = any(self._plans[run.plan].cost.steps_lost for run in self._moved)
        if repeated and self._report.faults and all(fault.lost_s for fault in self._report.faults):
            return f"{gpu_time(cost.gpu_h)} of waiting and of repeated steps ({cost.how}; {price})"
        waited = f"{gpu_time(cost.gpu_h)} of waiting ({cost.how}; {price})"
        if any(fault.lacks_startup for fault in self._report.faults):
            waited = f"at least {waited}"
        return waited + (", plus the repeated steps" if repeated else "")

    def remains(self) -> Iterator[str]:
        left = [_quote(found.what) for found in self._report.follow_ups]
        if self._incident.state == "open" and (self._died or self._is_down()):
            left.insert(0, f"{self._job} has to be brought back")
        yield from left[:_LISTED_MAX] or ["nothing, as far as the journal says"]
        if more := left[_LISTED_MAX:]:
            yield plural(len(more), "more follow-up")
