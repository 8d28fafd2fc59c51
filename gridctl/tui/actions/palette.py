"""The command palette: search over views, actions, commands, themes, nodes and jobs."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import cast

from textual.command import DiscoveryHit, Hit, Hits, Provider
from textual.content import Content

from gridctl.actions.catalog import PLACES
from gridctl.common.visible import visible
from gridctl.tui.actions.host import ActionHost
from gridctl.tui.actions.index import Entry, entries, find
from gridctl.tui.views.fleet_colours import MODES

_HITS_MAX = 50


class PaletteProvider(Provider):
    """Offers and runs the commands of the `:` prompt."""

    @property
    def _console(self) -> ActionHost:
        return cast("ActionHost", self.app)

    async def discover(self) -> Hits:
        for entry in self._commands():
            yield DiscoveryHit(Content(entry.name), self._callback(entry), text=entry.name, help=entry.text)

    async def search(self, query: str) -> Hits:
        for place, (_, entry) in enumerate(find(query, (*self._commands(), *self._subjects()))[:_HITS_MAX]):
            score = 1 - place / _HITS_MAX  # Textual sorts by it
            yield Hit(score, Content(entry.name), self._callback(entry), text=entry.name, help=entry.text)

    def _callback(self, entry: Entry) -> Callable[[], None]:
        return partial(self._console.command, entry.command)

    def _commands(self) -> Iterator[Entry]:
        yield from entries()
        own = {
            **{f"mode {mode}": "fleet colour mode" for mode in MODES},
            **{f"theme {name}": "colour theme" for name in self._console.themes},
            "arm": "allow actions",
            "disarm": "return to read-only",
            "ascii": "draw with ASCII only, or no longer",
            "live": "leave the replay",
            "quit": "exit the console",
        }
        yield from (Entry(words, text, words) for words, text in own.items())

    def _subjects(self) -> Iterator[Entry]:
        picture = self._console.picture
        known = {
            "node": picture.nodes,
            "job": [job.name for job in picture.jobs],
            "incident": [incident.id for incident in picture.incidents],
        }
        for kind, names in known.items():
            for name in (name for name in names if visible(name) == name):
                yield Entry(f"{kind} {name}", PLACES[kind].text, f"{kind} {name}", (name.casefold(),))
