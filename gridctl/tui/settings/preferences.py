"""The console's user and their preferences, with each list's sort order and columns, kept across restarts."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from gridagent.common.host.fsync import write_file
from gridctl.errors import UsageError
from gridctl.home import Home
from gridctl.model.policy import Policy
from gridctl.tui.data.replay import Player

if TYPE_CHECKING:
    from gridctl.client.api import Client
    from gridctl.model.display.live import Live

_BYTES_MAX = 100_000


class ListLayout(msgspec.Struct, frozen=True):
    """The layout of one list. An empty `sort` keeps the rows' order; empty `columns` shows all."""

    sort: str = ""
    descending: bool = False
    columns: tuple[str, ...] = ()


class SavedLayouts:
    """The saved layouts; with `file` None nothing is saved.

    An unreadable file is ignored and a failed write is dropped, so neither blocks the console.
    """

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self.layouts: dict[str, ListLayout] = {}
        self.problem = ""  #: why the file was not read
        if file is not None and file.exists():
            try:
                self.layouts = msgspec.json.decode(file.read_bytes()[:_BYTES_MAX], type=dict[str, ListLayout])
            except (OSError, msgspec.MsgspecError) as error:
                self.problem = f"ignoring {file}: {error}"

    def save(self, name: str, layout: ListLayout) -> None:
        """Save the layout of the list `name`."""
        self.layouts[name] = layout
        if self._file is None:
            return
        with contextlib.suppress(OSError):
            self._file.parent.mkdir(parents=True, exist_ok=True)
            write_file(self._file, msgspec.json.encode(self.layouts), None, durable=False)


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
    problems: Callable[[], list[str]] = list  #: checks the home's files: errors first, then warnings
    play: Callable[[str], Player] = _no_replay  #: a file, or an incident by its id; raises `GridctlError`
    ascii: bool = False  #: ASCII only, no blocks or dots
    simulated: bool = False  #: the fleet is made up, and the header says so
    home: Home | None = None  #: for the calls of `control.hosted`
    context: str = ""  #: its name, if the controller is on another machine
    #: In a folder of `gridctl launch`: returns the connection to one of its jobs. Raises `GridctlError`.
    attach: "Callable[[str], Connection] | None" = None
    is_bare: bool = False  #: the machine has neither a fleet nor a folder of jobs
    ended: str = ""  #: how the home's job has ended, if the console only reads its history


class Connection(NamedTuple):
    """What ties the console to one controller. See `ConsoleApp`."""

    listen: "Callable[[], Iterator[Live]]"
    client: "Callable[[], Client]"
    preferences: Preferences
