"""The collector process: read an `Order` from stdin and write a `CollectionResult` to stdout."""

import contextlib
import os
import signal
import sys

import msgspec

from gridagent.common.log_level import set_up_agent_log
from gridagent.node.evidence import Order, tools
from gridagent.node.evidence.collect import collect


def _on_sigterm(*_: object) -> None:
    tools.kill_children()
    os._exit(1)


if __name__ == "__main__":
    set_up_agent_log()
    signal.signal(signal.SIGTERM, _on_sigterm)
    with contextlib.suppress(OSError):
        os.nice(10)  # training comes first
    tools.become_subreaper()
    outcome = collect(msgspec.json.decode(sys.stdin.buffer.read(), type=Order))
    tools.kill_children()
    sys.stdout.buffer.write(msgspec.json.encode(outcome))
    sys.stdout.buffer.flush()
    os._exit(0)  # do not wait for a thread that hangs in a read
