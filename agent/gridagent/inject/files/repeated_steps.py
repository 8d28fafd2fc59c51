"""Let a script repeat steps whose files are already there, or already gone.

A recovery takes the script's memory back, but not its files. A hook then removes `weights-2.pt` a second
time, or makes `epoch-3/` a second time, and would fail. Such a call succeeds. Only numbered names are
treated so, each once: a script may use the same error to poll for a file such as `stop`. `os.open` is left
alone, since its exclusive creation is mostly a lock.
"""

from __future__ import annotations

import errno
import functools
import os
import shutil
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from gridagent.inject.files.callers import is_called_by_gridagent
from gridagent.inject.files.interception import Call
from gridagent.inject.files.own_files import is_shared, path_of

if TYPE_CHECKING:
    from gridagent.inject.files.interception import Handlers

#: A loop may remove numbered files until one is missing.
_PATHS_MAX = 1000
#: A file system counts time in ticks.
_TICK_S = 0.02
#: A job trains for less than this beyond its newest checkpoint.
_LOST_S_MAX = 3600.0


class RepeatedSteps:
    """What the steps that a job has lost may have done to its files.

    Args:
        since_unix_s: When the job first had the state to which it has gone back.
    """

    def __init__(self, since_unix_s: float) -> None:
        self._since_unix_s = since_unix_s - _TICK_S
        # What was made while the job was stopped, perhaps for days, is somebody else's.
        self._until_unix_s = min(time.time(), since_unix_s + _LOST_S_MAX)
        self._gone: set[str] = set()
        self._made: set[str] = set()

    def handlers(self) -> Handlers:
        """Return those of the phase `REPEATED_STEPS`."""
        handlers: Handlers = {
            Call.OPEN: self._open,
            Call.MOVE: self._move,
            Call.REMOVE: self._remove,
            Call.REMOVE_TREE: self._remove,
            Call.MKDIR: self._mkdir,
            Call.LINK: self._link,
        }
        return {call: functools.partial(_unless_own_call, handler) for call, handler in handlers.items()}

    def _remove(self, real: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> None:
        try:
            real(path, *args, **kwargs)
        except FileNotFoundError:
            if not self._has_gone(path_of(path, kwargs.get("dir_fd"))):
                raise

    def _mkdir(self, real: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> None:
        try:
            real(path, *args, **kwargs)
        except FileExistsError:
            whole_path = path_of(path, kwargs.get("dir_fd"))
            if not (os.path.isdir(whole_path) and self._was_made(whole_path)):
                raise

    def _open(self, real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        try:
            return real(*args, **kwargs)
        except FileExistsError as error:
            mode = args[1] if len(args) > 1 else kwargs.get("mode")
            if not (isinstance(mode, str) and "opener" not in kwargs and self._clears(error.filename)):
                raise
        return real(*args, **kwargs)

    def _link(self, real: Callable[..., Any], src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        try:
            real(src, dst, *args, **kwargs)
        except FileExistsError:
            if not self._clears(path_of(dst, kwargs.get("dir_fd", kwargs.get("dst_dir_fd")))):
                raise
            real(src, dst, *args, **kwargs)

    def _clears(self, file: Any) -> bool:
        """Remove a file or link that the lost steps have made. Return whether it was one."""
        path = path_of(file)
        if (os.path.isdir(path) and not os.path.islink(path)) or is_shared(path) or not self._was_made(path):
            return False
        os.remove(path)
        return True

    def _move(self, real: Callable[..., Any], src: Any, dst: Any, **folders: Any) -> None:
        try:
            real(src, dst, **folders)
        except OSError as error:
            source = path_of(src, folders.get("src_dir_fd"))
            target = path_of(dst, folders.get("dst_dir_fd"))
            if error.errno in (errno.ENOTEMPTY, errno.EEXIST) and self._was_made(target):
                shutil.rmtree(target)  # after a rollback, the new content differs
                real(src, dst, **folders)
            elif not (os.path.lexists(target) and self._has_gone(source)):
                raise

    def _has_gone(self, path: str) -> bool:
        """Return, once, whether the lost steps may have removed this."""
        if os.path.lexists(path) or path in self._gone or len(self._gone) >= _PATHS_MAX:
            return False
        self._gone.add(path)
        folder = os.path.dirname(path)
        return _is_numbered(path) or (_is_numbered(folder) and not os.path.lexists(folder))

    def _was_made(self, path: str) -> bool:
        """Return, once, whether the lost steps have made this."""
        if path in self._made or not os.path.lexists(path):
            return False
        is_of_lost_steps = self._since_unix_s <= os.lstat(path).st_mtime <= self._until_unix_s
        if is_of_lost_steps and (_is_numbered(path) or os.path.dirname(path) in self._made):
            self._made.add(path)
        return path in self._made


def repeating_s(saved_unix_s: float) -> float:
    """Return an upper bound of the time that a job takes to repeat what it had done after a checkpoint."""
    return 2 * min(time.time() - saved_unix_s, _LOST_S_MAX)


def _unless_own_call(
    handler: Callable[..., Any], real: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    return real(*args, **kwargs) if is_called_by_gridagent() else handler(real, *args, **kwargs)


def _is_numbered(path: str) -> bool:
    return any(map(str.isdigit, os.path.basename(path)))
