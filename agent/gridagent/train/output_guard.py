"""Keep a process that does not hold its rank from writing the script's files.

A spare runs the script from its first line. `open(log, "w")` would truncate the live rank's log, and its
warm-up steps would add lines and checkpoints of their own. So what the script opens for writing goes to
memory, and files that are still open when the process takes the rank over continue at their real ends.
"""

import atexit
import builtins
import contextlib
import enum
import functools
import io
import os
import re
import shutil
import sys
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

import torch

from gridagent.host.memfd import memfd_create

#: These write on behalf of their caller. Other libraries write caches, which they read back.
_PASSTHROUGH_MODULES = sys.stdlib_module_names | {"numpy", "pandas", "matplotlib", "PIL"}
_NAME_CHARS_MIN = 4
_WEIGHTS = (".pt", ".pth", ".bin", ".ckpt", ".safetensors")
_CACHES = re.compile(r"cache|/torchinductor_|/\.triton/|\.arrow$|\.lock$", re.IGNORECASE)
_LOCK = re.compile(r"(^|[/.])lock$")
#: What is replaced while writes are held: (module, name) -> the real function.
_REAL = {
    (module, name): getattr(module, name)
    for module, names in (
        (builtins, "open"),
        (io, "open"),
        (torch, "save"),
        (os, "replace rename remove unlink"),
        (shutil, "rmtree"),
    )
    for name in names.split()
}


class Protected(enum.Enum):
    """Which files are protected. At start-up a script may make files that it reads later."""

    NONE = enum.auto()  #: the start-up of a job that resumes from a checkpoint
    EXISTING = enum.auto()  #: a spare's start-up
    FROM_LIBRARIES = enum.auto()  #: existing ones, whoever writes: after a training run that was skipped
    ALL = enum.auto()  #: warm-up steps


class Outputs:
    """Diverts the script's file writes. One per process."""

    def __init__(self) -> None:
        self.held = False
        self.is_strict = False  #: in shadow steps, which are the job's: no library may delete or save either
        self._protected = Protected.EXISTING
        self._files: list[tuple[Callable[[], Any], str]] = []  #: diverted
        self._real: list[tuple[Callable[[], Any], str]] = []  #: opened at start-up, and not diverted yet
        self._created: set[str] = set()
        self._own: set[str] = set()  #: made while `FROM_LIBRARIES`
        self._began_unix_s = time.time()

    def hold(self, protected: Protected) -> None:
        """Divert writes to such files from now on."""
        self.held, self._protected = True, protected
        guards: dict[str, Callable[..., Any]] = {
            "open": self._open,
            "save": self._save,
            "replace": self._move,
            "rename": self._move,
        }
        for (module, name), real in _REAL.items():
            # A partial does not become a method where a class keeps it.
            setattr(module, name, functools.partial(guards.get(name, self._remove), real))
        if protected is Protected.FROM_LIBRARIES:
            self._guard_safetensors()
            atexit.register(self.remove_own)
        if protected is Protected.ALL:
            self._guard_safetensors()
            self.remove_own()
            real, self._real = self._real, []
            self._files += real
            self._created.update(path for _, path in real)
            _redirect(real, lambda _: memfd_create("held"))

    def _guard_safetensors(self) -> None:
        """It writes from native code, as in `save_pretrained`."""
        if (module := sys.modules.get("safetensors.torch")) and (real := vars(module).get("serialize_file")):
            vars(module)["serialize_file"] = lambda tensors, filename, *args, **kwargs: (
                None if self.held and self._diverts(filename) else real(tensors, filename, *args, **kwargs)
            )

    def remove_own(self) -> None:
        """Remove what was written after a skipped run, but for caches. It comes from an untrained model."""
        own, self._own = self._own, set()
        for path in (path for path in own if self.held and not _CACHES.search(path)):
            with contextlib.suppress(OSError):
                _REAL[os, "remove"](path)
        for folder in {os.path.dirname(path) for path in own if self.held and path.endswith(_WEIGHTS)}:
            with contextlib.suppress(OSError):
                os.rmdir(folder)

    def release(self) -> None:
        """Let writes through, and append to the real files from now on."""
        if not self.held:
            return
        self.held = False
        for (module, name), real in _REAL.items():
            setattr(module, name, real)
        files, self._files, self._real = self._files, [], []
        _redirect(files, lambda path: os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o666))

    def follow(self, renamed: Mapping[str, str]) -> None:
        """Write to the rank's files where the script has named this process's differently, as by the time.

        What it has made under its own names is removed.
        """
        names = sorted((old for old in renamed if len(old) >= _NAME_CHARS_MIN), key=len, reverse=True)
        for index, (reference, path) in enumerate(self._files if self.held else ()):
            old = next((old for old in names if old in path), "")
            if old and os.path.isdir(os.path.dirname(new := path.replace(old, renamed[old]))):
                self._files[index] = reference, new
                if path in self._created:
                    self._created.remove(path)
                    with contextlib.suppress(OSError):
                        _REAL[os, "remove"](path)
        for old in names if self.held else ():
            with contextlib.suppress(OSError):
                if os.stat(old).st_ctime >= self._began_unix_s and os.path.isdir(renamed[old]):
                    for folder, _, _ in os.walk(old, topdown=False):
                        os.rmdir(folder)

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend the diversion: files opened within the block are the real ones."""
        held, self.held = self.held, False
        try:
            yield
        finally:
            self.held = held

    def _is_script_write(self, file: Any) -> bool:
        """Return whether the script is about to write to a regular file."""
        if not self.held or not isinstance(file, str | bytes | os.PathLike):
            return False
        is_regular = os.path.isfile(file) or not os.path.exists(file)
        return is_regular and (self._from_libraries or _called_by_script(sys._getframe(2)))

    @property
    def _from_libraries(self) -> bool:
        return self.held and self._protected is Protected.FROM_LIBRARIES

    def _diverts(self, file: Any) -> bool:
        if self._from_libraries:  # a temporary file is made empty, and then opened by its name
            if not os.path.exists(file) or _is_temporary(file):
                self._own.add(_path(file))
            return _path(file) not in self._own
        return self._protected is Protected.ALL or (
            self._protected is Protected.EXISTING and os.path.exists(file)
        )

    def _open(self, real: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if "r" in mode or kwargs.get("opener") or not self._is_script_write(file):
            return real(file, mode, *args, **kwargs)
        if diverted := self._diverts(file):
            kwargs["opener"] = lambda *_: memfd_create("held")
        opened = real(file, mode, *args, **kwargs)
        (self._files if diverted else self._real).append((weakref.ref(opened), _path(file)))
        return opened

    def _save(self, real: Callable[..., Any], obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        is_path = isinstance(f, str | os.PathLike)
        if (self._is_script_write(f) or (self.is_strict and is_path)) and self._diverts(f):
            self._files.append((lambda: None, _path(f)))
        else:
            real(obj, f, *args, **kwargs)

    def _move(self, real: Callable[..., Any], source: Any, *args: Any, **kwargs: Any) -> None:
        if self._from_libraries:
            target = args[0] if args else kwargs["dst"]
            if _path(source) in self._own and self._diverts(target):
                _REAL[os, "remove"](source)
            elif _path(source) in self._own:
                real(source, *args, **kwargs)
        # The temporary file of an atomic write was diverted to memory.
        elif not (self.held and _path(source) in (path for _, path in self._files)):
            real(source, *args, **kwargs)

    def _remove(self, real: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Skip the script's deletions: it may clear its output folder at start-up, or rotate checkpoints."""
        # All later builds of a torch extension, on any node, would wait for a lock that stays.
        is_guarded = (self.is_strict or self._from_libraries) and not (args and _LOCK.search(str(args[0])))
        if not (
            self.held
            and self._protected is not Protected.NONE
            and (is_guarded or _called_by_script(sys._getframe(1)))
        ):
            real(*args, **kwargs)


def _is_temporary(file: Any) -> bool:
    """Return whether it looks like a file that `tempfile` has just made."""
    return not os.path.getsize(file) and os.path.basename(_path(file)).startswith(("tmp", ".tmp"))


def _path(file: Any) -> str:
    return os.path.abspath(os.fsdecode(file))


def _redirect(files: list[tuple[Callable[[], Any], str]], target: Callable[[str], int]) -> None:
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


def _called_by_script(frame: FrameType | None) -> bool:
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module == "tempfile":
            return False
        if module.partition(".")[0] not in _PASSTHROUGH_MODULES:
            installed = {"site-packages", "dist-packages"} & set(Path(frame.f_code.co_filename).parts)
            return module == "__main__" or not (installed or module.startswith("gridagent."))
        frame = frame.f_back
    return False


OUTPUTS = Outputs()
# A loader's workers outlive the warm-up, and nothing would call `release` in them.
os.register_at_fork(after_in_child=lambda: setattr(OUTPUTS, "held", False))


def hold_outputs_if_resuming() -> None:
    """Keep the warm-up of a process that waits for a checkpoint from writing the job's files."""
    if os.environ.get("GRIDAGENT_RESUME") == "1":
        OUTPUTS.hold(Protected.NONE)
