"""Read small files of /sys and /proc below a root directory; report each unreadable one once."""

import errno
import os
import re
from pathlib import Path

from gridagent.node.telemetry import Reading

#: A file of /sys has at most a page; those of /proc that are read here are small too.
BYTES_MAX = 64 << 10
#: The most unreadable files that are reported individually.
UNREADABLE_MAX = 20
_ABSENT = {errno.ENOENT, errno.ENOTDIR, errno.ENODEV, errno.ENXIO, errno.ELOOP}
#: Errors by which drivers mean "no value now", e.g. the speed of a down interface, an absent sensor.
_NO_VALUE = {errno.EINVAL, errno.EOPNOTSUPP, errno.ENODATA, errno.EAGAIN, errno.EBUSY, errno.EISDIR}
#: A 64-bit integer as the kernel prints it. A longer one is rejected, since truncating would change it.
_INTEGER = re.compile(r"[+-]?[0-9]{1,20}")


def sample(device: str, values: dict[str, float | None], **about: object) -> Reading:
    """Return a record of one device's metrics; `about` adds informational fields."""
    return Reading("sample", {"device": printable(device), "v": values, **about})


def note(source: str, state: str, text: str, **about: object) -> Reading:
    """Return a note about a source itself. `state` is a stable keyword; the text is for people."""
    named = {key: printable(value) if isinstance(value, str) else value for key, value in about.items()}
    return Reading(
        "note", {"source": source, "state": state, "text": printable(f"{source}: {text}"), **named}
    )


def printable(name: str) -> str:
    """Escape a file or device name for UTF-8: the kernel allows any bytes in it."""
    return name.encode(errors="backslashreplace").decode()


class Tree:
    """The files below `root`, named without a leading slash. Any call may block in the kernel."""

    def __init__(self, root: Path | str, source: str) -> None:
        self.root, self.source = Path(root), source
        self.reading = ""  #: the file that is being read now
        self.last_error = ""  #: about the last file that exists and could not be read
        self._reported: set[str] = set()
        self._notes: list[Reading] = []

    def text(self, name: str) -> str | None:
        """Return the file's stripped text, or None if there is no such file or no value."""
        self.reading = name
        try:
            descriptor = os.open(self.root / name, os.O_RDONLY | os.O_CLOEXEC)
            try:
                return os.read(descriptor, BYTES_MAX).decode(errors="replace").strip()
            finally:
                os.close(descriptor)
        except OSError as error:
            self.report_unreadable(name, error)
            return None

    def number(self, name: str, scale: float = 1) -> float | None:
        """Return the file's integer times `scale`, or None. 64-bit values stay exact at scale 1."""
        text = self.text(name)
        return int(text) * scale if text and _INTEGER.fullmatch(text) else None

    def count(self, name: str, scale: float = 1) -> float | None:
        """Like `number`, but return None for a negative value."""
        value = self.number(name, scale)
        return None if value is None or value < 0 else value

    def names(self, folder: str, prefix: str = "") -> list[str]:
        """Return a folder's sorted names that begin with `prefix`; [] if there is no such folder."""
        self.reading = folder
        try:
            return sorted(name for name in os.listdir(self.root / folder) if name.startswith(prefix))
        except OSError as error:
            self.report_unreadable(folder, error)
            return []

    def has(self, name: str) -> bool:
        """Return whether the file or folder exists."""
        self.reading = name
        return os.path.lexists(self.root / name)

    def target(self, link: str) -> str:
        """Return the basename of a link's target (a numbered device's stable name); "" if not a link."""
        self.reading = link
        try:
            return os.path.basename(os.readlink(self.root / link))
        except OSError:
            return ""

    def report_unreadable(self, name: str, error: OSError) -> None:
        """Queue a note that an existing file cannot be read, once per file."""
        if error.errno in _ABSENT or error.errno in _NO_VALUE:
            return
        self.last_error = printable(f"/{name} cannot be read ({error.strerror})")
        if name in self._reported or len(self._reported) > UNREADABLE_MAX:
            return
        self._reported.add(name)
        text = f"/{name} cannot be read: {error.strerror}; its values are unknown"
        if len(self._reported) > UNREADABLE_MAX:
            text = f"more than {UNREADABLE_MAX} files cannot be read; further ones are not reported"
        self._notes.append(note(self.source, "unreadable", text, path=f"/{name}", errno=error.errno))

    def pop_notes(self) -> list[Reading]:
        """Return and clear the queued notes about unreadable files."""
        new, self._notes = self._notes, []
        return new
