"""Measure `gridctl tui` on a 160x50 pty with a large fleet, against Textual's DataTable.

A separate process serves GET /v1/live for 1,250 or 10,000 nodes of 8 GPUs that change every second
(`console_fleet.py`). The console reads it over the Unix socket, as in production. CPU is the console
process's. Key latency runs from writing a key until its result reaches the terminal, while updates continue.

usage: python benchmarks/console_scale.py [--seconds 10] [--nodes 1250 10000]
"""

import argparse
import fcntl
import os
import pty
import re
import select
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import termios
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from statistics import median

import console_fleet

from gridctl.control import connect
from gridctl.home import Home
from gridctl.tui.views.columns import NODES
from gridctl.tui.views.fleet_colours import MODES

WIDTH, HEIGHT = 160, 50
KEYS = 100
SLOW_KEYS = 20  #: for DataTable
PAGES = 20  #: 1,250 nodes fill at least this many pages
DOWN, PAGE_DOWN, PAGE_UP = b"\x1b[B", b"\x1b[6~", b"\x1b[5~"
FILTERS = ("r003", "", "risk>9", "")
#: Patterns for the cursor's row and for the sort marks in the heading.
CURSOR = re.compile(rb"(?:>\s?|\x1b\[7;[0-9;]*m\x1b\[[0-9;]*H)(r\d+-n\d+)")  # or its name alone, reversed
OVERVIEW = re.compile(rb"pretrain-")
SORTED = (re.compile("▼".encode()), re.compile("▲".encode()))
SETTLE_S = 4.0
ANSWER_S = 60.0
LISTENERS = 4
COMPARED_MAX = 2000  #: beyond that DataTable takes seconds for a key
CONSOLE = [sys.executable, "-c", "from gridctl.cli import main; main()", "tui"]
DATATABLE = [sys.executable, str(Path(__file__).with_name("console_datatable.py"))]
ONE_LINE = [
    sys.executable,
    "-c",
    "from textual.app import App; from textual.widgets import Static\n"
    "class One(App):\n def compose(self): yield Static('> r000-n00')\nOne().run()",
]


# The terminal


class Terminal:
    """The other end of a console's pty."""

    def __init__(self, pid: int, fd: int) -> None:
        self.pid, self.fd = pid, fd
        self.begun_s = time.perf_counter()
        self.at = b"r000-n00"  #: where its cursor is

    def _read(self, timeout_s: float) -> bytes:
        ready, _, _ = select.select([self.fd], [], [], max(0.0, timeout_s))
        return os.read(self.fd, 1 << 16) if ready else b""

    def drain(self, seconds: float) -> int:
        """Read for `seconds` and return the number of bytes."""
        end_s, count = time.monotonic() + seconds, 0
        while (left_s := end_s - time.monotonic()) > 0:
            count += len(self._read(left_s))
        return count

    def sees(self, pattern: re.Pattern[bytes]) -> None:
        """Wait until `pattern` is painted."""
        seen, end_s = b"", time.monotonic() + ANSWER_S
        while not pattern.search(seen):
            seen += self._read(end_s - time.monotonic())
            if time.monotonic() > end_s:
                sys.exit(f"{pattern.pattern!r} was never painted: {seen[-400:]!r}")

    def press(self, key: bytes, pattern: re.Pattern[bytes] | None = None, after_s: float = 0.05) -> float:
        """Press a key and return the ms until `pattern` is painted or, without one, the cursor moves."""
        self.drain(after_s)
        begun_s = time.perf_counter()
        os.write(self.fd, key)
        if pattern:
            self.sees(pattern)
        else:
            self._moved()
        return (time.perf_counter() - begun_s) * 1000

    def _moved(self) -> None:
        seen, end_s = b"", time.monotonic() + ANSWER_S
        while True:
            found = [name for name in CURSOR.findall(seen) if name != self.at]
            if found:
                self.at = found[-1]
                return
            seen += self._read(end_s - time.monotonic())
            if time.monotonic() > end_s:
                sys.exit(f"the cursor did not leave {self.at!r}: {seen[-400:]!r}")

    def cpu_s(self) -> float:
        return cpu_s(self.pid)

    def peak_mib(self) -> float:
        text = Path(f"/proc/{self.pid}/status").read_text()
        return int(text.partition("VmHWM:")[2].split()[0]) / 1024

    def second(self, seconds: float) -> tuple[float, float]:
        """Return the CPU use in % of a core, and the output in kB/s."""
        before_s, begun_s = self.cpu_s(), time.monotonic()
        count = self.drain(seconds)
        took_s = time.monotonic() - begun_s
        return (self.cpu_s() - before_s) / took_s * 100, count / took_s / 1000


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextmanager
def terminal(home: Path, command: list[str]) -> Iterator[Terminal]:
    ready, go = os.pipe()
    pid, fd = pty.fork()
    if not pid:
        os.read(ready, 1)  # until the pty has its size
        os.environ |= {"TERM": "xterm-256color", "COLORTERM": "truecolor", "GRIDCTL_HOME": str(home)}
        os.environ["PYTHONPYCACHEPREFIX"] = str(home / "compiled")  # as an installed program is
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.execv(command[0], command)
    fcntl.ioctl(fd, termios.TIOCSWINSZ, struct.pack("HHHH", HEIGHT, WIDTH, 0, 0))
    made = Terminal(pid, fd)
    os.write(go, b"x")
    try:
        yield made
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        for each in (fd, ready, go):
            os.close(each)


@contextmanager
def fleet(nodes: int) -> Iterator[tuple[Path, int]]:
    """Yield a home whose controller socket is served, and the server's pid."""
    with tempfile.TemporaryDirectory(prefix="console-") as folder:
        home = Path(folder)
        console_fleet.make_home(home)
        server = subprocess.Popen([sys.executable, __file__, "--serve", str(home), str(nodes)])
        try:
            while not (home / "controller.sock").exists():
                if server.poll() is not None:
                    sys.exit("the fleet server exited")
                time.sleep(0.05)
            yield home, server.pid
        finally:
            server.kill()
            server.wait()


# What is measured

Figures = dict[str, float]


def keys(name: str, times_ms: list[float]) -> Figures:
    times_ms.sort()
    half, most = len(times_ms) // 2, int(0.95 * len(times_ms))
    return {f"{name}, p50 ms": times_ms[half], f"{name}, p95 ms": times_ms[most]}


def steady(name: str, screen: Terminal, seconds: float) -> Figures:
    """Measure CPU and output while no key is pressed."""
    screen.drain(1.0)
    cpu_pct, kilobytes = screen.second(seconds)
    return {f"{name}, CPU % of a core": cpu_pct, f"{name}, kB/s": kilobytes}


def walk(screen: Terminal, count: int) -> Figures:
    """Measure the keys that both the console and DataTable support."""
    found = keys("cursor down", [screen.press(DOWN) for _ in range(count)])
    found |= keys("page", [screen.press(PAGE_UP if at // PAGES % 2 else PAGE_DOWN) for at in range(count)])
    screen.press(b"g")
    return found


def overview(home: Path, seconds: float) -> Figures:
    """Compare the CPU of two consoles that run side by side: on the overview, and on the fleet view."""
    with terminal(home, CONSOLE) as first, terminal(home, CONSOLE) as second, ThreadPoolExecutor() as pool:
        first.sees(OVERVIEW)
        second.sees(OVERVIEW)
        second.press(b"1", CURSOR)
        list(pool.map(lambda screen: screen.drain(2 * SETTLE_S), (first, second)))
        (ours, kilobytes), (theirs, _) = pool.map(lambda screen: screen.second(seconds), (first, second))
    return {
        "overview, CPU % of a core": ours,
        "overview, kB/s": kilobytes,
        "overview / fleet view": ours / theirs,
    }


def console(home: Path, nodes: int, seconds: float) -> Figures:
    found = first_paint(home, CONSOLE, OVERVIEW) | overview(home, seconds)
    with terminal(home, CONSOLE) as screen:
        screen.sees(OVERVIEW)
        os.write(screen.fd, b"1")
        screen.sees(CURSOR)
        screen.drain(SETTLE_S)
        found |= keys("fleet, cursor down", [screen.press(DOWN) for _ in range(KEYS)])
        for mode in MODES:
            found |= steady(f"fleet by {mode}", screen, seconds)
            os.write(screen.fd, b"m")
        found |= keys("fleet, other colours", _cycle(screen, b"m", [f"colours: {mode}" for mode in MODES]))
        views = [(b"2", re.compile(rb"MAX")), (b"1", CURSOR)]
        found |= keys("other view", [screen.press(*views[at % 2]) for at in range(KEYS + 1)])
        screen.at = b"r000-n00"
        found |= steady("nodes", screen, seconds) | walk(screen, KEYS)
        orders = [rf"of {nodes} \| gridctl", *(f"by {column.key}" for column in NODES)]
        found |= keys("sort", _cycle(screen, b"s", orders))
        screen.press(b":sort temp_c desc\r", re.compile(rb"by temp_c"))
        found |= steady("nodes by temperature", screen, seconds)
        found |= keys("filter", [_filter(screen, FILTERS[at % len(FILTERS)]) for at in range(KEYS)])
        found["resident, MiB"] = screen.peak_mib()
    return found


def _cycle(screen: Terminal, key: bytes, expected: list[str]) -> list[float]:
    """Time full cycles of a key that steps the footer through the given texts."""
    patterns = [re.compile(text.encode()) for text in (*expected[1:], expected[0])]
    return [screen.press(key, pattern) for pattern in patterns * -(-KEYS // len(expected))]


def _filter(screen: Terminal, text: str) -> float:
    """Type a filter at ten characters a second and return the latency of Enter."""
    for letter in f"/{text}":
        os.write(screen.fd, letter.encode())
        screen.drain(0.1)
    return screen.press(b"\r", re.compile(re.escape(f"| /{text}" if text else "desc | gridctl").encode()))


def first_paint(home: Path, command: list[str], shown: re.Pattern[bytes] = CURSOR) -> Figures:
    """Time from process start to the first paint, and to the response to a key pressed at that moment.

    The floor is the first paint of a one-line Textual app. Figures are medians of nine runs.
    """
    first_key = (DOWN, None) if shown is CURSOR else (b"1", CURSOR)
    painted_ms, answered_ms, floor_ms = [], [], []
    for _ in range(9):
        with terminal(home, command) as screen:
            screen.sees(shown)
            painted_ms.append((time.perf_counter() - screen.begun_s) * 1000)
            answered_ms.append(painted_ms[-1] + screen.press(*first_key, after_s=0.0))
        with terminal(home, ONE_LINE) as screen:
            screen.sees(CURSOR)
            floor_ms.append((time.perf_counter() - screen.begun_s) * 1000)
    return {
        "first paint, ms": median(painted_ms),
        "first key answered, ms": median(answered_ms),
        "floor: a Textual app of one line, ms": median(floor_ms),
    }


def datatable(home: Path, seconds: float) -> Figures:
    found = first_paint(home, DATATABLE)
    with terminal(home, DATATABLE) as screen:
        screen.sees(CURSOR)
        screen.drain(SETTLE_S)
        found |= steady("nodes", screen, seconds) | walk(screen, SLOW_KEYS)
        found |= keys("sort", [screen.press(b"s", SORTED[at % 2]) for at in range(SLOW_KEYS)])
        expected = [re.compile(rb"\| */" + text.encode()) for text in FILTERS[:2]]
        found |= keys("filter", [screen.press(b"f", expected[at % 2]) for at in range(SLOW_KEYS)])
        found["resident, MiB"] = screen.peak_mib()
    return found


def lines_per_s(home: Path, seconds: float) -> float:
    """Return the update rate. If the server falls behind, the console's figures look too good."""
    with connect(Home.at(home)) as client:
        came_s = [time.monotonic() for _ in islice(client.live(), int(seconds) + 2)][1:]
    return (len(came_s) - 1) / (came_s[-1] - came_s[0])


def listeners(home: Path, server: int, seconds: float) -> list[float]:
    """Return the server's CPU use in % of a core, with 0, 1 and `LISTENERS` clients."""
    found, opened = [], []
    for wanted in (0, 1, LISTENERS):
        while len(opened) < wanted:
            opened.append(socket.socket(socket.AF_UNIX))
            opened[-1].connect(str(home / "controller.sock"))
            opened[-1].sendall(b"GET /v1/live HTTP/1.1\r\nHost: gridctl\r\n\r\n")
            threading.Thread(target=_swallow, args=(opened[-1],), daemon=True).start()
        time.sleep(SETTLE_S)
        before_s, begun_s = cpu_s(server), time.monotonic()
        time.sleep(seconds)
        found.append((cpu_s(server) - before_s) / (time.monotonic() - begun_s) * 100)
    for each in opened:
        each.shutdown(socket.SHUT_RDWR)
        each.close()
    return found


def _swallow(connection: socket.socket) -> None:
    while connection.recv(1 << 20):
        pass


def measure(nodes: int, seconds: float) -> None:
    with fleet(nodes) as (home, server):
        rate = lines_per_s(home, seconds)
        ours = console(home, nodes, seconds)
        theirs = datatable(home, seconds) if nodes <= COMPARED_MAX else {}
        none, one, many = listeners(home, server, seconds)
    print(f"\n| {nodes} nodes of 8 GPUs | console | DataTable |\n|---|---|---|")
    for name, value in ours.items():
        beside = f"{theirs[name]:.1f}" if name in theirs else "-"
        print(f"| {name} | {value:.1f} | {beside} |")
    print(f"| updates received per second | {rate:.2f} | - |")
    each = (many - one) / (LISTENERS - 1)
    print(f"| server: first client, CPU % of a core | {one - none:.1f} | - |")
    print(f"| server: each further client | {each:.1f} | - |", flush=True)
    with tempfile.TemporaryDirectory(prefix="console-") as folder:
        console_fleet.make_home(Path(folder))
        spent = subprocess.run(
            [sys.executable, __file__, "--stages", folder, str(nodes)],
            capture_output=True,
            text=True,
            check=True,
        )
    print(f"one update, CPU ms: {spent.stdout.strip()}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--nodes", type=int, nargs="+", default=[1250, 10000])
    wanted = parser.parse_args()
    load = os.getloadavg()[0]
    print(f"pty of {WIDTH}x{HEIGHT}, {wanted.seconds:.0f} s each, load {load:.1f} at the start")
    for nodes in wanted.nodes:
        measure(nodes, wanted.seconds)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--serve", home, nodes]:
            console_fleet.serve(Path(home), int(nodes))
        case ["--stages", home, nodes]:
            console_fleet.print_stages(Path(home), int(nodes))
        case _:
            main()
