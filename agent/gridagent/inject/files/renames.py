"""Keep a journal of a rank's renames, so that repeated steps do not make them twice.

A script that renames `latest.pt` to `previous.pt` a second time would overwrite the file that it meant to
keep, or find nothing to rename. So while the job repeats steps, a path that their renames have touched is
neither renamed nor removed, as long as it holds what the lost steps left there. What the repeated steps have
written anew moves as usual.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import json
import os
import shutil
import stat
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from gridagent.inject.files.callers import is_called_by_gridagent
from gridagent.inject.files.interception import INTERCEPTOR, Call, unguarded
from gridagent.inject.files.own_files import is_shared, path_of
from gridagent.inject.files.rules import FilePhase

if TYPE_CHECKING:
    from gridagent.inject.files.interception import Handlers

_KEPT_MAX = 2000
_FILES_IN_VERSION_MAX = 1000


class _Rename(NamedTuple):
    step: int
    source: str
    target: str
    earlier: int  #: how many equal ones the step has made before


class _Versions(NamedTuple):
    """Each is a `_version_of`."""

    moved: str
    #: What the source and the target held when the job first went back behind the rename; None until then.
    source_left: str | None = None
    target_left: str | None = None


class Renames:
    """Those of one rank in one training run. It does nothing until `begin` or `go_back`.

    Args:
        journal: A file in which they outlast the process.
        step_now: Returns how many steps the rank has finished.
    """

    def __init__(self, journal: str, step_now: Callable[[], int]) -> None:
        self._journal = journal
        self._step_now = step_now
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._done: dict[_Rename, _Versions] = {}
        self._ahead: dict[_Rename, _Versions] = {}  #: those that the job has not got back to
        self._last_lost_step: int | None = None
        self._counts: Counter[tuple[int, str, str]] = Counter()
        self._logs: set[str] = set()
        self._vacated: set[str] = set()  #: the script takes these for gone
        self._promised: set[str] = set()  #: and these for present
        self._remade: set[str] = set()  #: and these for new, empty folders

    def begin(self) -> None:
        """Start a new journal, since the run starts from its beginning."""
        self._rewrite()
        self._record_only()

    def go_back(self, logs: Iterable[str]) -> None:
        """Expect the renames of this step and of later ones again.

        Args:
            logs: Real paths of files that have rows from before this step. Repeated steps only add to such a
                file, and cannot make one that replaces what was renamed.
        """
        with self._lock:
            self._read()
            step = self._step_now()
            version_of = functools.lru_cache(maxsize=None)(_version_of)
            for one, (moved, source_left, target_left) in self._done.items():
                if one.step >= step:
                    self._done[one] = _Versions(
                        moved,
                        version_of(one.source) if source_left is None else source_left,
                        version_of(one.target) if target_left is None else target_left,
                    )
            self._rewrite()
            self._record_only()
            self._counts.clear()
            self._ahead = {one: versions for one, versions in self._done.items() if one.step >= step}
            if self._ahead:
                self._logs = set(logs)
                self._last_lost_step = max(one.step for one in self._ahead)
                INTERCEPTOR.enter(self, FilePhase.REPEATED_RENAMES, self._handlers())
                self.at_boundary(step)

    def at_boundary(self, step: int) -> None:
        """End the repeats once the job is past the code that follows their last rename."""
        if self._last_lost_step is None:
            return
        with self._lock:
            # Without a source, a script may leave the rename out. What it then writes is from after it.
            for one, versions in self._ahead.items():
                if one.step == step and not os.path.lexists(one.source):
                    self._done[one] = versions._replace(source_left=None)
                    _write(self._journal, os.O_APPEND, {one: self._done[one]})
            if step > self._last_lost_step + 1:
                self._record_only()

    def close(self) -> None:
        """Let all calls through."""
        self._last_lost_step = None
        INTERCEPTOR.leave(self)

    def _record_only(self) -> None:
        self._ahead = {}
        self._last_lost_step = None
        self._vacated.clear()
        self._promised.clear()
        self._remade.clear()
        INTERCEPTOR.enter(self, FilePhase.WHOLE_RUN, {Call.MOVE: self._handlers()[Call.MOVE]})

    # ------------------------------------------------------------------------------- the handlers

    def _handlers(self) -> Handlers:
        handlers: Handlers = {
            Call.MOVE: self._move,
            Call.MOVE_TREE: self._move_tree,
            Call.REMOVE: self._remove,
            Call.REMOVE_TREE: self._remove,
            Call.MKDIR: self._mkdir,
            Call.OPEN: self._create,
            Call.LINK: self._create,
        }
        return {call: functools.partial(self._if_the_ranks, handler) for call, handler in handlers.items()}

    def _if_the_ranks(
        self, handler: Callable[..., Any], real: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        if os.getpid() != self._pid or is_called_by_gridagent():
            return real(*args, **kwargs)
        return handler(real, *args, **kwargs)

    def _move(self, real: Callable[..., Any], src: Any, dst: Any, **folders: Any) -> None:
        source = _place_of(src, folders.get("src_dir_fd"))
        target = _place_of(dst, folders.get("dst_dir_fd"))
        if self._leaves_out(source, target):
            return
        noted = self._prepare(source, target)
        try:
            real(src, dst, **folders)
        except OSError as error:
            if noted and error.errno != errno.EXDEV:  # after that one, `shutil.move` copies
                self._take_back(noted)
            raise

    def _move_tree(self, real: Callable[..., Any], src: Any, dst: Any, *args: Any, **kwargs: Any) -> Any:
        """`shutil.move` would move into a folder that the lost steps have left at its target."""
        source = _place_of(src)
        target = _place_of(dst)
        moved_to = dst
        if os.path.isdir(target):
            inside = os.path.join(dst, os.path.basename(source))
            targets = {one.target for one in self._still_ahead() if one.source == source}
            is_gone = target in self._vacated and _is_folder(source) and _place_of(inside) not in targets
            if not (is_gone or target in targets):
                moved_to = inside
                target = _place_of(inside)
        if self._leaves_out(source, target):
            return moved_to
        self._make_way(source, target)
        # It refuses to replace a file within a folder, unless it is given that file's name.
        is_taken = moved_to is not dst and not _is_folder(target) and self._is_from_ahead(target)
        return real(src, moved_to if is_taken else dst, *args, **kwargs)

    def _remove(self, real: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> None:
        place = _place_of(path, kwargs.get("dir_fd"))
        is_promised = place in self._promised
        self._promised.discard(place)
        if self._is_from_ahead(place):
            self._vacated.add(place)
        elif os.path.lexists(place) or not is_promised:
            real(path, *args, **kwargs)

    def _mkdir(self, real: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> None:
        try:
            real(path, *args, **kwargs)
        except FileExistsError:
            if not self._is_vacated(place := _place_of(path, kwargs.get("dir_fd"))):
                raise
            self._vacated.discard(place)
            self._remade.add(place)

    def _create(self, real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        try:
            return real(*args, **kwargs)
        except FileExistsError as error:
            place = _place_of(
                error.filename2 or error.filename, kwargs.get("dir_fd", kwargs.get("dst_dir_fd"))
            )
            if not self._is_vacated(place) or _is_folder(place):
                raise
        self._vacated.discard(place)
        unguarded(os.remove)(place)
        return real(*args, **kwargs)

    # ------------------------------------------------------------------------------- what to do

    def _still_ahead(self) -> dict[_Rename, _Versions]:
        step = self._step_now()
        with self._lock:
            return {one: versions for one, versions in self._ahead.items() if one.step >= step}

    def _leaves_out(self, source: str, target: str) -> bool:
        """Return whether the lost steps have had this rename's effect. If so, it counts as made."""
        if self._last_lost_step is None:
            return False
        ahead = self._still_ahead()
        equal = [one for one in ahead if (one.source, one.target) == (source, target)]
        first = min(equal, default=None)
        version = _version_of(source)
        if first and version == ahead[first].moved:  # it has come back, or had not left yet
            return False
        is_as_left = any(version == ahead[one].source_left for one in equal) or self._is_from_ahead(source)
        if version:
            is_done = is_as_left or (first is not None and source in self._logs)
        else:
            is_done = first is not None or source in self._promised
        if not is_done:
            return False
        self._promised.discard(source)
        self._promised.add(target)
        self._vacated.add(source)
        # A script may poll for a file by renaming it, so a missing one is excused only once.
        if first and (first.step == self._step_now() or not version):
            self._note(source, target, ahead[first].moved)
            self._ahead.pop(first, None)
        return True

    def _is_from_ahead(self, place: str) -> bool:
        """Return whether a rename that is still ahead has decided what this path holds."""
        left = [versions.target_left for one, versions in self._still_ahead().items() if one.target == place]
        return bool(left) and _version_of(place) in left

    def _is_vacated(self, place: str) -> bool:
        return place in self._vacated or os.path.dirname(place) in self._remade

    def _prepare(self, source: str, target: str) -> _Rename | None:
        """Note a rename before it is made, since the process may die just after it."""
        if source and target and not is_shared(source) and (version := _version_of(source)):
            self._make_way(source, target)
            return self._note(source, target, version)
        return None

    def _make_way(self, source: str, target: str) -> None:
        """A rename replaces a file, but not the folder that the lost steps have left in its way."""
        if self._last_lost_step is None or not os.path.lexists(source):
            return
        if _is_folder(source) and _is_folder(target):
            moved_there = {
                versions.moved for one, versions in self._still_ahead().items() if one.target == target
            }
            if target in self._vacated or _version_of(target) in moved_there:
                unguarded(shutil.rmtree)(target, ignore_errors=True)
        self._vacated -= {source, target}

    # ------------------------------------------------------------------------------- the journal

    def _note(self, source: str, target: str, moved: str) -> _Rename:
        with self._lock:
            key = (self._step_now(), source, target)
            rename = _Rename(*key, self._counts[key])
            self._counts[key] += 1
            self._ahead.pop(rename, None)
            self._done[rename] = _Versions(moved)
            if len(self._done) > 2 * _KEPT_MAX:
                self._done = dict(sorted(self._done.items())[-_KEPT_MAX:])
                self._counts = Counter(
                    {one: count for one, count in self._counts.items() if one[0] == key[0]}
                )
                self._rewrite()
            else:
                _write(self._journal, os.O_APPEND, {rename: self._done[rename]})
        return rename

    def _take_back(self, failed: _Rename) -> None:
        with self._lock:
            self._done.pop(failed, None)
            self._counts[failed.step, failed.source, failed.target] -= 1
            self._rewrite()

    def _rewrite(self) -> None:
        with contextlib.suppress(OSError):
            if not self._done:
                unguarded(os.remove)(self._journal)
            elif _write(f"{self._journal}.new", os.O_TRUNC, self._done):
                unguarded(os.replace)(f"{self._journal}.new", self._journal)

    def _read(self) -> None:
        with contextlib.suppress(OSError), unguarded(open)(self._journal, "rb") as file:
            for line in file:
                with contextlib.suppress(ValueError, TypeError):  # its writer has died
                    rename, versions = json.loads(line)
                    self._done[_Rename(*rename)] = _Versions(*versions)


def _write(path: str, flag: int, renames: dict[_Rename, _Versions]) -> bool:
    """Return whether it has worked. Otherwise only this process knows of them."""
    lines = "".join(f"\n{json.dumps(entry)}" for entry in renames.items())
    try:
        descriptor = unguarded(os.open)(path, os.O_WRONLY | os.O_CREAT | flag, 0o600)
        try:
            return os.write(descriptor, lines.encode()) == len(lines)
        finally:
            os.close(descriptor)
    except OSError:
        return False


def _place_of(file: Any, dir_fd: int | None = None) -> str:
    """Return a path without links among its folders; "" if this is no path, which the call itself says."""
    try:
        folder, name = os.path.split(path_of(file, dir_fd))
        return os.path.join(os.path.realpath(folder), name)
    except (OSError, TypeError, ValueError):
        return ""


def _version_of(place: str) -> str:
    """Return a text that a rename keeps, and that a write changes; "" if nothing is there."""
    try:
        found = os.lstat(place)
        if not stat.S_ISDIR(found.st_mode):
            return f"{found.st_ino} {found.st_size} {found.st_mtime_ns}"
        paths = (os.path.join(folder, name) for folder, _, names in os.walk(place) for name in names)
        times_ns = [os.lstat(path).st_mtime_ns for path in itertools.islice(paths, _FILES_IN_VERSION_MAX)]
    except (OSError, ValueError):
        return ""
    return f"{found.st_ino} {len(times_ns)} {max(times_ns, default=0)}"


def _is_folder(place: str) -> bool:
    return os.path.isdir(place) and not os.path.islink(place)
