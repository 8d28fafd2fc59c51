"""The commands of the `:` prompt."""

from collections.abc import Callable, Iterable
from itertools import chain

from gridagent.toml_file import did_you_mean
from gridctl.actions.registry import VERBS
from gridctl.errors import UsageError
from gridctl.tui.actions.flow import ActionFlow
from gridctl.tui.actions.host import ActionHost
from gridctl.tui.views.base import View
from gridctl.tui.views.fleet_colours import MODES
from gridctl.tui.views.lists import ListView
from gridctl.tui.views.registry import PLACES

_ABOUT = tuple(name for name, place in PLACES.items() if place.about)
#: Lists whose argument is a filter: `:nodes risk>60`.
_FILTERED = ("nodes", "jobs", "incidents", "spares", "runs", "policy", "log")
#: Action name -> the kinds of subject that it applies to.
_SUBJECT_KINDS = {verb.name: [other.on for other in VERBS if other.name == verb.name] for verb in VERBS}
#: Other commands -> the kind of name that they take, unless that is the command's own.
_NAMES_OF = {
    "runbook": "run",
    "sort": "list",
    "columns": "list",
    "report": "incident",
    "replay": "incident",
    "checkpoints": "job",
    "gpu": "node",
    "planner": "node",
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
            "approval": (approval.id for approval in picture.seat.pending) if picture.seat else (),
            "fleet": ("fleet",),
            "mode": MODES,
            "theme": self._app.themes,
            "list": (column.key for column in view.shown) if isinstance(view, ListView) else (),
        }
        kinds = [_NAMES_OF[verb]] if verb in _NAMES_OF else _SUBJECT_KINDS.get(verb, [verb])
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
        elif verb in self._with_argument:
            self._with_argument[verb](value)
        elif verb in self._without_argument and not value:
            self._without_argument[verb]()
        else:
            if verb in _ABOUT:
                raise UsageError(f"usage: :{verb} NAME; Tab completes names")
            advice = did_you_mean(verb, self._words()) or "; ? lists the views and commands, a the actions"
            raise UsageError(f"unknown command {text[:60]!r}{advice}")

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
