"""Show a later start-up the job's output folder as the first start-up found it.

Many scripts refuse a folder that exists or is not empty, or count up to a free name. So the first process of
each rank notes how often it was told that the folder is missing, and what it held. A process that gets its
state from gridctl is given the same answers, in the same order, and then the true ones.
Within the folder, a script may look for a file to resume from. So it is told that nothing is there only
on a line where the first start-up was told so too, and where it would otherwise refuse to run.

If the folder's name has a date, a later start-up gets a link to it in place of a new one.

A loop of the script's own names no output folder. Any small folder that its start-up has made counts as one.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import pathlib
import re
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from gridagent.inject.files.interception import INTERCEPTOR, Call
from gridagent.inject.files.own_files import is_shared
from gridagent.inject.files.refusals import asking_frame, caller_may_refuse
from gridagent.inject.files.rules import RULES, Action, FilePhase, Operation
from gridagent.inject.report import say

if TYPE_CHECKING:
    #: Gets a function that gives the true answer, and the absolute path or pattern.
    _Answer = Callable[[Callable[[], Any], str], Any]

#: A script that waits for another rank's folder asks many times, which need not be repeated.
_MISSES_MAX = 8
_PATHS_MAX, _NAMES_MAX = 2000, 1000
#: A folder with more is a cache, which a later start-up must find.
_OUTPUT_FILES_MAX, _OUTPUT_BYTES_MAX = 50, 1 << 20
#: A date or a time has at least so many digits.
_DATE_DIGITS = 6
#: The start-ups of libraries look for many files too.
_ABSENT_MAX = 20_000
#: These keep a store of their own, in which they must find the job's run.
_TRACKERS = ("mlflow", "wandb", "tensorboard", "tensorboardX")


class FirstStart:
    """Records or replays the answers to a start-up's questions about files, until `stop`.

    Args:
        folder: The job's folder for saves.
    """

    def __init__(self, folder: str) -> None:
        self._file = os.path.join(folder, f"start-up-{os.environ.get('RANK', '0')}.json")
        self._misses: dict[str, int] = {}  #: path -> how often it was found missing
        self._absent: dict[str, set[str]] = {}  #: path or pattern -> the lines that have found nothing there
        self._scans = 0
        self._listings: dict[str, list[str]] = {}  #: folder -> its first listing
        #: The output's parent -> the output's name, and then its first listing, by which a script may count.
        self._siblings: dict[str, list[str]] = {}
        self._made: set[str] = set()
        self._wanted: set[str] = set()  #: those, and the folders that another rank has made first
        self._dated: list[str] = []
        self._began_unix_s = time.time()
        self._phase: FilePhase | None = None
        self._hides = True
        self._is_nested = False  #: one of these functions may call another

    def record(self) -> None:
        """Note the answers, unless an earlier process of this rank has."""
        if not os.path.exists(self._file):
            self._enter(FilePhase.FIRST_START_UP)

    def replay(self, *, links_dated: bool = False, hides: bool = True) -> None:
        """Repeat the answers, if there are any.

        Args:
            links_dated: A spare needs no links: it gets its rank's variables.
            hides: If false, only a line that would refuse the output folder gets the earlier answer.
        """
        self.stop()
        self._hides = hides
        with contextlib.suppress(OSError, ValueError, KeyError):
            with open(self._file, encoding="utf-8") as file:
                found = json.load(file)
            self._misses = found["misses"]
            self._listings = found["listings"]
            self._made = set(found["made"])
            self._siblings = found.get("siblings", {})
            self._absent = {path: {*lines} for path, lines in found.get("absent_for", {}).items()}
            self._dated = found.get("dated", []) if links_dated else []
            self._enter(FilePhase.LATER_START_UP)

    def stop(self, output: str = "", *, finds_output: bool = False) -> None:
        """Give true answers from now on. Keep the recorded ones about `output` and the folders above it."""
        is_recording = self._phase is FilePhase.FIRST_START_UP
        INTERCEPTOR.leave(self)
        self._phase = None
        if not (is_recording and (output or finds_output)):
            return
        outputs = (
            [os.path.abspath(output)] if output else [*filter(_is_small, {*self._misses, *self._wanted})]
        )
        paths = {str(one) for path in map(pathlib.Path, outputs) for one in (path, *path.parents)}
        within = tuple(os.path.join(output, "") for output in outputs)
        found = {
            "absent_for": {one: sorted(by) for one, by in self._absent.items() if one.startswith(within)},
            "misses": {one: min(count, _MISSES_MAX) for one, count in self._misses.items() if one in paths},
            "listings": {one: names for one, names in self._listings.items() if one in outputs},
            "siblings": {
                parent: [name, *self._listings[parent]]
                for parent, name in map(os.path.split, outputs)
                if parent in self._listings
            },
            "made": sorted(self._made & paths),
            "dated": _innermost([path for path in paths if self._is_dated(path)]),
        }
        with contextlib.suppress(OSError), open(self._file, "x", encoding="utf-8") as file:
            json.dump(found, file)

    def _enter(self, phase: FilePhase) -> None:
        self._phase = phase
        answers: dict[Call, _Answer] = {
            Call.EXISTS: self._test,
            Call.SEARCH: self._search,
            Call.SEARCH_LAZILY: self._search_lazily,
            Call.SEARCH_FOLDER: self._search_lazily,
            Call.LISTDIR: self._list,
            Call.SCANDIR: self._scan,
            Call.MKDIR: self._make,
        }
        handlers = {call: functools.partial(self._handle, call, answer) for call, answer in answers.items()}
        INTERCEPTOR.enter(self, phase, handlers)

    @property
    def _is_replay(self) -> bool:
        return self._phase is not None and RULES[self._phase][Operation.LOOK] is Action.REPLAY

    def _handle(
        self, call: Call, answer: _Answer, real: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        is_path = bool(args) and isinstance(args[0], (str, os.PathLike)) and "dir_fd" not in kwargs
        if not is_path or self._is_nested or not (path := _absolute(args[0])):
            return real(*args, **kwargs)
        if self._is_replay and _is_asked_by_tracker():
            return real(*args, **kwargs)
        if call is Call.SEARCH_FOLDER:
            path = os.path.join(path, str(args[1]) if args[1:] else "*")
        self._is_nested = True
        try:
            return answer(lambda: real(*args, **kwargs), path)
        finally:
            self._is_nested = False

    def _test(self, ask: Callable[[], bool], path: str) -> bool:
        if self._is_replay and self._misses.get(path) and (self._hides or caller_may_refuse()):
            self._misses[path] -= 1
            return False
        answer: bool = self._search(ask, path)
        if not (answer or self._is_replay) and (path in self._misses or len(self._misses) < _PATHS_MAX):
            self._misses[path] = self._misses.get(path, 0) + 1
        return answer

    def _would_be_refused(self, path: str) -> bool:
        lines = self._absent.get(path) if self._is_replay else None
        return bool(lines and _asking_line() in lines and caller_may_refuse())

    def _note_absent(self, path: str) -> None:
        if not self._is_replay and len(self._absent) < _ABSENT_MAX:
            self._absent.setdefault(path, set()).add(_asking_line())

    def _search(self, ask: Callable[[], Any], pattern: str) -> Any:
        """The answer is a bool or a list."""
        if not (found := ask()):
            self._note_absent(pattern)
        elif not self._is_replay and pattern in self._absent:
            # This start-up has made it, and a later one may need it too.
            self._absent[pattern].discard(_asking_line())
        return type(found)() if found and self._would_be_refused(pattern) else found

    def _search_lazily(self, ask: Callable[[], Iterator[Any]], pattern: str) -> Iterator[Any]:
        if self._is_replay:
            return iter(()) if self._would_be_refused(pattern) else ask()
        return self._noting_absence(ask(), pattern)

    def _noting_absence(self, found: Iterator[Any], pattern: str) -> Iterator[Any]:
        for first in found:
            yield first
            yield from found
            return
        self._note_absent(pattern)

    def _list(self, ask: Callable[[], list[str]], path: str) -> list[str]:
        names: list[str] = self._search(ask, os.path.join(path, "*"))
        if self._is_replay and path in self._listings and (self._hides or caller_may_refuse()):
            return [name for name in names if name in self._listings[path]]
        if self._is_replay and path in self._siblings:
            output, *first = self._siblings.pop(path)
            return [name for name in names if name in first or _undated(name) != _undated(output)]
        if not self._is_replay and len(names) <= _NAMES_MAX and len(self._listings) < _PATHS_MAX:
            self._listings.setdefault(path, list(names))
        return names

    def _scan(self, scan: Callable[[], Any], path: str) -> Any:
        """The script gets the real iterator, so a second one shows whether the folder is empty."""
        pattern = os.path.join(path, "*")
        if not self._is_replay and self._scans < _PATHS_MAX:
            self._scans += 1
            with scan() as entries:
                self._search(lambda: any(entries), pattern)
        entries = scan()
        if self._would_be_refused(pattern):
            entries.close()
        return entries

    def _make(self, make: Callable[[], None], path: str) -> None:
        if not self._is_replay and len(self._wanted) < _PATHS_MAX:
            self._wanted.add(path)
        if self._link_to_earlier(path):
            return
        try:
            make()
        except FileExistsError:
            is_same = (one for one in self._made if os.path.realpath(one) == os.path.realpath(path))
            if not (self._is_replay and (made := next(is_same, ""))):
                raise
            self._made.remove(made)
            self._misses.pop(made, None)
        if not self._is_replay and len(self._made) < _PATHS_MAX:
            self._made.add(path)

    def _is_dated(self, path: str) -> bool:
        """Return whether a folder is named after a moment of this start-up, and not by a seed or a rate."""
        digits = re.sub("[^0-9]", "", os.path.basename(path))
        moments_s = range(int(self._began_unix_s) - 60, int(time.time()) + 60, 30)
        clocks = (clock(t_s) for t_s in moments_s for clock in (time.localtime, time.gmtime))
        marks = {time.strftime(form, clock) for clock in clocks for form in ("%H%M", "%m%d")}
        marks |= {str(t_s // 1000) for t_s in moments_s}
        return len(digits) >= _DATE_DIGITS and any(mark in digits for mark in marks)

    def _link_to_earlier(self, path: str) -> bool:
        """If the first start-up had this folder under another date, make it a link to that one."""
        earlier = [one for one in self._dated if _undated(one) == _undated(path) and os.path.isdir(one)]
        if len(earlier) != 1 or earlier[0] == path or not self._is_dated(path):
            return False
        parent = os.path.dirname(path)
        with contextlib.suppress(OSError):  # another rank has been faster
            os.symlink(os.path.relpath(os.path.realpath(earlier[0]), os.path.realpath(parent)), path)
            say(f"the output folder {path} is a link to the job's, {earlier[0]}")
        return os.path.realpath(path) == os.path.realpath(earlier[0])


def _is_asked_by_tracker() -> bool:
    return str(asking_frame().f_globals.get("__name__")).partition(".")[0] in _TRACKERS


def _asking_line() -> str:
    """Name the line that has called us. That takes longer than most answers."""
    frame = asking_frame()
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def _is_small(folder: str) -> bool:
    walk = (os.path.join(parent, name) for parent, _, names in os.walk(folder) for name in names)
    with contextlib.suppress(OSError):
        sizes_bytes = [os.lstat(file).st_size for file in itertools.islice(walk, _OUTPUT_FILES_MAX + 1)]
        is_small = len(sizes_bytes) <= _OUTPUT_FILES_MAX and sum(sizes_bytes) <= _OUTPUT_BYTES_MAX
        return is_small and os.path.isdir(folder) and not is_shared(folder + os.sep)
    return False


def _undated(path: str) -> str:
    return re.sub("[0-9]", "0", path)


def _innermost(dated: list[str]) -> list[str]:
    """A folder of the day, with one for each run's time inside, is shared with other jobs."""
    return sorted(path for path in dated if not any(other.startswith(path + os.sep) for other in dated))


def _absolute(path: Any) -> str:
    """Return the absolute path; "" for bytes, or if the working directory has gone."""
    with contextlib.suppress(OSError, TypeError):
        if isinstance(text := os.fspath(path), str) and text:
            return os.path.abspath(text)
    return ""
