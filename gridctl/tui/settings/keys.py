"""Custom key bindings: `keys.toml` beside fleet.toml.

    "console.acts" = "x"
    "view.nodes" = "v,f2"

`app.known_keys` lists the names; the help (?) shows the active keys. `gridctl tui` rejects an invalid
file, so that no key does something unexpected during an incident.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import Any

from textual.binding import Binding
from textual.dom import DOMNode
from textual.keys import Keys, _character_to_key, format_key, key_to_character

from gridagent.common.toml_file import did_you_mean
from gridctl.common import toml_file
from gridctl.errors import ConfigError

#: Keys that may never reach the console: tmux (ctrl+b), screen (ctrl+a), suspend (ctrl+z), flow control
#: (ctrl+s, ctrl+q), Enter (ctrl+j), and one that terminals discard (ctrl+o).
RESERVED = frozenset(f"ctrl+{letter}" for letter in "basqjoz")
#: Global bindings that apply only in some views. A view whose own binding has the same key gets it.
YIELDING = frozenset(
    [
        f"console.{name}"
        for name in ("filter", "faults", "wide", "freeze", "mode", "sort", "sort_before", "fix")
    ]
    + [f"replay.{name}" for name in ("pause", "faster", "slower", "next", "before")]
)
#: Their keys cannot be taken, unless the file gives them others.
_ESSENTIAL = (
    "view.help",
    "console.quit",
    "console.back",
    "console.command",
    "console.acts",
    "console.arm",
    "table.down",
    "table.up",
)
#: Followed by a binding's id, a key that no keyboard has. Textual cannot unbind.
UNBOUND = "unbound:"


def key_word(keys: str) -> str:
    """Return the display name of the first of a binding's keys, in ASCII."""
    key = keys.partition(",")[0]
    if key.startswith(UNBOUND):
        return "(none)"
    shown = format_key(key)
    return shown if shown.isascii() else key.capitalize()


def bindings(kinds: Iterable[type[DOMNode]]) -> dict[str, Binding]:
    """Return every binding of these classes and their bases that has an id."""
    found: dict[str, Binding] = {}
    for kind in dict.fromkeys(base for one in kinds for base in one.__mro__):
        for binding in kind.__dict__.get("BINDINGS", ()):
            if isinstance(binding, Binding) and binding.id:
                found[binding.id] = binding
    return found


def keymap(file: Path, known: Mapping[str, Binding]) -> dict[str, str]:
    """Return the configured keys by binding id; empty if the file is missing. Raises `ConfigError`."""
    try:
        document = toml_file.document(file)
    except FileNotFoundError:
        return {}
    overrides: dict[str, str] = {}
    for path, written in _flattened(document.table, ()):
        name, where = ".".join(path), document.where(*path)
        if name not in known:
            advice = did_you_mean(name, known) or f"; choose from {', '.join(sorted(known))}"
            raise ConfigError(f"{where}: unknown binding {name[:60]!a}{advice}")
        keys = ",".join(map(str, written)) if isinstance(written, list) else written
        if not isinstance(keys, str) or not all(key.strip() for key in keys.split(",")):
            raise ConfigError(f'{where}: "{name}": invalid key {str(keys)[:60]!a}; use "x", "f2" or "x,f2"')
        for key in _split(keys):
            if not _is_key(key):
                raise ConfigError(f'{where}: "{name}": invalid key {key[:60]!a}; use "x", "f2" or "ctrl+x"')
            if key in RESERVED:
                raise ConfigError(
                    f'{where}: "{name}": {key} is reserved by terminals, tmux or screen: choose another'
                )
        overrides[name] = keys
    return _resolved(file, known, {name: _split(keys) for name, keys in overrides.items()})


def _flattened(table: dict[str, Any], path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield each value with its keys: to TOML, `view.nodes` without quotes is `nodes` in a table `view`."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _flattened(value, (*path, name))
        else:
            yield (*path, name), value


def _resolved(
    file: Path, known: Mapping[str, Binding], configured: Mapping[str, list[str]]
) -> dict[str, str]:
    """Return the user's bindings, and what is left of the defaults whose keys they take.

    Defaults give way, so that a new one never breaks a file. Raises `ConfigError` if the key's other owner is
    the user's too, or essential.
    """
    defaults = {name: _split(binding.key) for name, binding in known.items()}
    found = dict(configured)
    for name, other in product(configured, known):
        groups = {_group(name), _group(other)}
        if name == other or (len(groups) > 1 and "" not in groups):
            continue  # never active together
        for key in configured[name]:
            theirs = found.get(other, defaults[other])
            if key not in theirs or (key in defaults[name] and key in defaults[other]):  # see `YIELDING`
                continue
            if other in configured or other in _ESSENTIAL:
                first, second = sorted((name, other), key=list(known).index)
                raise ConfigError(f"{file}: {key} is bound to both {first} and {second}")
            found[other] = [one for one in theirs if one != key]
    return {name: ",".join(keys) or f"{UNBOUND}{name}" for name, keys in found.items()}


def _is_key(key: str) -> bool:
    *modifiers, last = key.split("+")
    # Textual accepts any Unicode character name, even "banana", which no keyboard has.
    named = last in {member.value for member in Keys} or (key_to_character(last) or "\uffff") < "\u2000"
    return named and set(modifiers) <= {"ctrl", "alt", "shift"}


def _group(name: str) -> str:
    """Return a binding's group; "" for the global ones, which are active everywhere."""
    head = name.partition(".")[0]
    return "" if head in ("console", "view", "replay") else head


def _split(keys: str) -> list[str]:
    """Split a list of keys into Textual's names: "?" becomes "question_mark"."""
    return [key if len(key) > 1 else _character_to_key(key) for key in map(str.strip, keys.split(","))]
