"""The command palette: fuzzy search over views, nodes, actions and themes."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import cast

from textual.command import DiscoveryHit, Hit, Hits, Provider
from textual.content import Content

from gridctl.tui.actions.host import ActionHost
from gridctl.tui.views.fleet_colours import MODES
from gridctl.tui.views.registry import PLACES
from gridctl.visible import visible

_HITS_MAX = 50


class PaletteProvider(Provider):
    """Offers and runs the commands of the `:` prompt."""

    @property
    def _console(self) -> ActionHost:
        return cast("ActionHost", self.app)

    async def discover(self) -> Hits:
        for words, text in self._commands(nodes=False):
            yield DiscoveryHit(Content(words), self._callback(words), text=words, help=text)

    async def search(self, query: str) -> Hits:
        matcher, found = self.matcher(query), 0
        for words, text in self._commands(nodes=True):
            if (score := matcher.match(words)) > 0:
                yield Hit(score, matcher.highlight(words), self._callback(words), text=words, help=text)
                found += 1
            if found == _HITS_MAX:
                return

    def _callback(self, words: str) -> Callable[[], None]:
        return partial(self._console.command, words)

    def _commands(self, *, nodes: bool) -> Iterator[tuple[str, str]]:
        console = self._console
        yield from ((name, PLACES[name].text) for name in console.places)
        yield from ((f"mode {mode}", "fleet colour mode") for mode in MODES)
        yield from ((f"theme {name}", "colour theme") for name in console.themes)
        yield from (
            ("arm", "allow actions"),
            ("disarm", "return to read-only"),
            ("quit", "exit the console"),
        )
        if nodes:
            yield from (
                (f"node {name}", "open node") for name in console.picture.nodes if visible(name) == name
            )
