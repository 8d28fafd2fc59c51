"""The console's header and footer: the fleet summary, messages and key hints."""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import chain
from operator import attrgetter

from textual.keys import format_key

from gridagent.plural import plural
from gridctl.contexts import LOCAL
from gridctl.model.live import LETTERS, Picture, without_members
from gridctl.model.team import OPERATOR
from gridctl.tui.widgets.text import hanging, short
from gridctl.visible import visible

#: The most lines that a long message may take.
_MESSAGE_LINES_MAX = 5
_SCOPES_CELLS = 20
#: The node fields that `fleet_summary` reads.
SUMMARY_FIELDS = ("verdict", "devices", "frozen", "unmonitored")


def fleet_summary(picture: Picture) -> str:
    """Summarise freezes, nodes by verdict (worst first), and unmonitored GPUs that no verdict covers."""
    verdicts: Counter[str] = Counter()
    unmonitored = 0
    alike = Counter(map(attrgetter("verdict", "devices", "unmonitored"), picture.nodes.values()))
    for (verdict, devices, why_unmonitored), count in alike.items():
        verdicts["unmonitored" if verdict == "blind" and why_unmonitored else verdict] += count
        unmonitored += count * devices.count(LETTERS["blind"]) * (verdict not in ("blind", "unknown"))
    wrong = [
        f"{verdicts[word]} {word.upper()}"
        for word in ("faulty", "blind", "suspect", "unmonitored", "unknown")
        if verdicts[word]
    ]
    wrong += [f"{plural(unmonitored, 'GPU')} UNMONITORED"] * bool(unmonitored)
    unclosed = sum(incident.state == "open" for incident in without_members(picture.incidents))
    scopes = sorted(set(chain.from_iterable(map(attrgetter("frozen"), picture.nodes.values()))))
    frozen = f"FROZEN: {short(' '.join(scopes), _SCOPES_CELLS)}  " * bool(scopes)
    nodes, incidents = plural(verdicts.total(), "node"), plural(unclosed, "open incident")
    disarmed = "AUTO DISARMED  " if picture.rollout and picture.rollout.state == "disarmed" else ""
    lag = (
        f"CONTROLLER {picture.health.lag_s:.0f} s BEHIND  " if picture.health and picture.health.lag_s else ""
    )
    return f"{lag}{frozen}{disarmed}{nodes}: {', '.join(wrong) or 'all healthy'}  {incidents}"


def seat_text(context: str, picture: Picture) -> str:
    """Return who uses the console in which context, and what waits for them; "" on a single machine."""
    if (seat := picture.seat) is None:
        return ""
    waiting = sum(approval.who != seat.caller.name for approval in seat.pending) * seat.caller.may(OPERATOR)
    who = f"{short(seat.caller.name, _SCOPES_CELLS)}@{short(context or LOCAL, _SCOPES_CELLS)}"
    return f"{who} ({seat.caller.role})  " + f"{waiting} TO :approve  " * bool(waiting)


def footer_text(message: str, rest: Iterable[str], width: int) -> str:
    """Return the footer: the message, wrapped up to a limit, then `rest`, which is not wrapped."""
    tail = " | ".join(filter(None, map(visible, rest)))
    lines = hanging(" ", visible(message), width)[:_MESSAGE_LINES_MAX] if message else []
    if len(lines) == 1:
        return f"{lines[0]} | {tail}"
    return "\n".join([*lines, f" {tail}"])


def hints(keys: Mapping[str, str], names: Mapping[str, str]) -> str:
    """Return each of `names` after its first key. Both are by the binding's id."""
    return "  ".join(
        f"{key_word(keys[name].partition(',')[0])} {word}" for name, word in names.items() if name in keys
    )


def key_word(key: str) -> str:
    """Return a key's display name, in ASCII."""
    shown = format_key(key)
    return shown if shown.isascii() else key.capitalize()
