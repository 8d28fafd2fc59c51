"""The console's first and last line: how the fleet is; what was answered, and what helps here."""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import chain
from operator import attrgetter

from textual.keys import format_key

from gridctl.model.live import LETTERS
from gridctl.model.live_state import Picture
from gridctl.tui.widgets.text import short
from gridctl.tui.widgets.wrapping import hanging
from gridctl.visible import visible

#: A long answer takes more lines than one, and no more than these.
_SAID_LINES_MAX = 5
_SCOPES_CELLS = 20
#: What `counted` reads of a node.
COUNTED = ("verdict", "devices", "frozen")


def counted(picture: Picture) -> str:
    """What is frozen; nodes by verdict, the worst first; unheard GPUs, where no verdict says so."""
    verdicts: Counter[str] = Counter()
    unheard = 0
    alike = Counter(map(attrgetter("verdict", "devices"), picture.nodes.values()))
    for (verdict, devices), count in alike.items():
        verdicts[verdict] += count
        unheard += count * devices.count(LETTERS["blind"]) * (verdict not in ("blind", "unknown"))
    wrong = [
        f"{verdicts[word]} {word.upper()}"
        for word in ("faulty", "blind", "suspect", "unknown")
        if verdicts[word]
    ]
    wrong += [f"{unheard} GPUs UNHEARD"] * bool(unheard)
    unclosed = sum(incident.state == "open" for incident in picture.incidents)
    scopes = sorted(set(chain.from_iterable(map(attrgetter("frozen"), picture.nodes.values()))))
    frozen = f"FROZEN: {short(' '.join(scopes), _SCOPES_CELLS)}  " * bool(scopes)
    return f"{frozen}{verdicts.total()} nodes: {', '.join(wrong) or 'all healthy'}  {unclosed} open incidents"


def last_lines(said: str, rest: Iterable[str], room: int) -> str:
    """The answer comes first, and whole if it is not endless; the rest ends where its line does."""
    told = " | ".join(filter(None, map(visible, rest)))
    lines = hanging(" ", visible(said), room)[:_SAID_LINES_MAX] if said else []
    if len(lines) == 1:
        return f"{lines[0]} | {told}"
    return "\n".join([*lines, f" {told}"])


def hints(keys: Mapping[str, str], names: Mapping[str, str]) -> str:
    """Return each of `names` after its first key. Both are by the binding's id."""
    return "  ".join(f"{key_word(keys[name].partition(',')[0])} {word}" for name, word in names.items())


def key_word(key: str) -> str:
    """A key as a person calls it, in letters that every terminal has."""
    shown = format_key(key)
    return shown if shown.isascii() else key.capitalize()
