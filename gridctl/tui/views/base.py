"""What every view of the console has in common, and what it can point at."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING, ClassVar, Protocol, TypeVar, cast

from textual.containers import Vertical

from gridctl.errors import GridctlError
from gridctl.model.live import Live
from gridctl.model.live_state import Picture
from gridctl.tui.settings.preferences import Seat

if TYPE_CHECKING:
    from gridctl.client.api import Client

T = TypeVar("T")

#: Views whose name is not that of the kind of thing that they show.
_SHOWN_BY = {"run": "runbook", "plan": "runbook"}


@dataclass(frozen=True)
class Subject:
    """One thing of the fleet. `kind`: node, job, incident, run, plan or fleet."""

    kind: str
    name: str
    typed: str = field(default="", compare=False)  #: what confirms an act on it; "": its name
    digest: str = field(default="", compare=False)  #: of a plan: the one that was shown


@dataclass(frozen=True)
class Change:
    """A new picture: what it was before, and what differs."""

    before: Picture
    now: Picture
    nodes: set[str] | None  #: names of those that changed; None: any may have
    whole: bool  #: nothing that was shown before holds any more
    rows: set[str]  #: those of `nodes` of which more than figures changed

    @classmethod
    def by(cls, line: Live, before: Picture, *, anew: bool) -> "Change":
        """What a line makes of a picture. `anew`: what was shown of that was marked as old."""
        whole, rows = anew or line.whole, {row.name for row in line.nodes} | set(line.gone)
        nodes = None if whole else rows.union(map(attrgetter("name"), line.figures))
        return cls(before, before.told(line), nodes, whole, rows)

    def touches(self, *fields: str) -> bool:
        """Whether a node came or went, or has changed in one of these fields, which are no figures."""
        of, was, now = attrgetter(*fields), self.before.nodes, self.now.nodes
        return self.whole or any(
            name not in was or name not in now or of(was[name]) != of(now[name]) for name in self.rows
        )


class Host(Protocol):
    """What a view may use of the app, where each member is described."""

    picture: Picture
    lost: str
    seat: Seat
    client: "Callable[[], Client]"
    views: "dict[str, View]"

    @property
    def seen(self) -> "View": ...
    @property
    def age_s(self) -> float: ...
    @property
    def replaying(self) -> str: ...
    def go(self, name: str, about: str = "") -> None: ...
    def say(self, text: str) -> None: ...
    def show_foot(self) -> None: ...
    def filter(self, text: str) -> None: ...
    def why_not(self, action: str) -> str: ...
    def offers(self, view: "View") -> list[tuple[str, str, str]]: ...
    def ask(
        self,
        call: "Callable[[Client], T]",
        then: Callable[[T], None],
        no: Callable[[GridctlError], None] | None = None,
    ) -> None: ...


class View(Vertical):
    """A view fills the console between its first and its last line. `name` is the word that opens it.

    Its subclasses are listed in `registry.py`; each shows what the picture tells and, where that is not
    enough, what `ask` gets. Text of the fleet goes on the screen through `visible` or a `Table` only.
    """

    name = ""
    #: The keys that somebody needs here who has never been here, by their ids: a word for each.
    hints: ClassVar[Mapping[str, str]] = {"view.help": "help"}
    ascii = False  #: letters alone, no blocks or dots: the app says so

    @property
    def console(self) -> Host:
        """The app."""
        return cast("Host", self.app)

    @property
    def picture(self) -> Picture:
        """The fleet as it was told last."""
        return self.console.picture

    @property
    def in_sight(self) -> bool:
        """What is not need not be painted, nor put in order."""
        return self.console.seen is self

    def twin(self) -> str:
        """The command that prints what is shown."""
        raise NotImplementedError

    def subject(self) -> Subject | None:
        """What the cursor is at."""
        return None

    def subjects(self) -> list[Subject]:
        """What an act is done to: all that is marked, else what the cursor is at."""
        return [subject] if (subject := self.subject()) else []

    def copied(self) -> str:
        """What is copied of it."""
        return subject.name if (subject := self.subject()) else ""

    def open(self, about: str) -> None:
        """It comes into sight, about this thing ("": about none)."""

    def told(self, change: Change) -> None:
        """The picture is another one. Also called out of sight."""

    def lost(self) -> None:
        """Nothing is told any more: all that is shown is old."""

    def draw_ascii(self, only: bool) -> None:
        """`ascii` is this now."""

    def read_ahead(self) -> None:
        """A filter is being typed."""

    def nothing(self) -> str:
        """Why there is nothing to see here, and what can be done about it; "": there is something."""
        return ""

    def notes(self) -> list[str]:
        """What the foot says of it."""
        return []

    def point(self) -> None:
        """Takes the focus: at once, since later it would take it from who types ahead."""
        self.screen.set_focus(self)

    def visit(self, subject: Subject) -> None:
        """Opens the view about this thing, or else the list that has it."""
        name = _SHOWN_BY.get(subject.kind, subject.kind)
        if name in self.console.views:
            self.console.go(name, subject.name)
        else:
            self.console.go(f"{subject.kind}s")

    def ask(
        self,
        call: Callable[["Client"], T],
        then: Callable[[T], None],
        no: Callable[[GridctlError], None] | None = None,
    ) -> None:
        """`then` gets what the controller answers, later, and `no` its refusal: None says it in the foot."""
        self.console.ask(call, then, no)
