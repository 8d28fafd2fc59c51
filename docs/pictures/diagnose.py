"""Picture `gridctl diagnose` in a terminal of 80x24, on two lines of pdsh.

python docs/pictures/diagnose.py [FOLDER]
"""

import io
import os
import pty
import re
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from rich.console import Console
from rich.text import Text

COLUMNS, LINES = 80, 24
XID = "NVRM: Xid (PCI:0000:{}:00): 79, pid=5120, name=python3, GPU has fallen off the bus."
LOG = f"gpu-a01: [ 9001.250000] {XID.format('41')}\ngpu-a07: [ 9004.750000] {XID.format('9a')}\n"
#: Pictures must not fetch fonts: any local monospace font will do.
_FONT = re.compile(r"@font-face\s*{[^}]*}\s*")


def printed() -> str:
    """Return what the real command writes to a terminal."""
    ours, theirs = pty.openpty()
    with tempfile.TemporaryDirectory() as home:
        env = {"COLUMNS": str(COLUMNS), "LINES": str(LINES), "TERM": "xterm", "GRIDCTL_HOME": home}
        command = [sys.executable, "-c", "from gridctl.cli import main; main()", "diagnose"]
        subprocess.run(command, input=LOG.encode(), stdout=theirs, env=env, check=True, timeout=60)
    os.close(theirs)
    data = b""
    with suppress(OSError):  # how a terminal ends
        while chunk := os.read(ours, 4096):
            data += chunk
    os.close(ours)
    return data.decode().replace("\r", "")


def main() -> None:
    folder = Path(sys.argv[1]) if sys.argv[1:] else Path(__file__).parent
    lines = ["$ pdsh -w gpu-a[01-08] dmesg | grep Xid | gridctl diagnose", *printed().splitlines(), "$"]
    screen = Console(record=True, width=COLUMNS, file=io.StringIO(), force_terminal=True)
    screen.print(Text.from_ansi("\n".join(lines + [" "] * (LINES - len(lines)))))
    (folder / "diagnose.svg").write_text(_FONT.sub("", screen.export_svg(title="gridctl diagnose")))


if __name__ == "__main__":
    main()
