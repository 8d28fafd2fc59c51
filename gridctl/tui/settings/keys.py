"""Keys of one's own: `keys.toml` beside fleet.toml.

    "console.acts" = "x"
    "view.nodes" = "v,f2"

`app.known_keys` lists the names; the help (?) shows the keys in force. `gridctl tui` refuses a
wrong file: at 3 am no key does something else than one thinks.
"""

import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path

from textual.binding import Binding
from textual.dom import DOMNode
from textual.keys import Keys, _character_to_key, key_to_character

from gridctl.errors import ConfigError

#: tmux (ctrl+b), screen (ctrl+a), a job's stop (ctrl+z), flow control (ctrl+s, ctrl+q), Enter (ctrl+j), and
#: what terminals discard (ctrl+o): a console never sees these, or not always.
TAKEN = frozenset(f"ctrl+{letter}" for letter in "basqjoz")


def bindings(kinds: Iterable[type[DOMNode]]) -> dict[str, Binding]:
    """Every binding of these classes that has an id."""
    found: dict[str, Binding] = {}
    for kind in kinds:
        for each in kind.__dict__.get("BINDINGS", ()):
            if isinstance(each, Binding) and each.id:
                found[each.id] = each
    return found


def keymap(file: Path, known: Mapping[str, Binding]) -> dict[str, str]:
    """Ids and the keys that they get, "" for a file that is not there. Raises `ConfigError`."""
    try:
        said = tomllib.loads(file.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file}: {error}") from None
    for name, keys in said.items():
        if name not in known:
            raise ConfigError(
                f"{file}: nothing is called {name[:60]!a}; there are {', '.join(sorted(known))}"
            )
        if not isinstance(keys, str) or not all(key.strip() for key in keys.split(",")):
            raise ConfigError(f'{file}: "{name}" = {str(keys)[:60]!a} is no key: write "x", "f2" or "x,f2"')
        for key in _split(keys):
            if not _is_key(key):
                raise ConfigError(f'{file}: "{name}": {key[:60]!a} is no key: write "x", "f2" or "ctrl+x"')
            if key in TAKEN:
                raise ConfigError(
                    f'{file}: "{name}": {key} is taken by terminals, tmux or screen: choose another'
                )
    _refuse_clash(file, known, said)
    return {name: ",".join(_split(keys)) for name, keys in said.items()}


def _refuse_clash(file: Path, known: Mapping[str, Binding], said: Mapping[str, str]) -> None:
    """Two of one group, or one of the console's and any other, cannot share a key: both would be in force."""
    owners: dict[tuple[str, str], str] = {}
    for name, binding in known.items():
        group = _group(name)
        for key in _split(said.get(name, binding.key)):
            for other in (group, *({_group(each) for each in known} if group == "" else {""})):
                if (owner := owners.get((other, key))) is not None:
                    raise ConfigError(f"{file}: {key} would be both {owner} and {name}")
            owners[group, key] = name


def _is_key(key: str) -> bool:
    *held, last = key.split("+")
    # Textual takes any name that Unicode has; no keyboard has a banana.
    named = last in {each.value for each in Keys} or (key_to_character(last) or "\uffff") < "\u2000"
    return named and set(held) <= {"ctrl", "alt", "shift"}


def _group(name: str) -> str:
    """Views' and the console's own are in force everywhere."""
    head = name.partition(".")[0]
    return "" if head in ("console", "view", "replay") else head


def _split(keys: str) -> list[str]:
    """As Textual calls them: "?" is "question_mark"."""
    return [key if len(key) > 1 else _character_to_key(key) for key in map(str.strip, keys.split(","))]
