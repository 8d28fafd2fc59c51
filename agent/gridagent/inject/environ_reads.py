"""Note which environment variables a start-up reads through Python, whichever code asks."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any


class EnvironReads:
    """Watches `os.environ` from `begin` until `stop`, so that training and its compiler never meet it."""

    def __init__(self) -> None:
        self.names: set[str] | None = None  #: None: nothing was watched
        self._listed: list[Any] = []  #: what a copy of all variables will ask for, the last first
        self._put_back: Callable[[], None] | None = None

    def begin(self) -> None:
        """Does nothing if it has begun before."""
        if self.names is not None:
            return
        names = self.names = set()
        kind: Any = type(os.environ)
        read = kind.__getitem__
        iterate = kind.__iter__

        def note_and_read(environ: Any, name: Any) -> Any:
            if self._listed[-1:] == [name]:
                del self._listed[-1:]
            elif isinstance(name, (str, bytes)):
                names.add(os.fsdecode(name))
            return read(environ, name)

        def note_and_iterate(environ: Any) -> Iterator[Any]:
            listed = list(iterate(environ))
            self._listed = listed[::-1]
            return iter(listed)

        def put_back() -> None:
            kind.__getitem__ = read
            kind.__iter__ = iterate

        kind.__getitem__ = note_and_read
        kind.__iter__ = note_and_iterate
        self._put_back = put_back

    def stop(self) -> None:
        if self._put_back:
            self._put_back()
            self._put_back = None
