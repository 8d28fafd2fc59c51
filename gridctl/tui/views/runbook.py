"""The guided runbook: a plan and its cost, the confirmation, then its run step by step."""

from collections.abc import Callable
from shlex import quote
from typing import TYPE_CHECKING, Any, ClassVar

from msgspec.structs import replace
from textual.binding import Binding, BindingType

from gridctl.actions.fixing import FIX
from gridctl.actions.registry import VERBS, words
from gridctl.actions.verb import Answers, Verb
from gridctl.common.visible import visible
from gridctl.errors import GridctlError, UsageError
from gridctl.model.plans import Plan, Request
from gridctl.model.runbooks import traits_of
from gridctl.model.runs import Run
from gridctl.tui.views.base import Change, Subject
from gridctl.tui.views.detail import PageView
from gridctl.tui.views.plan import plan_lines, plan_summary, refusal_lines, run_lines

if TYPE_CHECKING:
    from gridctl.client.api import Client

_EMPTY = """\
No plan or run is open.

On a node, press a, then s to plan moving its ranks to a warm spare. Planning changes nothing.
In the runs view, press Enter to open a run, including one that someone else started.
"""
_SIMULATED = "a simulation only plans; `gridctl demo` swaps a node of a real job"
_PLANNERS = {verb.name: verb for verb in VERBS if verb.plans}


class RunbookView(PageView):
    """Plans `ACTION NAME [VALUE ...]` when opened, or shows a plan (p-...) or run (r-...)."""

    name = "runbook"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("R", "again", "plan again", id="runbook.again"),
        Binding("O", "options", "change the plan's options", id="runbook.options"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self.plan: Plan | None = None
        self._run: Run | None = None
        self._pending_text = ""  #: message shown while a query is pending
        self._refused: GridctlError | None = None
        self._preview_reason = ""  #: why the open plan is only a preview
        self._query = 0  #: counts the queries; only the newest one's answer is shown
        self._on_planned: Callable[[], None] | None = None

    def cli_command(self) -> str:
        if (run := self.run) is not None:
            return f"gridctl run attach {quote(run.id)}"
        if self.plan is not None and not self._is_action:
            return self.plan.command
        try:
            verb, name, entered = self._action()
        except UsageError:
            return "gridctl run list"
        return verb.cli_command(name, entered)

    def plan_summary(self, subject: Subject) -> list[str]:
        """Return the title and lines for the confirmation, if `subject` is the open plan."""
        return plan_summary(self.plan) if self.plan and self.plan.id == subject.name else []

    def awaits_confirmation(self) -> bool:
        """Return whether the open plan can be applied, and is what `f` should do now."""
        plan = self.plan
        if plan is None or not self._is_applicable(plan):
            return False
        # A stalled job is more pressing than a plan that does nothing for it.
        is_recovery = self.about.partition(" ")[0] == FIX.name or plan.standing or plan.traits.restarts
        return is_recovery or not self.picture.stalls

    def when_planned(self, then: Callable[[], None]) -> None:
        """Call `then` once the plan that is being made is on the screen, if it can be applied."""
        self._on_planned = then

    def _is_applicable(self, plan: Plan) -> bool:
        is_preview = self.console.preferences.simulated or bool(self._preview_reason)
        is_expired = plan.expires_unix_s <= self.picture.t_unix_s + self.console.age_s
        return self.run is None and not (is_preview or is_expired)

    def subject(self) -> Subject | None:
        if (run := self.run) is not None:
            return Subject("run", run.id, run.node)
        if (plan := self.plan) is not None:
            kind = "reset" if traits_of(plan.runbook).resets else "plan"
            return Subject(kind, plan.id, plan.name, plan.digest)
        return None

    @property
    def run(self) -> Run | None:
        """Return the latest known state of the open run, or of the open plan's run."""
        known = self._run.id if self._run else self.about
        plan = self.plan.id if self.plan else ""
        for run in reversed(self.picture.runs):
            if run.id == known or (plan and run.plan == plan):
                return run
        return self._run

    def open(self, about: str) -> None:
        if about != self.about:
            if self.about:  # the first opening comes after `when_planned`, since the view is mounted late
                self._on_planned = None
            self._query += 1
            self.plan = self._run = None
            self._refused, self._pending_text, self._preview_reason = None, "", ""
        super().open(about)
        if about and not (self.plan or self._run or self._pending_text or self._refused):
            self._begin()

    def renew(self) -> None:
        """Plan afresh: the same action was chosen again, and its earlier plan or run is still shown."""
        if self._is_action and not self._pending_text:
            self._begin()

    def action_options(self) -> None:
        """Edit the values that the plan was made with, such as the spare."""
        if self._is_action and self.run is None:
            self.console.command(f"options {self.about}")
        else:
            self.console.say("only a plan that was made here and is not yet applied has options")

    def action_again(self) -> None:
        """Create a new plan like the open one."""
        if self.console.replaying:
            self.console.say("planning is not available in a replay")
        elif self.run is not None:
            self.console.say("this plan was already applied; press a for actions")
        elif (plan := self.plan) is not None:
            self._plan(plan.name, lambda _: _repeat_request(plan, self.console.preferences.who))
        elif self._is_action:
            self._begin()

    def lines(self) -> list[str]:
        now_unix_s = self.picture.t_unix_s + self.console.age_s
        if (run := self.run) is not None:
            return run_lines(run, now_unix_s, self.line_width)
        if self.plan is not None:
            press = "f" if self.awaits_confirmation() else "a, then a"
            keys = f"press {press}; type {self.plan.name} and a reason."
            if self._is_action:
                keys += " O: options."
            why_not = _SIMULATED if self.console.preferences.simulated else self._preview_reason
            return plan_lines(self.plan, now_unix_s, self.line_width, why_not=why_not, keys=keys)
        if self._refused:
            return refusal_lines(self._refused, self.line_width)
        return [self._pending_text] if self._pending_text else _EMPTY.splitlines()

    def apply_change(self, change: Change) -> None:
        super().apply_change(change)
        if self.is_current:
            self.console.show_footer()

    # Queries

    def _begin(self) -> None:
        if self._is_action:
            try:
                verb, name, entered = self._action()
            except UsageError as error:
                self._on_error(error)
            else:
                self._plan(name, lambda client: verb.run(client, name, entered))
        elif self.about.startswith("p-"):
            name = self.about
            self._pending_text = f"Loading plan {visible(name)} ..."
            self._ask(lambda client: client.get("plan", name, Plan), self._planned)
        elif self.run is None:
            name = self.about
            self._pending_text = f"Loading run {visible(name)} ..."
            self._ask(lambda client: client.get("run", name, Run), self._found)
        self.show()

    @property
    def _is_action(self) -> bool:
        return self.about.partition(" ")[0] in _PLANNERS

    def _action(self) -> tuple[Verb[Request], str, Answers]:
        if not self._is_action or len(given := words(self.about)) < 2:
            raise UsageError(f"usage: :{self.about} NAME")
        verb = _PLANNERS[given[0]]
        return verb, given[1], Answers(self.console.preferences.who, values=verb.given(given[2:]))

    def _ask(self, call: "Callable[[Client], Any]", then: Callable[[Any], None]) -> None:
        self._query = query = self._query + 1

        def take(answer: object) -> None:
            if query != self._query:
                return
            if isinstance(answer, GridctlError):
                self._on_error(answer)
            else:
                then(answer)

        self.ask(call, take, take)

    def _plan(self, name: str, build: "Callable[[Client], Request]") -> None:
        self.plan, self._refused, node = None, None, visible(name)
        self._pending_text = f"Planning for {node}: waiting for its ranks' next step; nothing is changed ..."

        def plan(client: "Client") -> Plan:
            request = build(client)
            self._preview_reason = self.console.preferences.why_not()
            return client.preview(request) if self._preview_reason else client.plan(request)

        self._ask(plan, self._planned)
        self.show()

    def _planned(self, plan: Plan) -> None:
        self.plan, self._pending_text = plan, ""
        self._redraw()
        then, self._on_planned = self._on_planned, None
        if then and self.is_current and self._is_applicable(plan):
            then()

    def _found(self, run: Run) -> None:
        self._run, self._pending_text = run, ""
        self._redraw()

    def _on_error(self, error: GridctlError) -> None:
        self._pending_text = ""
        self._refused = error
        self._on_planned = None
        self._redraw()

    def _redraw(self) -> None:
        self.show()
        self.console.show_footer()


def _repeat_request(plan: Plan, who: str) -> Request:
    if plan.request:
        return replace(plan.request, who=who, incident=plan.incident)
    return Request(
        node=plan.node,
        devices=plan.devices,
        incident=plan.incident,
        assume_dead=plan.assume_dead,
        who=who,
        runbook=plan.runbook,
        waiver=plan.waiver,
    )
