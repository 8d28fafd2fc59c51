"""The commands of the `:` prompt."""

from collections.abc import Callable, Iterable
from itertools import chain

from gridagent.common.toml_file import did_you_mean
from gridctl.actions.catalog import LISTED_IN, NAMES_OF, PLACES
from gridctl.actions.registry import VERBS, find
from gridctl.actions.verb import FLEET
from gridctl.errors import UsageError
from gridctl.tui.actions import palette
from gridctl.tui.actions.flow import ActionFlow
from gridctl.tui.actions.host import ActionHost
from gridctl.tui.views.base import Subject, View
from gridctl.tui.views.fleet_colours import MODES
from gridctl.tui.views.lists import ListView

_ABOUT = tuple(name for name, place in PLACES.items() if place.about)
#: Lists whose argument is a filter: `:nodes risk>60`.
_FILTERED = ("nodes", "jobs", "incidents", "spares", "runs", "policy", "log")
#: Action name -> the kinds of subject that it applies to.
_SUBJECT_KINDS = {verb.name: [other.on for other in VERBS if other.name == verb.name] for verb in VERBS}
#: Actions that only a view below such a list offers -> how to get there.
_STEPS_TO = {
    ("apply", "plan"): "make a plan, such as an incident's (a), and review it",
    ("apply", "reset"): "plan a node's reset (a) and review it",
    ("apply", "maintenance"): "open a planned maintenance (Enter)",
    ("done", "node"): "open the maintenance (Enter) and select the node",
}


class Commands:
    """Completes and runs commands. Actions are delegated to `ActionFlow`."""

    def __init__(self, app: ActionHost, flow: ActionFlow) -> None:
        self._flow = flow
        self._app = app
        self._with_argument: dict[str, Callable[[str], None]] = {
            "theme": self._theme,
            "mode": self._mode,
            "sort": lambda value: self._list("sort").set_layout("sort", value),
            "columns": lambda value: self._list("columns").set_layout("columns", value),
            "replay": app.replay,
            "seek": app.seek,
            "choose": self._choose,
            "gridctl": self._command_line,
        }
        self._without_argument: dict[str, Callable[[], None]] = {
            "ascii": lambda: app.draw_ascii(not View.ascii),
            "live": app.live,
            "quit": app.exit,
            "q": app.exit,
        }

    def complete(self, text: str) -> str:
        """Return the first command, or command and argument, that begins with `text`; "" if none does."""
        verb, space, prefix = text.partition(" ")
        if space:
            return next((f"{verb} {name}" for name in self._names(verb) if name.startswith(prefix)), "")
        return next((word for word in self._words() if verb and word.startswith(verb)), "")

    def _words(self) -> tuple[str, ...]:
        return (
            *self._app.places,
            *_ABOUT,
            *self._with_argument,
            *self._without_argument,
            "arm",
            "disarm",
            *_SUBJECT_KINDS,
        )

    def _names(self, verb: str) -> Iterable[str]:
        """Return the possible arguments of a command."""
        picture, view = self._app.picture, self._app.current_view
        known: dict[str, Iterable[str]] = {
            "node": picture.nodes,
            "rack": (row.rack for row in picture.nodes.values() if row.rack),
            "job": (job.name for job in picture.jobs),
            "incident": (incident.id for incident in picture.incidents),
            "run": (run.id for run in picture.runs),
            "approval": (approval.id for approval in picture.team.pending) if picture.team else (),
            "maintenance": (row.id for row in picture.maintenances or ()),
            "fleet": ("fleet",),
            "choose": _SUBJECT_KINDS,
            "mode": MODES,
            "theme": self._app.themes,
            "list": (column.key for column in view.shown) if isinstance(view, ListView) else (),
        }
        kinds = [NAMES_OF[verb]] if verb in NAMES_OF else _SUBJECT_KINDS.get(verb, [verb])
        return chain.from_iterable(known.get(kind, ()) for kind in kinds)

    def run(self, text: str) -> None:
        """Run a command. Raises `UsageError` if it is invalid."""
        verb, _, value = text.partition(" ")
        value = value.strip()
        if not verb or self._flow.command(text):
            return
        if verb in PLACES and value:
            self._open_subject(verb, value)
        elif verb in self._app.views and verb not in _ABOUT and not value:
            self._app.action_view(verb)
        elif verb in _ABOUT:
            self._open_selected(verb)
        elif verb in self._with_argument:
            self._with_argument[verb](value)
        elif verb in self._without_argument and not value:
            self._without_argument[verb]()
        elif (entry := _called(text)) and entry.command != text:
            self.run(entry.command)
        else:
            advice = did_you_mean(verb, self._words()) or "; ctrl+p searches the views and actions"
            raise UsageError(f"unknown command {text[:60]!r}{advice}")

    def _selected(self, kind: str) -> list[Subject]:
        return [subject for subject in self._app.current_view.subjects() if subject.kind == kind]

    def _lead(self, view: str, advice: str) -> None:
        if self._app.current_view.name != view:
            self._app.action_view(view)
        self._app.say(advice)

    def _choose(self, text: str) -> None:
        """Begin `ACTION [KIND]` on the selection if it applies to that; else go where one is selected."""
        word, _, kind = text.partition(" ")
        if word not in _SUBJECT_KINDS or not (verb := find(word, kind or _SUBJECT_KINDS[word][0])):
            raise UsageError(f"choose {text[:40]!r}: no such action; usage: :choose ACTION [KIND]")
        offered = (offer.name for offer, why_not in self._flow.offers(self._app.current_view) if not why_not)
        subjects = [Subject(FLEET, FLEET)] if verb.on == FLEET else self._selected(verb.on)
        if verb.on == FLEET or (subjects and word in offered):
            self._flow.begin(verb, subjects)
            return
        first = _STEPS_TO.get((word, verb.on), f"select the {verb.on}")
        view = "maintenance" if "window" in verb.views else LISTED_IN[verb.on]
        refused = next(filter(None, (verb.unless(self._app.picture, one.name) for one in subjects)), "")
        self._lead(view, f"{word}: {first}, then press a {verb.key}" + (f" ({refused})" if refused else ""))

    def _open_selected(self, view: str) -> None:
        """Open a view about the selection if that fits; else go where one is selected."""
        kind = NAMES_OF.get(view, view)
        if view == "xid":
            self._lead("nodes", "xid: open a node (Enter), then one of its Xids; or type :xid NODE/GPU/XID")
        elif subjects := self._selected(kind):
            self._app.go(view, subjects[0].name + ("/0" if view == "gpu" else ""))
        else:
            self._lead(LISTED_IN[kind], f"{view}: select the {kind}, then type :{view}; or :{view} NAME")

    def _command_line(self, text: str) -> None:
        """Go to the equivalent of a command of the command line, or say why there is none."""
        entry = next((entry for entry in palette.entries() if text in entry.also), None)
        if entry is None:
            raise UsageError(f"gridctl {text[:40]!r}: run it in a shell, or search for it with ctrl+p")
        if entry.command.startswith("gridctl "):
            self._app.say(f"{entry.name}: {entry.text}")
        else:
            self.run(entry.command)

    def _open_subject(self, verb: str, name: str) -> None:
        if verb == "node" and name not in self._app.picture.nodes:
            raise UsageError(f"unknown node {name!r}")
        if verb in _FILTERED:
            self._app.go(verb)
            self._app.filter(name)
        else:
            self._app.go(verb, name)

    def _theme(self, name: str) -> None:
        if name not in self._app.themes:
            raise UsageError(f"unknown theme {name!r}; choose from {', '.join(self._app.themes)}")
        self._app.use_theme(name)

    def _mode(self, mode: str) -> None:
        if mode not in MODES:
            raise UsageError(f"unknown mode {mode!r}; choose from {', '.join(MODES)}")
        self._app.colour_by(mode)

    def _list(self, verb: str) -> ListView:
        if not isinstance(self._app.current_view, ListView):
            raise UsageError(
                f"{verb}: only lists have columns; this is the {self._app.current_view.name} view"
            )
        return self._app.current_view


def _called(text: str) -> palette.PaletteItem | None:
    """Return the view or action that goes by this other name."""
    return next(
        (entry for score, entry in palette.find(text, palette.entries()) if score >= palette.EXACT), None
    )
