"""The vault's process: HOME DESCRIPTOR, a socket that listens. It ends with its stdin, the agent's pipe."""

import contextlib
import os
import socket
import sys
import threading
from pathlib import Path

from gridagent.checkpoint import rpc
from gridagent.checkpoint.server import CheckpointServer
from gridagent.home import Home

if __name__ == "__main__":
    # Where the kernel shares the cores out among sessions first, nice counts only within one.
    with contextlib.suppress(OSError):
        os.setsid()
        Path("/proc/self/autogroup").write_text(str(rpc.NICE))
    rpc.give_way()
    listener = socket.socket(fileno=int(sys.argv[2]))
    threading.Thread(target=CheckpointServer(Home(sys.argv[1])).serve, args=(listener,), daemon=True).start()
    sys.stdin.read()
    os._exit(0)
