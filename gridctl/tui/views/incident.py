"""The incident view: findings, recommendation, actions taken, and who handles it."""

import re
from collections.abc import Iterable, Iterator, Mapping
from shlex import quote
from typing import Any, ClassVar

import msgspec
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Vertical
from textual.content import Content
from textual.widgets import Static

from gridagent.common.plural import plural
from gridctl.model.cluster.hostlist import compress
from gridctl.model.display import units
from gridctl.model.display.live import FleetPicture, IncidentRow
from gridctl.model.health.findings import SEVERITIES
from gridctl.model.runs import Incident, Run
from gridctl.tui.data.times import clock, day, moment
from gridctl.tui.views.base import Change, Subject
from gridctl.tui.views.chooser import Chooser
from gridctl.tui.views.decision import SENTENCE, WORD, ReportedFinding, choice_lines, finding_lines
from gridctl.tui.views.detail import Heading, Page, PageView
from gridctl.tui.views.query import Answer
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.text import hanging, short

#: How many of the newest timeline entries and notes are shown.
TIMELINE_MAX, NOTES_MAX = 400, 100
#: The facts and the sections of `incident_lines`.
_PANELS, _LEFT_PANELS = 7, 3
_WIDE_CELLS = 150
#: What a line's text is wrapped behind: a fact's name, an event's time, or blanks.
_HEAD = re.compile(r"[a-z ]{1,11}: +|[0-9:]{8}Z +| +")
_STYLES = {
    r"\b(OPEN|FATAL|CRITICAL|FAILED)\b": "bold $bad",
    r"\b(WARNING|HELD|REFUSED)\b": "$warn",
    r"^COLLECTED\b": "$good",
    r"^ *> .*|(?s:(?<=^recommended: ).*)|\bgridctl .*": "bold $accent",
}


class IncidentView(PageView):
    """One incident. It is queried again when its row or the journal changes."""

    name = "incident"
    DEFAULT_CSS = """
    IncidentView Page { padding: 0; }
    IncidentView .columns, IncidentView .column { height: auto; }
    IncidentView.wide .columns { layout: horizontal; }
    IncidentView Panel { height: auto; padding: 0 1; }
    IncidentView.old Panel Static { color: $dim; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("R", "replay", "Replay the incident", id="incident.replay"),
        Binding("P", "report", "Open its postmortem report", id="incident.report"),
    ]
    hints = {
        "console.fix": "fix",
        "console.acts": "act",
        "incident.replay": "replay",
        "incident.report": "report",
        **PageView.hints,
    }

    def __init__(self) -> None:
        super().__init__()
        self.answer: Answer[Incident] = Answer(self, self.show)
        self._opened_on: FleetPicture | None = None  #: a newly mounted view gets it again, as a whole update
        self._texts = [Static("", markup=False) for _ in range(_PANELS)]
        self._panels = [Panel("", text) for text in self._texts]

    def compose(self) -> ComposeResult:
        with Page(), Vertical(classes="columns"):
            yield Vertical(*self._panels[:_LEFT_PANELS], classes="column")
            yield Vertical(*self._panels[_LEFT_PANELS:], classes="column")
        yield Chooser()

    def action_replay(self) -> None:
        """Replay what is stored of the incident."""
        self.console.replay(self.about)

    def action_report(self) -> None:
        """Open the incident's report."""
        self.console.go("report", self.about)

    def action_section(self, by: int) -> None:
        page = self.query_one(Page)
        tops = sorted(
            panel.virtual_region.y + column.virtual_region.y
            for column in self.query(".column")
            for panel in column.children
        )
        if beyond := [top for top in tops[::by] if (top - page.scroll_y) * by > 0]:
            page.scroll_to(y=beyond[0], animate=False, immediate=True)

    def cli_command(self) -> str:
        return f"gridctl incident show {quote(short(self.about, WORD))}"

    def subject(self) -> Subject | None:
        return Subject("incident", self.about) if self.about else None

    def open(self, about: str) -> None:
        self._opened_on = self.picture
        super().open(about)

    def apply_change(self, change: Change) -> None:
        if change.whole and change.now is not self._opened_on:
            self.answer.invalidate()
        super().apply_change(change)

    def stale_reason(self) -> str:
        return self.answer.stale_reason if self.console.lost or self.answer.refused else ""

    def show(self) -> None:
        health, name = self.picture.health, self.about
        row = _row(self.picture, name)
        self.answer.refresh(
            name,
            lambda client: client.get("incident", name, Incident),
            urgent_key=row,
            lazy_key=health.journal_seq if health else 0,
        )
        self.set_class(bool(self.stale_reason()), "old")
        if (lines := self.lines()) != self._shown_lines:
            self._shown_lines = [*lines]
            self._paint(lines)

    def _paint(self, lines: list[str]) -> None:
        """Give each section a panel, in two columns if there is room."""
        columns = 2 if self.app.size.width >= _WIDE_CELLS else 1
        self.set_class(columns == 2, "wide")
        width = max(8, (self.app.size.width - 1) // columns - 4)
        sections: list[tuple[str, list[str]]] = [("Incident", [])]
        for line in filter(None, lines):
            if isinstance(line, Heading):
                sections.append((line, []))
            else:
                sections[-1][1].append(line.removeprefix("  "))
        for at, panel in enumerate(self._panels):
            panel.display = at < len(sections)
        heights = []
        for panel, text, (title, body) in zip(self._panels, self._texts, sections, strict=False):
            panel.label(title)
            painted = [_painted(line, width) for line in body]
            content = Content("\n").join(_paired(painted, width) if title == "Incident" else painted)
            text.update(content.plain if self.stale_reason() else content)
            heights.append(content.plain.count("\n") + 3)
        for first, last in ((0, _LEFT_PANELS - 1), (_LEFT_PANELS, _PANELS - 1)):  # fill the screen
            rest = max(0, self.size.height - sum(heights[first:last]))
            self._panels[last].styles.min_height = rest if columns == 2 else 0
        self._panels[0].tone("bad" if self.answer.value and self.answer.value.state == "open" else "")

    def lines(self) -> list[str]:
        why_old = self.answer.stale_reason
        notice = [why_old, ""] if why_old else []
        if self.answer.value is not None:
            return [*notice, *incident_lines(self.answer.value, self.picture)]
        row = _row(self.picture, self.about)
        return [*notice, *(_row_lines(row) if row else [f"incident: {short(self.about, WORD)}"])]


def _painted(line: str, width: int) -> Content:
    head = _HEAD.match(line)
    indent = head.end() if head else 0
    content = Content("\n".join(hanging(line[:indent], line[indent:], width))).stylize("$dim", 0, indent)
    for pattern, style in _STYLES.items():
        content = content.highlight_regex(pattern, style=style)
    return content


def _paired(facts: list[Content], width: int) -> list[Content]:
    """Put short facts side by side, so that the recommendation is on the first screen."""
    lines: list[Content] = []
    for fact in facts:
        if lines and max(lines[-1].cell_length, fact.cell_length) < width // 2:
            lines[-1] = lines[-1].pad_right(width // 2 - lines[-1].cell_length) + fact
        else:
            lines.append(fact)
    return lines


def _row(picture: FleetPicture, name: str) -> IncidentRow | None:
    return next((row for row in picture.incidents if row.id == name), None)


def _row_lines(row: IncidentRow) -> Iterator[str]:
    """Return the facts of the list row, shown until the controller has answered."""
    facts = ("id", "state", "severity", "title", "kind", "node", "job", "acked_by", "assigned_to", "decision")
    return (f"{name + ':':<13}{short(getattr(row, name), SENTENCE)}" for name in facts if getattr(row, name))


def incident_lines(incident: Incident, picture: FleetPicture) -> list[str]:
    """Return the whole page, with external text escaped and long lines truncated."""
    sections = (
        ("Members", _members(incident, picture)) if incident.members else ("Assessment", _choice(incident)),
        ("Findings", _findings(incident)),
        ("Plans and runs", _runs(incident, picture.runs)),
        ("Evidence", evidence_lines(incident)),
        ("Notes and links", _notes(incident)),
        ("Timeline", _timeline(incident)),
    )
    lines = [*_answer(incident, picture), *_head(incident, picture.t_unix_s)]
    for title, section in sections:
        if not (title == "Assessment" and incident.is_of_stall):
            lines += ["", Heading(title), *section]
    return lines


def _answer(incident: Incident, picture: FleetPicture) -> Iterator[str]:
    """Yield what to do. The row is newer than the incident, which is fetched only now and then."""
    row = _row(picture, incident.id)
    if fix := row.fix if row else incident.fix:
        yield f"{'recommended:':<13}{short(fix.line, SENTENCE)}" + ("  (press f)" if fix.plans else "")


def _head(incident: Incident, now_unix_s: float) -> Iterator[str]:
    severity = max((finding.severity for finding in _decode_findings(incident)[0]), key=_severity, default="")
    facts = (
        ("incident", incident.id),
        ("state", incident.state.upper() if incident.state == "open" else incident.state),
        ("severity", severity.upper()),
        ("title", incident.title),
        ("kind", incident.kind),
        ("node", incident.node),
        ("nodes", compress(incident.nodes)),
        ("part of", incident.part_of),
        ("job", incident.job),
        ("acked by", incident.acked_by or "nobody"),
        ("assigned to", incident.assigned_to or "nobody"),
        ("opened", f"{moment(incident.opened_unix_s)}, {_ago(incident.opened_unix_s, now_unix_s)}"),
        ("closed", moment(incident.closed_unix_s) if incident.closed_unix_s else ""),
        ("reopened by", incident.reopened_by),
        ("verdict", incident.verdict.replace("_", " ")),
        ("merged into", incident.merged_into),
        ("includes", " ".join(incident.merged[:TIMELINE_MAX])),
    )
    return (f"{name + ':':<13}{short(text, SENTENCE)}" for name, text in facts if text)


def _members(cause: Incident, picture: FleetPicture) -> Iterator[str]:
    rows = {row.id: row for row in picture.incidents}
    for name in cause.members[:TIMELINE_MAX]:
        row = rows.get(name)
        facts = (
            (row.state, row.title, row.fix.text if row.fix else row.decision, row.run) if row else ("closed",)
        )
        yield "  " + "  ".join(short(text, SENTENCE) for text in (name, *facts) if text)
    if more := len(cause.members[TIMELINE_MAX:]):
        yield f"  {more} more: gridctl incidents --members"


def _severity(word: str) -> int:
    return SEVERITIES.index(word) if word in SEVERITIES else -1


def _ago(t_unix_s: float, now_unix_s: float) -> str:
    """Format an age; from two minutes on in whole minutes, to avoid a repaint every second."""
    past_s = now_unix_s - t_unix_s
    return f"{units.elapsed(past_s if past_s < 120 else past_s - past_s % 60)} ago"


def _decode_findings(incident: Incident) -> tuple[list[ReportedFinding], int]:
    """Return the findings, and the number that could not be decoded."""
    found = []
    for data in incident.findings:
        try:
            found.append(msgspec.convert(data, ReportedFinding))
        except msgspec.ValidationError:
            continue
    return found, len(incident.findings) - len(found)


def _findings(incident: Incident) -> Iterator[str]:
    found, unread = _decode_findings(incident)
    if not incident.findings:
        yield "  none: opened manually"
    yield from finding_lines(found)
    if unread:
        yield f"  {unread} more cannot be read: gridctl incident show {short(incident.id, WORD)} -o json"


def _choice(incident: Incident) -> Iterator[str]:
    from gridctl.assess.decide import Choice  # lazy: the console's first screen does not need it

    decision = incident.decision
    reasons = [f"  because {short(why, SENTENCE)}" for why in _texts(decision.get("why"))]
    if decision:
        rules = ", ".join(_texts(decision.get("rules")))
        by = f", by {short(rules, SENTENCE)}" if rules else ""
        yield f"  decided: {short(str(decision.get('decision', '')), WORD)}{by}"
        yield from reasons
    if incident.choice:
        try:
            choice = msgspec.convert(incident.choice, Choice)
        except msgspec.ValidationError as error:
            yield f"  cannot read the assessment: {short(str(error), SENTENCE)}"
        else:
            chance = incident.choice.get("p_24h")
            known = float(chance) if isinstance(chance, int | float) else None
            said = {f"  {decision.get('decision')}", *reasons}
            lines = choice_lines(choice, known, str(incident.choice.get("basis", "")))
            yield from (line for line in lines if line not in said)
    if not decision and not incident.choice:
        yield "  no decision or assessment yet"


def _runs(incident: Incident, runs: Iterable[Run]) -> Iterator[str]:
    known = {run.id: run for run in runs}
    for plan in incident.plans:
        yield f"  plan {short(plan, WORD)}"
    for name in incident.runs:
        run = known.get(name)
        if run is None:
            yield f"  run {short(name, WORD)}"
            continue
        state = short(run.state, WORD).upper()
        began = f"by {short(run.who, WORD)} at {clock(run.started_unix_s)}"
        yield f"  run {short(name, WORD)}: {state}, {began} {short(run.text, SENTENCE)}"
        for step in run.steps:
            line = f"{short(step.state, WORD):<8} {short(step.name, WORD)} {short(step.error, SENTENCE)}"
            yield f"      {line}".rstrip()
    if not incident.plans and not incident.runs:
        yield "  none"


def evidence_lines(incident: Incident) -> Iterator[str]:
    """Yield every evidence collection and, if none succeeded, what a pending action would destroy."""
    from gridctl.runbook.engine.evidence import missing

    for found in incident.evidence:
        state, node = short(str(found.get("state", "")), WORD), short(str(found.get("node", "")), WORD)
        who, at = short(str(found.get("who", "")), WORD), _moment(found, "taken_unix_s", "t_unix_s")
        yield f"  {state.upper()}  {node}, {at}, by {who}"
        if found.get("file"):
            yield f"      {short(str(found['file']), SENTENCE)}"
            digest = short(str(found.get("sha256", "")), 64)
            yield f"      {_number(found.get('bytes'))} bytes, sha256 {digest}"
        elif found.get("text"):
            yield f"      {short(str(found['text']), SENTENCE)}"
    if incident.members:
        yield "  collected for each member: gridctl collect MEMBER"
        return
    yield from (f"  {short(line, 2 * SENTENCE)}" for line in incident.stacks)
    if incident.stacks or any(found.get("state") == "collected" for found in incident.evidence):
        return
    actions = [str(found.get("action")) for found in (incident.decision, *incident.findings)]
    lacking = next((problem.text for action in actions if (problem := missing(incident, action))), "")
    yield f"  {short(lacking or f'none collected: gridctl collect {incident.id}', SENTENCE)}"


def _notes(incident: Incident) -> Iterator[str]:
    entries = [("note", note) for note in incident.notes] + [("link", link) for link in incident.links]
    entries.sort(key=lambda pair: _number(pair[1].get("t_unix_s")))
    if len(entries) > NOTES_MAX:
        yield f"  {plural(len(entries) - NOTES_MAX, 'older entry', 'older entries')} not shown"
    for kind, entry in entries[-NOTES_MAX:]:
        yield f"  {_moment(entry, 't_unix_s')}  {kind} by {short(str(entry.get('who', '')), WORD)}"
        if kind == "link":
            yield f"      {short(str(entry.get('value', '')), SENTENCE)}"
        for line in str(entry.get("reason", "")).splitlines()[:TIMELINE_MAX]:
            yield f"      {short(line, SENTENCE)}"
    if not entries:
        yield "  none"


def _timeline(incident: Incident) -> Iterator[str]:
    """Yield the timeline, oldest first, with a line for each day and times in UTC and local time."""
    shown = incident.timeline[-TIMELINE_MAX:]
    if len(shown) < len(incident.timeline):
        older = plural(len(incident.timeline) - len(shown), "older event")
        yield f"  {older} not shown: gridctl incident show"
    today = ""
    for event in shown:
        if (date := day(event.t_unix_s)) != today:
            today = date
            yield f"  -- {date} --"
        yield f"  {clock(event.t_unix_s)}  {short(event.kind, WORD):<9} {short(event.what, SENTENCE)}"


def _moment(fields: Mapping[str, Any], *names: str) -> str:
    return moment(next((found for name in names if (found := _number(fields.get(name)))), 0.0))


def _number(value: Any) -> float:
    """Return a number from the journal; 0 for any other value."""
    return value if isinstance(value, int | float) and not isinstance(value, bool) else 0


def _texts(value: Any) -> list[str]:
    """Return a list from the journal as strings."""
    return [str(item) for item in value] if isinstance(value, list) else []
