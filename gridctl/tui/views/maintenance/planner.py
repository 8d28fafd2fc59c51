"""The form in which a maintenance's nodes and window are chosen."""

from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, ClassVar, TypeVar, cast

from msgspec.structs import replace
from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.widgets import Input, Static

from gridagent.common.plural import plural
from gridctl.actions.maintenance import WORKS, maintain, propose
from gridctl.errors import GridctlError
from gridctl.model.cluster.hostlist import compress, expand
from gridctl.model.display import units
from gridctl.model.display.live import NodeRow
from gridctl.model.maintenance import Maintenance, Terms
from gridctl.model.security.team import OPERATOR
from gridctl.runbook.maintenance_window import window
from gridctl.tui.data.times import utc
from gridctl.tui.views import columns
from gridctl.tui.views.base import Change, Host, View
from gridctl.tui.views.maintenance import form
from gridctl.tui.views.maintenance.guide import Advice, Guide
from gridctl.tui.views.maintenance.window import WindowView
from gridctl.tui.views.maintenance.wording import line
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Table

if TYPE_CHECKING:
    from gridctl.client.api import Client

T = TypeVar("T")

_KEYS = {"planner.plan": "see the schedule", "planner.next": "next field", "console.back": "back"}
_EXPLAINED = {field.name: text for field, text in form.FIELDS.items()}


class _Field(Input):
    """No value but a filter can hold a question mark, so elsewhere it opens the help, as the footer says."""

    async def _on_key(self, event: events.Key) -> None:
        event.prevent_default()
        if event.character == "?" and not self.value.startswith("/"):
            cast("Host", self.app).command("help")
        else:
            await super()._on_key(event)


class PlannerView(View):
    """Opened on a hostlist, on a /filter, on nothing, on "replan ID", or on "repair HOSTLIST"."""

    DEFAULT_CSS = """
    PlannerView #form { height: auto; padding: 0 1; }
    PlannerView Horizontal { height: 1; }
    PlannerView .label { width: 18; }
    PlannerView Table > .table--cursor { text-style: none; }
    PlannerView Input { width: 30%; background: $panel; }
    PlannerView .meaning { width: 1fr; padding-left: 1; text-wrap: nowrap; text-overflow: ellipsis; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "plan", "See the schedule", priority=True, id="planner.plan"),
        Binding("tab,down", "field(1)", "Next field", priority=True, id="planner.next"),
        Binding("shift+tab,up", "field(-1)", "Previous field", priority=True, id="planner.before"),
    ]
    name = "planner"

    def __init__(self) -> None:
        super().__init__(id=self.name)
        texts = form.texts_of(form.DEFAULTS)
        self._inputs = {
            name: _Field(text, name=name, compact=True, select_on_focus=False) for name, text in texts.items()
        }
        self._labels = {field.name: Static(classes="label") for field in form.FIELDS}
        self._meanings = {name: Static(classes="meaning") for name in texts}
        self._table: Table[NodeRow] = Table(
            columns.NODES, attrgetter("name"), stale=lambda _: bool(self.console.lost)
        )
        self._table.can_focus = False
        rows = (
            Horizontal(self._labels[field.name], self._inputs[field.name], self._meanings[field.name])
            for field in form.FIELDS
        )
        self._form, self._chosen = Panel("", *rows, id="form"), Panel("", self._table)
        self._guide = Guide(self)
        self._about: str | None = None
        self._terms, self._field = form.DEFAULTS, "nodes"
        self._replaces = self._refusal = ""
        self._asking: object = None  #: stands for the request whose answer is wanted
        for field in self._inputs.values():
            field.cursor_blink = False

    def compose(self) -> ComposeResult:
        yield from (self._form, self._chosen, self._guide)

    def cli_command(self) -> str:
        return form.cli_command(self._terms, self._replaces)

    def open(self, about: str) -> None:
        self._asking, self._refusal = None, ""
        if about.startswith("replan "):
            self._load(about)
        elif about.startswith("repair "):
            if about != self._about:  # otherwise the operator has come back, to change it
                self._about = about
                nodes = about.removeprefix("repair ")
                self._fill(replace(form.DEFAULTS, nodes=nodes, work="repair", deferred=False), "")
                self.action_plan()
        elif about != self._about:
            self._about = about
            self._fill(replace(form.DEFAULTS, nodes=about), "")
        self._show()

    def apply_change(self, change: Change) -> None:
        if self.is_current and change.touches("state", "verdict", "ranks", "spare"):
            self._show()

    def lost(self) -> None:
        self._show()

    def take_focus(self) -> None:
        self.screen.set_focus(self._inputs[self._field])
        self._inputs[self._field].select_all()

    def on_descendant_focus(self) -> None:
        if (focused := self.screen.focused) and focused.name in self._inputs and focused.name != self._field:
            self._field = focused.name
            self._show()

    def on_input_changed(self, changed: Input.Changed) -> None:
        changed.stop()
        self._refusal = ""
        self._show()

    def action_field(self, by: int) -> None:
        """Go to the next field, or (-1) the previous one."""
        names = [name for name, field in self._inputs.items() if not field.disabled]
        self._go_to(names[(names.index(self._field) + by) % len(names)])

    def action_plan(self) -> None:
        """Have the controller make the plan and open it, or go to the first invalid field."""
        terms, problems = self._read()
        if problems:
            self._go_to(next(iter(problems)))
        if problems or self._asking or self._about is None:
            return
        preferences, team, replaces = self.console.preferences, self.picture.team, self._replaces
        viewer = f"your role is {team.caller.role}" if team and not team.caller.may(OPERATOR) else ""
        read_only = self.picture.health.why_read_only if self.picture.health else ""

        def plan(client: "Client") -> tuple[Maintenance, str]:
            why = preferences.why_not() or viewer or read_only
            return propose(client, terms, replaces, preferences.who, preview=bool(why)), why

        def planned(answer: tuple[Maintenance, str]) -> None:
            if answer[1]:
                self._previews[answer[0].id] = answer
            self.console.go("window", answer[0].id)

        self._ask(plan, planned)

    @property
    def _previews(self) -> dict[str, tuple[Maintenance, str]]:
        return cast("WindowView", self.console.views[WindowView.name]).previews

    def _ask(self, call: "Callable[[Client], T]", then: Callable[[T], None]) -> None:
        """Call the controller. The answer is dropped if the operator has gone elsewhere meanwhile."""
        token = self._asking = object()

        def answered(answer: T | GridctlError) -> None:
            if self._asking is token and self.is_current:
                self._asking = None
                if isinstance(answer, GridctlError):
                    self._refusal = str(answer)
                else:
                    then(answer)
                self._show()

        self.ask(call, answered, answered)
        self._show()

    def _load(self, about: str) -> None:
        """Fill in a maintenance's terms. One that is not confirmed is simply planned anew."""
        name, self._about = about.removeprefix("replan "), None

        def loaded(old: Maintenance) -> None:
            self._about = about
            left = compress(old.untouched.intersection(expand(old.terms.nodes), self.picture.nodes))
            self._fill(replace(old.terms, nodes=left), old.replaces if old.state == "planned" else old.id)
            self.take_focus()

        if preview := self._previews.get(name):
            loaded(preview[0])
        else:
            self._ask(lambda client: maintain(client, "show", id=name), loaded)

    def _fill(self, terms: Terms, replaces: str) -> None:
        self._replaces, self._field = replaces, "window" if terms.nodes or replaces else "nodes"
        for name, text in form.texts_of(terms).items():
            self._inputs[name].value = text
            self._inputs[name].disabled = bool(replaces) and name in form.FIXED

    def _read(self) -> tuple[Terms, dict[str, str]]:
        terms, problems = form.read({name: field.value for name, field in self._inputs.items()}, self.picture)
        return terms, {name: why for name, why in problems.items() if not self._inputs[name].disabled}

    def _go_to(self, field: str) -> None:
        self._field = field
        self.take_focus()
        self._show()

    def _show(self) -> None:
        terms, problems = self._read()
        self._terms, nodes = terms, self.picture.nodes
        chosen = [nodes[name] for name in expand(terms.nodes)]
        self._table.show(chosen or list(nodes.values()))
        self._chosen.label(
            f"Chosen: {len(chosen)} of {plural(len(nodes), 'node')}" if chosen else "Nodes to choose from"
        )
        self._form.label(f"Replan the rest of {self._replaces}" if self._replaces else "Plan a maintenance")
        meanings = {"work": WORKS.get(terms.work, ""), "nodes": "a hostlist, or a /filter"}
        if chosen:
            meanings["nodes"] = (
                f"{plural(len(chosen), 'node')} with {plural(sum(len(r.ranks) for r in chosen), 'rank')}"
            )
        if terms.window:
            start, end = window(terms.window, self.picture.t_unix_s, terms.per_node_s)
            meanings["window"] = f"{utc(start)} for {units.elapsed(end - start)}"
        for name, shown in self._meanings.items():
            meaning = (
                line(f"! {problems[name]}", "bad")
                if name in problems
                else line(meanings.get(name, ""), "dim")
            )
            shown.update(meaning, layout=False)
        for field in form.FIELDS:
            label = (
                line(f"> {field.label}", "accent") if field.name == self._field else line(f"  {field.label}")
            )
            self._labels[field.name].update(label, layout=False)
        wrong = self._refusal or problems.get(self._field, "")
        text = (
            "Asking the controller; nothing is changed ..."
            if self._asking
            else wrong or _EXPLAINED[self._field]
        )
        self._guide.show(Advice(text, _KEYS, "choose", "warn" if wrong else "accent"))
        self.console.show_footer()
