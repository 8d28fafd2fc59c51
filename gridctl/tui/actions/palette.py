"""The command palette: search over views, actions, commands, themes, nodes and jobs."""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple, cast

from textual.command import DiscoveryHit, Hit, Hits, Provider
from textual.content import Content

from gridctl.actions.catalog import PLACES, SHELL_ONLY, SHOWN_BY, SYNONYMS
from gridctl.actions.registry import VERBS
from gridctl.actions.verb import FLEET
from gridctl.common.visible import visible
from gridctl.tui.actions.host import ActionHost
from gridctl.tui.views.fleet_colours import MODES

_HITS_MAX = 50


class PaletteItem(NamedTuple):
    """A line of the palette."""

    name: str
    text: str
    command: str  #: what the `:` prompt runs for it
    also: tuple[str, ...] = ()  #: its commands on the command line


def entries() -> Iterator[PaletteItem]:
    """Yield the views, the actions, and the commands that only the command line has."""
    for name, place in PLACES.items():
        lines = (*place.plain.split(";"), *SHOWN_BY.get(name, "").split(","))
        yield PaletteItem(name, place.text, name, tuple(filter(None, map(_path, lines))))
    for verb in VERBS:
        text = verb.text if verb.on == FLEET else f"{verb.on}: {verb.text}"
        yield PaletteItem(verb.name, text, f"choose {verb.name} {verb.on}", (_path(verb.command),))
    for why, paths in SHELL_ONLY.items():
        for path in paths.split(", "):
            yield PaletteItem(f"gridctl {path}", f"run it in a shell: it {why}", f"gridctl {path}", (path,))


def find(query: str, among: Iterable[PaletteItem]) -> list[tuple[float, PaletteItem]]:
    """Return the entries that match, the best first, with scores up to 1. See also `EXACT`."""
    wanted = " ".join(query.casefold().removeprefix(":").split()).removeprefix("gridctl ")
    scored = ((_score(wanted, entry), entry) for entry in among) if wanted else ()
    return sorted((pair for pair in scored if pair[0]), key=lambda pair: -pair[0])


#: From this score on, the query is one of an entry's names in full.
EXACT = 0.8


def _score(wanted: str, entry: PaletteItem) -> float:
    name, synonyms = entry.name.casefold(), SYNONYMS.get(entry.name, "").split(", ")
    if wanted == name:
        return 1.0
    if wanted in entry.also:
        return 0.9
    if wanted in synonyms:  # the earlier in the list, the more usual
        return EXACT + 0.05 / (1 + synonyms.index(wanted))
    if name.startswith(wanted):
        return 0.7
    names = " ".join((name, *entry.also, *synonyms))
    for score, text in ((0.6, names), (0.5, f"{names} {entry.text.casefold()}")):
        if all(f" {word}" in f" {text}" for word in wanted.split()):
            return score
    letters = iter(name.removeprefix("gridctl "))
    return 0.4 * len(wanted) / len(name) if all(letter in letters for letter in wanted) else 0.0


def _path(line: str) -> str:
    """Return a command line without its arguments and options."""
    return re.split(r" [^a-z]", f" {line.strip()}")[0].strip()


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

    def _callback(self, entry: PaletteItem) -> Callable[[], None]:
        return partial(self._console.command, entry.command)

    def _commands(self) -> Iterator[PaletteItem]:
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
        yield from (PaletteItem(words, text, words) for words, text in own.items())

    def _subjects(self) -> Iterator[PaletteItem]:
        picture = self._console.picture
        known = {
            "node": picture.nodes,
            "job": [job.name for job in picture.jobs],
            "incident": [incident.id for incident in picture.incidents],
        }
        for kind, names in known.items():
            for name in (name for name in names if visible(name) == name):
                yield PaletteItem(f"{kind} {name}", PLACES[kind].text, f"{kind} {name}", (name.casefold(),))
