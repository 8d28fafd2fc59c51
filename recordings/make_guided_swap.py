"""Records `guided-swap.cast` (asciicast v2): the demo's fleet, a node whose memory fails, and a person who
moves its rank to the warm spare with the keyboard alone. `asciinema play recordings/guided-swap.cast`.

`gridctl demo --console` really runs, on a pty. Each key is pressed once the text that it responds to is on
the screen.

    python recordings/make_guided_swap.py [FILE]
"""

import fcntl
import json
import os
import pty
import re
import select
import struct
import sys
import termios
import time
from pathlib import Path

COLUMNS, ROWS = 100, 30
DEADLINE_S = 240.0
#: Reading time before the next key.
READS_S = 1.5
#: Pairs of a pattern to wait for and the keys to press then.
PLAY: tuple[tuple[str, str], ...] = (
    (r"1 FAULTY", "2"),
    (r"VERDICT", "j"),
    (r"n2", "a"),
    (r"choose an action", "s"),
    (r"To apply", "a"),
    (r"apply this plan", "a"),
    (r"Tab to the button", "\t"),
    (r"Cancel", "\r"),
    (r"type n2: required", "\t"),
    (r"Cancel", "n2"),
    (r"reason: required", "\r"),
    (r"n2", "failing memory"),
    (r"last field confirms", "\r"),
    (r"DONE", "q"),
)


class Recorder:
    """Runs a program on a pty and records its output with timestamps."""

    def __init__(self, command: list[str]) -> None:
        self.screen = ""
        self._begun_s = time.monotonic()
        self._events: list[list[object]] = []
        pid, self._master = pty.fork()
        if pid == 0:
            os.environ.update(TERM="xterm-256color", COLORTERM="truecolor")
            os.execv(command[0], command)
        fcntl.ioctl(self._master, termios.TIOCSWINSZ, struct.pack("HHHH", ROWS, COLUMNS, 0, 0))

    def read(self, for_s: float) -> bool:
        """Record output for `for_s` seconds. Return False once the program has exited."""
        end_s = time.monotonic() + for_s
        while (left_s := end_s - time.monotonic()) > 0:
            if not select.select([self._master], [], [], left_s)[0]:
                return True
            try:
                data = os.read(self._master, 65536).decode(errors="replace")
            except OSError:
                return False
            self.screen += data
            self._events.append([round(time.monotonic() - self._begun_s, 3), "o", data])
        return True

    def sees(self, pattern: str) -> None:
        """Wait until `pattern` is on the screen."""
        end_s = time.monotonic() + DEADLINE_S
        while not re.search(pattern, self.screen):
            over = not self.read(0.1) or time.monotonic() > end_s
            if over and not re.search(pattern, self.screen):  # the last output arrives as it exits
                raise SystemExit(f"never saw {pattern!r}:\n{self.screen[-2000:]}")

    def presses(self, keys: str) -> None:
        """Pause for reading, then type `keys`."""
        self.read(READS_S)
        self.screen = ""
        for key in keys:
            os.write(self._master, key.encode())
            self.read(0.12)

    def save(self, file: Path) -> None:
        """Write asciicast v2: a JSON header with the terminal size, then one line per event."""
        head = {"version": 2, "width": COLUMNS, "height": ROWS, "idle_time_limit": 2}
        head["title"] = "gridctl: a guided swap"
        lines = [json.dumps(each, ensure_ascii=False) for each in (head, *self._events)]
        file.write_text("\n".join(lines) + "\n")


def main(file: Path) -> None:
    recorder = Recorder([sys.executable, "-m", "gridctl", "demo", "--console"])
    for pattern, keys in PLAY:
        recorder.sees(pattern)
        recorder.presses(keys)
    recorder.sees("Final state")
    while recorder.read(1.0):
        pass
    recorder.save(file)


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).with_name("guided-swap.cast"))
