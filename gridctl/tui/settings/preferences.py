"""The console's user and their preferences."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from gridctl.errors import UsageError
from gridctl.model.policy import Policy
from gridctl.tui.data.replay import Player
from gridctl.tui.settings.list_layouts import SavedLayouts


def _no_replay(what: str) -> Player:
    raise UsageError(f"{what[:60]!a} cannot be replayed from here")


@dataclass(frozen=True)
class Preferences:
    """`why_not` returns why this console may not act, or "". `theme` "": dark, or mono under NO_COLOR."""

    who: str = ""  #: for the journal
    why_not: Callable[[], str] = str
    theme: str = ""
    saved_layouts: SavedLayouts = field(default_factory=lambda: SavedLayouts(None))
    keys: Mapping[str, str] = field(default_factory=dict)  #: binding id -> custom keys
    policy: Callable[[], Policy] = Policy  #: loads the current policy; raises `ConfigError` for a broken file
    play: Callable[[str], Player] = _no_replay  #: a file, or an incident by its id; raises `GridctlError`
    ascii: bool = False  #: ASCII only, no blocks or dots
