"""Run the checkpoint server. Arguments: HOME and a listening socket's descriptor. Exits when stdin closes."""

import contextlib
import os
import socket
import sys
import threading
from pathlib import Path

from gridagent.common.home import Home
from gridagent.common.log_level import set_up_agent_log
from gridagent.node.checkpoint import rpc
from gridagent.node.checkpoint.server import CheckpointServer

if __name__ == "__main__":
    set_up_agent_log()
    # With autogroup scheduling, nice counts only within a session, so renice the session's group too.
    with contextlib.suppress(OSError):
        os.setsid()
        Path("/proc/self/autogroup").write_text(str(rpc.NICE))
    rpc.lower_priority()
    listener = socket.socket(fileno=int(sys.argv[2]))
    threading.Thread(target=CheckpointServer(Home(sys.argv[1])).serve, args=(listener,), daemon=True).start()
    sys.stdin.read()
    os._exit(0)
