"""The process that passes a rank's output on and keeps a copy. A script that needs no installed package.

A segment is what one process printed as one rank. Its files are named JOB@RANK@START_US@HOW@OFFSET, where
OFFSET counts the segment's earlier bytes, and hold lines of `TIME_US TEXT`; a `!` for the space marks a note.
Only the second thread touches the disk, and the first never waits for it: what it cannot take is dropped.
"""

import contextlib
import fcntl
import os
import select
import socket
import stat
import struct
import sys
import termios
import threading
import time
from collections import deque
from math import inf

if __name__ == "__main__":
    sys.path.append(os.path.dirname(os.path.dirname(os.path.dirname(__file__))))

from gridagent.common.redact import SplitSecrets, redacted_text

PART_BYTES, PARTS_MAX = 1 << 20, 4
#: Of one user on one node.
FOLDER_BYTES_MAX, FILES_MAX, AGE_S_MAX = 256 << 20, 1000, 7 * 86400.0
LINE_BYTES_MAX = 8 << 10
#: The rest of the disk is left to the agent and the job.
_FREE_BYTES_MIN = 64 << 20
_READ_BYTES, _WAITING_BYTES_MAX, _BYTES_PER_S = 64 << 10, 1 << 20, 2 << 20
#: A progress bar is kept this often.
_UNFINISHED_S = 5.0
_EXIT_S = 2.0
#: Of a core, for redacting and writing.
_CPU_SHARE = 0.2
_SENDER = struct.Struct("iII")  # pid, uid, gid
_LABEL = -1


def open_folder(path: str) -> int:
    """Return the descriptor of a folder that is no link. Raises `OSError`."""
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)


def files_of(folder: int) -> dict[str, os.stat_result]:
    """List a folder, as far as a full one goes."""
    found = {}
    with os.scandir(folder) as entries:
        for _, entry in zip(range(4 * FILES_MAX), entries, strict=False):
            with contextlib.suppress(OSError):
                found[entry.name] = entry.stat(follow_symlinks=False)
    return found


def prune(folder: int, age_s_max: float = AGE_S_MAX) -> None:
    """Delete the oldest files beyond the limits."""
    size_bytes, files = 0, sorted(files_of(folder).items(), key=lambda file: -file[1].st_mtime)
    for count, (name, found) in enumerate(files, 1):
        size_bytes += found.st_size
        if size_bytes > FOLDER_BYTES_MAX or count > FILES_MAX or time.time() - found.st_mtime > age_s_max:
            with contextlib.suppress(OSError):
                os.unlink(name, dir_fd=folder)


def last_drawn(line: bytes) -> bytes:
    """Return the last state of a line that was redrawn with carriage returns."""
    return next((state for state in reversed(line.split(b"\r")) if state.strip()), b"")


class Segment:
    """Its newest file is locked for as long as it may grow."""

    def __init__(self, folder: str, name: str) -> None:
        self._folder, self._name = folder, name
        self._file, self._offset, self._size_bytes = -1, 0, 0
        self._parts: deque[str] = deque()
        self._unfinished: dict[int, tuple[bytes, float]] = {}  #: by stream, with the time of its start
        self._secrets = SplitSecrets()
        self.lost_bytes = 0
        self._write(b"", 0.0)

    def add(self, stream: int, data: bytes, t_unix_s: float) -> None:
        before, since_unix_s = self._unfinished.pop(stream, (b"", t_unix_s))
        lines, newline, rest = (before + data).rpartition(b"\n")
        if newline:
            if b"\r" in lines:
                lines = b"\n".join(map(last_drawn, lines.split(b"\n")))
            self._write(lines + b"\n", t_unix_s)
        if rest:
            drawn = b"\r" + last_drawn(rest) if b"\r" in rest else rest
            rest = drawn[:LINE_BYTES_MAX] + b"\r" * rest.endswith(b"\r")
            self._unfinished[stream] = rest, t_unix_s if newline else since_unix_s

    def flush(self, before_unix_s: float) -> None:
        """Keep the progress bars that began before that time. Other lines wait: a secret may be split."""
        for stream, (line, since_unix_s) in list(self._unfinished.items()):
            if before_unix_s == inf or (since_unix_s < before_unix_s and line.startswith(b"\r")):
                del self._unfinished[stream]
                if line := last_drawn(line):
                    self._write(line + b"\n", time.time())

    def lose(self, size_bytes: int) -> None:
        self.lost_bytes += size_bytes
        self._unfinished.clear()

    def close(self) -> None:
        self.flush(inf)
        self._write(b"", time.time())
        self._close_part()

    def _redacted(self, lines: bytes) -> bytes:
        each = lines.decode(errors="surrogateescape").split("\n")[:-1]
        text = "".join(f"{redacted_text(self._secrets.redacted(line, line))}\n" for line in each)
        return text.encode(errors="surrogateescape")

    def _write(self, lines: bytes, t_unix_s: float) -> None:
        lines = self._redacted(lines)
        stamp = b"%d" % (t_unix_s * 1e6)
        data = stamp + b" " + lines[:-1].replace(b"\n", b"\n" + stamp + b" ") + b"\n" if lines else b""
        if self.lost_bytes:
            why = b"the output came too fast, or the disk was full"
            data = b"%s!%d bytes were not kept: %s\n%s" % (stamp, self.lost_bytes, why, data)
        try:
            if self._file < 0 or self._size_bytes >= PART_BYTES or not os.fstat(self._file).st_nlink:
                self._open_part()
            written = os.write(self._file, data)
        except OSError:
            written = 0
        self._size_bytes += written
        if written == len(data):
            self.lost_bytes = 0
        else:
            self.lost_bytes += len(lines)
            self._close_part()  # it may end within a line

    def _open_part(self) -> None:
        self._close_part()
        with contextlib.suppress(FileExistsError):
            os.mkdir(self._folder, 0o700)
        folder = open_folder(self._folder)
        try:
            prune(folder)
            if (disk := os.fstatvfs(folder)).f_bavail * disk.f_frsize < _FREE_BYTES_MIN:
                raise OSError("the disk is nearly full")
            name = f"{self._name}@{self._offset}"
            flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
            self._file = os.open(name, flags, 0o600, dir_fd=folder)
            with contextlib.suppress(OSError):
                fcntl.flock(self._file, fcntl.LOCK_EX)
            if name not in self._parts:
                self._parts.append(name)
            if len(self._parts) > PARTS_MAX:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(self._parts.popleft(), dir_fd=folder)
        finally:
            os.close(folder)

    def _close_part(self) -> None:
        if self._file >= 0:
            with contextlib.suppress(OSError):
                os.close(self._file)
        self._file, self._offset, self._size_bytes = -1, self._offset + self._size_bytes, 0


class Keeper:
    """Takes output and labels from one thread, and writes them in another."""

    def __init__(self, folder: str) -> None:
        self._folder, self._changed = folder, threading.Condition()
        #: Stream, data, time; a number in place of the data: that many bytes were dropped.
        self._waiting: deque[tuple[int, bytes | int, float]] = deque()
        self._waiting_bytes, self._has_ended = 0, False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def put(self, stream: int, data: bytes) -> None:
        """Never waits. The newest output is preferred, since it tells why a rank ended."""
        with self._changed:
            self._waiting.append((stream, data, time.time()))
            self._waiting_bytes += len(data) + 100
            if self._waiting_bytes > _WAITING_BYTES_MAX:
                self._drop_older_half()
            self._changed.notify()

    def _drop_older_half(self) -> None:
        left: list[tuple[int, bytes | int, float]] = []
        while self._waiting and self._waiting_bytes > _WAITING_BYTES_MAX // 2:
            stream, data, t_unix_s = item = self._waiting.popleft()
            self._waiting_bytes -= 0 if isinstance(data, int) else len(data) + 100
            if stream == _LABEL:
                left.append(item)
                self._waiting_bytes += len(data) + 100 if isinstance(data, bytes) else 0
                continue
            lost = data if isinstance(data, int) else len(data)
            if left and isinstance(before := left[-1][1], int):
                lost += before
                left.pop()
            left.append((stream, lost, t_unix_s))
        self._waiting.extendleft(reversed(left))

    def close(self) -> None:
        self._has_ended = True
        self.put(_LABEL, b"")
        self._thread.join(_EXIT_S)

    def _run(self) -> None:
        segment, is_cut = None, False
        while self._waiting or not self._has_ended or segment:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting, _UNFINISHED_S / 2)
                items, size_bytes = self._waiting, self._waiting_bytes
                self._waiting, self._waiting_bytes = deque(), 0
            began_s = time.thread_time()
            for stream, data, t_unix_s in items:
                if isinstance(data, int):
                    is_cut = True
                    if segment:
                        segment.lose(data)
                elif stream == _LABEL:
                    if segment:
                        segment.close()
                    segment, is_cut = Segment(self._folder, data.decode()) if data else None, False
                elif segment:  # the rest of a line may be a secret without its name
                    segment.add(stream, data.partition(b"\n")[2] if is_cut else data, t_unix_s)
                    is_cut = is_cut and b"\n" not in data
            if segment:
                segment.flush(time.time() - _UNFINISHED_S)
            rest_s = max(size_bytes / _BYTES_PER_S, (time.thread_time() - began_s) / _CPU_SHARE)
            with self._changed:
                self._changed.wait_for(lambda: self._has_ended, rest_s)


def _pass_on(data: bytes, target: int, *, is_file: bool) -> None:
    """Ranks share a pipe, which keeps only small writes whole."""
    at = 0
    with contextlib.suppress(OSError):  # the launcher is gone, or the log's disk is full
        while at < len(data):
            end = len(data) if is_file else data.rfind(b"\n", at, at + select.PIPE_BUF) + 1 or len(data)
            try:
                at += os.write(target, data[at:end])
            except BlockingIOError:
                select.select([], [target], [])


def _relay(source: int, target: int, keeper: Keeper, lock: "threading.Lock", labels: socket.socket) -> None:
    is_file, is_terminal = stat.S_ISREG(os.fstat(target).st_mode), os.isatty(target)
    with contextlib.suppress(OSError):  # how a terminal ends
        while data := os.read(source, _READ_BYTES):
            _take_labels(labels, lock, keeper)
            keeper.put(target, data)
            _pass_on(data, target, is_file=is_file)
            if is_terminal:
                with contextlib.suppress(OSError):
                    fcntl.ioctl(source, termios.TIOCSWINSZ, fcntl.ioctl(target, termios.TIOCGWINSZ, bytes(8)))


def _take_labels(labels: socket.socket, lock: "threading.Lock", keeper: Keeper) -> None:
    with lock, contextlib.suppress(OSError):
        for _ in range(16):
            data, sender, *_ = labels.recvmsg(256, socket.CMSG_SPACE(_SENDER.size), socket.MSG_DONTWAIT)
            if _SENDER.unpack(sender[0][2])[1] == os.getuid() and data.isascii() and b"/" not in data:
                keeper.put(_LABEL, data)


def _watch_labels(labels: socket.socket, lock: "threading.Lock", keeper: Keeper) -> None:
    while select.select([labels], [], []):
        _take_labels(labels, lock, keeper)


def _main(folder: str, name: str, ready: str, *sources: str) -> None:
    labels, lock, keeper = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM), threading.Lock(), Keeper(folder)
    labels.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    labels.bind(f"\0{name}")
    threading.Thread(target=_watch_labels, args=(labels, lock, keeper), daemon=True).start()
    relays = [
        threading.Thread(target=_relay, args=(int(source), target, keeper, lock, labels), daemon=True)
        for target, source in enumerate(sources, 1)
    ]
    for relay in relays:
        relay.start()
    with contextlib.suppress(OSError):
        os.write(int(ready), b"1")
    for relay in relays:
        relay.join()
    _take_labels(labels, lock, keeper)
    keeper.close()
    os._exit(0)


if __name__ == "__main__":
    _main(*sys.argv[1:])
