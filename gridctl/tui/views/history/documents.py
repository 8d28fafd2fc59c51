"""An incident's report and the weekly review: a document with its contents beside it."""

import re
import shlex
import time
from pathlib import Path
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal

from gridctl.control.hosted.caller import Caller
from gridctl.errors import UsageError
from gridctl.history.report import document as blocks
from gridctl.history.report import markdown, page
from gridctl.history.review.week import WEEK_S, week
from gridctl.tui.views.history.base import HistoryView
from gridctl.tui.views.history.controls import Picker
from gridctl.tui.views.history.export import Writer
from gridctl.tui.views.history.lines import TextPane
from gridctl.tui.views.history.typeset import typeset
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Column, Table


class DocumentView(HistoryView):
    """The same document that the command writes as Markdown or HTML."""

    DEFAULT_CSS = """
    DocumentView .side { width: 22; }
    DocumentView.wide .side { width: 46; }
    DocumentView .answer { padding-left: 1; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("right_curly_bracket", "section(1)", "Next section", id="page.next_section"),
        Binding("left_curly_bracket", "section(-1)", "Previous section", id="page.section_before"),
    ]
    suffixes = (".md", ".html")

    def __init__(self) -> None:
        self.page = TextPane()
        super().__init__(self.page)
        self.document: blocks.Document | None = None
        column: Column[tuple[int, str]] = Column("title", "section", lambda entry: entry[1], share=1)
        self.contents = Picker([column], lambda entry: str(entry[0]), lambda _: self.enter(self.page))
        self.stops.append(self.contents)

    def body(self) -> ComposeResult:
        if self.options:
            yield self.filters
        yield Horizontal(Panel("Contents", self.contents, classes="side aside"), self.panel)

    def clear(self) -> None:
        self.document = None
        self.contents.show([])
        self.page.say("")

    def show(self, document: blocks.Document) -> None:
        """Show an answer."""
        self.document = document
        self.panel.label(document.title)
        self.page.draw(lambda width, _: typeset(document, width, ascii=self.ascii))
        self.contents.show(list(enumerate(section.title for section in document.sections)))

    def copied(self) -> str:
        return markdown.write(self.document) if self.document else ""

    def exported(self) -> tuple[str, Writer] | None:
        if (document := self.document) is None:
            return None

        def write(_: Caller, out: Path) -> str:
            out.write_text((page if out.suffix == ".html" else markdown).write(document), encoding="utf-8")
            return f"the {self.name}"

        return re.sub(r"\W+", "-", document.title.partition(":")[0].lower())[:80], write

    def action_section(self, by: int) -> None:
        """Go to the next or previous section."""
        self.contents.action_by(by)

    def on_table_moved(self, _: Table.Moved) -> None:
        if entry := self.contents.current:
            tops = [at for at, line in enumerate(self.page.laid_out) if line and line[0][1] == "heading"]
            self.page.slide(tops[entry[0]])


class ReportView(DocumentView):
    """The postmortem of one incident, or two incidents side by side."""

    name, tab = "report", "closed"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("t", "timeline", "Go to the timeline", id="history.timeline")
    ]
    hints = {
        **DocumentView.hints,
        "history.timeline": "timeline",
        "history.replay": "replay",
        "history.export": "export",
        "page.next_section": "section",
        "history.zoom": "zoom",
    }
    about = ""

    def cli_command(self) -> str:
        return shlex.join(
            ["gridctl", "incident", "report" if self.incident() else "compare", *self.about.split()]
        )

    def incident(self) -> str:
        return "" if " " in self.about else self.about

    def open(self, about: str) -> None:
        self.about = about
        self.reload()

    def reload(self) -> None:
        names = self.about.split()
        self.fetch("Report", lambda call: _report(call, names), self.show)

    def action_timeline(self) -> None:
        """Go to the timeline."""
        for at, title in self.contents.rows:
            if title == "Timeline":
                self.contents.action_to(0)  # the page may have been scrolled away from the cursor
                self.contents.action_to(at)


class ReviewView(DocumentView):
    """The review of one week."""

    name = "review"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("h,left", "week(-1)", "The week before", id="history.week_before"),
        Binding("l,right", "week(1)", "The next week", id="history.next_week"),
    ]
    hints = {
        **DocumentView.hints,
        "history.week_before": "earlier",
        "history.next_week": "later",
        "history.export": "export",
        "page.next_section": "section",
        "history.zoom": "zoom",
    }
    options = {"week": ("last", "2026-W48, last or this")}

    def cli_command(self) -> str:
        return shlex.join(["gridctl", "review", *self.filters.arguments])

    def open(self, about: str) -> None:
        if about:
            self.filters.fields["week"].value = about
        self.reload()

    def reload(self) -> None:
        text = self.filters.apply()["week"] or "last"
        self.fetch("Review", lambda call: _review(call, text), self.show)

    def action_week(self, by: int) -> None:
        """Show the next or previous week, up to this one."""
        try:
            _, from_unix_s, _ = week(self.filters.applied["week"] or "last", time.time())
            self.open(week("this", min(from_unix_s + by * WEEK_S, time.time()))[0])
        except ValueError as error:
            self.console.say(str(error))


def _report(call: Caller, names: list[str]) -> blocks.Document:
    from gridctl.history.report.compare import compare
    from gridctl.history.report.derive import report

    if len(names) not in (1, 2):
        raise UsageError("name one incident, or two to compare them")
    reports = [report(source) for source in call("reports.incident_sources", incidents=names)]
    if len(reports) == 1:
        return blocks.document(reports[0], None)
    rows = [row.texts() for row in compare(*reports)]
    return blocks.Document(
        " and ".join(names), [blocks.Section("Comparison", [blocks.Table(["", *names], rows)])]
    )


def _review(call: Caller, text: str) -> blocks.Document:
    from gridctl.history.review.document import document

    try:
        name, from_unix_s, until_unix_s = week(text, time.time())
    except ValueError as error:
        raise UsageError(str(error)) from None
    if from_unix_s >= time.time():
        raise UsageError(f"week {name} has not begun")
    return document(
        call("reports.review", week=name, from_unix_s=from_unix_s, until_unix_s=until_unix_s), None
    )
