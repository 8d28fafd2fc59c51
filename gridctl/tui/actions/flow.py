"""The flow from a key press to an action: menu, arming, confirmation and result."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from shlex import join
from typing import TYPE_CHECKING, Any, ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.screen import ModalScreen
from textual.widgets import Static

from gridagent.common import duration
from gridagent.common.plural import plural
from gridctl.actions.fixing import FIX, shown_fix
from gridctl.actions.nodes import COLLECT, REHEARSE, preview_rehearsal
from gridctl.actions.planning import SWAP
from gridctl.actions.registry import VERBS, find, words
from gridctl.actions.runs import APPLY
from gridctl.actions.verb import BLAST, BULK_MAX, DISRUPTIVE, FLEET, READ_ONLY, Answers, Verb
from gridctl.common.visible import visible
from gridctl.errors import GridctlError, Refused, UsageError
from gridctl.model.cluster import hostlist
from gridctl.model.recovery.fixes import Fix
from gridctl.model.recovery.rehearsals import CONFIRMATION, NODES_MIN, Rehearsal
from gridctl.model.security.team import Approval, ApprovalRequest
from gridctl.tui.actions.confirm import Confirm, Field, Question
from gridctl.tui.actions.host import ActionHost
from gridctl.tui.actions.menu import Menu
from gridctl.tui.actions.subjects import describe, resolve
from gridctl.tui.bindings import key_of
from gridctl.tui.settings.keys import key_word
from gridctl.tui.views.base import Subject, View

if TYPE_CHECKING:
    from gridctl.client.api import Client

_SHOWN_MAX = 6
#: What an incident's menu offers for its node. The small letters are the incident's own.
_REMEDIES: tuple[Verb[Any], ...] = (replace(SWAP, key="S"), replace(COLLECT, key="C"))


MINUTES = 10
MINUTES_MAX = 60


class Arming:
    """The arming timer. `clock` returns seconds; `why_not`, why this console may never act, or ""."""

    def __init__(self, clock: Callable[[], float], why_not: Callable[[], str]) -> None:
        self._clock, self._why_not = clock, why_not
        self._until_s = float("-inf")

    def arm(self, minutes: int = MINUTES) -> None:
        """Arm the console. Raises `Refused` if it may not act, `UsageError` for an invalid duration."""
        if not 1 <= minutes <= MINUTES_MAX:
            raise UsageError(f"cannot arm for {minutes} minutes: choose 1 to {MINUTES_MAX}")
        if why := self._why_not():
            raise Refused("read-only", why)
        self._until_s = self._clock() + 60.0 * minutes

    def disarm(self) -> None:
        """Make the console read-only again."""
        self._until_s = float("-inf")

    @property
    def left_s(self) -> float:
        """Return the seconds until the arming expires; 0 if read-only."""
        return max(0.0, self._until_s - self._clock())


class ResultDialog(ModalScreen[None]):
    """Shows an action's result of several lines. It stays until Esc: it may appear while somebody types."""

    CSS = """
    ResultDialog { align: center middle; }
    ResultDialog > VerticalScroll { width: 96%; max-width: 110; height: auto; max-height: 90%;
                              background: $surface; border: round $accent; padding: 0 1; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "close", "Back", priority=True)]

    def __init__(self, text: str) -> None:
        super().__init__()
        self.text = "\n".join(map(visible, text.split("\n")))

    def compose(self) -> ComposeResult:
        with VerticalScroll() as frame:
            frame.border_subtitle = "Esc: back"
            yield Static(self.text, markup=False)

    def action_close(self) -> None:
        """Dismiss the dialog once, however often the key was pressed."""
        if self.is_active:
            self.dismiss()


class ActionFlow:
    """Runs actions for the operator `who`. `why_not` returns why this console may never act, or ""."""

    def __init__(self, app: ActionHost, who: str, why_not: Callable[[], str]) -> None:
        self._app, self._who = app, who
        self.arming = Arming(app.clock, why_not)

    # Arming

    def arm(self, minutes: int = MINUTES) -> None:
        """Arm the console, and show the result or the refusal."""
        try:
            self._check_live()
            self.arming.arm(minutes)
        except GridctlError as error:
            self._app.say(str(error))
            return
        self._app.say(f"armed for {plural(minutes, 'minute')}; :disarm ends it")
        self._app.show_age()

    def disarm(self) -> None:
        """Make the console read-only again."""
        self.arming.disarm()
        self._app.say("read-only again")
        self._app.show_age()

    def _check_live(self) -> None:
        if self._app.replaying:
            raise Refused("read-only", "actions are not available in a replay")

    # Choosing an action

    def menu(self) -> None:
        """Show the actions for the marked rows, or else for the row under the cursor."""
        subjects = self._app.current_view.subjects()
        offers = self.offers(self._app.current_view)
        if not offers:
            self._app.say("no actions available here")
            return
        title = f"{_abbreviate([subject.name for subject in subjects]) or FLEET}: choose an action"

        suggested = self._from_view("suggested_values") or {}

        def chosen(verb: Verb[Any] | None) -> None:
            if verb is not None:
                self._begin(verb, self._targets(verb, subjects), suggested, ask=bool(suggested))

        self._app.push_screen(Menu(title, offers), chosen)

    def offers(self, view: View) -> list[tuple[Verb[Any], str]]:
        """Return the actions for a view's selection, each with why it is unavailable now, or ""."""
        subjects = view.subjects()
        kinds = {subject.kind for subject in subjects[:1]}
        kinds |= {FLEET} if "node" in kinds else set()
        found = [verb for verb in VERBS if verb.name != FIX.name and _is_offered(verb, view.name, kinds)]
        if "incident" in kinds and self._targets(SWAP, subjects):
            found += _REMEDIES
        offers = [(verb, self._why_not(verb, self._targets(verb, subjects))) for verb in found]
        if (fix := self._fix_of(subjects)) is None:
            return offers
        first = replace(FIX, on=subjects[0].kind, text=f"RECOMMENDED: {fix.text if fix.plans else fix.line}")
        why_not = "" if fix.plans or fix.run else "gridctl has nothing to plan for this"
        # Beside a recommendation, a swap that cannot be made would only contradict it.
        return [(first, why_not), *(offer for offer in offers if not (offer[0] is _REMEDIES[0] and offer[1]))]

    def _fix_of(self, subjects: Sequence[Subject]) -> Fix | None:
        return (
            shown_fix(self._app.picture, subjects[0].kind, subjects[0].name) if len(subjects) == 1 else None
        )

    def has_fix(self) -> bool:
        """Return whether `fix` has something to do in the visible view."""
        if self._app.lost or self._app.is_taking_input:
            return False
        return bool(self._app.picture.stalls or self._fix_of(self._app.current_view.subjects()))

    def fix(self) -> None:
        """Confirm the open plan; or else plan the recommended action, and then confirm that.

        The action is the selection's or, if that has none, the one for the job that exits first.
        """
        if self._from_view("awaits_confirmation"):
            self._confirm_open_plan()
            return
        subjects = self._app.current_view.subjects()
        if self._fix_of(subjects) is None:
            subjects = [Subject("job", stall.job) for stall in self._app.picture.stalls[:1]]
        if subjects:
            self._begin_fix(subjects[0])
        else:
            self._app.say("nothing to fix here: select an open incident")

    def _begin_fix(self, subject: Subject) -> None:
        fix, picture = self._fix_of([subject]), self._app.picture
        if fix and fix.run:
            self._app.go("runbook", fix.run)
        elif fix and not fix.plans:
            self._app.say(fix.line)
        else:
            is_twice = subject.name in picture.nodes and any(job.name == subject.name for job in picture.jobs)
            self._inspect(FIX, f"{subject.kind}/{subject.name}" if is_twice else subject.name, {})
            self._from_view("when_planned", self._confirm_open_plan)

    def _confirm_open_plan(self) -> None:
        # A dialog that opened over another, or over the prompt, would take keys that were meant for those.
        if self._app.is_taking_input:
            return
        subjects = self._app.current_view.subjects()
        if subjects and (apply := find(APPLY.name, subjects[0].kind)):
            self._begin(apply, subjects, {}, ask=False)

    def _targets(self, verb: Verb[Any], subjects: Sequence[Subject]) -> Sequence[Subject]:
        """Return what the action applies to. An open incident stands for its node."""
        if verb.on == "node" and (names := {s.name for s in subjects if s.kind == "incident"}):
            nodes = {i.node for i in self._app.picture.incidents if i.id in names and i.state == "open"}
            return [Subject("node", node) for node in sorted(nodes - {""})]
        return [Subject(FLEET, FLEET)] if verb.on == FLEET else subjects

    def command(self, text: str) -> bool:
        """Run `arm [MINUTES]`, `disarm` or `VERB NAME [VALUE]`. Return whether `text` was one of them."""
        verb, *rest = words(text) or [""]
        if verb == "arm":
            try:
                self.arm(math.ceil(duration.parse_s(" ".join(rest), "m") / 60) if rest else MINUTES)
            except ValueError:
                raise UsageError(f"arm {rest[0][:20]!a}: expected a number of minutes, or 30m, 1h") from None
        elif verb == "disarm":
            self.disarm()
        elif verb == "options" and rest and _is_verb(rest[0]):
            self._run_named(rest[0], rest[1:], ask=True)
        elif _is_verb(verb) and (rest or verb not in self._app.places):
            self._run_named(verb, rest, ask=False)
        else:
            return False
        return True

    def _run_named(self, word: str, rest: list[str], *, ask: bool) -> None:
        verb, subjects, values = resolve(word, rest, self._app.picture, self._app.current_view.subjects())
        self._begin(verb, subjects, verb.given(values), ask=ask)

    def _from_view(self, method: str, *arguments: object) -> Any:
        """Call a method that only some views have."""
        found = getattr(self._app.current_view, method, None)
        return found(*arguments) if found else None

    def begin(self, verb: Verb[Any], subjects: Sequence[Subject], value: str = "") -> None:
        """Prompt for what the action needs and run it, or show why it is unavailable."""
        self._begin(verb, subjects, {param.name: value for param in verb.params[:1] if value}, ask=False)

    def _begin(
        self, verb: Verb[Any], subjects: Sequence[Subject], values: Mapping[str, str], *, ask: bool
    ) -> None:
        """With `ask`, a plan's values are shown for editing even if none is missing."""
        if why := self._why_not(verb, subjects):
            self._app.say(f"{verb.name}: {why}")
        elif verb.name == FIX.name:
            self._begin_fix(subjects[0])
        elif verb.level == READ_ONLY:
            name = _joined(verb, subjects)[0].name
            ask = (
                ask
                or not verb.plans
                or any(field.wrong(field.initial) for field in _value_fields(verb, values))
            )
            if ask:
                self._ask_values(verb, name, values, partial(self._inspect, verb, name))
            else:
                self._inspect(verb, name, values)
        elif not self.arming.left_s:
            is_plan = bool(self._from_view("plan_summary", subjects[0]))
            self._offer_arming(lambda: self._begin(verb, subjects, values, ask=ask), low=is_plan)
        elif verb is REHEARSE:
            nodes = [subject.name for subject in subjects]
            self._app.say("checking that the nodes are idle ...")
            self._app.ask(lambda client: preview_rehearsal(client, nodes), self._confirm_rehearsal)
        elif verb.preview:
            self._ask_values(
                verb, _joined(verb, subjects)[0].name, values, partial(self._preview, verb, subjects)
            )
        else:
            self._confirm(verb, subjects, values)

    def _why_not(self, verb: Verb[Any], subjects: Sequence[Subject]) -> str:
        if self._app.replaying:
            return "actions are not available in a replay"
        if verb is REHEARSE and not NODES_MIN <= len(subjects) <= BULK_MAX:
            return f"mark {NODES_MIN} to {BULK_MAX} nodes, or :rehearse HOSTLIST"
        if not subjects:
            return f"mark nodes, or :{verb.name} HOSTLIST"
        if len(subjects) > BULK_MAX and not verb.together:
            return f"{len(subjects)} rows marked; the limit for one action is {BULK_MAX}"
        if verb.level == READ_ONLY and len(subjects) > 1 and not verb.together:
            return "one at a time: unmark the rows"
        wrong = [why for subject in subjects if (why := verb.unless(self._app.picture, subject.name))]
        return "; ".join(wrong[:3])

    def _ask_values(
        self, verb: Verb[Any], name: str, values: Mapping[str, str], then: Callable[[Mapping[str, str]], None]
    ) -> None:
        if not verb.params:
            then({})
            return
        question = Question(
            title=f"{verb.name} {verb.about(name, {})}",
            lines=lambda: [verb.text],
            fields=_value_fields(verb, values),
            button_label="Plan" if verb.plans else "Next",
            cli_command=lambda texts: verb.cli_command(name, Answers(self._who, values=texts)),
            age=self._age,
        )
        self._app.push_screen(Confirm(question), lambda texts: None if texts is None else then(texts))

    def _inspect(self, verb: Verb[Any], name: str, values: Mapping[str, str]) -> None:
        entered = Answers(self._who, values=values)
        if verb.plans:
            texts = verb.texts(entered)
            given = [f"{p.name}={texts[p.name]}" for p in verb.params if texts[p.name] != p.default]
            self._app.go("runbook", join([verb.name, name, *given]))
            self._from_view("renew")
        elif verb.only_opens:
            self._open(verb, name, entered, None)
        else:
            self._run(verb, name, entered)

    def _preview(self, verb: Verb[Any], subjects: Sequence[Subject], values: Mapping[str, str]) -> None:
        entered = Answers(self._who, values=values)

        def check(client: "Client") -> list[str]:
            assert verb.preview
            return [
                line
                for subject in _joined(verb, subjects)
                for line in verb.preview(client, subject.name, entered.gate, **verb.read(entered))
            ]

        def checked(lines: list[str]) -> None:
            self._app.say("")
            self._confirm(verb, subjects, values, lines)

        self._app.say(f"{verb.name}: checking ...")
        self._app.ask(check, checked, needs_controller=verb.needs_controller)

    def _offer_arming(self, then: Callable[[], None], *, low: bool) -> None:
        if why := self._arming_refusal():
            self._app.say(why)
            return
        keys = key_of("console.arm", self._app.preferences.keys)
        question = Question(
            title="This console is read-only." + (f" Press {key_word(keys)} to arm it." if keys else ""),
            lines=lambda: [f"Arming allows actions for {MINUTES} minutes; each still needs confirmation."],
            fields=(),
            button_label=f"Arm for {MINUTES} minutes",
            cli_command=lambda _: f":arm {MINUTES}",
            age=self._age,
            low=low,
            yes_keys=tuple(keys.split(",")),
        )

        def answered(entered: dict[str, str] | None) -> None:
            if entered is None:
                self._app.say("read-only: nothing was done")
                return
            self.arm()
            if self.arming.left_s:
                then()

        self._app.push_screen(Confirm(question), answered)

    def _arming_refusal(self) -> str:
        try:
            self.arming.arm()
        except GridctlError as error:
            return str(error)
        self.arming.disarm()
        return ""

    # Running an action

    def _confirm(
        self,
        verb: Verb[Any],
        chosen: Sequence[Subject],
        values: Mapping[str, str],
        preview: Sequence[str] = (),
    ) -> None:
        subjects = _joined(verb, chosen)
        names = [subject.name for subject in subjects]
        level = verb.level_of(names)
        phrase = self._phrase(verb, subjects) if len(names) > 1 or level == BLAST else ""
        plan = self._from_view("plan_summary", subjects[0])
        title = plan[0] if plan else verb.about(_abbreviate(names), values)
        # `a`, `a` leads here through the menu. Those who press it by habit must not get it into the name.
        is_habit = bool(plan) and not subjects[0].typed.startswith(APPLY.key)

        def lines() -> list[str]:
            states = [line for subject in subjects for line in describe(subject, self._app.picture)]
            return plan[1:] if plan else [verb.text, *preview, *states]

        def answers(subject: Subject, entered: Mapping[str, str]) -> Answers:
            return self._build_answers(subject, {**values, **entered}, phrase)

        question = Question(
            title=f"{verb.name} {title}  ({level})",
            lines=lines,
            low=bool(plan),
            ignored_letter=APPLY.key if is_habit else "",
            fields=self._fields(verb, subjects, level, phrase, values),
            button_label=verb.name.capitalize(),
            cli_command=lambda entered: (
                verb.cli_command(names[0], answers(subjects[0], entered))
                + (f"   and so on, {len(names)} times" if len(names) > 1 else "")
            ),
            age=self._age,
            why_not=lambda: self._why_not(verb, chosen) if self.arming.left_s else "arming has expired",
        )

        def answered(entered: dict[str, str] | None) -> None:
            if entered is None or not self.arming.left_s:
                self._app.say("nothing was done")
                return
            self._app.say(f"{verb.name} ...")
            wanted = [(s.name, answers(s, entered)) for s in subjects]
            if level == BLAST and "second" not in entered:
                self._run_when_approved(verb, wanted)
            elif len(wanted) == 1:
                self._run(verb, *wanted[0])
            else:
                run_all = partial(_run_all, verb=verb, wanted=wanted)
                self._app.ask(run_all, self._report, needs_controller=verb.needs_controller)

        self._app.push_screen(Confirm(question), answered)

    def _run(self, verb: Verb[Any], name: str, entered: Answers) -> None:
        def done(result: object) -> None:
            self._open(verb, name, entered, result)
            # A state that the view follows would soon be outdated in the footer.
            followed = self._from_view("follows", result)
            self._report(f"{verb.name} {name}: accepted" if followed else verb.result(name, result))

        self._app.say(f"{verb.name} ...")
        self._app.ask(
            lambda client: verb.run(client, name, entered), done, needs_controller=verb.needs_controller
        )

    def _open(self, verb: Verb[Any], name: str, entered: Answers, result: object) -> None:
        if verb.opens:
            view, _, about = verb.opens.format(name=name, result=result, **verb.texts(entered)).partition(" ")
            self._app.go(view, about.strip())

    def _report(self, result: str) -> None:
        headline, _, more = result.partition("\n")
        self._from_view("reload")
        self._app.say(headline)
        if more:
            self._app.push_screen(ResultDialog(result))

    def _run_when_approved(self, verb: Verb[Any], wanted: Sequence[tuple[str, Answers]]) -> None:
        from gridctl.client import approvals

        entered = wanted[0][1]
        request = ApprovalRequest(
            action=verb.name,
            subjects=[name for name, _ in wanted],
            reason=entered.reason or verb.text,
            value=entered.values.get("value", "") if verb.on == "incident" else "",
        )

        def run(client: "Client", approval: Approval) -> str:
            with approvals.approved(client, approval, lambda: bool(self.arming.left_s)):
                return _run_all(client, verb, wanted)

        def asked(approval: Approval) -> None:
            self._app.say(f"waiting for another operator to :approve {approval.id}; :disarm withdraws it")
            self._app.ask(lambda client: run(client, approval), self._report)

        self._app.ask(lambda client: approvals.ask(client, request), asked)

    def _confirm_rehearsal(self, planned: Rehearsal) -> None:
        # Not compressed as a whole: that sorts, and the last node is the spare.
        *staying, source, spare = planned.nodes
        nodes = Subject("node", f"{hostlist.compress(staying)},{source},{spare}")
        lines = [f"{label}: {text}" for label, text in planned.summary() if label != "state"]
        lines.append(f"trials: {', '.join(trial.name for trial in planned.trials)}")
        lines.append(f"deadline: {planned.deadline_s / 60:g} minutes")
        question = Question(
            title=f"rehearse on {planned.place}  ({REHEARSE.level})",
            lines=lambda: lines,
            fields=(Field("typed", f"type {CONFIRMATION}", (CONFIRMATION,)), Field("reason", "reason")),
            button_label="Rehearse",
            cli_command=lambda typed: REHEARSE.cli_command(nodes.name, self._build_answers(nodes, typed, "")),
            age=self._age,
            why_not=lambda: "" if self.arming.left_s else "arming has expired",
        )

        def answered(entered: dict[str, str] | None) -> None:
            if entered is None or not self.arming.left_s:
                self._app.say("nothing was done")
                return
            self._run(REHEARSE, nodes.name, self._build_answers(nodes, entered, ""))

        self._app.say("")
        self._app.push_screen(Confirm(question), answered)

    def _fields(
        self, verb: Verb[Any], subjects: Sequence[Subject], level: str, phrase: str, values: Mapping[str, str]
    ) -> tuple[Field, ...]:
        fields = [] if verb.preview else [*_value_fields(verb, values)]  # what was previewed must not change
        if phrase:
            fields.append(Field("phrase", f'type "{phrase}"', wanted=(phrase,)))
        elif level == DISRUPTIVE:
            typed = subjects[0].typed or verb.confirms(subjects[0].name, values)
            also = subjects[0].name if verb.on == "maintenance" else ""
            fields.append(Field("typed", f"type {typed}", wanted=(typed,), also_valid=also))
        team = self._app.picture.team
        if level == BLAST and not (team and team.second_person):
            user = self._who.partition("@")[0]
            fields.append(Field("second", "second person's name", rejected_user=user))
        if verb.reason_label:
            fields.append(Field("reason", verb.reason_label))
        return tuple(fields)

    def _phrase(self, verb: Verb[Any], subjects: Sequence[Subject]) -> str:
        kind = subjects[0].kind
        if kind == FLEET:
            return f"{verb.name} {len(self._app.picture.nodes)} nodes"
        return f"{verb.name} {len(subjects)} {kind}s"

    def _build_answers(self, subject: Subject, entered: dict[str, str], phrase: str) -> Answers:
        reason = entered.get("reason", "")
        if second := entered.get("second", ""):
            reason = f"{reason} (with {second} as second person)"
        typed = "" if phrase else entered.get("typed", "")
        return Answers(who=self._who, reason=reason, typed=typed, values=entered, digest=subject.digest)

    def _age(self) -> str:
        lost = f", {self._app.lost}" if self._app.lost else ""
        return f"data is {self._app.age_s:.0f} s old{lost}"


def _run_all(client: "Client", verb: Verb[Any], wanted: Sequence[tuple[str, Answers]]) -> str:
    """Run the action on each subject in turn; a refusal for one does not stop the others."""
    if len(wanted) == 1:
        return verb.do(client, *wanted[0])
    refused = []
    for name, entered in wanted:
        try:
            verb.do(client, name, entered)
        except Refused as error:
            refused.append(f"{name}: {error}")
    done = f"{verb.name}: {len(wanted) - len(refused)} of {len(wanted)} done"
    return f"{done}; REFUSED {'; '.join(refused[:3])}" if refused else done


def _is_verb(word: str) -> bool:
    return any(verb.name == word for verb in VERBS)


def _is_offered(verb: Verb[Any], view: str, kinds: set[str]) -> bool:
    return view in verb.views and verb.on in {FLEET, *kinds} if verb.views else verb.on in kinds


def _value_fields(verb: Verb[Any], values: Mapping[str, str]) -> tuple[Field, ...]:
    return tuple(
        Field(p.name, p.label, p.choices, values.get(p.name, p.default), required=p.required, check=p.read)
        for p in verb.params
    )


def _joined(verb: Verb[Any], subjects: Sequence[Subject]) -> Sequence[Subject]:
    return [Subject(verb.on, hostlist.compress([s.name for s in subjects]))] if verb.together else subjects


def _abbreviate(names: Sequence[str]) -> str:
    more = f" and {len(names) - _SHOWN_MAX} more" if len(names) > _SHOWN_MAX else ""
    return ", ".join(names[:_SHOWN_MAX]) + more
