"""Each list's sort order and columns, kept across restarts in the user's state folder."""

import contextlib
import os
from pathlib import Path

import msgspec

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
            new = self._file.with_name(f"{self._file.name}.{os.getpid()}.new")
            new.write_bytes(msgspec.json.encode(self.layouts))
            new.replace(self._file)
