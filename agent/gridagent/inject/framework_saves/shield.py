"""Keep an error of a save for gridctl, such as a full disk, from the script.

A sharded save has collectives between its writes, so a rank that left it early would keep the others waiting.
There each write that fails is noted and passed over, and the save runs to its end.
"""

from __future__ import annotations

import builtins
import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch

#: With these, `torch.save` and `open`, the savers of FSDP and DeepSpeed write.
_OS_WRITERS = ("makedirs", "replace", "rename", "fsync", "chmod", "sendfile", "copy_file_range")
_FILE_WRITERS = ("write", "writelines", "flush", "close")


@contextlib.contextmanager
def changed(owner: Any, **values: Any) -> Iterator[None]:
    """Set attributes of an object or a module for a while."""
    before = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values:
            vars(owner).pop(name, None)
        vars(owner).update(before)


class SaveErrorTrap:
    """Notes the first error of one rank's save.

    Args:
        folder: Where the save goes. What other threads write elsewhere fails as usual.
    """

    def __init__(self, folder: str) -> None:
        self.error: BaseException | None = None
        self._folder = os.path.join(os.path.realpath(folder), "")

    @contextlib.contextmanager
    def noting(self, *, is_sharded: bool = False) -> Iterator[None]:
        """Enclose code that no other rank waits for.

        If the code `is_sharded`, only an error that torch raises on all ranks together is kept.
        """
        try:
            yield
        except BaseException as error:
            api = sys.modules.get("torch.distributed.checkpoint.api")
            is_of_all_ranks = isinstance(error, getattr(api, "CheckpointException", ()))
            if not is_of_all_ranks and (is_sharded or not isinstance(error, Exception)):
                raise
            self.error = self.error or error

    def around(self, function: Callable[..., Any], *, is_sharded: bool = False) -> Callable[..., Any]:
        """Return the function within `noting`. After an error it returns 0, as for no bytes written."""

        def call(*args: Any, **kwargs: Any) -> Any:
            with self.noting(is_sharded=is_sharded):
                return function(*args, **kwargs)
            return 0

        return call

    @contextlib.contextmanager
    def over_writes(self) -> Iterator[None]:
        """Enclose a sharded save. A write that succeeds is left as it is."""
        with contextlib.ExitStack() as changes:
            writers = {name: self._in_folder(getattr(os, name)) for name in _OS_WRITERS if hasattr(os, name)}
            changes.enter_context(changed(os, **writers))
            changes.enter_context(changed(torch, save=self._in_folder(torch.save)))  # noqa: TID251 - theirs
            changes.enter_context(changed(builtins, open=self._opening(builtins.open, changes)))
            yield

    def _has(self, file: object) -> bool:
        """Return whether a path or a descriptor is in the folder."""
        if isinstance(file, int):
            file = f"/proc/self/fd/{file}"
        if not isinstance(file, (str, os.PathLike)):
            return False
        return os.path.join(os.path.realpath(os.fsdecode(file)), "").startswith(self._folder)

    def _in_folder(self, write: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            try:
                return write(*args, **kwargs)
            except FileExistsError:  # callers ask that way
                raise
            except (OSError, RuntimeError) as error:  # the latter is from torch's own writer
                if not any(map(self._has, (*args, *kwargs.values()))):
                    raise
                self.error = self.error or error
                return 0

        return call

    def _opening(self, open_file: Callable[..., Any], ends: contextlib.ExitStack) -> Callable[..., Any]:
        def open_shielded(path: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
            if not (mode.startswith("w") and self._has(path)):
                return open_file(path, mode, *args, **kwargs)
            file = self.around(open_file)(path, mode, *args, **kwargs) or _nowhere(mode)
            vars(file).update({name: self.around(getattr(file, name)) for name in _FILE_WRITERS})
            ends.callback(file.close)  # it now refers to itself, so dropping it would not close it
            return file

        return open_shielded


def _nowhere(mode: str) -> Any:
    """Return a stand-in for a file that cannot be made. Unlike /dev/null, it can be synced."""
    return os.fdopen(os.memfd_create("unsaved"), mode)
