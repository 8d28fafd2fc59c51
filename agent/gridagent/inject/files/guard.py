"""Keep a process that does not hold its rank from changing the job's files.

A spare runs the script from its first line, as does a process that continues a job. `open(log, "w")` would
truncate the rank's log, and warm-up steps would add lines and checkpoints of their own. So a write to a file
that the process has not created goes to memory, and a removal or renaming of one is left out, whichever code
asks. Files that are still open when the process takes the rank over continue at their real ends.
`rules.py` has the phases, and what each does.

Of native code, only `torch.save` and safetensors are guarded. For child processes, see `child_commands.py`.
Trackers and uploads are held for as long as files are: see `effects/`.
"""

from __future__ import annotations

import atexit
import contextlib
import errno
import gc
import io
import os
import re
import shutil
import sys
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from gridagent.inject.constants import RESUME
from gridagent.inject.effects.guard import EFFECT_GUARD
from gridagent.inject.files.callers import is_called_by_gridagent, is_called_by_script
from gridagent.inject.files.child_commands import ChildCommands
from gridagent.inject.files.interception import INTERCEPTOR, Call, unguarded
from gridagent.inject.files.own_files import OwnFiles, are_unpacked, is_regular_or_new, path_of
from gridagent.inject.files.repeated_steps import RepeatedSteps
from gridagent.inject.files.rules import RULES, Action, FilePhase, Operation
from gridagent.inject.memfd import memfd_create

if TYPE_CHECKING:
    from gridagent.inject.files.interception import Handlers

    #: A reference to an open file, which gives None once that is gone, and the file's path.
    _Opened = tuple[Callable[[], Any], str]

    class Watcher(Protocol):
        """Is told of each operation before it happens, with its absolute path."""

        def will_read(self, path: str) -> None: ...

        def will_change(self, path: str) -> None: ...

        def will_empty(self, path: str) -> None: ...

        def will_make_folder(self, path: str) -> None: ...


#: These keep a path of the job's as it is.
_PROTECTIVE = (Action.DIVERT, Action.BUFFER, Action.SKIP)
_NAME_CHARS_MIN = 4
#: Each takes a descriptor.
_BUFFERS_MAX = 64
_CACHES = re.compile(r"cache|/torchinductor_|/\.triton/|\.arrow$|\.lock$", re.IGNORECASE)
_TEMPORARY_NAME = re.compile(r"te?mp|\.part$|\.incomplete$")


class _Descriptor:
    """A diverted file from `os.open`, in the form of a file object."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._inode = os.fstat(descriptor)

    @property
    def closed(self) -> bool:
        try:
            return not os.path.samestat(os.fstat(self._descriptor), self._inode)
        except OSError:
            return True

    def fileno(self) -> int:
        return self._descriptor

    def flush(self) -> None:
        """It has no buffer."""


class FileGuard:
    """Applies the second block of the table in `rules.py` to a process's writes. One per process."""

    def __init__(self) -> None:
        self.is_active = False  #: in a phase, and neither suspended nor forked
        self._phase: FilePhase | None = None
        self._may_change: Callable[[str], bool] | None = None
        self._watcher: Watcher | None = None
        self._own = OwnFiles()
        self._diverted: list[_Opened] = []
        self._undiverted: list[_Opened] = []  #: opened at start-up, and to be diverted in a warm-up
        self._buffers: dict[str, int] = {}  #: path -> a descriptor of what was written in its place
        self._created: set[str] = set()
        self._temporary: set[str] = set()
        self._began_unix_s = time.time()
        self._later_saves: Sequence[str] | None = None  #: None unless a save is being repeated
        self._commands = ChildCommands(self._guards_caller, self._must_stay, self._was_spared)

    def enter(self, phase: FilePhase, may_change: Callable[[str], bool] | None = None) -> None:
        """Guard the job's files by this phase's rules, until the next phase or `release`.

        What earlier phases have diverted, spared or created stays so.

        Args:
            phase: One of the table's second block. `OWN_RESUME` is entered by `watch`.
            may_change: Whether one of the job's paths is exempt.
        """
        self.is_active = True
        self._phase = phase
        self._may_change = may_change
        self._watcher = None
        INTERCEPTOR.enter(self, phase, self._handlers())
        if self._action(Operation.WRITE) in _PROTECTIVE:
            EFFECT_GUARD.hold(is_between_runs=phase is FilePhase.AFTER_SKIPPED_RUN)
        if self._action(Operation.CREATE) is Action.TEMPORARY:
            atexit.register(self.remove_temporary_files)
        if self._action(Operation.CREATE) is Action.DIVERT:
            self.remove_temporary_files()
            opened = self._undiverted
            self._undiverted = []
            self._diverted += opened
            self._created.update(path for _, path in opened)
            _redirect(opened, lambda _: memfd_create("held"))

    def _handlers(self) -> Handlers:
        return {
            Call.OPEN: self._open,
            Call.OPEN_DESCRIPTOR: self._open_descriptor,
            Call.TRUNCATE: self._truncate,
            Call.MOVE: self._move,
            Call.REMOVE: self._remove,
            Call.REMOVE_TREE: self._remove_tree,
            Call.MKDIR: self._mkdir,
            Call.LINK: self._link,
            Call.TORCH_SAVE: self._save,
            Call.SAFETENSORS_SAVE: self._serialize,
            Call.SAFETENSORS_OPEN: self._read_natively,
            **self._commands.handlers(),
        }

    def set_shadow_steps(self, are_running: bool) -> None:
        """Change between `WARM_UP` and `SHADOW_STEPS`. Does nothing in any other phase."""
        if self._phase in (FilePhase.WARM_UP, FilePhase.SHADOW_STEPS):
            self._phase = FilePhase.SHADOW_STEPS if are_running else FilePhase.WARM_UP

    def ignore_errors_from(self, steps: RepeatedSteps | None) -> None:
        """Let calls succeed that fail only over what these steps did the first time. None ends that.

        It is independent of `enter` and `release`.
        """
        if steps is None:
            INTERCEPTOR.leave(RepeatedSteps)
        else:
            INTERCEPTOR.enter(RepeatedSteps, FilePhase.REPEATED_STEPS, steps.handlers())

    def watch(self, watcher: Watcher) -> None:
        """Let everything through, but tell the watcher first."""
        self.enter(FilePhase.OWN_RESUME)
        self._watcher = watcher

    def repeat_save(self, later_saves: Sequence[str]) -> None:
        """Until `end_repeated_save`, let the script repeat a save whose rotation the job has been through.

        What that has removed may be removed again, and the job's `later_saves` stay. In another phase, this
        comes on top of that phase's rules.
        """
        if not self.is_active:
            self.enter(FilePhase.REPEATED_SAVE)
        self._later_saves = later_saves

    def end_repeated_save(self) -> None:
        """Undo `repeat_save`. A phase that protects the job's files goes on."""
        if self._later_saves is not None and self._action(Operation.WRITE) not in _PROTECTIVE:
            self.release()
        self._later_saves = None

    def adopt_open_files(self) -> None:
        """Note the files that the script has opened for writing before it imported torch, and so us."""
        for found in gc.get_objects():
            if type(found) in (io.BufferedWriter, io.BufferedRandom):
                with contextlib.suppress(OSError, ValueError):  # it is closed
                    if isinstance(found.name, str) and found.fileno() > 2 and os.path.isfile(found.name):
                        self._undiverted.append((weakref.ref(found), path_of(found.name)))

    def _serialize(
        self, real: Callable[..., Any], tensor_dict: Any, filename: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if self.is_active and self._diverts(path_of(filename), Operation.CREATE):
            return None
        return real(tensor_dict, filename, *args, **kwargs)

    def _read_natively(self, real: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._note_read(args[0] if args else kwargs.get("filename"))
        return real(*args, **kwargs)

    def _note_read(self, file: Any) -> None:
        if (watcher := self._watcher_of(Operation.READ)) and self._guards(file):
            watcher.will_read(path_of(file))

    def remove_temporary_files(self) -> None:
        """Remove the files written after a skipped run, but for caches. They come from an untrained model.

        Their folders stay, even if empty: the next run may write there.
        """
        paths = self._temporary
        self._temporary = set()
        for path in (path for path in paths if self.is_active and not _CACHES.search(path)):
            with contextlib.suppress(OSError):
                unguarded(os.remove)(path)
                self._own.discard(path)

    def release(self) -> None:
        """End the phase. Files that were diverted and are still open now append to the real ones."""
        if not self.is_active:
            return
        self.is_active = False
        INTERCEPTOR.leave(self)
        self._commands.close()
        self._phase = None
        self._watcher = None
        self._later_saves = None
        while self._buffers:
            os.close(self._buffers.popitem()[1])
        files = self._diverted
        self._diverted = []
        self._undiverted = []
        self._own = OwnFiles()
        _redirect(files, lambda path: os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o666))
        EFFECT_GUARD.release()

    def spared_paths(self) -> list[str]:
        """Return the job's files that this process believes to have changed or removed."""
        return sorted({*self._own.spared, *(path for _, path in self._diverted)})

    def follow_renames(self, renamed: Mapping[str, str]) -> None:
        """Write to the rank's files where the script has named this process's differently, as by the time.

        What it has made under its own names is removed.
        """
        names = sorted((old for old in renamed if len(old) >= _NAME_CHARS_MIN), key=len, reverse=True)
        for index, (reference, path) in enumerate(self._diverted if self.is_active else ()):
            old = next((old for old in names if old in path), "")
            if old and os.path.isdir(os.path.dirname(new := path.replace(old, renamed[old]))):
                self._diverted[index] = reference, new
                if path in self._created and os.path.realpath(path) != os.path.realpath(new):
                    self._created.remove(path)
                    with contextlib.suppress(OSError):
                        unguarded(os.remove)(path)
        for old in names if self.is_active else ():
            with contextlib.suppress(OSError):
                is_new = os.stat(old).st_ctime >= self._began_unix_s and not os.path.islink(old)
                if is_new and os.path.isdir(renamed[old]):
                    for folder, _, _ in os.walk(old, topdown=False):
                        unguarded(os.rmdir)(folder)

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend the diversion: files opened within the block are the real ones."""
        was_active = self.is_active
        were_held = EFFECT_GUARD.held
        self.is_active = False
        EFFECT_GUARD.held = False
        try:
            yield
        finally:
            self.is_active = was_active
            EFFECT_GUARD.held = were_held

    # ---------------------------------------------------------------------------------- what to do

    def _action(self, operation: Operation) -> Action:
        phase = self._phase  # another thread may end it
        return Action.PASS if phase is None else RULES[phase][operation]

    def _watcher_of(self, operation: Operation) -> Watcher | None:
        return self._watcher if self._action(operation) is Action.REPORT else None

    def _guards(self, file: Any) -> bool:
        """Return whether this is a path, in a call that is not one of gridagent's own."""
        return isinstance(file, (str, bytes, os.PathLike)) and self._guards_caller()

    def _guards_caller(self) -> bool:
        return self.is_active and not is_called_by_gridagent()

    def _must_stay(self, path: str) -> bool:
        """Return whether a command must not remove or change a path. If so, the script takes it for gone."""
        if not os.path.lexists(path):
            return self._later_saves is not None  # the command would fail over it
        walk = () if os.path.islink(path) else os.walk(path)
        tree = [path, *(os.path.join(parent, name) for parent, more, names in walk for name in more + names)]
        if are_unpacked(tree, self._began_unix_s):
            return False
        kept = [
            one for one in tree if self._is_protected(one, Operation.REMOVE) or self._is_of_later_save(one)
        ]
        self._own.spared.update(tree if kept else ())
        return bool(kept)

    def _was_spared(self, path: str) -> bool:
        return path in self._own.spared

    def _is_protected(self, path: str, operation: Operation) -> bool:
        """Return whether a `WRITE` or a `REMOVE` must leave this path as it is."""
        if watcher := self._watcher_of(operation):
            watcher.will_change(path)
        if self._action(operation) not in _PROTECTIVE or not self._own.is_the_jobs(path):
            return False
        if self._may_change and self._may_change(path):
            self._own.add(path)
            return False
        return True

    def _diverts(self, path: str, creation: Operation) -> bool:
        """Return whether a write goes to memory. If not, note the file that it creates.

        Args:
            creation: What the write is if the job has no such file.
        """
        if not is_regular_or_new(path):
            return False
        if self._is_protected(path, Operation.WRITE) or self._action(creation) is Action.DIVERT:
            return True
        if not os.path.lexists(path):
            self._note_created(path, creation)
        return False

    def _note_created(self, path: str, creation: Operation = Operation.SCRATCH) -> None:
        action = self._action(creation)
        if action is not Action.REPORT:  # that phase may last for all of a run
            self._own.add(path)
        if action is Action.TEMPORARY:
            self._temporary.add(path)

    # ------------------------------------------------------------------------------- the handlers

    def _open(self, real: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        # NumPy maps whole data sets with "r+b", and a mapping of a copy could not follow a takeover.
        only_reads = "r" in mode and ("+" not in mode or "b" in mode)
        if "r" in mode:
            self._note_read(file)
        may_be_buffered = self._buffers and mode.strip("bt") == "r" and self._guards(file)
        if may_be_buffered and (descriptor := self._buffers.get(path_of(file))) is not None:
            return real(f"/proc/self/fd/{descriptor}", mode, *args, **kwargs)
        if only_reads or kwargs.get("opener") or not self._guards(file):
            return real(file, mode, *args, **kwargs)
        path = path_of(file)
        creation = Operation.CREATE if is_called_by_script() else Operation.SCRATCH
        if "r" in mode and not os.path.exists(path):
            return real(file, mode, *args, **kwargs)
        if "w" in mode and (watcher := self._watcher_of(Operation.WRITE)):
            watcher.will_empty(path)
        if diverted := self._diverts(path, creation):
            kwargs["opener"] = lambda *_: _copy_of(path) if "r" in mode else memfd_create("held")
        opened = real(file, mode, *args, **kwargs)
        if diverted:
            self._diverted.append((weakref.ref(opened), path))
            if "w" in mode and self._action(Operation.WRITE) is Action.BUFFER:
                self._keep_for_reading(path, opened.fileno())
        elif (
            creation is Operation.CREATE
            and self._action(creation) is not Action.REPORT
            and is_regular_or_new(path)
        ):
            self._undiverted.append((weakref.ref(opened), path))
        return opened

    def _keep_for_reading(self, path: str, descriptor: int) -> None:
        """A start-up may write its settings to a file, and then pass that on by its name."""
        if path in self._buffers:
            os.close(self._buffers.pop(path))
        if len(self._buffers) < _BUFFERS_MAX:
            self._buffers[path] = os.dup(descriptor)

    def _open_descriptor(
        self, real: Callable[..., int], path: Any, flags: int, *args: Any, **kwargs: Any
    ) -> int:
        if not (flags & (os.O_WRONLY | os.O_TRUNC | os.O_APPEND | os.O_CREAT) and self._guards(path)):
            return real(path, flags, *args, **kwargs)
        whole_path = path_of(path, kwargs.get("dir_fd"))
        # An exclusive creation changes no file, and must fail if there is one.
        if not self._diverts(whole_path, Operation.SCRATCH) or flags & os.O_EXCL:
            return real(path, flags, *args, **kwargs)
        # It may be opened only for a lock, which must be on the real file.
        if not flags & (os.O_WRONLY | os.O_TRUNC | os.O_APPEND):
            return real(path, flags, *args, **kwargs)
        held = _Descriptor(memfd_create("held"))
        self._diverted.append((lambda: held, whole_path))
        return held.fileno()

    def _save(self, real: Callable[..., Any], obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        creation = Operation.CREATE if is_called_by_script() else Operation.SAVE
        if self._guards(f) and self._diverts(path_of(f), creation):
            self._diverted.append((lambda: None, path_of(f)))
        else:
            real(obj, f, *args, **kwargs)

    def _move(self, real: Callable[..., Any], src: Any, dst: Any, **folders: Any) -> None:
        if not self._guards(src):
            real(src, dst, **folders)
            return
        source = path_of(src, folders.get("src_dir_fd"))
        target = path_of(dst, folders.get("dst_dir_fd"))
        if source in (path for _, path in self._diverted):
            return  # the temporary file of an atomic write, which has gone to memory
        if self._is_protected(source, Operation.REMOVE):
            self._own.spared.add(source)
            self._link_if_temporary(source, target)
        elif self._is_protected(target, Operation.WRITE):
            _discard(source)
        else:
            real(src, dst, **folders)
            if self._action(Operation.REMOVE) is not Action.REPORT:
                self._own.move(source, target)
            self._note_created(target)

    def _link_if_temporary(self, source: str, target: str) -> None:
        """Native code may have written the source for this process, which then reads it by its new name."""
        if _TEMPORARY_NAME.search(os.path.basename(source)):
            with contextlib.suppress(OSError):
                if os.stat(source).st_mtime >= self._began_unix_s:
                    unguarded(os.link)(source, target)
                    self._note_created(target)

    def _remove(self, real: Callable[..., Any], path: Any, *, dir_fd: int | None = None) -> None:
        """Spare the job's files: a script may clear its output folder at start-up, or rotate checkpoints."""
        if not self._guards(path):
            real(path, dir_fd=dir_fd)
            return
        whole_path = path_of(path, dir_fd)
        if self._is_protected(whole_path, Operation.REMOVE) or self._is_of_later_save(whole_path):
            self._own.spared.add(whole_path)
            return
        try:
            real(path, dir_fd=dir_fd)
        except OSError as error:
            if not self._explains(error, whole_path):
                raise
        self._own.discard(whole_path)

    def _remove_tree(self, real: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> None:
        is_repeat = self._later_saves is not None and self._guards(path)
        if not is_repeat or os.path.lexists(path_of(path, kwargs.get("dir_fd"))):
            real(path, *args, **kwargs)

    def _is_of_later_save(self, path: str) -> bool:
        if not self._later_saves:
            return False
        # `rmtree` works relative to open folders, whose names have no symbolic links.
        folder, name = os.path.split(path)
        inside = os.path.join(os.path.realpath(folder), name, "")
        return any(inside.startswith(os.path.join(os.path.realpath(save), "")) for save in self._later_saves)

    def _explains(self, error: OSError, path: str) -> bool:
        """Return whether a removal has failed only because of this guard, or because it is repeated."""
        if error.errno == errno.ENOENT and self._later_saves is not None:
            return True
        if error.errno == errno.ENOTEMPTY:
            return any(os.path.dirname(spared) == path for spared in tuple(self._own.spared))
        return error.errno == errno.ENOENT and any(path == diverted for _, diverted in self._diverted)

    def _truncate(self, real: Callable[..., Any], path: Any, length: int) -> None:
        if not (self._guards(path) and self._is_protected(path_of(path), Operation.WRITE)):
            real(path, length)

    def _mkdir(
        self, real: Callable[..., Any], path: Any, mode: int = 0o777, *, dir_fd: int | None = None
    ) -> None:
        if not self._guards(path):
            real(path, mode, dir_fd=dir_fd)
        elif (whole_path := path_of(path, dir_fd)) not in self._own.spared:
            if watcher := self._watcher_of(Operation.MKDIR):
                watcher.will_make_folder(whole_path)
            real(path, mode, dir_fd=dir_fd)
            if self._action(Operation.MKDIR) is Action.TRACK:
                self._own.add_folder(whole_path, mode)

    def _link(self, real: Callable[..., Any], src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        if not self._guards(dst):
            real(src, dst, *args, **kwargs)
        elif (target := path_of(dst, kwargs.get("dir_fd", kwargs.get("dst_dir_fd")))) not in self._own.spared:
            real(src, dst, *args, **kwargs)
            self._note_created(target)


def _copy_of(path: str) -> int:
    """Return the descriptor of a file in memory with the same content."""
    descriptor = memfd_create("held")
    os.pwrite(descriptor, Path(path).read_bytes(), 0)
    return descriptor


def _discard(path: str) -> None:
    """Remove a file or folder that this process has made."""
    if os.path.isdir(path) and not os.path.islink(path):
        shutil.rmtree(path)
    else:
        os.remove(path)


def _redirect(files: list[_Opened], target: Callable[[str], int]) -> None:
    """Point each file that is still open at the descriptor that `target` opens for its path."""
    for reference, path in files:
        if (file := reference()) is not None and not file.closed:
            try:
                file.flush()
                descriptor = target(path)
            except OSError as error:
                print(f"gridagent: {path} is no longer being written: {error.strerror}", file=sys.stderr)
                continue
            os.dup2(descriptor, file.fileno(), inheritable=False)
            os.close(descriptor)


FILE_GUARD = FileGuard()
# A loader's workers outlive the warm-up, and nothing would call `release` in them.
os.register_at_fork(after_in_child=lambda: setattr(FILE_GUARD, "is_active", False))


def guard_files_if_resuming() -> None:
    """Keep the warm-up of a process that waits for a checkpoint from writing the job's files."""
    if os.environ.get(RESUME) == "1" and not FILE_GUARD.is_active:
        FILE_GUARD.enter(FilePhase.AWAITING_CHECKPOINT)
        FILE_GUARD.adopt_open_files()
