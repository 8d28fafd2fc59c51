"""Lay out a report as sections of plain blocks, which are rendered as Markdown or HTML. Pure."""

import datetime
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from gridagent.common.plural import plural
from gridctl.history.report.charts import Chart
from gridctl.history.report.facts import Choice, Cut, Evidence, IncidentReport, Plot, Suppressed
from gridctl.history.report.plots import NOT_STORED
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.display import units
from gridctl.model.display.units import priced
from gridctl.model.maintenance import TICKETS
from gridctl.model.runs import StepRun

#: Maximum characters of a timeline entry.
ENTRY_CHARS_MAX = 600
CLOCK_CHANGED = "unknown: a clock was changed"


class Text(msgspec.Struct, frozen=True):
    """A paragraph."""

    text: str


class Items(msgspec.Struct, frozen=True):
    """A list; an item may end in a command."""

    items: Sequence[tuple[str, str]]


class Raw(msgspec.Struct, frozen=True):
    """Verbatim lines."""

    lines: Sequence[str]


class Table(msgspec.Struct, frozen=True):
    """Rows of text. Without `heads`, the first column is the header."""

    heads: Sequence[str]
    rows: Sequence[Sequence[str]]


class Links(msgspec.Struct, frozen=True):
    """Links that users added: (text, URL)."""

    links: Sequence[tuple[str, str]]


class Figure(msgspec.Struct, frozen=True):
    """A plot and the events marked on it."""

    plot: Plot
    marks: Sequence[tuple[float, str]]


Block = Text | Items | Raw | Table | Links | Figure | Chart


class Section(msgspec.Struct, frozen=True):
    """A heading and its blocks."""

    title: str
    blocks: list[Block]


class Document(msgspec.Struct, frozen=True):
    """A title and its sections."""

    title: str
    sections: list[Section]


class Clock:
    """Formats timestamps in UTC and in the reader's zone; None is this machine's zone."""

    def __init__(self, zone: datetime.tzinfo | None) -> None:
        self._zone = zone

    def utc_and_local(self, t_unix_s: float) -> tuple[str, str]:
        """Return UTC to the millisecond, and local time with its offset; both are empty for time 0."""
        if not t_unix_s:
            return "", ""
        try:
            utc = datetime.datetime.fromtimestamp(t_unix_s, datetime.UTC)
            local = utc.astimezone(self._zone)
        except (ValueError, OverflowError, OSError):  # a node's clock can have any value
            return f"{t_unix_s!r} s", ""
        return f"{utc:%Y-%m-%d %H:%M:%S}.{utc.microsecond // 1000:03d}", f"{local:%Y-%m-%d %H:%M:%S %z}"

    def format(self, t_unix_s: float) -> str:
        """Return UTC and local time in one string."""
        utc, local = self.utc_and_local(t_unix_s)
        return f"{utc} UTC ({local})" if local else utc


def document(report: IncidentReport, zone: datetime.tzinfo | None) -> Document:
    """Lay out a report. Equal reports and zones give equal documents."""
    clock = Clock(zone)
    made = (
        Section("Summary", [Items([(line, "") for line in report.summary])]),
        Section("Facts", [Table([], [*_facts(report, clock)])]),
        Section("Open follow-ups", [*_follow_ups(report)]),
        Section("Duration and cost", [Table([], [*_durations_and_cost(report)])]),
        Section("Timeline", [_timeline(report, clock)]),
        Section("Evidence", [*_evidence(report, clock)]),
        Section("Decisions and rejected alternatives", [*_decisions(report, clock)]),
        Section("Suppressed findings", [*_suppressed(report, clock)]),
        Section("Plans and confirmations", [*_plans(report, clock)]),
        Section("Runs", [*_runs(report, clock)]),
        Section("Handover", [*_handover(report, clock)]),
        Section("Loss and step time at the boundary", [*_losses(report)]),
        Section("Telemetry around the event", [Figure(plot, report.marks) for plot in report.plots]),
        Section("Notes and links", [*_notes_and_links(report, clock)]),
        Section("Earlier incidents of the node", [*_earlier(report, clock)]),
        Section("Source records", [*_origin(report)]),
    )
    incident = report.incident
    title = f"Incident {incident.id}: {incident.title or incident.kind}"
    return Document(title, [section for section in made if section.blocks])


def _table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[Table]:
    if kept := [*rows]:
        yield Table(heads, kept)


def _facts(report: IncidentReport, clock: Clock) -> Iterator[tuple[str, str]]:
    incident, node = report.incident, report.node
    facts = (
        ("state", incident.state),
        ("verdict", incident.verdict.replace("_", " ") or "none yet"),
        ("kind", incident.kind),
        ("node", incident.node),
        ("nodes", ", ".join(incident.nodes)),
        ("members", ", ".join(incident.members)),
        ("part of", incident.part_of),
        ("job", incident.job),
        ("rack", node.rack),
        ("node class", node.node_class),
        ("GPU", node.gpu_model),
        ("driver", node.driver),
        ("serial number", node.serial),
        ("opened", clock.format(incident.opened_unix_s)),
        ("closed", clock.format(incident.closed_unix_s)),
        ("acknowledged by", incident.acked_by),
        ("assigned to", incident.assigned_to),
        ("merged into", incident.merged_into),
        ("includes", ", ".join(incident.merged)),
    )
    return ((name, text) for name, text in facts if text)


def _follow_ups(report: IncidentReport) -> Iterator[Block]:
    if report.follow_ups:
        yield Items([(found.what, found.command) for found in report.follow_ups])
    else:
        yield Text("None recorded in the journal.")


def _seconds(seconds: float | None, fallback: str) -> str:
    return fallback if seconds is None else units.duration(seconds)


def _durations_and_cost(report: IncidentReport) -> Iterator[tuple[str, str]]:
    times, cost = report.times, report.cost
    done = any(run.state == "done" for run in report.runs)
    undecided = report.runs and report.evidence and not report.decisions
    no_run = "no decision" if undecided else "no run started"
    for what, seconds, took_place, fallback in (
        ("first symptom to detection", times.detect_s, report.evidence, "no findings"),
        ("detection to first decision", times.decide_s, report.decisions, "no decision"),
        ("first decision to first run", times.act_s, report.runs and not undecided, no_run),
        ("first symptom to end of last run", times.resolve_s, done, "no run completed"),
    ):
        unmeasured = CLOCK_CHANGED if report.evidence else "not applicable: no findings"
        yield what, _seconds(seconds, unmeasured if took_place else fallback)
    yield "handover pause", _seconds(times.pause_s, "no handover")
    if times.stood_s is not None:
        yield "job stalled (fault to resumption)", _seconds(times.stood_s, "")
    if cost is None:
        yield "GPU time lost", "unknown: no handover"
        return
    yield "GPU time lost", f"{units.gpu_time(cost.gpu_h)} ({cost.how})"
    known = priced(cost.gpu_h, cost.usd)
    at = "" if cost.usd_per_gpu_h is None else f", at {units.money(cost.usd_per_gpu_h)} per GPU-hour"
    yield "cost in USD", known + at


def _timeline(report: IncidentReport, clock: Clock) -> Table:
    rows = [[*clock.utc_and_local(m.t_unix_s), m.kind, _short(m.what)] for m in report.timeline]
    return Table(["UTC", "local", "kind", "what"], rows)


def _short(text: str) -> str:
    """Truncate a timeline entry. Long notes appear in full in a later section."""
    return text if len(text) <= ENTRY_CHARS_MAX else f"{text[:ENTRY_CHARS_MAX]}…"


def _evidence(report: IncidentReport, clock: Clock) -> Iterator[Block]:
    if not report.evidence:
        by = "maintenance or quarantine" if report.incident.kind in TICKETS else "an operator"
        by = {
            "attestation_failed": "a failed attestation",
            "auto_disarmed": "a rollback criterion",
            NODE_DRAINED: "a drain",
        }.get(report.incident.kind, by)
        yield Text(f"No findings: the incident was opened by {by}.")
    for found in report.evidence:
        by = ", ".join(filter(None, (found.layer, found.rule)))
        yield Text(
            f"{clock.format(found.t_unix_s)}: {found.kind} on {found.device}, {found.severity}, recommends"
            f" {found.action} ({by}; record {found.seq})"
        )
        yield from _lines(found)
    heads = ["UTC", "local", "node", "state", "by", "file", "SHA-256"]
    yield from _table(
        heads,
        (
            [*clock.utc_and_local(a.t_unix_s), a.node, a.state, a.who, a.file, a.sha256]
            for a in report.archives
        ),
    )


def _lines(found: Evidence | Suppressed) -> Iterator[Block]:
    yield Raw(found.lines)
    if found.raw:
        yield Text("In the log:")
        yield Raw(found.raw)


def _decisions(report: IncidentReport, clock: Clock) -> Iterator[Block]:
    if not report.decisions and not report.choices:
        yield Text("No alternatives were weighed." if report.plans else "Nothing was decided.")
    for decision in report.decisions:
        rules = ", ".join(decision.rules)
        yield Text(f"{clock.format(decision.t_unix_s)}: detection decided {decision.decision} by {rules}")
        yield Raw(decision.why)
    for choice in report.choices:
        yield from _choice(choice, clock)


def _choice(choice: Choice, clock: Clock) -> Iterator[Block]:
    wanted = "" if choice.wanted == choice.action else f" (wanted: {choice.wanted})"
    how = "automatic" if choice.automatic else "manual"
    close = "; a close call" if choice.uncertain else ""
    yield Text(
        f"{clock.format(choice.t_unix_s)}: recommended {choice.action}{wanted}, {how}{close}."
        f" P(fault in 24 h) {choice.p_24h:.2g}, {choice.basis}"
    )
    yield Raw(choice.why)
    rows = [
        [
            option.action,
            units.gpu_time(option.gpu_h),
            priced(option.gpu_h, option.usd),
            option.rejected or "chosen",
            "; ".join(option.parts),
        ]
        for option in choice.options
    ]
    yield from _table(["alternative", "loss in 24 h", "USD", "rejected because", "breakdown"], rows)


def _suppressed(report: IncidentReport, clock: Clock) -> Iterator[Block]:
    for found in report.suppressed:
        yield Text(
            f"{clock.format(found.t_unix_s)}: {found.kind} on {found.device}, suppressed by {found.rule}"
        )
        yield from _lines(found)


def _plans(report: IncidentReport, clock: Clock) -> Iterator[Block]:
    heads = ["plan", "UTC", "local", "by", "what", "expected pause", "applied as"]
    yield from _table(
        heads,
        (
            [
                p.id,
                *clock.utc_and_local(p.t_unix_s),
                p.who,
                p.what,
                units.duration(p.pause_s),
                p.run or "never",
            ]
            for p in report.plans
        ),
    )
    for plan in report.plans:
        lines = [*plan.accepted, *plan.notes, *plan.comparison]
        if plan.run and lines:
            yield Text(f"Plan {plan.id} as confirmed:")
            yield Raw(lines)
    yield from _table(
        ["UTC", "local", "who", "how", "reason", "plan", "run"],
        ([*clock.utc_and_local(g.t_unix_s), g.who, g.how, g.reason, g.plan, g.run] for g in report.gates),
    )


def _runs(report: IncidentReport, clock: Clock) -> Iterator[Block]:
    for run in report.runs:
        why = f" ({' '.join(filter(None, (run.code, run.text)))})" if run.code or run.text else ""
        yield Text(f"{run.id} by {run.who or 'an unknown user'}, plan {run.plan}: {run.state}{why}")
        if run.repeats_text:
            yield Text(f"repeated steps: {run.repeats_text}")
        rows = [
            [
                *clock.utc_and_local(step.started_unix_s),
                step.name,
                step.state,
                _step_duration(step),
                " ".join(filter(None, (step.code, step.error))) or step.text,
            ]
            for step in run.steps
        ]
        yield from _table(["UTC", "local", "step", "state", "took", "what"], rows)


def _step_duration(step: StepRun) -> str:
    took_s = step.ended_unix_s - step.started_unix_s
    return (units.duration(took_s) if took_s >= 0 else CLOCK_CHANGED) if step.ended_unix_s else ""


def _handover(report: IncidentReport, clock: Clock) -> Iterator[Block]:
    yield from _table(
        ["phase", "UTC", "local", "last", "reports"],
        (
            [
                p.phase,
                *clock.utc_and_local(p.first_unix_s),
                f"+{p.last_unix_s - p.first_unix_s:.3f} s",
                str(p.told),
            ]
            for p in report.phases
        ),
    )
    for cutover in report.cuts:
        yield Table([], [*_cutover_facts(cutover, clock)])
        rows = [
            [rank, part, digest]
            for rank, parts in sorted(cutover.digests.items())
            for part, digest in sorted(parts.items())
        ]
        if rows and cutover.outcome == "commit":
            yield Text("Moved state: the digests of the restored and the captured state matched.")
        yield from _table(["rank", "state", "SHA-256"], rows)


def _cutover_facts(cutover: Cut, clock: Clock) -> Iterator[tuple[str, str]]:
    yield "run", cutover.run
    yield "outcome", cutover.outcome
    yield "boundary", f"before step {cutover.boundary_step}, generation {cutover.epoch}"
    if cutover.back_to_step is not None:
        yield "went back to", f"the snapshot before step {cutover.back_to_step}"
    yield "pause", f"{cutover.pause_s * 1000:.3f} ms"
    yield "from", clock.format(cutover.from_unix_s)
    yield "until", clock.format(cutover.to_unix_s)
    yield "state", units.size(cutover.state_bytes)
    if cutover.key_ids:
        yield (
            "encrypted with keys",
            ", ".join(f"{key} (rank {rank})" for rank, key in sorted(cutover.key_ids.items())),
        )
    if cutover.attestation:
        yield (
            "attestation",
            ", ".join(f"{node}: {text}" for node, text in sorted(cutover.attestation.items())),
        )
    yield "parts", ", ".join(f"{name} {ms:.3f} ms" for name, ms in sorted(cutover.parts_ms.items()))


def _losses(report: IncidentReport) -> Iterator[Block]:
    for cutover in report.cuts:
        durations = [
            f"{name} {units.step_time(value)}"
            for name, value in (("before", cutover.step_s_before), ("after", cutover.step_s_after))
            if value is not None
        ]
        if durations:
            yield Text(f"Step time measured by run {cutover.run}: {', '.join(durations)}.")
        if cutover.back_to_step is not None:
            yield Text(
                f"The job stopped before step {cutover.boundary_step}, and went on with step"
                f" {cutover.back_to_step}. A step that ran twice shows the mean of both times that it ran."
            )
    if report.cuts and not report.losses:
        yield Text(f"Losses: {NOT_STORED}.")
    heads = ["step", "side", "loss (mean of the ranks)", "step time"]
    yield from _table(
        heads,
        (
            [
                str(loss.step),
                loss.side,
                "unknown" if loss.loss is None else f"{loss.loss:.9g}",
                units.step_time(loss.step_s, "unknown"),
            ]
            for loss in report.losses
        ),
    )


def _notes_and_links(report: IncidentReport, clock: Clock) -> Iterator[Block]:
    for note in report.incident.notes:
        yield Text(f"{clock.format(note['t_unix_s'])}: {note['who']}")
        yield Raw(str(note["reason"]).splitlines())
    if links := report.incident.links:
        yield Links([(f"{link['who']}: {link['reason']}", str(link["value"])) for link in links])


def _earlier(report: IncidentReport, clock: Clock) -> Iterator[Block]:
    rows = (
        [earlier.incident, *clock.utc_and_local(earlier.opened_unix_s), earlier.kind]
        for earlier in report.earlier
    )
    yield from _table(["incident", "UTC", "local", "kind"], rows)


def _origin(report: IncidentReport) -> Iterator[Block]:
    yield Text(
        f"Records {report.first_seq} to {report.last_seq} of the journal; the last has the hash"
        f" {report.last_hash}. Check the hash chain with gridctl journal verify."
    )
    if report.unread:
        yield Text(f"Skipped {plural(report.unread, 'malformed record')}.")
