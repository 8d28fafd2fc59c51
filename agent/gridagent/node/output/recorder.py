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
    sys.path.append(__file__.rsplit(os.sep, 4)[0])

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
#: For a disk that hangs, or a launcher that does not read.
_EXIT_S = 15.0
#: Of a flood, only this much of the end is kept once a process waits for that.
_LAST_BYTES = 128 << 10
#: Of a core, for redacting and writing.
_CPU_SHARE = 0.2
_SENDER = struct.Struct("iII")  # pid, uid, gid
_LABEL = -1
#: In place of a label: answer once all that was written so far has been passed on and kept.
FLUSH = b"/flush"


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


def unread_bytes(channel: int) -> int:
    """Return how much waits in a pipe or terminal."""
    with contextlib.suppress(OSError):
        return int.from_bytes(fcntl.ioctl(channel, termios.FIONREAD, bytes(4)), sys.byteorder)
    return 0


def copy_size(terminal: int, to: int) -> None:
    """Give a terminal the size of another."""
    with contextlib.suppress(OSError):
        fcntl.ioctl(to, termios.TIOCSWINSZ, fcntl.ioctl(terminal, termios.TIOCGWINSZ, bytes(8)))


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
            rest = drawn[:LINE_BYTES_MAX] + (b"\r" if rest.endswith(b"\r") else b"")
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
        self._waiting_bytes = 0
        self._is_flooded = False  #: some of what waits has been dropped
        self._flushes: list[threading.Event] = []
        threading.Thread(target=self._run, daemon=True).start()

    def put(self, stream: int, data: bytes) -> None:
        """Never waits. The newest output is preferred, since it tells why a rank ended."""
        with self._changed:
            self._waiting.append((stream, data, time.time()))
            self._waiting_bytes += len(data) + 100
            if self._waiting_bytes > _WAITING_BYTES_MAX:
                self._drop_oldest(_WAITING_BYTES_MAX // 2)
                self._is_flooded = True
            self._changed.notify()

    def flush(self) -> None:
        """Wait until the newest of what has been put is on the disk."""
        with self._changed:
            self._flushes.append(done := threading.Event())
            self._drop_oldest(_LAST_BYTES if self._is_flooded else _WAITING_BYTES_MAX)
            self._changed.notify()
        done.wait(_EXIT_S)

    def _drop_oldest(self, kept_bytes: int) -> None:
        left: list[tuple[int, bytes | int, float]] = []
        while self._waiting and self._waiting_bytes > kept_bytes:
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
        self.put(_LABEL, b"")
        self.flush()

    def _run(self) -> None:
        segment, is_cut = None, False
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting or self._flushes, _UNFINISHED_S / 2)
                items, size_bytes, flushes = self._waiting, self._waiting_bytes, self._flushes
                self._waiting, self._waiting_bytes, self._flushes, self._is_flooded = deque(), 0, [], False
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
                segment.flush(inf if flushes else time.time() - _UNFINISHED_S)
            for done in flushes:
                done.set()
            rest_s = max(size_bytes / _BYTES_PER_S, (time.thread_time() - began_s) / _CPU_SHARE)
            with self._changed:
                self._changed.wait_for(lambda: self._flushes, rest_s)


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


class Recorder:
    """Passes each source on to its stream, and takes labels and requests on a socket."""

    def __init__(self, folder: str, name: str, sources: list[int]) -> None:
        self._keeper, self._lock = Keeper(folder), threading.Lock()
        self._labels = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._labels.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._labels.bind(f"\0{name}")
        self._read_bytes = dict.fromkeys(sources, 0)
        self._passed_bytes = dict.fromkeys(sources, 0)
        self._relays = [
            threading.Thread(target=self._relay, args=(source, target), daemon=True)
            for target, source in enumerate(sources, 1)
        ]
        for thread in (threading.Thread(target=self._watch_labels, daemon=True), *self._relays):
            thread.start()

    def wait_for_end(self) -> None:
        for relay in self._relays:
            relay.join()
        self._take_labels()
        self._keeper.close()

    def _relay(self, source: int, target: int) -> None:
        is_file, is_terminal = stat.S_ISREG(os.fstat(target).st_mode), os.isatty(target)
        readable = select.poll()
        readable.register(source, select.POLLIN)
        with contextlib.suppress(OSError):  # how a terminal ends
            while readable.poll():
                with self._lock:
                    data = os.read(source, _READ_BYTES)
                    self._read_bytes[source] += len(data)
                if not data:
                    return
                self._take_labels()
                self._keeper.put(target, data)
                _pass_on(data, target, is_file=is_file)
                self._passed_bytes[source] += len(data)
                if is_terminal:
                    copy_size(target, source)

    def _take_labels(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            for _ in range(16):
                room = socket.CMSG_SPACE(_SENDER.size)
                data, sender, _, address = self._labels.recvmsg(256, room, socket.MSG_DONTWAIT)
                if _SENDER.unpack(sender[0][2])[1] != os.getuid():
                    continue
                if data == FLUSH:
                    due = {source: done + unread_bytes(source) for source, done in self._read_bytes.items()}
                    threading.Thread(target=self._flush, args=(due, address), daemon=True).start()
                elif data.isascii() and b"/" not in data:
                    self._keeper.put(_LABEL, data)

    def _flush(self, due_bytes: dict[int, int], address: bytes) -> None:
        until_s = time.monotonic() + _EXIT_S
        for source, size_bytes in due_bytes.items():
            while self._passed_bytes[source] < size_bytes and time.monotonic() < until_s:
                time.sleep(0.005)
        self._keeper.flush()
        with contextlib.suppress(OSError, TypeError):
            self._labels.sendto(b"1", socket.MSG_DONTWAIT, address)

    def _watch_labels(self) -> None:
        while select.select([self._labels], [], []):
            self._take_labels()


def _main(folder: str, name: str, ready: str, *sources: str) -> None:
    recorder = Recorder(folder, name, list(map(int, sources)))
    with contextlib.suppress(OSError):
        os.write(int(ready), b"1")
    recorder.wait_for_end()
    os._exit(0)


if __name__ == "__main__":
    _main(*sys.argv[1:])
