"""Keep a process that does not hold its rank from changing the job's files.

A spare runs the script from its first line, as does a process that continues a job. `open(log, "w")` would
truncate the rank's log, and warm-up steps would add lines and checkpoints of their own. So a write to a file
that the process has not created goes to memory, and a removal or renaming of one is left out, whichever code
asks. Files that are still open when the process takes the rank over continue at their real ends.

Of native code, only `torch.save` and safetensors are guarded. For child processes, see `child_commands.py`.
Trackers and uploads are held for as long as files are: see `effects/`.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import enum
import errno
import functools
import gc
import io
import os
import pathlib
import re
import shutil
import sys
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from gridagent.inject.effects.guard import EFFECTS
from gridagent.inject.files.child_commands import ChildCommands
from gridagent.inject.files.leftovers import Leftovers
from gridagent.inject.files.own_files import OwnFiles, are_unpacked, is_regular_or_new, path_of
from gridagent.inject.memfd import memfd_create
from gridagent.inject.patching import StandIn, calling_frame

if TYPE_CHECKING:
    #: A reference to an open file, which gives None once that is gone, and the file's path.
    _Opened = tuple[Callable[[], Any], str]

    class Watcher(Protocol):
        """Gets absolute paths."""

        def will_read(self, path: str) -> None: ...

        def will_change(self, path: str) -> None: ...

        def will_empty(self, path: str) -> None: ...

        def will_make_folder(self, path: str) -> None: ...


#: These write on behalf of their caller.
_PASSTHROUGH_MODULES = {
    *getattr(sys, "stdlib_module_names", ("os", "shutil", "pathlib", "logging", "json", "contextlib")),
    *("numpy", "pandas", "matplotlib", "PIL"),
}
_NAME_CHARS_MIN = 4
#: Each takes a descriptor.
_REWRITTEN_MAX = 64
#: The functions of these modules lie between the script and the guard.
_BETWEEN = tuple(
    f"gridagent.inject.{name}"
    for name in ("files.guard", "patching", "files.first_start", "files.child_commands", "files.leftovers")
)
_CACHES = re.compile(r"cache|/torchinductor_|/\.triton/|\.arrow$|\.lock$", re.IGNORECASE)
_TEMPORARY_NAME = re.compile(r"te?mp|\.part$|\.incomplete$")
#: What is replaced while writes are held: (module, name) -> the real function.
_REAL = {
    (module, name): getattr(module, name)
    for module, names in (
        (builtins, "open"),
        (io, "open"),
        (shutil, "rmtree"),
        (os, "open replace rename remove unlink rmdir truncate mkdir symlink link"),
    )
    for name in names.split()
}
#: Before Python 3.11, pathlib has bound the functions of `os` and `io` at its import, to this object.
_ACCESSOR = getattr(pathlib, "_normal_accessor", None)
#: Its name there -> the function.
_BOUND_BY_PATHLIB = {
    name: key
    for name in (dir(_ACCESSOR) if _ACCESSOR else ())
    for key, real in _REAL.items()
    if getattr(_ACCESSOR, name) is real and key[0] is not builtins
}
#: These have done the same with `open`, under another name.
_BOUND_OPEN = {"tarfile": "bltn_open", "bz2": "_builtin_open"}
#: Each has its own name for the native function that writes. Those that are imported later take the first's.
_SAFETENSORS = ("safetensors", "safetensors.torch", "safetensors.numpy", "safetensors.paddle")


class Protected(enum.Enum):
    """What becomes of a process's writes. Except with `NONE`, it changes only files that it has created."""

    NONE = enum.auto()  #: the start-up of a process that may resume from a checkpoint
    EXISTING = enum.auto()  #: a start-up, where a script may make files that it reads later
    FROM_LIBRARIES = enum.auto()  #: after a training run that was skipped: new files are removed again
    ALL = enum.auto()  #: warm-up steps: the script makes no new files. Libraries do, and read them back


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


class Outputs:
    """Diverts a process's file writes. One per process."""

    def __init__(self) -> None:
        self.held = False
        self.is_strict = False  #: in shadow steps, which are the job's: no library may save weights either
        self._protected = Protected.EXISTING
        self._may_change: Callable[[str], bool] | None = None
        self._watcher: Watcher | None = None
        self._own = OwnFiles()
        self._files: list[_Opened] = []  #: diverted
        self._real: list[_Opened] = []  #: opened at start-up, and not diverted yet
        self._rewritten: dict[str, int] = {}  #: path -> a descriptor of what was written in its place
        self._created: set[str] = set()
        self._untrained: set[str] = set()  #: made while `FROM_LIBRARIES`
        self._began_unix_s = time.time()
        self._real_save: Callable[..., None] | None = None
        self._later_saves: Sequence[str] | None = None  #: None unless a save is being repeated
        self._unguarded = _REAL  #: what the guards call, and what `release` puts back
        self._commands = ChildCommands(self._guards_caller, self._must_stay, self._was_spared)

    def hold(self, protected: Protected, may_change: Callable[[str], bool] | None = None) -> None:
        """Guard the job's files from now on, but for the paths that `may_change`."""
        self.held = True
        self._protected = protected
        self._may_change = may_change
        self._watcher = None
        self._put_guards_in_place()
        self._commands.begin()
        self.guard_libraries()
        if protected is not Protected.NONE:
            EFFECTS.hold(is_between_runs=protected is Protected.FROM_LIBRARIES)
        if protected is Protected.FROM_LIBRARIES:
            atexit.register(self.remove_own)
        if protected is Protected.ALL:
            self.remove_own()
            real, self._real = self._real, []
            self._files += real
            self._created.update(path for _, path in real)
            _redirect(real, lambda _: memfd_create("held"))

    def _put_guards_in_place(self) -> None:
        guards: dict[str, Callable[..., Any]] = {
            "open": self._open,
            "replace": self._move,
            "rename": self._move,
            "remove": self._remove,
            "unlink": self._remove,
            "rmdir": self._remove,
            "rmtree": self._remove_tree,
            "truncate": self._truncate,
            "mkdir": self._mkdir,
            "symlink": self._link,
            "link": self._link,
        }
        for (module, name), real in self._unguarded.items():
            guard = self._open_descriptor if (module, name) == (os, "open") else guards[name]
            _put(module, name, StandIn(module, name, real, guard))

    def excuse(self, leftovers: Leftovers | None) -> None:
        """Let the script's calls pass over these leftovers, whether its writes are held or not."""
        guards = leftovers.guards() if leftovers else {}
        before, self._unguarded = self._unguarded, dict(_REAL)
        for (module, name), real in _REAL.items():
            if name in guards:
                guard = functools.partial(_unless_own_call, guards[name])
                self._unguarded[module, name] = StandIn(module, name, real, guard)
            if getattr(module, name) is before[module, name]:
                _put(module, name, self._unguarded[module, name])
        if self.held:
            self._put_guards_in_place()

    def watch(self, watcher: Watcher) -> None:
        """Let everything through, but tell the watcher first."""
        self.hold(Protected.NONE)
        self._watcher = watcher
        self.guard_libraries()

    def repeat_save(self, later_saves: Sequence[str]) -> None:
        """Until `release`, let the script repeat a save whose rotation the job has been through.

        What that has removed may be removed again, and the job's `later_saves` stay.
        """
        if not self.held:
            self.hold(Protected.NONE)
        self._later_saves = later_saves

    def end_repeated_save(self) -> None:
        """Undo `repeat_save`, but no other guard."""
        if self._later_saves is not None and self._protected is Protected.NONE:
            self.release()
        self._later_saves = None

    def adopt_open_files(self) -> None:
        """Note the files that the script has opened for writing before it imported torch, and so us."""
        for found in gc.get_objects():
            if type(found) in (io.BufferedWriter, io.BufferedRandom):
                with contextlib.suppress(OSError, ValueError):  # it is closed
                    if isinstance(found.name, str) and found.fileno() > 2 and os.path.isfile(found.name):
                        self._real.append((weakref.ref(found), path_of(found.name)))

    def guard_libraries(self) -> None:
        """Guard those that write from native code, as far as they are imported by now."""
        if (torch := sys.modules.get("torch")) is not None and hasattr(torch, "save"):
            self._real_save = self._real_save or torch.save
            vars(torch)["save"] = StandIn(torch, "save", self._real_save, self._save)
        for reader in map(sys.modules.get, ("safetensors", "safetensors.torch") if self._watcher else ()):
            if reader is not None and isinstance(vars(reader).get("safe_open"), type):
                vars(reader)["safe_open"] = StandIn(
                    reader, "safe_open", reader.safe_open, self._read_natively
                )
        for writer in filter(None, map(sys.modules.get, _SAFETENSORS)):
            real = vars(writer).get("serialize_file")
            if real is not None and getattr(real, "guard", None) is not self:
                guarded = StandIn(writer, "serialize_file", real, self._serialize)
                vars(guarded)["guard"] = self
                vars(writer)["serialize_file"] = guarded

    def _serialize(
        self, real: Callable[..., Any], tensor_dict: Any, filename: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if self.held and self._diverts(path_of(filename), is_result=True):
            return None
        return real(tensor_dict, filename, *args, **kwargs)

    def _read_natively(self, real: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._note_read(args[0] if args else kwargs.get("filename"))
        return real(*args, **kwargs)

    def _note_read(self, file: Any) -> None:
        if (watcher := self._watcher) and self._guards(file):
            watcher.will_read(path_of(file))

    def remove_own(self) -> None:
        """Remove the files written after a skipped run, but for caches. They come from an untrained model.

        Their folders stay, even if empty: the next run may write there.
        """
        own, self._untrained = self._untrained, set()
        for path in (path for path in own if self.held and not _CACHES.search(path)):
            with contextlib.suppress(OSError):
                _REAL[os, "remove"](path)
                self._own.discard(path)

    def release(self) -> None:
        """Let writes through, and append to the real files from now on."""
        if not self.held:
            return
        self.held = False
        self._watcher = None
        self._later_saves = None
        for (module, name), real in self._unguarded.items():
            _put(module, name, real)
        self._commands.end()
        if self._real_save:
            vars(sys.modules["torch"])["save"] = self._real_save
            self._real_save = None
        while self._rewritten:
            os.close(self._rewritten.popitem()[1])
        files, self._files, self._real = self._files, [], []
        self._own = OwnFiles()
        _redirect(files, lambda path: os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o666))
        EFFECTS.release()

    def spared_paths(self) -> list[str]:
        """Return the job's files that this process believes to have changed or removed."""
        return sorted({*self._own.spared, *(path for _, path in self._files)})

    def follow(self, renamed: Mapping[str, str]) -> None:
        """Write to the rank's files where the script has named this process's differently, as by the time.

        What it has made under its own names is removed.
        """
        names = sorted((old for old in renamed if len(old) >= _NAME_CHARS_MIN), key=len, reverse=True)
        for index, (reference, path) in enumerate(self._files if self.held else ()):
            old = next((old for old in names if old in path), "")
            if old and os.path.isdir(os.path.dirname(new := path.replace(old, renamed[old]))):
                self._files[index] = reference, new
                if path in self._created and os.path.realpath(path) != os.path.realpath(new):
                    self._created.remove(path)
                    with contextlib.suppress(OSError):
                        _REAL[os, "remove"](path)
        for old in names if self.held else ():
            with contextlib.suppress(OSError):
                is_new = os.stat(old).st_ctime >= self._began_unix_s and not os.path.islink(old)
                if is_new and os.path.isdir(renamed[old]):
                    for folder, _, _ in os.walk(old, topdown=False):
                        _REAL[os, "rmdir"](folder)

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend the diversion: files opened within the block are the real ones."""
        held, self.held = self.held, False
        were_held, EFFECTS.held = EFFECTS.held, False
        try:
            yield
        finally:
            self.held = held
            EFFECTS.held = were_held

    # ---------------------------------------------------------------------------------- what to do

    def _guards(self, file: Any) -> bool:
        """Return whether this is a path, in a call that is not one of gridagent's own."""
        return isinstance(file, (str, bytes, os.PathLike)) and self._guards_caller()

    def _guards_caller(self) -> bool:
        return self.held and not _is_own_call()

    def _must_stay(self, path: str) -> bool:
        """Return whether a command must not remove or change a path. If so, the script takes it for gone."""
        if not os.path.lexists(path):
            return self._later_saves is not None  # the command would fail over it
        walk = () if os.path.islink(path) else os.walk(path)
        tree = [path, *(os.path.join(parent, name) for parent, more, names in walk for name in more + names)]
        if are_unpacked(tree, self._began_unix_s):
            return False
        kept = [one for one in tree if self._is_protected(one) or self._is_of_later_save(one)]
        self._own.spared.update(tree if kept else ())
        return bool(kept)

    def _was_spared(self, path: str) -> bool:
        return path in self._own.spared

    def _is_protected(self, path: str) -> bool:
        if watcher := self._watcher:
            watcher.will_change(path)
        if self._protected is Protected.NONE or not self._own.is_the_jobs(path):
            return False
        if self._may_change and self._may_change(path):
            self._own.add(path)
            return False
        return True

    def _diverts(self, path: str, *, is_result: bool) -> bool:
        """Return whether a write goes to memory. If not, note the file that it creates.

        Args:
            is_result: it is the script's output, or weights, and not a file that a library reads back.
        """
        if not is_regular_or_new(path):
            return False
        if self._is_protected(path) or (is_result and self._protected is Protected.ALL):
            return True
        if not os.path.lexists(path):
            self._note_created(path)
        return False

    def _note_created(self, path: str) -> None:
        if not self._watcher:  # it may stay for all of a run
            self._own.add(path)
        if self._protected is Protected.FROM_LIBRARIES:
            self._untrained.add(path)

    # --------------------------------------------------------------------------------- the guards

    def _open(self, real: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        # NumPy maps whole data sets with "r+b", and a mapping of a copy could not follow a takeover.
        only_reads = "r" in mode and ("+" not in mode or "b" in mode)
        if "r" in mode:
            self._note_read(file)
        may_be_rewritten = self._rewritten and mode.strip("bt") == "r" and self._guards(file)
        if may_be_rewritten and (descriptor := self._rewritten.get(path_of(file))) is not None:
            return real(f"/proc/self/fd/{descriptor}", mode, *args, **kwargs)
        if only_reads or kwargs.get("opener") or not self._guards(file):
            return real(file, mode, *args, **kwargs)
        path, is_result = path_of(file), _called_by_script()
        if "r" in mode and not os.path.exists(path):
            return real(file, mode, *args, **kwargs)
        if "w" in mode and (watcher := self._watcher):
            watcher.will_empty(path)
        if diverted := self._diverts(path, is_result=is_result):
            kwargs["opener"] = lambda *_: _copy_of(path) if "r" in mode else memfd_create("held")
        opened = real(file, mode, *args, **kwargs)
        if diverted:
            self._files.append((weakref.ref(opened), path))
            if "w" in mode and self._protected is Protected.EXISTING:
                self._keep_for_reading(path, opened.fileno())
        elif is_result and not self._watcher and is_regular_or_new(path):
            self._real.append((weakref.ref(opened), path))
        return opened

    def _keep_for_reading(self, path: str, descriptor: int) -> None:
        """A start-up may write its settings to a file, and then pass that on by its name."""
        if path in self._rewritten:
            os.close(self._rewritten.pop(path))
        if len(self._rewritten) < _REWRITTEN_MAX:
            self._rewritten[path] = os.dup(descriptor)

    def _open_descriptor(
        self, real: Callable[..., int], path: Any, flags: int, *args: Any, **kwargs: Any
    ) -> int:
        if not (flags & (os.O_WRONLY | os.O_TRUNC | os.O_APPEND | os.O_CREAT) and self._guards(path)):
            return real(path, flags, *args, **kwargs)
        whole_path = path_of(path, kwargs.get("dir_fd"))
        # An exclusive creation changes no file, and must fail if there is one.
        if not self._diverts(whole_path, is_result=False) or flags & os.O_EXCL:
            return real(path, flags, *args, **kwargs)
        # It may be opened only for a lock, which must be on the real file.
        if not flags & (os.O_WRONLY | os.O_TRUNC | os.O_APPEND):
            return real(path, flags, *args, **kwargs)
        held = _Descriptor(memfd_create("held"))
        self._files.append((lambda: held, whole_path))
        return held.fileno()

    def _save(self, real: Callable[..., Any], obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        if self._guards(f) and self._diverts(path_of(f), is_result=self.is_strict or _called_by_script()):
            self._files.append((lambda: None, path_of(f)))
        else:
            real(obj, f, *args, **kwargs)

    def _move(self, real: Callable[..., Any], src: Any, dst: Any, **folders: Any) -> None:
        if not self._guards(src):
            real(src, dst, **folders)
            return
        source, target = path_of(src, folders.get("src_dir_fd")), path_of(dst, folders.get("dst_dir_fd"))
        if source in (path for _, path in self._files):
            return  # the temporary file of an atomic write, which has gone to memory
        if self._is_protected(source):
            self._own.spared.add(source)
            self._link_if_temporary(source, target)
        elif self._is_protected(target):
            _discard(source)
        else:
            real(src, dst, **folders)
            if not self._watcher:
                self._own.move(source, target)
            self._note_created(target)

    def _link_if_temporary(self, source: str, target: str) -> None:
        """Native code may have written the source for this process, which then reads it by its new name."""
        if _TEMPORARY_NAME.search(os.path.basename(source)):
            with contextlib.suppress(OSError):
                if os.stat(source).st_mtime >= self._began_unix_s:
                    _REAL[os, "link"](source, target)
                    self._note_created(target)

    def _remove(self, real: Callable[..., Any], path: Any, *, dir_fd: int | None = None) -> None:
        """Spare the job's files: a script may clear its output folder at start-up, or rotate checkpoints."""
        if not self._guards(path):
            real(path, dir_fd=dir_fd)
            return
        whole_path = path_of(path, dir_fd)
        if self._is_protected(whole_path) or self._is_of_later_save(whole_path):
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
        return error.errno == errno.ENOENT and any(path == diverted for _, diverted in self._files)

    def _truncate(self, real: Callable[..., Any], path: Any, length: int) -> None:
        if not (self._guards(path) and self._is_protected(path_of(path))):
            real(path, length)

    def _mkdir(
        self, real: Callable[..., Any], path: Any, mode: int = 0o777, *, dir_fd: int | None = None
    ) -> None:
        if not self._guards(path):
            real(path, mode, dir_fd=dir_fd)
        elif (whole_path := path_of(path, dir_fd)) not in self._own.spared:
            if watcher := self._watcher:
                watcher.will_make_folder(whole_path)
            real(path, mode, dir_fd=dir_fd)
            if not self._watcher:
                self._own.add_folder(whole_path, mode)

    def _link(self, real: Callable[..., Any], src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        if not self._guards(dst):
            real(src, dst, *args, **kwargs)
        elif (target := path_of(dst, kwargs.get("dir_fd", kwargs.get("dst_dir_fd")))) not in self._own.spared:
            real(src, dst, *args, **kwargs)
            self._note_created(target)


def _put(module: Any, name: str, function: Callable[..., Any]) -> None:
    """Set a function of Python's, also where its own library has bound it."""
    setattr(module, name, function)
    for library, bound in _BOUND_OPEN.items() if (module, name) == (builtins, "open") else ():
        if hasattr(sys.modules.get(library), bound):
            setattr(sys.modules[library], bound, function)
    for bound, key in _BOUND_BY_PATHLIB.items():
        if key == (module, name):
            setattr(_ACCESSOR, bound, function)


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


def _caller() -> tuple[str, str]:
    """Return the name and the file of the module for which a guarded function works."""
    frame = calling_frame(_passes_on)
    module = frame.f_globals.get("__name__") or ""
    return ("", "") if _passes_on(module) else (module, frame.f_code.co_filename)


def _is_own_call() -> bool:
    return _caller()[0].startswith("gridagent.")


def _unless_own_call(
    guard: Callable[..., Any], real: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    return real(*args, **kwargs) if _is_own_call() else guard(real, *args, **kwargs)


def _passes_on(module: str) -> bool:
    is_passing = module.endswith(_BETWEEN) or module.partition(".")[0] in _PASSTHROUGH_MODULES
    return is_passing and module != "tempfile"


def _called_by_script() -> bool:
    module, file = _caller()
    is_installed = bool({"site-packages", "dist-packages"} & set(Path(file).parts))
    return module == "__main__" or not (is_installed or module in ("", "tempfile"))


OUTPUTS = Outputs()
# A loader's workers outlive the warm-up, and nothing would call `release` in them.
os.register_at_fork(after_in_child=lambda: setattr(OUTPUTS, "held", False))


def hold_outputs_if_resuming() -> None:
    """Keep the warm-up of a process that waits for a checkpoint from writing the job's files."""
    if os.environ.get("GRIDAGENT_RESUME") == "1" and not OUTPUTS.held:
        OUTPUTS.hold(Protected.NONE)
        OUTPUTS.adopt_open_files()
