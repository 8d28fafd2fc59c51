"""The confirmation dialog. Enter confirms it, but only once all that it asks for has been typed."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar

from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, VerticalScroll
from textual.screen import ModalScreen
from textual.widgets import Button, Input, Label, Static

from gridctl.common.visible import visible
from gridctl.errors import UsageError

#: Input is ignored for this long, so that keys typed before the dialog appeared do not answer it.
GUARD_S = 0.3


@dataclass(frozen=True)
class Field:
    """An input field. `wanted` lists the valid answers (empty: any text); `initial` is the initial text."""

    name: str
    label: str
    wanted: tuple[str, ...] = ()
    initial: str = ""
    rejected_user: str = ""  #: a user name that is rejected, on any host
    required: bool = True
    also_valid: str = ""  #: an answer that is accepted, but not offered
    check: Callable[[str], object] = str  #: raises `UsageError`

    def wrong(self, text: str) -> str:
        """Return what is wrong with an answer, or "" if it is valid."""
        text = text.strip()
        if not (text or self.required):
            return ""
        if not text:
            choices = f" ({' or '.join(self.wanted)})" if len(self.wanted) > 1 else ""
            return f"{self.label}: required{choices}"
        if self.rejected_user and text.partition("@")[0].casefold() == self.rejected_user.casefold():
            return f"{self.label}: must not be your own"
        if self.wanted and text not in (*self.wanted, self.also_valid):
            return f"{self.label}: expected {' or '.join(self.wanted)}"
        try:
            self.check(text)
        except UsageError as error:
            return str(error)
        return ""


@dataclass(frozen=True)
class Question:
    """The content of a confirmation dialog.

    `lines` describes the action and the state of its subjects, and `age` how old that is. `cli_command`
    returns the equivalent command for the answers so far. `why_not` returns what blocks the action now, or
    "".
    """

    title: str
    lines: Callable[[], Sequence[str]]
    fields: tuple[Field, ...]
    button_label: str  #: the button's label
    cli_command: Callable[[dict[str, str]], str]
    age: Callable[[], str]
    why_not: Callable[[], str] = str
    low: bool = False  #: sits at the bottom, so that the plan above it stays readable
    #: Keys that mean yes. Only for a question that the same keys answer outside the dialog too.
    yes_keys: tuple[str, ...] = ()
    ignored_letter: str = ""  #: it is dropped as long as no field has the focus


class Confirm(ModalScreen[dict[str, str] | None]):
    """A dialog that returns the answers by field name, or None if it is cancelled."""

    CSS = """
    Confirm { align: center middle; }
    Confirm > VerticalScroll { width: 90%; max-width: 110; height: auto; max-height: 100%;
                               background: $surface; border: round $warning; padding: 0 1; }
    Confirm.low { align: center bottom; background: transparent; }
    Confirm.low > VerticalScroll { width: 100%; max-width: 100%; }
    Confirm.low #buttons { margin-top: 0; }
    Confirm #told { height: auto; max-height: 10; }
    Confirm Static, Confirm Label { width: 1fr; height: auto; }
    Confirm Horizontal { height: 1; }
    Confirm Horizontal > Label { width: 26; max-width: 50%; }
    Confirm Input { width: 1fr; height: 1; border: none; padding: 0 1; background: $panel; }
    Confirm #buttons { margin-top: 1; }
    Confirm Button { height: 1; min-width: 12; border: none; margin-right: 2; }
    Confirm Button:focus { text-style: bold reverse; }
    """
    #: Priority bindings, or a field or a button would take these keys.
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("tab,down", "go(1)", "Next", priority=True, id="confirm.next"),
        Binding("shift+tab,up", "go(-1)", "Previous", priority=True, id="confirm.before"),
        Binding("enter", "enter", "Next field, or press button", priority=True, id="confirm.enter"),
        Binding("pagedown", "page(1)", show=False, priority=True),
        Binding("pageup", "page(-1)", show=False, priority=True),
        Binding("right", "go(1)", show=False),
        Binding("left", "go(-1)", show=False),
        Binding("escape", "cancel", "Cancel", priority=True, id="confirm.cancel"),
    ]

    def __init__(self, question: Question) -> None:
        super().__init__(classes="low" if question.low else "")
        self.question = question
        self.accepts_input = False  #: `GUARD_S` has passed

    def compose(self) -> ComposeResult:
        question = self.question
        with VerticalScroll(can_focus=False):
            yield Label(visible(question.title), markup=False)
            with VerticalScroll(id="told", can_focus=False):
                yield Static("", id="lines", markup=False)
            for field in question.fields:
                with Horizontal():
                    yield Label(f"{visible(field.label)}:", markup=False)
                    line = Input(field.initial, id=f"field-{field.name}", compact=True, disabled=True)
                    if not field.required:
                        line.placeholder = ", ".join(("optional", *field.wanted))
                    line.cursor_blink = False
                    line.select_on_focus = False  # Textual does that later, also over letters typed since
                    yield line
            yield Static("", id="twin", markup=False)
            yield Static("", id="wrong", markup=False)
            with Horizontal(id="buttons"):
                yield Button(question.button_label, id="do", disabled=True, compact=True)
                yield Button("Cancel", id="cancel", disabled=True, compact=True)

    def on_mount(self) -> None:
        self._refresh_dialog()
        self.set_timer(GUARD_S, self._enable_input)
        self.set_interval(1.0, self._refresh_dialog)

    def _enable_input(self) -> None:
        self.accepts_input = True
        for widget in self.query("Input, #cancel"):
            widget.disabled = False
        self._refresh_dialog()
        # Without a focus, Enter confirms. It cancels a dialog that still needs something typed.
        self.set_focus(self.query_one("#cancel") if self._problems() else None)

    @property
    def answers(self) -> dict[str, str]:
        """Return the answers so far."""
        names = [field.name for field in self.question.fields]
        return {name: self.query_one(f"#field-{name}", Input).value.strip() for name in names}

    def _problems(self) -> list[str]:
        answers = self.answers
        found = [field.wrong(answers[field.name]) for field in self.question.fields]
        return [text for text in (self.question.why_not(), *found) if text]

    def _awaited_field(self) -> Field | None:
        """Return the field with the first problem, if it is empty and offers no choice."""
        answers = self.answers
        first = next((field for field in self.question.fields if field.wrong(answers[field.name])), None)
        if first is None or self.question.why_not():
            return None
        return first if not answers[first.name] and len(first.wanted) <= 1 else None

    def _how_to_confirm(self) -> str:
        is_early = isinstance(self.focused, Input) and self.focused is not [*self.query(Input)][-1]
        return f"Enter {'in the last field ' if is_early else ''}confirms; Esc cancels."

    def _refresh_dialog(self) -> None:
        wrong = self._problems()
        self.query_one("#lines", Static).update("\n".join(map(visible, self.question.lines())))
        self.query_one("#do").disabled = bool(wrong) or not self.accepts_input
        self.query_one("#twin", Static).update(visible(f"$ {self.question.cli_command(self.answers)}"))
        hint = wrong[0] if wrong else self._how_to_confirm()
        if awaited := self._awaited_field():
            is_last = awaited is self.question.fields[-1]
            hint += " (type it; Enter confirms)" if is_last else " (type it; Enter: next field)"
        hint = hint if self.accepts_input else "one moment ..."
        self.query_one("#wrong", Static).update(visible(f"{hint}   [{self.question.age()}]"))

    def on_input_changed(self, _: Input.Changed) -> None:
        self._refresh_dialog()

    def action_go(self, by: int) -> None:
        """Focus the next field or button, or (-1) the previous one, and select its text."""
        self._refresh_dialog()  # the last letter may have enabled the button
        if self.focused is None and self.accepts_input:
            self.set_focus(self.query_one("#cancel"))
        focused = self.focus_next() if by > 0 else self.focus_previous()
        if isinstance(focused, Input):
            focused.select_all()

    def action_page(self, by: int) -> None:
        """Scroll a long description."""
        told = self.query_one("#told")
        told.scroll_relative(y=by * told.size.height, animate=False)

    def action_enter(self) -> None:
        """Press the focused button, or move to the next field. In the last field, confirm."""
        if isinstance(self.focused, Button):
            self._press(self.focused)
        elif self.focused is None or self.focused is [*self.query(Input)][-1]:
            self._confirm_if_valid()
        else:
            self.action_go(1)

    def _confirm_if_valid(self) -> None:
        if self.accepts_input and not self._problems():
            self._end(self.answers)

    def on_button_pressed(self, pressed: Button.Pressed) -> None:
        pressed.stop()
        self._press(pressed.button)

    def _press(self, button: Button) -> None:
        confirmed = button.id == "do" and self.accepts_input and not self._problems()
        self._end(self.answers if confirmed else None)

    def _end(self, answers: dict[str, str] | None) -> None:
        """Dismiss the dialog once, however often a key was pressed."""
        if self.is_active:
            self.dismiss(answers)

    def takes_unfocused_key(self, event: events.Key) -> bool:
        """Handle a key while no field has the focus: text goes to the first invalid field."""
        if isinstance(self.focused, Input):
            return False
        if event.key in self.question.yes_keys:
            self._end(self.answers)
            return True
        if not (event.is_printable and event.character):
            return False
        if self.accepts_input and event.character != self.question.ignored_letter:
            self._type_into_first_invalid(event.character)
        return True

    def _type_into_first_invalid(self, character: str) -> None:
        answers = self.answers
        if field := next((one for one in self.question.fields if one.wrong(answers[one.name])), None):
            line = self.query_one(f"#field-{field.name}", Input)
            self.set_focus(line)  # immediately: the next key may already be queued
            line.insert_text_at_cursor(character)

    def action_cancel(self) -> None:
        """Close the dialog without acting."""
        self._end(None)
