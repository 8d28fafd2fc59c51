"""What the palette can find: every view, action and command, by its name and the usual words for it."""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from gridctl.actions.catalog import PLACES, SHELL_ONLY, SHOWN_BY, SYNONYMS
from gridctl.actions.registry import VERBS
from gridctl.actions.verb import FLEET


class Entry(NamedTuple):
    """A line of the palette."""

    name: str
    text: str
    command: str  #: what the `:` prompt runs for it
    also: tuple[str, ...] = ()  #: its commands on the command line


def entries() -> Iterator[Entry]:
    """Yield the views, the actions, and the commands that only the command line has."""
    for name, place in PLACES.items():
        lines = (*place.plain.split(";"), *SHOWN_BY.get(name, "").split(","))
        yield Entry(name, place.text, name, tuple(filter(None, map(_path, lines))))
    for verb in VERBS:
        text = verb.text if verb.on == FLEET else f"{verb.on}: {verb.text}"
        yield Entry(verb.name, text, f"choose {verb.name} {verb.on}", (_path(verb.command),))
    for why, paths in SHELL_ONLY.items():
        for path in paths.split(", "):
            yield Entry(f"gridctl {path}", f"run it in a shell: it {why}", f"gridctl {path}", (path,))


def find(query: str, among: Iterable[Entry]) -> list[tuple[float, Entry]]:
    """Return the entries that match, the best first, with scores up to 1. See also `EXACT`."""
    wanted = " ".join(query.casefold().removeprefix(":").split()).removeprefix("gridctl ")
    scored = ((_score(wanted, entry), entry) for entry in among) if wanted else ()
    return sorted((pair for pair in scored if pair[0]), key=lambda pair: -pair[0])


#: From this score on, the query is one of an entry's names in full.
EXACT = 0.8


def _score(wanted: str, entry: Entry) -> float:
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
