"""The base class of the console's views, and the subjects that they can select."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING, ClassVar, Protocol, TypeVar, cast

from textual.containers import Vertical

from gridctl.errors import GridctlError
from gridctl.model.display.live import FleetPicture, Live
from gridctl.tui.settings.preferences import Preferences

if TYPE_CHECKING:
    from gridctl.client.api import Client

T = TypeVar("T")

#: Kinds of subject whose view has a different name.
_SHOWN_BY = {"run": "runbook", "plan": "runbook"}


@dataclass(frozen=True)
class Subject:
    """An object in the fleet. `kind` is node, job, incident, run, plan, reset or fleet."""

    kind: str
    name: str
    typed: str = field(default="", compare=False)  #: the name to type as confirmation; "": `name`
    digest: str = field(default="", compare=False)  #: digest of the plan that was shown


@dataclass(frozen=True)
class Change:
    """The fleet state before and after an update, and what differs."""

    before: FleetPicture
    now: FleetPicture
    nodes: set[str] | None  #: names of those that changed; None: any may have
    whole: bool  #: everything shown before is outdated
    rows: set[str]  #: those of `nodes` in which more than `Figures` changed

    @classmethod
    def by(cls, line: Live, before: FleetPicture, *, was_stale: bool) -> "Change":
        """Apply an update to a state. `was_stale` means that the state on screen was marked stale."""
        whole, rows = was_stale or line.whole, {row.name for row in line.nodes} | set(line.gone)
        nodes = None if whole else rows.union(map(attrgetter("name"), line.figures))
        return cls(before, before.updated(line), nodes, whole, rows)

    @classmethod
    def between(cls, before: FleetPicture, now: FleetPicture) -> "Change":
        """Return a change in which anything may differ."""
        return cls(before, now, None, whole=True, rows={*before.nodes, *now.nodes})

    def touches(self, *fields: str) -> bool:
        """Return whether a node came, went, or changed in one of `fields`, which are not `Figures`."""
        values, was, now = attrgetter(*fields), self.before.nodes, self.now.nodes
        return self.whole or any(
            name not in was or name not in now or values(was[name]) != values(now[name]) for name in self.rows
        )


class Host(Protocol):
    """The app's interface for views. See `ConsoleApp` for the members' documentation."""

    picture: FleetPicture
    lost: str
    preferences: Preferences
    client: "Callable[[], Client]"
    views: "Mapping[str, View]"

    @property
    def current_view(self) -> "View": ...
    @property
    def ended(self) -> str: ...
    @property
    def age_s(self) -> float: ...
    @property
    def replaying(self) -> str: ...
    @property
    def paused(self) -> bool: ...
    def go(self, name: str, about: str = "") -> None: ...
    def command(self, text: str) -> None: ...
    def replay(self, what: str) -> None: ...
    def say(self, text: str) -> None: ...
    def show_footer(self) -> None: ...
    def filter(self, text: str) -> None: ...
    def why_not(self, action: str) -> str: ...
    def offers(self, view: "View") -> list[tuple[str, str, str]]: ...
    def ask(
        self,
        call: "Callable[[Client], T]",
        then: Callable[[T], None],
        on_error: Callable[[GridctlError], None] | None = None,
        *,
        needs_controller: bool = True,
    ) -> None: ...
    def attach(self, job: str, then: Callable[[], None]) -> None: ...


class View(Vertical):
    """A view, which fills the console between header and footer. `name` is the command that opens it.

    Subclasses are listed in `actions/catalog.py`. Each shows data from `picture`, and gets more with `ask`.
    Text from the fleet must reach the screen only through `visible` or a `Table`.
    """

    name = ""
    #: The keys that a new user needs in this view: binding id -> one-word label.
    hints: ClassVar[Mapping[str, str]] = {"view.help": "help"}
    framed = True  #: the console draws a frame around it, unless it contains a `Panel`
    ascii = False  #: ASCII only, no blocks or dots; set by the app

    @property
    def console(self) -> Host:
        """Return the app."""
        return cast("Host", self.app)

    @property
    def picture(self) -> FleetPicture:
        """Return the latest fleet state."""
        return self.console.picture

    @property
    def is_current(self) -> bool:
        """Return whether the view is visible. A hidden view need not paint or sort."""
        return self.console.current_view is self

    def cli_command(self) -> str:
        """Return the CLI command that prints what is shown."""
        raise NotImplementedError

    def cli_label(self) -> str:
        """Return that command on one line, for display. A copy keeps a query's line breaks."""
        return " ".join(line.strip() for line in self.cli_command().splitlines())

    def subject(self) -> Subject | None:
        """Return the subject under the cursor."""
        return None

    def subjects(self) -> list[Subject]:
        """Return the subjects of an action: the marked ones, or else the one under the cursor."""
        return [subject] if (subject := self.subject()) else []

    def copied(self) -> str:
        """Return the text to copy."""
        return subject.name if (subject := self.subject()) else ""

    def open(self, about: str) -> None:
        """Handle the view being opened on the subject `about` ("": none)."""

    def apply_change(self, change: Change) -> None:
        """Handle an update of the fleet state. Called from its first opening on, also while it is hidden."""

    def lost(self) -> None:
        """Handle the loss of updates: everything shown is now stale."""

    def draw_ascii(self, only: bool) -> None:
        """Handle a change of `ascii`."""

    def read_ahead(self) -> None:
        """Prepare for a filter that is being typed."""

    def empty_text(self) -> str:
        """Return why the view is empty and what to do about it, or "" if it is not empty."""
        return ""

    def notes(self) -> list[str]:
        """Return the view's notes for the footer."""
        return []

    @property
    def keeps_keys(self) -> bool:
        """Return whether all global keys but Esc are off, as they are while a text field has the focus."""
        return False

    @property
    def replayable(self) -> bool:
        """Return whether it shows the recording during a replay."""
        return True

    def asked_for(self) -> None:
        """Prepare for being opened by name, rather than passed on the way to another view."""

    def back(self) -> bool:
        """Handle Esc within the view, as by leaving an editor. Return False to go to the previous view."""
        return False

    def take_focus(self) -> None:
        """Take the focus immediately; doing so later would steal it from a user who types ahead."""
        self.screen.set_focus(self)

    def open_subject(self, subject: Subject) -> None:
        """Open the subject's view, or else the list that contains it."""
        name = _SHOWN_BY.get(subject.kind, subject.kind)
        if name in self.console.views:
            self.console.go(name, subject.name)
        else:
            self.console.go(f"{subject.kind}s")

    def ask(
        self,
        call: Callable[["Client"], T],
        then: Callable[[T], None],
        on_error: Callable[[GridctlError], None] | None = None,
    ) -> None:
        """Call the controller in a thread. `then` gets the result; `on_error` or the footer, an error."""
        self.console.ask(call, then, on_error)
