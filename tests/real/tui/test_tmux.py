"""The console in a real tmux: keys, sizes, signals, colours, and what is left behind."""

import fcntl
import os
import pty
import re
import shlex
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

import pytest

from support.fleets.command_line import COMMAND, environment
from support.fleets.swap_fleet import SwapFleet, swap_fleet
from support.programs import need
from support.shell import PYTHON

PATIENCE_S = 60.0
T = TypeVar("T")


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1", "n2")
        yield made


def _below(pid: int) -> int:
    """Return the pid of gridctl among a process's descendants, or 0 if there is none yet."""
    found = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    for child in map(int, found):
        if "gridctl" in Path(f"/proc/{child}/cmdline").read_text().split("\0"):
            return child
        if below := _below(child):
            return below
    return 0


class Tmux:
    """A server of its own with one shell, 100 x 30."""

    def __init__(self, fleet: SwapFleet) -> None:
        self._socket = str(fleet.root / f"tmux-{time.monotonic_ns()}")
        more = {"SHELL": "/bin/sh", "PS1": "ready> ", "LC_ALL": "C.UTF-8", "COLUMNS": "80", "LINES": "24"}
        self._environ = environment(fleet.root, TERM="xterm-256color", **more)
        self._environ.pop("TMUX", None)
        self("-f", "/dev/null", "new-session", "-d", "-x", "100", "-y", "30", "/bin/sh")
        self.sees(r"ready>")

    def __call__(self, *words: str) -> str:
        command = [need("tmux"), "-S", self._socket, *words]
        return subprocess.run(command, env=self._environ, capture_output=True, text=True, check=False).stdout

    def keys(self, *keys: str) -> None:
        self("send-keys", *keys)

    def runs(self, *arguments: str) -> int:
        """Start gridctl in the pane and return its pid."""
        words = shlex.join([sys.executable, "-m", "gridctl", *arguments])
        self("send-keys", "-l", words)
        self.keys("Enter")
        self.sees(r"2 nodes:")
        return until("its process", lambda: _below(int(self("display-message", "-p", "#{pane_pid}"))))

    def screen(self, *options: str) -> str:
        return self("capture-pane", "-p", *options)

    def sees(self, pattern: str) -> str:
        try:
            return until(pattern, lambda: screen if re.search(pattern, screen := self.screen()) else "")
        except AssertionError as error:
            raise AssertionError(f"{error} in\n{self.screen()}") from None

    def close(self) -> None:
        self("kill-server")


def until(what: str, probe: Callable[[], T]) -> T:
    end_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < end_s:
        if found := probe():
            return found
        time.sleep(0.05)
    raise AssertionError(f"never saw {what}")


def gone(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return False


@pytest.fixture
def tmux(fleet: SwapFleet) -> Iterator[Tmux]:
    made = Tmux(fleet)
    yield made
    made.close()


@pytest.mark.quick
def test_keys_navigate_the_console_and_the_shell_works_afterwards(tmux: Tmux) -> None:
    tmux.runs("tui")
    tmux.keys("2")
    tmux.sees(r"VERDICT")
    tmux.keys("j", "Enter")
    tmux.sees(r"Node n2")
    tmux.keys("Escape")
    tmux.sees(r"(?s)VERDICT.*2 of 2")  # a key right after Escape would be read as Alt and that key
    tmux.keys("/")
    tmux.sees(r"\n/")
    tmux("send-keys", "-l", "n1")
    tmux.sees(r"/n1")
    tmux.keys("Enter")
    tmux.sees(r"1 of 2")
    tmux.keys("q")
    tmux.sees(r"ready> *\n")
    tmux("send-keys", "-l", "echo wh''ole")
    tmux.keys("Enter")
    tmux.sees(r"\nwhole")


@pytest.mark.matrix
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_the_shell_works_after_a_signal(tmux: Tmux, number: int) -> None:
    pid = tmux.runs("tui")
    os.kill(pid, number)
    tmux.sees(r"ready> *\n")
    tmux("send-keys", "-l", "echo code $?")
    tmux.keys("Enter")
    tmux.sees(rf"\ncode {128 + number}")


@pytest.mark.matrix
def test_a_terminal_that_is_closed_leaves_no_process(tmux: Tmux) -> None:
    pid = tmux.runs("tui")
    tmux.close()
    until("its end", lambda: gone(pid))


@pytest.mark.matrix
def test_the_screen_is_intact_after_many_resizes(tmux: Tmux) -> None:
    tmux.runs("tui")
    for width, height in [(1, 1), (300, 100), (20, 3), (80, 24), (2, 50), (250, 2), (1, 1), (120, 36)] * 3:
        tmux("resize-window", "-x", str(width), "-y", str(height))
    tmux.keys("2")
    whole = tmux.sees(r"\A.*2 nodes:.*\n(.*\n){33}.*gridctl nodes.*\n.*\? help\n\Z")
    assert "VERDICT" in whole


@pytest.mark.matrix
def test_ctrl_l_clears_output_of_other_programs(tmux: Tmux) -> None:
    tmux.runs("tui")
    tmux.keys("1")
    tmux.sees(r">n1")
    assert tmux("display-message", "-p", "#{mouse_any_flag}").strip() == "0", "the mouse stays the terminal's"
    with open(tmux("display-message", "-p", "#{pane_tty}").strip(), "w") as terminal:
        terminal.write("\x1b[15;1HBroadcast message from root")
    tmux.sees("Broadcast")
    tmux.keys("C-l")
    until("a clean screen", lambda: "Broadcast" not in tmux.screen())


@pytest.mark.matrix
def test_the_mouse_can_be_switched_and_is_given_back_at_the_end(tmux: Tmux) -> None:
    tmux.runs("tui")
    for key, flag in (("M", "1"), ("M", "0"), ("M", "1"), ("q", "0")):
        tmux.keys(key)
        until(key, lambda flag=flag: tmux("display-message", "-p", "#{mouse_any_flag}").strip() == flag)  # type: ignore[misc]


@pytest.mark.matrix
def test_no_colour_where_none_is_wanted(fleet: SwapFleet) -> None:
    made = Tmux(fleet)
    try:
        made("send-keys", "-l", f"NO_COLOR=1 {PYTHON} -m gridctl tui")
        made.keys("Enter")
        made.sees(r"2 nodes:")
        made.keys("2")
        made.sees(r"VERDICT")
        colours = re.findall(r"\x1b\[[0-9;]*[34][0-9](?:;[0-9;]*)?m", made.screen("-e"))
        assert set(colours) <= {"\x1b[39m", "\x1b[49m"}, "the terminal's own"
    finally:
        made.close()


@pytest.mark.matrix
def test_a_copy_reaches_tmux(tmux: Tmux) -> None:
    tmux("set", "-s", "set-clipboard", "on")
    tmux.runs("tui")
    tmux.keys("2")
    tmux.sees(r"VERDICT")
    tmux.keys("y")
    tmux.sees(r"copied: n1; tmux needs")
    until("the buffer", lambda: tmux("show-buffer").strip() == "n1")


@pytest.mark.matrix
def test_a_terminal_without_a_size_gets_the_default_size(fleet: SwapFleet) -> None:
    pid, master = pty.fork()
    if pid == 0:
        fcntl.ioctl(0, termios.TIOCSWINSZ, struct.pack("HHHH", 0, 0, 0, 0))
        os.execve(sys.executable, [*COMMAND, "tui"], environment(fleet.root, TERM="xterm-256color"))
    seen = b""
    while b"2 nodes:" not in seen:
        seen += os.read(master, 65536)
    os.write(master, b"q")
    try:
        while os.read(master, 65536):
            pass
    except OSError:
        pass
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    os.close(master)
